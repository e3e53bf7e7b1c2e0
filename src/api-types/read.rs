//! Parses the body of a request, with errors that name the field and the expected value.

use std::fmt::Display;

use serde::de::{Deserialize, IgnoredAny};

use tallykeep_primitives::error::{Code, Error, Result, reword_serde_error};

use crate::fields::list_fields;

/// Parses a JSON object. Unknown fields are ignored.
///
/// # Errors
/// `malformed_json`; `invalid_field` if a field is missing, repeated, of the wrong type or out of bounds.
pub fn parse_object<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T> {
    require_json_object(body)?;
    parse_value(body)
}

/// Parses any JSON value.
///
/// # Errors
/// As [`parse_object`].
pub fn parse_value<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|error| to_api_error::<T>(body, &error))
}

/// Parses a JSON object, and rejects unknown fields.
///
/// # Errors
/// As [`parse_object`], and `invalid_field` for an unknown field.
pub fn parse_strict<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Result<T> {
    require_json_object(body)?;
    let mut unknown = None;
    let mut json = serde_json::Deserializer::from_slice(body);
    let read = serde_ignored::deserialize(&mut json, |path| {
        unknown.get_or_insert_with(|| path.to_string());
    });
    let read = read.and_then(|value| json.end().map(|()| value));
    let value = read.map_err(|error| to_api_error::<T>(body, &error))?;
    let Some(path) = unknown else { return Ok(value) };
    // The path has a `?` for each optional value, which is not a level of the JSON.
    let path: String = path.replace(".?.", ".").chars().take(QUOTED_CHARS_MAX).collect();
    let known = match list_fields::<T>(path.rsplit_once('.').map_or("", |(parent, _)| parent)) {
        [] => String::new(),
        fields => format!(". The known fields are {}", fields.join(", ")),
    };
    Err(Error::invalid_field(format!("unknown field {path:?}{known}")))
}

/// Returns the value if [`parse_strict`] would, and does not explain an error.
pub fn parse_if_valid<'de, T: Deserialize<'de>>(body: &'de [u8]) -> Option<T> {
    require_json_object(body).ok()?;
    // serde_json would otherwise validate each string by itself.
    let mut json = serde_json::Deserializer::from_str(str::from_utf8(body).ok()?);
    let mut has_unknown = false;
    let value = serde_ignored::deserialize(&mut json, |_| has_unknown = true).ok()?;
    (json.end().is_ok() && !has_unknown).then_some(value)
}

/// Maximum number of characters of client input that an error message quotes.
const QUOTED_CHARS_MAX: usize = 64;

/// Converts a JSON syntax error to a `malformed_json` error.
pub fn json_syntax_error(error: impl Display) -> Error {
    let text = error.to_string();
    // serde_json's second text does not name the cause. It is only used for the first half of a pair.
    let is_surrogate = ["lone leading surrogate", "unexpected end of hex escape"];
    if is_surrogate.iter().any(|said| text.starts_with(said)) {
        return Error::new(Code::MalformedJson, format!("the body has a lone surrogate: {text}"));
    }
    Error::new(Code::MalformedJson, format!("the body must be a JSON object: {text}"))
}

/// Rejects any JSON value except an object. serde would also accept an array of field values as a struct.
fn require_json_object(body: &[u8]) -> Result<()> {
    match body.trim_ascii_start().first() {
        Some(b'{') => Ok(()),
        Some(_) => Err(json_syntax_error("it does not begin with {")),
        None => Err(json_syntax_error("it is empty")),
    }
}

