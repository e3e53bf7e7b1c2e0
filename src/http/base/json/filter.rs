//! Parses the filters in a request body.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use tallykeep_api_types::{Items, RawFilter, json_syntax_error};
use tallykeep_machine::Field;
use tallykeep_primitives::altered::{self, Name, Source};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::{FILTER_PATHS_MAX, FILTER_VALUES_MAX, NAME_BYTES_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::{DetailsPath, Filter, Scalar};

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
        ignores_case: raw.ignore_case,
        ..Filter::default()
    };
    let texts: [_; Field::ALL.len()] = raw.texts;
    for (field, json) in Field::ALL.into_iter().zip(texts) {
        let Some(json) = json else { continue };
        let expected = match field {
            Field::Type | Field::Action | Field::WrittenBy => "a string",
            Field::UserId | Field::Ip => "a string or a number",
            Field::Tenant => &format!(
                "an integer or a string of 1 to {NAME_BYTES_MAX} bytes without control characters"
            ),
        };
        let texts = parse_values(field.name(), json.get(), expected, |json| {
            normalize_value(source, field, json)
        })?;
        filter.texts.insert(field, texts);
    }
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
