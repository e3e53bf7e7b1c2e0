//! Parses the query strings of `GET /export` and of the admin routes.

use std::str::FromStr;

use axum::http::Uri;

use tallykeep_machine::Field;
use tallykeep_primitives::altered::Name;
use tallykeep_primitives::bounded;
use tallykeep_primitives::bounds::{FILTER_VALUES_MAX, TIME_MS_MAX};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::{Filter, Order};

use super::json;
use super::percent::{percent_decode, percent_decode_bytes};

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
}

/// Parses the query string of an export, form-encoded as browsers and `URLSearchParams` do.
///
/// A filter field may be repeated, to match several values. Other repeated parameters, and unknown ones, are rejected.
/// Otherwise an auditor who mistypes a filter could mistake the whole log for the filtered result.
pub(crate) fn parse_export(text: &str) -> Result<ExportParameters> {
    let mut filter = Filter::default();
    let names =
        ["format", "csvEscape", "csvBom", "order", "startTime", "endTime", "details", "contains"];
    let fields = Field::ALL.map(Field::name);
    let mut counts = fields.map(|_| 0);
    let [format, csv_escape, csv_bom, order, start_ms, end_ms, details, contains] =
        parse_with_repeated(text, names, &fields, |index, value| {
            let field = Field::ALL[index];
            counts[index] += 1;
            if counts[index] > FILTER_VALUES_MAX {
                let message = format!("{}: at most {FILTER_VALUES_MAX} values", field.name());
                return Err(Error::invalid_field(message));
            }
            let text = if field == Field::Tenant {
                let tenant =
                    str::from_utf8(value).map_err(|_| invalid_parameter("tenant must be UTF-8"))?;
                check_name("tenant", tenant)?;
                tenant.to_owned()
            } else {
                // Altered like the texts of a logged entry.
                Name::from_bytes(value).text.into_owned()
            };
            filter.texts.entry(field).or_default().insert(text);
            Ok(())
        })?;

    let escape = match csv_escape.as_deref() {
        None => true,
        Some("none") => false,
        Some(_) => return Err(invalid_parameter("csvEscape must be none, or left out")),
    };
    let bom = match csv_bom.as_deref() {
        None => false,
        Some("true") => true,
        Some(_) => return Err(invalid_parameter("csvBom must be true, or left out")),
    };
    let format = match format.as_deref() {
        None | Some("json") => Format::Json,
        Some("ndjson") => Format::Ndjson,
        Some("csv") => Format::Csv { escape, bom },
        Some(_) => return Err(invalid_parameter("format must be json, csv or ndjson")),
    };
    filter.order = match order.as_deref() {
        None | Some("desc") => Order::Desc,
        Some("asc") => Order::Asc,
        Some(_) => return Err(invalid_parameter("order must be desc or asc")),
    };
    filter.start_ms = start_ms.map(|value| parse_time_ms("startTime", &value)).transpose()?;
    filter.end_ms = end_ms.map(|value| parse_time_ms("endTime", &value)).transpose()?;
    if let Some(details) = details {
        filter.details = json::parse_details_filter(details.as_bytes())?;
    }
    filter.contains = contains;
    filter.validate()?;
    Ok(ExportParameters { format, filter })
}

/// Returns the values of the parameters `names` in a form-encoded query string. Unknown and repeated parameters are
/// rejected.
pub(crate) fn parse_params<const N: usize>(
    text: &str,
    names: [&str; N],
) -> Result<[Option<String>; N]> {
    parse_with_repeated(text, names, &[], |_, _| Ok(()))
}

/// Parses the query string of `uri` with [`parse_params`].
pub(crate) fn parse_query<const N: usize>(
    uri: &Uri,
    names: [&str; N],
) -> Result<[Option<String>; N]> {
    parse_params(uri.query().unwrap_or_default(), names)
}

/// Parses a query string like [`parse_params`], but also accepts the parameters in `repeated` any number of times.
/// Calls `add` with the index in `repeated` and the value of each occurrence.
fn parse_with_repeated<const N: usize>(
    text: &str,
    names: [&str; N],
    repeated: &[&str],
    mut add: impl FnMut(usize, &[u8]) -> Result<()>,
) -> Result<[Option<String>; N]> {
    let mut values: [Option<String>; N] = [const { None }; N];
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = percent_decode(&name.replace('+', " "), "a parameter's name")?;
        let value = value.replace('+', " ");
        if let Some(index) = repeated.iter().position(|known| *known == name) {
            add(index, &percent_decode_bytes(&value, &name)?)?;
            continue;
        }
        let value = percent_decode(&value, &name)?;
        let index = names.iter().position(|known| *known == name);
        let index =
            index.ok_or_else(|| match [&names[..], repeated].concat().join(", ").as_str() {
                "" => invalid_parameter(format!("unknown parameter {name:?}")),
                known => invalid_parameter(format!(
                    "unknown parameter {name:?}; expected one of: {known}"
                )),
            })?;
        if values[index].replace(value).is_some() {
            return Err(invalid_parameter(format!("{name} appears twice")));
        }
    }
    Ok(values)
}

