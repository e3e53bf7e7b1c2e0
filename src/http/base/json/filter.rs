//! Parses the filters in a request body.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use tallykeep_api_types::{
    Exclusions, Items, RawFilter, RawReadFilter, json_syntax_error, parse_strict,
};
use tallykeep_machine::Field;
use tallykeep_primitives::altered::{self, Name, Source};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::{FILTER_PATHS_MAX, FILTER_VALUES_MAX, NAME_BYTES_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::{Comparison, DetailsPath, Filter, Scalar};

/// Converts and validates the filters that were parsed from `source`. Strings are escaped and truncated like those of a
/// logged entry, so that they match the stored form.
///
/// # Errors
/// Any error of [`parse_details_filter`] or [`Filter::validate`]; `invalid_field` for a value of the wrong type, or an
/// empty array.
pub(crate) fn build_filter(source: &Source<'_>, raw: RawFilter<'_>) -> Result<Filter> {
    let mut filter = Filter {
        start_ms: raw.start_time.map(TimeMs::get),
        end_ms: raw.end_time.map(TimeMs::get),
        ignores_case: raw.ignore_case && raw.contains.is_some(),
        ..Filter::default()
    };
    filter.texts = parse_texts(source, Comparison::Equal, Field::ALL, raw.texts)?;
    if let Some(json) = raw.details {
        filter.details = parse_details_filter(source.original_bytes(json.get()))?;
    }
    if let Some(json) = raw.contains {
        let text = serde_json::from_slice(source.original_bytes(json.get()));
        let invalid = |_| Error::invalid_field("contains: expected a string of valid Unicode");
        filter.contains = Some(text.map_err(invalid)?);
    }
    filter.validate()?;
    Ok(filter)
}

/// Like [`build_filter`], but includes the prefixes and exclusions.
pub(super) fn build_read_filter(source: &Source<'_>, raw: RawReadFilter<'_>) -> Result<Filter> {
    let mut filter = build_filter(source, raw.common)?;
    let prefixes = [raw.type_prefix, raw.action_prefix];
    filter.prefixes =
        parse_texts(source, Comparison::Prefix, [Field::Type, Field::Action], prefixes)?;
    if let Some(json) = raw.exclude.map(RawValue::get) {
        if !json.starts_with('{') {
            return Err(Error::invalid_field("exclude: expected an object"));
        }
        let Exclusions { r#type, action, user_id, ip, tenant, written_by, details } =
            parse_strict(json.as_bytes()).map_err(locate_in_exclude)?;
        let texts = [r#type, action, user_id, ip, tenant, written_by];
        filter.excluded_texts = parse_texts(source, Comparison::Exclude, Field::ALL, texts)?;
        if let Some(json) = details {
            filter.excluded_details = parse_excluded_details(source.original_bytes(json.get()))?;
        }
    }
    filter.validate()?;
    Ok(filter)
}

/// Parses `exclude.details`, which has the form and the errors of [`parse_details_filter`].
pub(crate) fn parse_excluded_details(
    json: &[u8],
) -> Result<BTreeMap<DetailsPath, BTreeSet<Scalar>>> {
    parse_details_filter(json).map_err(locate_in_exclude)
}

fn locate_in_exclude(mut error: Error) -> Error {
    error.message.insert_str(0, "exclude: ");
    error
}

/// Parses the texts that each of `fields` is compared with.
fn parse_texts<const N: usize>(
    source: &Source<'_>,
    comparison: Comparison,
    fields: [Field; N],
    values: [Option<&RawValue>; N],
) -> Result<BTreeMap<Field, BTreeSet<String>>> {
    let mut parsed = BTreeMap::new();
    for (field, json) in fields.into_iter().zip(values) {
        let Some(json) = json else { continue };
        let expected = match field {
            Field::Type | Field::Action | Field::WrittenBy => "a string",
            Field::UserId | Field::Ip => "a string or a number",
            Field::Tenant => &format!(
                "an integer or a string of 1 to {NAME_BYTES_MAX} bytes without control characters"
            ),
        };
        let texts = parse_values(&comparison.format_name(field), json.get(), expected, |json| {
            normalize_value(source, field, json)
        })?;
        parsed.insert(field, texts);
    }
    Ok(parsed)
}

/// Converts the filter value `json` into the string that an entry would store in `field`. Returns `None` if the value
/// is not valid in a filter.
fn normalize_value(source: &Source<'_>, field: Field, json: &str) -> Option<String> {
    match (field, json.as_bytes().first()?) {
        (Field::Tenant, _) => altered::parse_tenant(source.original_bytes(json)).ok()?,
        (_, b'"') | (Field::UserId | Field::Ip, b'-' | b'0'..=b'9') => {
            Some(Name::from_json(source, source.range_of(json)).text.into_owned())
        }
        _ => None,
    }
}

/// Parses the `details` field of a query's filter, which maps paths in an entry's `details` to the accepted values.
///
/// # Errors
/// `invalid_field` unless it is an object of distinct paths and their values; `malformed_json` for a lone surrogate.
pub(crate) fn parse_details_filter(json: &[u8]) -> Result<BTreeMap<DetailsPath, BTreeSet<Scalar>>> {
    let invalid = || {
        let expected = format!("an object with 1 to {FILTER_PATHS_MAX} paths, in UTF-8");
        Error::invalid_field(format!("details: expected {expected}"))
    };
    std::str::from_utf8(json).map_err(|_| invalid())?;
    let source = Source::new(json);
    let mut details = BTreeMap::new();
    for (name, json) in source.fields().map_err(|_| invalid())? {
        let path =
            DetailsPath::parse(&serde_json::from_str::<String>(name).map_err(json_syntax_error)?)?;
        let name = format!("details.{}", path.as_str());
        let expected = "a string, a number or a boolean";
        let values = parse_values(&name, json, expected, Scalar::parse_spellings)?;
        if details.insert(path, values.into_iter().flatten().collect()).is_some() {
            return Err(Error::invalid_field(format!("duplicate field `{name}`")));
        }
        if details.len() > FILTER_PATHS_MAX {
            return Err(invalid());
        }
    }
    if details.is_empty() { Err(invalid()) } else { Ok(details) }
}

/// Parses one value, or an array of values. `convert` returns `None` for an invalid value; `expected` describes the
/// valid ones in the error.
fn parse_values<T: Ord>(
    name: &str,
    json: &str,
    expected: &str,
    convert: impl Fn(&str) -> Option<T>,
) -> Result<BTreeSet<T>> {
    let values = match json.starts_with('[') {
        true => serde_json::from_str::<Items<'_, (), FILTER_VALUES_MAX>>(json)
            .ok()
            .and_then(|items| items.0.into_iter().map(RawValue::get).map(&convert).collect()),
        false => convert(json).map(|value| BTreeSet::from([value])),
    };
    values.ok_or_else(|| {
        let several = format!("or an array of 1 to {FILTER_VALUES_MAX} of them");
        Error::invalid_field(format!("{name}: expected {expected}, {several}"))
    })
}
