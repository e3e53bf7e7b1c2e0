//! The audit entry filters that several request bodies share.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_primitives::bounded::{Name, TimeMs};
use tallykeep_primitives::bounds::{FILTER_PATHS_MAX, FILTER_VALUES_MAX, NAME_BYTES_MAX};
use tallykeep_primitives::present::not_null;

/// The filters of a request body, as raw JSON. The server alters some strings when it stores an entry, so `http::json`
/// must alter the filter values in the same way.
#[derive(Clone, Copy, Debug)]
pub struct RawFilter<'a> {
    /// The inclusive lower bound on timestamps (`startTime`).
    pub start_time: Option<TimeMs>,
    /// The inclusive upper bound on timestamps (`endTime`).
    pub end_time: Option<TimeMs>,
    /// The filters on the indexed fields: `type`, `action`, `userId`, `ip`, `tenant` and `writtenBy`, in this order.
    pub texts: [Option<&'a RawValue>; 6],
    /// The filter on values inside `details`.
    pub details: Option<&'a RawValue>,
    /// The substring to search for.
    pub contains: Option<&'a RawValue>,
    /// Whether `contains` ignores case.
    pub ignore_case: bool,
}

/// The filters of a request body that reads entries, as raw JSON.
#[derive(Clone, Copy, Debug)]
pub struct RawReadFilter<'a> {
    /// The filters that a redaction accepts too.
    pub common: RawFilter<'a>,
    /// The beginnings of `type`.
    pub type_prefix: Option<&'a RawValue>,
    /// The beginnings of `action`.
    pub action_prefix: Option<&'a RawValue>,
    /// The [`Exclusions`]. They are parsed separately, because serde would also accept an array as that struct.
    pub exclude: Option<&'a RawValue>,
}

/// An entry with any of these values is omitted, and an entry that lacks the field is kept. Each field takes the same
/// values as the filter of that name.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub struct Exclusions<'a> {
    /// The types to omit.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "strings_schema")]
    pub r#type: Option<&'a RawValue>,
    /// The actions to omit.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "strings_schema")]
    pub action: Option<&'a RawValue>,
    /// The users to omit.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "scalars_schema")]
    pub user_id: Option<&'a RawValue>,
    /// The IP addresses to omit.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "scalars_schema")]
    pub ip: Option<&'a RawValue>,
    /// The tenants to omit.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "names_schema")]
    pub tenant: Option<&'a RawValue>,
    /// The ids of the tokens whose entries are omitted.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "strings_schema")]
    pub written_by: Option<&'a RawValue>,
    /// The values to omit, by their paths.
    #[serde(borrow, default, deserialize_with = "not_null")]
    #[schemars(schema_with = "details_schema")]
    pub details: Option<&'a RawValue>,
}

