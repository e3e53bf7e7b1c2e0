//! The query strings of all routes, and their parser.
//!
//! A route's parameters are the fields of a struct, which is an argument of its handler. `/openapi.json` describes the
//! fields with their doc comments. If a handler has no such argument, `routes.rs` rejects every parameter.
//!
//! `flatten` does not work in these structs.

use std::collections::BTreeSet;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use tallykeep_api_types as api;
use tallykeep_machine::Field;
use tallykeep_primitives::altered;
use tallykeep_primitives::bounded::{EntryTimeMs, Integer, Name, TimeMs};
use tallykeep_primitives::bounds::{
    ALERT_PERCENT_MAX, FILTER_VALUES_MAX, NAME_BYTES_MAX, OBJECT_NAME_BYTES_MAX, OBJECTS_LIMIT_MAX,
    TOP_LIMIT_MAX, USAGE_LIMIT_MAX,
};
use tallykeep_primitives::error::{Code, Error, Result, reword_serde_error};
use tallykeep_primitives::month::Month;
use tallykeep_query::{Comparison, Filter, Order};

use super::error::Problem;
use super::json;
use super::percent::{percent_decode, percent_decode_bytes};
use crate::bounds::TERMS_LIMIT_MAX;

/// The parameters of a route.
pub(crate) trait Parameters: JsonSchema {}

/// Defines structs of parameters. Each is an extractor, and rejects unknown parameters.
macro_rules! parameters {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields, rename_all = "camelCase")]
        pub(crate) struct $name { $($(#[$attribute])* pub(crate) $field: $type,)* }

        impl Parameters for $name {}

        impl<S: Send + Sync> FromRequestParts<S> for $name {
            type Rejection = Problem;

            async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
                Ok(parse_query(parts.uri.query().unwrap_or_default())?)
            }
        }
    )*};
}

