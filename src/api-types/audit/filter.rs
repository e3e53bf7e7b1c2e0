//! The filters of audit entries, which several bodies have.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use tallykeep_primitives::bounded::{Name, TimeMs};
use tallykeep_primitives::bounds::{FILTER_PATHS_MAX, FILTER_VALUES_MAX, NAME_BYTES_MAX};

/// The filters of a body. Their values are raw JSON, because `http::json` alters texts as it does those of entries.
#[derive(Clone, Copy, Debug)]
pub struct RawFilter<'a> {
    /// `startTime`
    pub start_time: Option<TimeMs>,
    /// `endTime`
    pub end_time: Option<TimeMs>,
    /// The indexed fields, in the order of their numbers.
    pub texts: [Option<&'a RawValue>; 5],
    /// `details`
    pub details: Option<&'a RawValue>,
}

/// Declares a body that has the filters before its own fields. `#[serde(flatten)]` would hide unknown fields, and cannot
/// keep raw JSON.
macro_rules! with_filter {
    ($(#[$attribute:meta])* pub struct $name:ident<$a:lifetime> { $($fields:tt)* }) => {
        $(#[$attribute])*
        pub struct $name<$a> {
            /// Only entries from this time on, in ms since the Unix epoch.
            #[serde(default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(with = "tallykeep_primitives::bounded::TimeMs")]
            pub start_time: Option<tallykeep_primitives::bounded::TimeMs>,
            /// Only entries up to and including this time, in ms since the Unix epoch. It must not be before `startTime`.
            #[serde(default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(with = "tallykeep_primitives::bounded::TimeMs")]
            pub end_time: Option<tallykeep_primitives::bounded::TimeMs>,
            /// Only entries with this `type`, or with one of these.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings")]
            pub r#type: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `action`, or with one of these.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings")]
            pub action: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `userId`, or with one of these: as the client sent it, or as it is stored.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings_or_numbers")]
            pub user_id: Option<&$a serde_json::value::RawValue>,
            /// Only entries with this `ip`, or with one of these: as the client sent it, or as it is stored.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::strings_or_numbers")]
            pub ip: Option<&$a serde_json::value::RawValue>,
            /// Only entries of this tenant, or of one of these.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::names")]
            pub tenant: Option<&$a serde_json::value::RawValue>,
            /// Only entries whose `details` have, at each of these paths, this value or one of these values. For example:
            /// `{"order.id":17,"status":["paid","sent"]}`.
            #[serde(borrow, default, deserialize_with = "crate::audit::filter::not_null")]
            #[schemars(schema_with = "crate::audit::filter::details")]
            pub details: Option<&$a serde_json::value::RawValue>,
            $($fields)*
        }

        impl<$a> $name<$a> {
            /// The filters of this body.
            pub fn filter(&self) -> crate::RawFilter<$a> {
                crate::RawFilter {
                    start_time: self.start_time,
                    end_time: self.end_time,
                    texts: [self.r#type, self.action, self.user_id, self.ip, self.tenant],
                    details: self.details,
                }
            }
        }
    };
}
pub(crate) use with_filter;

/// Does not take null for a missing field, because the request would then select more.
pub(crate) fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

pub(crate) fn strings(_: &mut SchemaGenerator) -> Schema {
    one_or_several(json_schema!({"type": "string", "minLength": 1}))
}

pub(crate) fn strings_or_numbers(_: &mut SchemaGenerator) -> Schema {
    one_or_several(json_schema!({"type": ["string", "number"]}))
}

pub(crate) fn names(generator: &mut SchemaGenerator) -> Schema {
    one_or_several(Name::json_schema(generator))
}

pub(crate) fn details(_: &mut SchemaGenerator) -> Schema {
    // With a `type` at the top, generated Java clients would send an empty map if none is set.
    json_schema!({
        "if": {"type": "object"},
        "then": {
            "minProperties": 1, "maxProperties": FILTER_PATHS_MAX,
            "propertyNames": {"pattern": r"^[^.]+(\.[^.]+)*$", "maxLength": NAME_BYTES_MAX},
            "additionalProperties": one_or_several(json_schema!({"type": ["string", "number", "boolean"]})),
        },
        "else": false,
    })
}

fn one_or_several(one: Schema) -> Schema {
    json_schema!({"anyOf": [
        one,
        {"type": "array", "minItems": 1, "maxItems": FILTER_VALUES_MAX, "items": one},
    ]})
}