/// Converts a parse error to an API error. Parses the body again to find the path of the invalid field.
fn to_api_error<'de, T: Deserialize<'de>>(body: &'de [u8], error: &serde_json::Error) -> Error {
    // A lone surrogate in a string is an error of syntax that the check below does not find.
    if !error.is_data() && !error.to_string().starts_with("expected value") {
        return json_syntax_error(error);
    }
    // The body may have an invalid field and, after it, a syntax error. The syntax error is reported.
    if let Err(error) = serde_json::from_slice::<IgnoredAny>(body) {
        return json_syntax_error(error);
    }
    // The position is in a body that the programmer has usually never seen.
    let position = format!(" at line {} column {}", error.line(), error.column());
    let text = reword_serde_error(error.to_string().trim_end_matches(&position));
    let mut json = serde_json::Deserializer::from_slice(body);
    let found = serde_path_to_error::deserialize::<_, T>(&mut json).err();
    let path = found.map(|error| error.path().to_string()).filter(|path| path != ".");
    match path {
        Some(path) => Error::invalid_field(format!("{path}: {text}")),
        None if error.is_data() => Error::invalid_field(text),
        None => json_syntax_error(error),
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::bounds::{
        NAME_BYTES_MAX, REQUESTS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN,
    };
    use tallykeep_primitives::limit::Limit;

    use super::*;
    use crate::{Check, NewPolicy};

    #[track_caller]
    fn assert_rejected<T: std::fmt::Debug>(read: Result<T>, code: &str, part: &str) {
        let error = read.unwrap_err();
        assert_eq!(error.code.as_str(), code, "{error}");
        assert!(error.message.contains(part), "{error}");
    }

    #[test]
    fn unknown_fields_in_the_body_of_a_check_request_are_ignored() {
        let body =
            br#" {"identifier":"\u00e9\/","config":{"requests":100,"windowMs":60000,"x":[1]},
            "type":"wix","more":{"a":[{}]}} "#;
        let check: Check = parse_object(body).unwrap();
        assert_eq!((&*check.identifier, check.r#type.as_deref()), ("é/", Some("wix")));
        assert_eq!((check.config, check.cost), (Some(Limit::new(100, 60_000).into()), None));
        let check: Check = parse_object(br#"{"type":null,"identifier":"u"}"#).unwrap();
        assert!(check.config.is_none() && check.r#type.is_none() && check.cost.is_none());
    }

    #[test]
    fn a_check_request_accepts_field_values_at_their_minimum_and_maximum() {
        let name = "é".repeat(NAME_BYTES_MAX / 2);
        for (requests, window_ms) in [(0, WINDOW_MS_MIN), (REQUESTS_MAX, WINDOW_MS_MAX)] {
            let config = format!(r#"{{"requests":{requests},"windowMs":{window_ms}}}"#);
            let body = format!(r#"{{"identifier":"{name}","config":{config}}}"#);
            let limit = Limit::new(requests, window_ms);
            assert_eq!(
                parse_object::<Check>(body.as_bytes()).unwrap().config,
                Some(limit.clone().into())
            );
            assert_eq!(parse_strict(config.as_bytes()), Ok(limit));
        }
    }

    #[test]
    fn a_body_that_is_not_a_json_object_is_malformed() {
        for (body, part) in [
            ("", "empty"),
            ("null", "does not begin"),
            (r#"["u",null,{"requests":1,"windowMs":1}]"#, "does not begin"),
            (r#"{"identifier":"u""#, "EOF"),
            (r#"{"identifier":"u"} x"#, "trailing"),
            (r#"{"identifier":"\ud800"}"#, "hex escape"),
            (r#"{"identifier":"\ud800x"}"#, "hex escape"),
            (r#"{"identifier":"\ud800\u0041"}"#, "surrogate"),
            (r#"{"\udc00":1}"#, "surrogate"),
            (r#"{"identifier":"\u12"}"#, "escape"),
        ] {
            assert_rejected(parse_object::<Check>(body.as_bytes()), "malformed_json", part);
            assert_rejected(parse_strict::<Check>(body.as_bytes()), "malformed_json", part);
        }
    }

    #[test]
    fn a_parse_error_names_the_field_and_the_expected_value() {
        let long = format!(r#"{{"identifier":"{}"}}"#, "x".repeat(513));
        for (body, part) in [
            ("{}", "missing field `identifier`"),
            (r#"{"identifier":""}"#, "identifier: expected a string of 1 to 512 bytes"),
            (&long, "identifier: expected a string of 1 to 512 bytes"),
            (r#"{"identifier":7}"#, "identifier: invalid type: integer `7`, expected a string"),
            (r#"{"identifier":"a\u0085"}"#, "identifier: expected a string without control"),
            (r#"{"identifier":"u","type":[]}"#, "type: invalid type"),
            (
                r#"{"identifier":"u","config":[1,2]}"#,
                "config[0]: invalid type: integer `1`, expected a limit",
            ),
            (r#"{"identifier":"u","config":{"requests":1}}"#, "config: missing field `windowMs`"),
            (
                r#"{"identifier":"u","cost":-1}"#,
                "cost: invalid value: integer `-1`, expected an integer",
            ),
            (
                r#"{"identifier":"u","config":{"requests":1,"windowMs":1,"algorithm":"leaky-bucket"}}"#,
                "config.algorithm: unknown value `leaky-bucket`, expected one of `fixed-window`",
            ),
            (
                r#"{"identifier":"u","config":{"requests":1,"windowMs":1,"name":""}}"#,
                "config.name: ",
            ),
        ] {
            assert_rejected(parse_object::<Check>(body.as_bytes()), "invalid_field", part);
        }
        for body in [
            r#"{"identifier":"u","identifier":"u"}"#,
            r#"{"identifier":"u","\u0069dentifier":"u"}"#,
        ] {
            assert_rejected(
                parse_object::<Check>(body.as_bytes()),
                "invalid_field",
                "duplicate field `identifier`",
            );
        }
    }

    #[test]
    fn numeric_fields_accept_only_integers_within_their_bounds() {
        let read = |requests: &str, window_ms: &str| {
            parse_strict::<Limit>(
                format!(r#"{{"requests":{requests},"windowMs":{window_ms}}}"#).as_bytes(),
            )
        };
        for number in ["1.0", "1.5", "1e2", "-1", "-0", "\"2\"", "true", "[]", "9007199254740992"]
            .into_iter()
            .chain(["18446744073709551616", "null"])
        {
            assert_rejected(read(number, "1"), "invalid_field", "requests: ");
            assert_rejected(read(number, "1"), "invalid_field", "from 0 to 9007199254740991");
        }
        for window_ms in ["0", "34560000001"] {
            assert_rejected(read("1", window_ms), "invalid_field", "windowMs: ");
            assert_rejected(read("1", window_ms), "invalid_field", "from 1 to 34560000000");
        }
    }

    #[test]
    fn strict_parsing_rejects_unknown_fields() {
        let policy: NewPolicy = parse_strict(br#"{"limits":{"requests":5,"windowMs":1}}"#).unwrap();
        assert_eq!(policy.limits, Limit::new(5, 1).into());
        for body in [
            r#"{"limits":{"requests":5,"windowMs":1},"limts":1}"#,
            r#"{"limts":1,"limits":{"requests":5,"windowMs":1}}"#,
        ] {
            assert_rejected(
                parse_strict::<NewPolicy>(body.as_bytes()),
                "invalid_field",
                "\"limts\"",
            );
        }
        let policy = br#"{"limits":[{"requests":1,"windowMs":1,"other":5}]}"#;
        assert_rejected(parse_strict::<NewPolicy>(policy), "invalid_field", "limits.0.other");
    }
}