parameters! {
    /// The parameters of a route that has none.
    struct NoParameters {}

    /// The parameters of `POST /check/batch/cancel`.
    struct CancelParameters {
        /// The indexes of the checks to cancel, such as `0,3`; all by default. Not allowed for an atomic batch.
        #[schemars(regex(pattern = r"^[0-9]{1,3}(,[0-9]{1,3})*$"))]
        items: Option<String>,
    }

    /// The parameters of an export, except for the filters on the [`Field`]s.
    struct ExportOptions {
        /// The default is `json`.
        format: Option<ExportFormat>,
        /// In CSV, cells that a spreadsheet would run get an apostrophe, unless this is `none`.
        csv_escape: Option<CsvEscape>,
        /// CSV begins with a byte order mark, for Excel.
        csv_bom: Option<CsvBom>,
        /// Whether to include archived entries. Requires `startTime` and `endTime`, and a token without a tenant.
        #[serde(default)]
        archive: bool,
        /// The default is newest first. With `archive`, only oldest first is possible.
        order: Option<api::Order>,
        /// From this time on, in ms since the Unix epoch.
        start_time: Option<TimeMs>,
        /// Up to this time, in ms; not before `startTime`.
        end_time: Option<TimeMs>,
        /// The filter `details` of a query, as JSON.
        #[schemars(extend("contentMediaType" = "application/json", "examples" = [r#"{"order.id":17}"#]))]
        details: Option<String>,
        /// The filter `exclude.details` of a query, as JSON.
        #[serde(rename = "exclude.details")]
        #[schemars(extend("contentMediaType" = "application/json", "examples" = [r#"{"order.id":18}"#]))]
        excluded_details: Option<String>,
        /// Only entries with a string or a number that contains this text.
        #[schemars(length(min = 1, max = NAME_BYTES_MAX))]
        contains: Option<String>,
        /// Whether `contains` ignores case.
        #[serde(default)]
        ignore_case: bool,
    }

    /// The parameters of `GET /usage`.
    struct UsageParameters {
        /// Only the policy of this type.
        r#type: Option<Name>,
        /// Only this identifier.
        identifier: Option<Name>,
        /// Only identifiers that start with this text.
        identifier_prefix: Option<Name>,
        /// Only open periods, or only closed ones.
        status: Option<api::UsageStatus>,
        /// Only open periods that have reached this share of their allowance plus their spent and unspent credits.
        min_percent: Option<Integer<0, { ALERT_PERCENT_MAX as u64 }>>,
        /// Only periods whose last millisecond is this one or later.
        start_time: Option<TimeMs>,
        /// Only periods whose last millisecond is this one or earlier.
        end_time: Option<TimeMs>,
        /// Only periods whose last day, in their time zone, is this one or later.
        #[schemars(extend("format" = "date"))]
        start_date: Option<String>,
        /// Only periods whose last day, in their time zone, is this one or earlier.
        #[schemars(extend("format" = "date"))]
        end_date: Option<String>,
        /// The default is `json`. `csv` returns all periods, and is not allowed with `limit` or `cursor`.
        format: Option<ListFormat>,
        /// In CSV, cells that a spreadsheet would run get an apostrophe, unless this is `none`.
        csv_escape: Option<CsvEscape>,
        /// The maximum number of periods. An identifier's open periods are never split.
        limit: Option<Integer<1, { USAGE_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }

    /// The parameters of `GET /grants`.
    struct GrantsParameters {
        /// Only the policy of this type.
        r#type: Option<Name>,
        /// Only this identifier.
        identifier: Option<Name>,
        /// List each grant's credits in this calendar month in UTC, such as `2026-12`, instead of the grants with credits left.
        month: Option<Month>,
        /// The default is `json`. `csv` returns all grants, and is not allowed with `limit` or `cursor`.
        format: Option<ListFormat>,
        /// In CSV, cells that a spreadsheet would run get an apostrophe, unless this is `none`.
        csv_escape: Option<CsvEscape>,
        /// The maximum number of grants. An identifier's grants under one policy are never split.
        limit: Option<Integer<1, { USAGE_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }

    /// The parameters of `GET /reservations`.
    struct ReservationsParameters {
        /// As in `/check`.
        #[schemars(example = &"acme")]
        identifier: Name,
        /// Only the limiters of this type.
        r#type: Option<Name>,
        /// The maximum number of reservations.
        limit: Option<Integer<1, { USAGE_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }

    /// The parameters of `GET /terms`.
    struct IdentifierParameters {
        /// As in `/check`.
        #[schemars(example = &"api")]
        r#type: Name,
        /// As in `/check`.
        #[schemars(example = &"acme")]
        identifier: Name,
    }

    /// The parameters of `/log`.
    struct LogParameters {
        /// The `type`, which overrides the entry's own.
        r#type: Option<Name>,
        /// The `action`, which overrides the entry's own.
        action: Option<Name>,
        /// The `userId`, which overrides the entry's own.
        user_id: Option<Name>,
        /// The `ip`, which overrides the entry's own.
        ip: Option<Name>,
        /// The `tenant`, which overrides the entry's own.
        tenant: Option<Name>,
    }

    /// The parameters of `/log/batch`.
    struct LogBatchParameters {
        /// The `type`, which overrides the entry's own.
        r#type: Option<Name>,
        /// The `action`, which overrides the entry's own.
        action: Option<Name>,
        /// The `userId`, which overrides the entry's own.
        user_id: Option<Name>,
        /// The `ip`, which overrides the entry's own.
        ip: Option<Name>,
        /// The `tenant`, which overrides the entry's own.
        tenant: Option<Name>,
        /// A JSON Pointer to the array of entries in the body, such as `/Records`.
        #[schemars(pattern("^/"))]
        entries: Option<String>,
    }

    /// The parameters of the routes for proofs.
    struct ProofParameters {
        /// The entry's id.
        #[schemars(example = api::EXAMPLE_RESERVATION)]
        id: String,
        /// The entry's time in ms, if the id was not generated by tallykeep.
        timestamp: Option<EntryTimeMs>,
    }

    /// The parameters of `GET /admin/objects`.
    struct ObjectsParameters {
        /// The objects' binding.
        #[schemars(extend("anyClass" = true))]
        binding: String,
        /// Only objects whose names start with this prefix.
        #[schemars(length(max = OBJECT_NAME_BYTES_MAX))]
        prefix: Option<String>,
        /// The maximum number of objects.
        limit: Option<Integer<1, { OBJECTS_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }

    /// The parameters of `GET /admin/objects/{object}`.
    struct ObjectParameters {
        /// The maximum number of keys.
        limit: Option<Integer<1, { OBJECTS_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }

    /// The parameters of `GET /admin/limiters/{object}`.
    struct LimiterParameters {
        /// The identifier; by default the one in the object's name.
        identifier: Option<Name>,
        /// The policy's type; by default the one in the object's name.
        r#type: Option<Name>,
    }

    /// The parameters of `GET /admin/activity`.
    struct TopParameters {
        /// Only limiters of this binding.
        binding: Option<String>,
        /// The maximum number of limiters.
        limit: Option<Integer<1, { TOP_LIMIT_MAX as u64 }>>,
    }

    /// The parameters of `GET /admin/denials`.
    struct DenialsParameters {
        /// As in `/check`.
        #[schemars(example = &"acme")]
        identifier: Name,
    }

    /// The parameters of `/admin/tail`.
    struct TailParameters {
        /// Requests for objects of this binding.
        #[schemars(extend("anyClass" = true))]
        binding: Option<String>,
        /// Requests for objects of this name; `*` stands for any characters.
        name: Option<String>,
        /// Requests at this endpoint, such as `/check`, and its batches.
        endpoint: Option<String>,
        /// Responses with these statuses, such as `429,5xx`.
        #[schemars(pattern("^([1-5]xx|[1-5][0-9][0-9])(,([1-5]xx|[1-5][0-9][0-9]))*$"))]
        status: Option<String>,
        /// Only the checks that a soft limit would have denied.
        #[serde(default)]
        would_deny: bool,
        /// The fraction of requests to send.
        #[serde(default = "sample_all")]
        #[schemars(extend("exclusiveMinimum" = 0, "maximum" = 1))]
        sample: f64,
    }

    /// The parameters of `POST /admin/import`.
    struct ImportParameters {
        /// The binding of the logs. By default the one that `/log` writes to.
        #[schemars(extend("anyClass" = true))]
        binding: Option<String>,
        /// Also import entries that are past the retention.
        #[serde(default)]
        keep_expired: bool,
        /// Change nothing.
        #[serde(default)]
        dry_run: bool,
    }

    /// The parameters of `GET /admin/redactions`.
    struct ErasureParameters {
        /// The `erasure` in the response to a redaction; by default the newest.
        erasure: Option<Integer<0, { i64::MAX as u64 }>>,
    }

    /// The parameters of most policy routes.
    struct BindingParameters {
        /// The binding. By default the one that `/check` uses, or all in a list.
        binding: Option<String>,
    }

    /// The parameters of the routes that store limits.
    struct StoreParameters {
        /// The binding. By default the one that `/check` uses.
        binding: Option<String>,
        /// Change nothing, and list the `confirmationReasons`.
        #[serde(default)]
        dry_run: bool,
        /// Proceed even if customers would lose a count, a cap, credits or some of their allowance.
        #[serde(default)]
        confirm: bool,
    }

    /// The parameters of the routes that can delete policies.
    struct ConfirmParameters {
        /// The binding. By default the one that `/check` uses.
        binding: Option<String>,
        /// Proceed even if a deleted policy is in use, or customers would lose a cap, credits or some of their allowance.
        #[serde(default)]
        confirm: bool,
    }

    /// The parameters of the list of terms.
    struct ListTermsParameters {
        /// The binding. By default the one that `/check` uses.
        binding: Option<String>,
        /// The maximum number of identifiers.
        limit: Option<Integer<1, { TERMS_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same list.
        cursor: Option<String>,
    }
}

fn sample_all() -> f64 {
    1.0
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ListFormat {
    Json,
    Csv,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ExportFormat {
    Json,
    Ndjson,
    Csv,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CsvEscape {
    None,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CsvBom {
    True,
}

/// Parses a query string, form-encoded as browsers and `URLSearchParams` do.
///
/// # Errors
/// `invalid_parameter` if a parameter is unknown, repeated, missing, empty or invalid.
pub(crate) fn parse_query<T: DeserializeOwned>(text: &str) -> Result<T> {
    // The parser would accept malformed escapes, replace invalid UTF-8, and call a repetition an "unsupported value".
    let mut names = BTreeSet::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = split_pair(pair)?;
        // An empty value comes from an unset variable. Ignoring it would widen a read.
        if percent_decode(value, &name)?.is_empty() {
            return Err(invalid_parameter(format!("{name}: must not be empty")));
        }
        if let Some(name) = names.replace(name) {
            return Err(invalid_parameter(format!("{name} appears twice")));
        }
    }
    let parser = serde_html_form::Deserializer::from_bytes(text.as_bytes());
    serde_path_to_error::deserialize(parser).map_err(|error| {
        let why = reword_serde_error(&error.inner().to_string());
        invalid_parameter(match why.split_once(" field ") {
            Some((problem @ ("unknown" | "missing"), rest)) => {
                format!("{problem} parameter {}", rest.replace("no fields", "none"))
            }
            _ => format!("{}: {why}", error.path()),
        })
    })
}

/// Splits `name=value` into the decoded name and the encoded value.
pub(crate) fn split_pair(pair: &str) -> Result<(String, &str)> {
    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
    Ok((percent_decode(name, "a parameter's name")?, value))
}

/// The format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// `{"entries":[…],"count":n}`; the count comes last, when it is known.
    Json,
    /// One entry per line.
    Ndjson,
    /// RFC 4180, with a header line. With `escape`, cells that a spreadsheet would execute are escaped. With `bom`, the
    /// file starts with a byte order mark, which Excel needs to detect UTF-8.
    Csv { escape: bool, bom: bool },
}

/// The parsed query string of an export.
pub(crate) struct ExportParameters {
    pub(crate) format: Format,
    pub(crate) filter: Filter,
    pub(crate) reads_archive: bool,
}

/// Parses the query string of an export.
///
/// A filter on a [`Field`] may be repeated, to match several values, and need not be UTF-8, so [`parse_query`] gets only
/// the other parameters. It rejects unknown ones. Otherwise an auditor who mistypes a filter could mistake the whole log
/// for the filtered result.
pub(crate) fn parse_export(text: &str) -> Result<ExportParameters> {
    let mut filter = Filter::default();
    let mut others = Vec::new();
    let comparisons = Vec::from_iter(Comparison::list_supported());
    let names = Vec::from_iter(comparisons.iter().map(|(it, field)| it.format_name(*field)));
    let mut counts = vec![0; names.len()];
    for pair in text.split('&') {
        let (name, value) = split_pair(pair)?;
        let Some(index) = names.iter().position(|known| *known == name) else {
            others.push(pair);
            continue;
        };
        counts[index] += 1;
        if counts[index] > FILTER_VALUES_MAX {
            return Err(invalid_parameter(format!("{name}: at most {FILTER_VALUES_MAX} values")));
        }
        let (comparison, field) = comparisons[index];
        let value = percent_decode_bytes(&value.replace('+', " "), &name)?;
        let text = if field == Field::Tenant {
            let tenant = String::from_utf8(value)
                .map_err(|_| invalid_parameter(format!("{name} must be UTF-8")))?;
            check_name(&name, &tenant)?;
            tenant
        } else {
            // Altered like the texts of a logged entry.
            altered::Name::from_bytes(&value).text.into_owned()
        };
        filter.insert(comparison, field, text);
    }

    let options: ExportOptions = parse_query(&others.join("&")).map_err(|mut error| {
        if error.message.starts_with("unknown") {
            error.message.extend(names.iter().map(|name| format!(", `{name}`")));
        }
        error
    })?;
    let format = match options.format {
        None | Some(ExportFormat::Json) => Format::Json,
        Some(ExportFormat::Ndjson) => Format::Ndjson,
        Some(ExportFormat::Csv) => {
            Format::Csv { escape: options.csv_escape.is_none(), bom: options.csv_bom.is_some() }
        }
    };
    if options.archive && (options.start_time.is_none() || options.end_time.is_none()) {
        return Err(invalid_parameter("archive: requires startTime and endTime"));
    }
    filter.order = match options.order {
        None if options.archive => Order::Asc,
        Some(api::Order::Desc) if options.archive => {
            return Err(invalid_parameter("order: the archive is exported oldest first"));
        }
        None | Some(api::Order::Desc) => Order::Desc,
        Some(api::Order::Asc) => Order::Asc,
    };
    filter.start_ms = options.start_time.map(TimeMs::get);
    filter.end_ms = options.end_time.map(TimeMs::get);
    if let Some(details) = options.details {
        filter.details = json::parse_details_filter(details.as_bytes())?;
    }
    if let Some(details) = options.excluded_details {
        filter.excluded_details = json::parse_excluded_details(details.as_bytes())?;
    }
    filter.contains = options.contains;
    filter.ignores_case = options.ignore_case && filter.contains.is_some();
    filter.validate()?;
    Ok(ExportParameters { format, filter, reads_archive: options.archive })
}

/// Checks that a text from a path or a query string is a valid [`Name`].
pub(crate) fn check_name(label: &str, text: &str) -> Result<()> {
    Name::check(text).map_err(|why| invalid_parameter(format!("{label}: {why}")))
}

pub(crate) fn invalid_parameter(message: impl Into<String>) -> Error {
    Error::new(Code::InvalidParameter, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plus_signs_and_percent_escapes_in_export_parameters_are_decoded() {
        let text = "format=csv&csvEscape=none&csvBom=true&startTime=1&endTime=2&order=asc\
                    &type=a+b&action=c%2Bd&userId=%C3%A9&ip=::1";
        let ExportParameters { format, filter, .. } = parse_export(text).unwrap();
        assert_eq!(format, Format::Csv { escape: false, bom: true });
        assert_eq!((filter.start_ms, filter.end_ms), (Some(1), Some(2)));
        assert!(matches!(filter.order, Order::Asc));
        assert!(filter.texts[&Field::Type].contains("a b"));
        assert!(filter.texts[&Field::Action].contains("c+d"));
        assert!(filter.texts[&Field::UserId].contains("é"));
        assert!(filter.texts[&Field::Ip].contains("::1"));
        let ExportParameters { format, filter, .. } = parse_export("").unwrap();
        assert_eq!(format, Format::Json);
        assert!(matches!(filter.order, Order::Desc));
        assert!(filter.start_ms.is_none() && filter.texts.is_empty());
    }

    #[test]
    fn export_filter_values_have_control_characters_escaped_and_latin1_converted_to_utf8() {
        let text = "userId=mallory%0A&ip=M%FCller&type=a%5Cb&action=%7F";
        let ExportParameters { filter, .. } = parse_export(text).unwrap();
        assert!(filter.texts[&Field::UserId].contains(r"mallory\u000a"));
        assert!(filter.texts[&Field::Ip].contains("Müller"));
        assert!(filter.texts[&Field::Type].contains(r"a\b"));
        assert!(filter.texts[&Field::Action].contains(r"\u007f"));
    }

    #[test]
    fn unknown_missing_repeated_and_malformed_parameters_are_rejected() {
        #[derive(Debug, Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Sample {
            a: String,
            b: Option<String>,
            limit: Option<Integer<1, 9>>,
        }
        let Sample { a, b, limit } = parse_query("a=%25+c&&b=x&limit=9&").unwrap();
        assert_eq!((&*a, b.as_deref(), limit.unwrap().get()), ("% c", Some("x"), 9));
        for (text, code, message) in [
            (
                "a=1&c=1",
                Code::InvalidParameter,
                "unknown parameter `c`, expected one of `a`, `b`, `limit`",
            ),
            ("b=1", Code::InvalidParameter, "missing parameter `a`"),
            ("a=1&b=", Code::InvalidParameter, "b: must not be empty"),
            ("a=1&%61=1", Code::InvalidParameter, "a appears twice"),
            ("a=%", Code::InvalidParameter, "a is not percent-encoded UTF-8"),
            ("a=%FF", Code::InvalidParameter, "a is not percent-encoded UTF-8"),
            ("%zz=1", Code::InvalidParameter, "a parameter's name is not percent-encoded UTF-8"),
        ] {
            assert_eq!(parse_query::<Sample>(text).unwrap_err(), Error::new(code, message));
        }
        for limit in ["", "0", "10", "-1", "+1", "1.0", "99999999999999999999999"] {
            let error = parse_query::<Sample>(&format!("a=1&limit={limit}")).unwrap_err();
            assert!(error.message.starts_with("limit: "), "{limit}: {error}");
        }
    }

    #[test]
    fn the_error_for_a_misspelled_filter_lists_the_valid_filter_names() {
        let error = parse_export("userid=acme").err().unwrap();
        assert!(error.message.contains("`userId`"), "{error}");
    }

    #[test]
    fn invalid_export_parameters_are_rejected() {
        for text in [
            "typ=a",
            "limit=1",
            "format=xml",
            "format",
            "format=json&format=json",
            "order=up",
            "csvEscape=all",
            "csvBom=false",
            "startTime=",
            "startTime=-1",
            "startTime=+1",
            "endTime=1.5",
            "endTime=1e3",
            "startTime=253402300800000",
            "startTime=2&endTime=1",
            "ip=%",
            &"ip=&".repeat(FILTER_VALUES_MAX + 1),
        ] {
            assert!(parse_export(text).is_err(), "{text}");
        }
    }
}