/// Parses a parameter that is `true` or `false`. The default is `false`.
pub(crate) fn parse_flag(name: &str, text: Option<&str>) -> Result<bool> {
    text.map_or(Ok(false), str::parse)
        .map_err(|_| invalid_parameter(format!("{name} must be true or false")))
}

/// Parses the parameter `limit`, an integer from 1 to `max`.
pub(crate) fn parse_limit(text: Option<&str>, default: usize, max: usize) -> Result<usize> {
    let Some(text) = text else { return Ok(default) };
    parse_digits::<usize>(text)
        .filter(|limit| (1..=max).contains(limit))
        .ok_or_else(|| invalid_parameter(format!("limit must be an integer from 1 to {max}")))
}

/// Parses a parameter that is a time in ms since the Unix epoch.
pub(crate) fn parse_time_ms(name: &str, value: &str) -> Result<u64> {
    parse_digits::<u64>(value).filter(|ms| *ms <= TIME_MS_MAX).ok_or_else(|| {
        invalid_parameter(format!("{name} must be an integer from 0 to {TIME_MS_MAX}, in ms"))
    })
}

/// Parses a decimal integer without a sign.
fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Checks that a text from a path or a query string is a valid [`bounded::Name`].
pub(crate) fn check_name(label: &str, text: &str) -> Result<()> {
    bounded::Name::check(text).map_err(|why| Error::invalid_field(format!("{label}: {why}")))
}

pub(crate) fn invalid_parameter(message: impl Into<String>) -> Error {
    Error::new(Code::InvalidParameter, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_forms_write_them() {
        let text = "format=csv&csvEscape=none&csvBom=true&startTime=1&endTime=2&order=asc\
                    &type=a+b&action=c%2Bd&userId=%C3%A9&ip=::1";
        let ExportParameters { format, filter } = parse_export(text).unwrap();
        assert_eq!(format, Format::Csv { escape: false, bom: true });
        assert_eq!((filter.start_ms, filter.end_ms), (Some(1), Some(2)));
        assert!(matches!(filter.order, Order::Asc));
        assert!(filter.texts[&Field::Type].contains("a b"));
        assert!(filter.texts[&Field::Action].contains("c+d"));
        assert!(filter.texts[&Field::UserId].contains("é"));
        assert!(filter.texts[&Field::Ip].contains("::1"));
        let ExportParameters { format, filter } = parse_export("").unwrap();
        assert_eq!(format, Format::Json);
        assert!(matches!(filter.order, Order::Desc));
        assert!(filter.start_ms.is_none() && filter.texts.is_empty());
    }

    #[test]
    fn filters_become_what_entries_texts_have_become() {
        let text = "userId=mallory%0A&ip=M%FCller&type=a%5Cb&action=%7F";
        let ExportParameters { filter, .. } = parse_export(text).unwrap();
        assert!(filter.texts[&Field::UserId].contains(r"mallory\u000a"));
        assert!(filter.texts[&Field::Ip].contains("Müller"));
        assert!(filter.texts[&Field::Type].contains(r"a\b"));
        assert!(filter.texts[&Field::Action].contains(r"\u007f"));
    }

    #[test]
    fn named_parameters_are_known_and_there_once() {
        let [a, b] = parse_params("b=%25+c&", ["a", "b"]).unwrap();
        assert_eq!((a, b.as_deref()), (None, Some("% c")));
        for text in ["c=1", "a=1&a=1", "a=%", "%zz=1"] {
            assert!(parse_params(text, ["a", "b"]).is_err(), "{text}");
        }
        assert_eq!(parse_limit(None, 7, 9).unwrap(), 7);
        assert_eq!(parse_limit(Some("9"), 7, 9).unwrap(), 9);
        for text in ["", "0", "10", "-1", "+1", "1.0", "99999999999999999999999"] {
            assert!(parse_limit(Some(text), 7, 9).is_err(), "{text}");
        }
    }

    #[test]
    fn invalid_parameters_are_rejected() {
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