/// Declares a request body with the filter fields, followed by its own fields. `#[serde(flatten)]` would hide unknown
/// fields, and does not support raw JSON.
macro_rules! with_filter {
    ($(#[$attribute:meta])* pub struct $name:ident<$a:lifetime> { $($fields:tt)* }) => {
        $(#[$attribute])*
        pub struct $name<$a> {
            /// Only entries from this time on, in ms since the Unix epoch.
            #[serde(default, with = "tallykeep_primitives::present::NotNull::<tallykeep_primitives::bounded::TimeMs>")]
            pub start_time: Option<tallykeep_primitives::bounded::TimeMs>,
            /// Only entries up to and including this time, in ms since the Unix epoch. It must not be before `startTime`.
            #[serde(default, with = "tallykeep_primitives::present::NotNull::<tallykeep_primitives::bounded::TimeMs>")]
            pub end_time: Option<tallykeep_primitives::bounded::TimeMs>,
            /// Only entries with this `type`, or with one of these.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings_schema")]
            pub r#type: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `action`, or with one of these.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings_schema")]
            pub action: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `userId`, or with any `userId` in this list. Both the original value and the
            /// altered, stored value match.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::scalars_schema")]
            pub user_id: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `ip`, or with any `ip` in this list. Both the original value and the altered,
            /// stored value match.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::scalars_schema")]
            pub ip: Option<&$a serde_json::value::RawValue>,
            /// Only entries of this tenant, or of one of these.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::names_schema")]
            pub tenant: Option<&$a serde_json::value::RawValue>,
            /// Only entries that were logged with the token that has this id, or with one of these.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings_schema")]
            pub written_by: Option<&$a serde_json::value::RawValue>,
            /// Only entries with a string or a number that contains this text, of 1 to 512 bytes.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(with = "String", length(min = 1, max = 512))]
            pub contains: Option<&$a serde_json::value::RawValue>,
            /// Whether `contains` ignores case. No other filter does.
            #[serde(default)]
            pub ignore_case: bool,
            /// Only entries that have, at each of these paths, this value or one of these values. A path starts in `details`
            /// or in a further field of the entry, and leads through every element of an array. For example:
            /// `{"order.id":17,"status":["paid","sent"]}`. `17` and `"17"` match each other.
            #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
            #[schemars(schema_with = "crate::audit::filter::details_schema")]
            pub details: Option<&$a serde_json::value::RawValue>,
            $($fields)*
        }

        impl<$a> $name<$a> {
            /// Returns the filter fields of this request body.
            pub fn filter(&self) -> crate::RawFilter<$a> {
                crate::RawFilter {
                    start_time: self.start_time,
                    end_time: self.end_time,
                    texts: [self.r#type, self.action, self.user_id, self.ip, self.tenant, self.written_by],
                    details: self.details,
                    contains: self.contains,
                    ignore_case: self.ignore_case,
                }
            }
        }
    };
}
pub(crate) use with_filter;

/// Like `with_filter`, but adds prefixes and exclusions. Redactions have neither, because a mistake in them selects far
/// more entries than intended.
macro_rules! with_read_filter {
    ($(#[$attribute:meta])* pub struct $name:ident<$a:lifetime> { $($fields:tt)* }) => {
        crate::audit::filter::with_filter! {
            $(#[$attribute])*
            pub struct $name<$a> {
                /// Only entries whose `type` begins with this text, or with one of these, or matches the filter `type`.
                #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
                #[schemars(schema_with = "crate::audit::filter::strings_schema")]
                pub type_prefix: Option<&$a serde_json::value::RawValue>,
                /// Only entries whose `action` begins with this text, or with one of these, or matches the filter `action`.
                #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
                #[schemars(schema_with = "crate::audit::filter::strings_schema")]
                pub action_prefix: Option<&$a serde_json::value::RawValue>,
                /// Only entries with none of these values.
                #[serde(borrow, default, deserialize_with = "tallykeep_primitives::present::not_null")]
                #[schemars(with = "crate::Exclusions<'static>", skip_serializing_if = "Option::is_none")]
                pub exclude: Option<&$a serde_json::value::RawValue>,
                $($fields)*
            }
        }

        impl<$a> $name<$a> {
            /// Returns the filter fields of this request body, including its prefixes and exclusions.
            pub fn read_filter(&self) -> crate::RawReadFilter<$a> {
                crate::RawReadFilter {
                    common: self.filter(),
                    type_prefix: self.type_prefix,
                    action_prefix: self.action_prefix,
                    exclude: self.exclude,
                }
            }
        }
    };
}
pub(crate) use with_read_filter;

pub(crate) fn strings_schema(_: &mut SchemaGenerator) -> Schema {
    one_or_many_schema(json_schema!({"type": "string", "minLength": 1}))
}

pub(crate) fn scalars_schema(_: &mut SchemaGenerator) -> Schema {
    one_or_many_schema(json_schema!({"type": ["string", "number"]}))
}

pub(crate) fn names_schema(generator: &mut SchemaGenerator) -> Schema {
    let mut tenant = Name::json_schema(generator);
    tenant.insert("type".to_owned(), serde_json::json!(["string", "integer"]));
    one_or_many_schema(tenant)
}

pub(crate) fn details_schema(_: &mut SchemaGenerator) -> Schema {
    // With a `type` at the top, generated Java clients would send an empty map if none is set.
    json_schema!({
        "if": {"type": "object"},
        "then": {
            "minProperties": 1, "maxProperties": FILTER_PATHS_MAX,
            "propertyNames": {"pattern": r"^([^./!<>]|[^./][\s\S]*[^.!<>])$", "maxLength": NAME_BYTES_MAX},
            "additionalProperties": one_or_many_schema(json_schema!({"type": ["string", "number", "boolean"]})),
        },
        "else": false,
    })
}

fn one_or_many_schema(item: Schema) -> Schema {
    json_schema!({"anyOf": [
        item,
        {"type": "array", "minItems": 1, "maxItems": FILTER_VALUES_MAX, "items": item},
    ]})
}
