//! The body of `/log`: an audit entry.

use std::borrow::Cow;

use bytes::Bytes;

use tallykeep_machine::{IndexedFields, NewEntry, ShardRef};
use tallykeep_primitives::altered::{Entry, EntryError, Source};
use tallykeep_primitives::error::{Error, Result};

use crate::base::error;

/// The client-supplied part of an audit entry, in its stored form: JSON on one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The values by which the entry is indexed.
    pub indexed: IndexedFields,
    /// The fields of the entry's JSON object after `id` and `timestamp`, without braces:
    /// `"type":…,"action":…[,"userId":…][,"ip":…],"details":{…}[,"tenant":…][,"clientTime":…][,"clientId":…]`, then the
    /// client's other fields in their original order and, if anything was altered, `"altered":[…]`.
    pub members: Bytes,
}

impl LogEntry {
    /// Converts this entry into the command that appends it to `shard`.
    pub(crate) fn into_command(self, shard: ShardRef) -> NewEntry {
        NewEntry { shard, indexed: self.indexed, fields: self.members }
    }
}

/// The tenants that are allowed in the entries of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TenantRule<'a> {
    /// Any tenant, or none. An invalid `tenant` is stored like any other field.
    Any,
    /// Only this tenant. It is also the default for an entry without a tenant.
    Only(&'a str),
}

impl TenantRule<'_> {
    /// Validates the entry's tenant, and returns the values by which the entry is indexed.
    ///
    /// # Errors
    /// `invalid_field`, `tenant_not_allowed`.
    pub(super) fn indexed_fields(
        self,
        entry: &Entry<'_>,
        token_id: Option<&str>,
    ) -> Result<IndexedFields> {
        let tenant = match (self, &entry.tenant) {
            (Self::Any, Err(_)) => None,
            (_, Err(why)) => return Err(Error::invalid_field(format!("tenant: {why}"))),
            (Self::Only(own), Ok(tenant)) if tenant.as_deref() != Some(own) => {
                return Err(error::wrong_tenant_error(own));
            }
            (_, Ok(tenant)) => tenant.as_deref(),
        };
        let [type_, action, user_id, ip] = entry.texts.each_ref().map(Option::as_deref);
        Ok([type_, action, user_id, ip, tenant, token_id].map(|text| text.map(Box::from)))
    }
}

/// Parses the body of `/log`.
///
/// # Errors
/// `malformed_json` if the body is not a JSON object; `invalid_field` if `type` or `action` is not a string, or is
/// empty. Values that an attacker may control never cause an error: see [`tallykeep_primitives::altered`].
pub fn parse_log_body(body: &[u8]) -> Result<LogEntry> {
    parse_entry(&Source::new(body), TenantRule::Any, None)
}

/// Parses an entry like [`parse_log_body`], and validates its tenant against `tenants`. `token_id` is recorded as
/// its writer.
pub(super) fn parse_entry(
    source: &Source<'_>,
    tenants: TenantRule<'_>,
    token_id: Option<&str>,
) -> Result<LogEntry> {
    let own = if let TenantRule::Only(own) = tenants { Some(own) } else { None };
    let entry = Entry::parse(source, own, token_id).map_err(invalid_entry)?;
    Ok(LogEntry {
        indexed: tenants.indexed_fields(&entry, token_id)?,
        members: entry.members.into(),
    })
}

/// Parses the entry that is attached to the operation `action`. An entry must never cost a bill, so whatever `/log` would reject
/// is repaired: a value that is not an object becomes the `details`, and `type` and `action` have defaults.
pub(crate) fn parse_attached_entry(
    json: &str,
    action: &str,
    token_id: Option<&str>,
) -> Result<LogEntry> {
    let mut json = match json.starts_with('{') {
        true => Cow::Borrowed(json),
        false => format!(r#"{{"details":{json}}}"#).into(),
    };
    loop {
        let source = Source::new(json.as_bytes());
        let missing = match Entry::parse_attached(&source, token_id) {
            Err(EntryError::Missing(name)) => name,
            parsed => {
                let entry = parsed.map_err(invalid_entry)?;
                let indexed = TenantRule::Any.indexed_fields(&entry, token_id)?;
                return Ok(LogEntry { indexed, members: entry.members.into() });
            }
        };
        let value = if missing == "type" { "billing" } else { action };
        let rest = json[1..].trim_start();
        let comma = if rest.starts_with('}') { "" } else { "," };
        json = format!(r#"{{"{missing}":"{value}"{comma}{rest}"#).into();
    }
}

/// Converts the reason why an entry is invalid into an API error.
pub(super) fn invalid_entry(cause: EntryError) -> Error {
    match cause {
        EntryError::Malformed(error) => tallykeep_api_types::json_syntax_error(error),
        EntryError::Missing(_) => Error::invalid_field(cause.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use tallykeep_primitives::bounds::{ALTERED_BYTES_MAX, BODY_BYTES_MAX, DETAILS_BYTES_MAX};

    use super::*;

    fn members(body: &[u8]) -> String {
        String::from_utf8(parse_log_body(body).unwrap().members.to_vec()).unwrap()
    }

    /// Builds an entry with the extra JSON fields in `rest`, and returns those fields as they would
    /// be stored.
    fn stored_form(rest: impl AsRef<[u8]>) -> String {
        let body = [br#"{"type":"t","action":"a","details":{},"#, rest.as_ref(), b"}"].concat();
        let members = members(&body);
        let rest = members.strip_prefix(r#""type":"t","action":"a","#).unwrap();
        rest.replacen(r#""details":{}"#, "", 1).replace(",,", ",").trim_matches(',').to_owned()
    }

    #[test]
    fn entry_fields_are_stored_in_canonical_order_with_their_original_text() {
        let body = r#" { "details" : { "n" : 9007199254740993 , "t" : "\n \u0007", "f":1.0 } ,
            "z" : [ 1 , {"é":2} ], "ip":"::1", "timestamp" : 17.50, "action":"a\/b", "id":{"a": 1},
            "\u0061" : null, "userId":"", "type":"wix" , "err":{"stack":"TypeError\n  at"}} "#;
        assert_eq!(
            members(body.as_bytes()),
            r#""type":"wix","action":"a\/b","userId":"","ip":"::1","details":{"n":9007199254740993,"t":"\n \u0007","f":1.0},"clientTime":17.50,"clientId":{"a":1},"z":[1,{"é":2}],"\u0061":null,"err":{"stack":"TypeError\n  at"}"#
        );
        let indexed = parse_log_body(body.as_bytes()).unwrap().indexed;
        assert_eq!(indexed[..4], ["wix", "a/b", "", "::1"].map(|text| Some(text.into())));
    }

    #[test]
    fn an_entry_with_several_type_fields_keeps_the_valid_type_and_renames_the_others() {
        assert_eq!(
            members(br#"{"type":"","action":"a","type":"t","type":null}"#),
            r##""type":"t","action":"a","details":{},"type#2":"","type#3":null,"altered":[{"path":"/type#2","how":"renamed"},{"path":"/type#3","how":"renamed"}]"##
        );
    }

    #[test]
    fn optional_entry_fields_may_be_missing_or_null() {
        let expected = r#""type":"t","action":"a","details":{}"#;
        for body in [
            r#"{"type":"t","action":"a"}"#,
            r#"{"type":"t","action":"a","userId":null,"ip":null,"details":null}"#,
        ] {
            assert_eq!(members(body.as_bytes()), expected);
            let indexed = parse_log_body(body.as_bytes()).unwrap().indexed;
            assert_eq!(indexed, [Some("t".into()), Some("a".into()), None, None, None, None]);
        }
    }

    #[test]
    fn an_entry_is_rejected_only_for_malformed_json_or_an_invalid_type_or_action() {
        let cases = [
            ("", "malformed_json", "EOF"),
            ("[]", "malformed_json", "a JSON object"),
            ("null", "malformed_json", "a JSON object"),
            (r#"{"type":"t","action":"a","details":{"a":01}}"#, "malformed_json", "column"),
            (r#"{"type":"t","action":"a","details":{"a":NaN}}"#, "malformed_json", "column"),
            ("{\"type\":\"a\nb\",\"action\":\"a\"}", "malformed_json", "control character"),
            ("{} {}", "malformed_json", "trailing"),
            ("{}", "invalid_field", "type must be a non-empty string"),
            (r#"{"type":"t"}"#, "invalid_field", "action must be a non-empty string"),
            (r#"{"type":null,"action":"a"}"#, "invalid_field", "type must be a non-empty string"),
            (r#"{"type":"","action":"a"}"#, "invalid_field", "type must be a non-empty string"),
            (
                r#"{"type":"t","action":["a"]}"#,
                "invalid_field",
                "action must be a non-empty string",
            ),
        ];
        for (body, code, part) in cases {
            let error = parse_log_body(body.as_bytes()).unwrap_err();
            assert_eq!(error.code.as_str(), code, "{body}: {error}");
            assert!(error.message.contains(part), "{body}: {error}");
        }
        assert_eq!(
            parse_log_body(b"{\"type\":\xff\"t\"}").unwrap_err().code.as_str(),
            "malformed_json"
        );
    }

    /// docs/reference/api.md specifies how each kind of invalid value is sanitized.
    #[test]
    fn invalid_entry_values_are_sanitized_and_listed_in_the_altered_field() {
        let deep = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        for (sent, expected) in [
            (
                r#""userId":"mallory\n""#.to_owned(),
                r#""userId":"mallory\\u000a","altered":[{"path":"/userId","how":"escaped"}]"#.to_owned(),
            ),
            (
                r#""ip":"a\\b\ud83d""#.into(),
                r#""ip":"a\\\\b\\ud83d","altered":[{"path":"/ip","how":"escaped"}]"#.into(),
            ),
            (
                r#""userId":7,"ip":{"a": ["\n"]}"#.into(),
                r#""userId":"7","ip":"{\"a\":[\"\\n\"]}","altered":[{"path":"/ip","how":"quoted"}]"#.into(),
            ),
            (
                r#""part":"cart","part":"till","part#2":0,"part":{}"#.into(),
                r##""part":"cart","part#2":"till","part#2#2":0,"part#3":{},"altered":[{"path":"/part#2","how":"renamed"},{"path":"/part#2#2","how":"renamed"},{"path":"/part#3","how":"renamed"}]"##.into(),
            ),
            (
                r#""userId":"a","userId":"b","altered":[],"timestamp":1,"clientTime":2"#.into(),
                r##""userId":"a","clientTime":1,"clientAltered":[],"userId#2":"b","clientTime#2":2,"altered":[{"path":"/userId#2","how":"renamed"},{"path":"/clientTime#2","how":"renamed"}]"##.into(),
            ),
            (
                r#""a/b~":["x",{"\udc00":"\ud800\u0041"}],"":"\ud83d\ude00\u00e9""#.into(),
                r#""a/b~":["x",{"\\udc00":"\\ud800A"}],"":"\ud83d\ude00\u00e9","altered":[{"path":"/a~1b~0/1/\\udc00","how":"escaped"},{"path":"/a~1b~0/1/\\udc00","how":"escaped"}]"#.into(),
            ),
            (
                r#""type":"x","action":7"#.into(),
                r##""type#2":"x","action#2":7,"altered":[{"path":"/type#2","how":"renamed"},{"path":"/action#2","how":"renamed"}]"##.into(),
            ),
            (format!(r#""x":{}"#, deep(63)), format!(r#""x":{}"#, deep(63))),
            (
                format!(r#""x":{}"#, deep(65)),
                format!(
                    r#""x":{}"[[1]]"{},"altered":[{{"path":"/x{}","how":"quoted"}}]"#,
                    "[".repeat(63),
                    "]".repeat(63),
                    "/0".repeat(63)
                ),
            ),
        ] {
            assert_eq!(stored_form(&sent), expected, "{sent}");
        }
        let latin1 = stored_form(b"\"userId\":\"M\xfcller\",\"x\":{\"\xe9\":\"\xc3\xa9\"}");
        assert_eq!(
            latin1,
            r#""userId":"Müller","x":{"é":"é"},"altered":[{"path":"/userId","how":"latin1"},{"path":"/x/é","how":"latin1"}]"#
        );
        for (details, expected) in [
            ("[1.0]", r#"{"value":[1.0]},"altered":[{"path":"/details","how":"wrapped"}]"#),
            (r#""x""#, r#"{"value":"x"},"altered":[{"path":"/details","how":"wrapped"}]"#),
            (
                r#"{"a":[{"b":1,"\u0062":2}]}"#,
                r##"{"a":[{"b":1,"b#2":2}]},"altered":[{"path":"/details/a/0/b#2","how":"renamed"}]"##,
            ),
        ] {
            let body = format!(r#"{{"type":"t","action":"a","details":{details}}}"#);
            let expected = format!(r#""type":"t","action":"a","details":{expected}"#);
            assert_eq!(members(body.as_bytes()), expected);
        }
    }

    #[test]
    fn a_long_indexed_field_is_truncated_to_a_prefix_and_its_hash() {
        let sha256 = "b8cbf3e197a5c4d4b02af5eb94ba90a90230a486a692876a2753380043660c75";
        let long = "m".repeat(600);
        let short = "m".repeat(256);
        for name in ["type", "action", "userId", "ip"] {
            let mut sent = serde_json::json!({"type": "t", "action": "a"});
            sent[name] = long.clone().into();
            let entry = parse_log_body(sent.to_string().as_bytes()).unwrap();
            let members: serde_json::Value =
                serde_json::from_slice(&[b"{", &entry.members[..], b"}"].concat()).unwrap();
            let stored_form = format!("{short}...sha256:{sha256}");
            assert_eq!(members[name], stored_form);
            assert!(entry.indexed.contains(&Some(stored_form.as_str().into())));
            let path = format!("/{name}");
            let cut =
                serde_json::json!([{"path": path, "how": "cut", "bytes": 600, "sha256": sha256}]);
            assert_eq!(members["altered"], cut);
        }
        // Truncation does not split a multi-byte character.
        assert!(
            stored_form(format!(r#""ip":"x{}""#, "é".repeat(300)))
                .contains(&format!(r#""x{}...sha256:"#, "é".repeat(127)))
        );
    }

    #[test]
    fn the_tenant_field_survives_truncation_of_an_entry() {
        for count in [200_000, 300_000] {
            let many = r#""":0,"#.repeat(count);
            let body = format!(r#"{{{many}"type":"t","action":"a","tenant":"acme"}}"#);
            assert_eq!(stored_entry(&body)["tenant"], "acme");
        }
    }

    /// Parses an entry, and returns its stored fields as a JSON object.
    fn stored_entry(body: &str) -> serde_json::Value {
        serde_json::from_str(&format!("{{{}}}", members(body.as_bytes()))).unwrap()
    }

    #[test]
    fn oversized_details_have_their_largest_fields_truncated() {
        let body = |length: usize| {
            let text = "x".repeat(length - r#"{"a":"","b":"x"}"#.len());
            format!(r#"{{"type":"t","action":"a","details":{{ "a" : "{text}", "b":"x" }} }}"#)
        };
        assert!(stored_entry(&body(DETAILS_BYTES_MAX)).get("altered").is_none());
        let entry = stored_entry(&body(DETAILS_BYTES_MAX + 1));
        assert_eq!(entry["details"]["b"], "x");
        let text = entry["details"]["a"].as_str().unwrap();
        assert!(text.starts_with(&("x".repeat(256) + "...sha256:")), "{text}");
        assert_eq!(entry["altered"][0]["path"], "/details/a");
        assert_eq!(entry["altered"][0]["bytes"], DETAILS_BYTES_MAX + 1 - 16);

        // These details are oversized because of many small fields, not one large field. They are
        // stored as a single truncated string in `details.value`.
        let many: Vec<_> = (0..60_000).map(|number| format!(r#""{number}":0"#)).collect();
        let body = format!(r#"{{"type":"t","action":"a","details":{{{}}}}}"#, many.join(","));
        let entry = stored_entry(&body);
        let value = entry["details"]["value"].as_str().unwrap();
        assert!(value.starts_with(r#"{"0":0,"1":0,"#), "{value}");
        assert_eq!(entry["altered"][0]["path"], "/details/value");
    }

    #[test]
    fn an_oversized_entry_has_its_largest_extra_fields_truncated() {
        let start = r#"{"type":"t","action":"a","small":1,"more":""#;
        let body = format!("{start}{}\"}}", "\\\\".repeat((BODY_BYTES_MAX - 50) / 2));
        let entry = stored_entry(&body);
        assert_eq!((&entry["small"], &entry["type"]), (&1.into(), &"t".into()));
        assert_eq!(entry["altered"][0]["path"], "/more");

        let many = r#""":0,"#.repeat(200_000);
        let entry = stored_entry(&format!(r#"{{{many}"type":"t","action":"a","userId":"u"}}"#));
        assert_eq!((&entry["userId"], &entry["details"]), (&"u".into(), &serde_json::json!({})));
        assert!(entry["value"].as_str().unwrap().starts_with(r##"{"":0,"#2":0,"##));
    }

    /// Generates two encodings of one JSON value: one with white space and one without. The value
    /// may contain unpaired surrogates, invalid UTF-8, and duplicate field names.
    fn json() -> impl Strategy<Value = [Vec<u8>; 2]> {
        let piece = prop_oneof![
            4 => r"[a-z #é😀{}:,\[\]]{1,4}".prop_map(String::into_bytes),
            2 => r#"\\["\\/bfnrt]|\\u00[0-9a-f]{2}|\\ud83d\\ude00"#.prop_map(String::into_bytes),
            1 => r"\\u[dD][89a-f][0-9a-f]{2}".prop_map(String::into_bytes),
            1 => (0x80..=0xff_u8).prop_map(|byte| vec![byte]),
            1 => Just(vec![b'x'; 300]),
        ];
        let string = prop::collection::vec(piece, 0..4)
            .prop_map(|pieces| [b"\"", &pieces.concat()[..], b"\""].concat());
        let known = ["a", "a#2", "details", "userId", "ip", "altered"];
        let known = known.map(|name| format!("\"{name}\"").into_bytes()).to_vec();
        let name = prop_oneof![prop::sample::select(known), string.clone()];
        let number = r"-?(0|[1-9][0-9]{0,30})(\.[0-9]{1,5})?([eE][+-]?[0-9]{1,3})?";
        let leaf = prop_oneof![
            string,
            number.prop_map(String::into_bytes),
            prop::sample::select(vec!["true", "false", "null"]).prop_map(Vec::from),
        ];
        leaf.prop_map(|leaf| [leaf.clone(), leaf]).prop_recursive(5, 60, 6, move |inner| {
            let list = |ends: [&str; 2], items: Vec<[Vec<u8>; 2]>| {
                [" ", ""].map(|space| {
                    let items: Vec<_> =
                        items.iter().map(|item| &item[usize::from(space.is_empty())][..]).collect();
                    let comma = format!("{space},{space}");
                    let items = items.join(comma.as_bytes());
                    let [open, close] = ends.map(str::as_bytes);
                    [open, space.as_bytes(), &items, space.as_bytes(), close].concat()
                })
            };
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..6)
                    .prop_map(move |items| list(["[", "]"], items)),
                prop::collection::vec((name.clone(), inner), 0..6).prop_map(move |members| {
                    let member = |(name, [spaced, tight]): (Vec<u8>, [Vec<u8>; 2])| {
                        [
                            [&name[..], b"\n:\t", &spaced].concat(),
                            [&name[..], b":", &tight].concat(),
                        ]
                    };
                    list(["{", "}"], members.into_iter().map(member).collect())
                }),
            ]
        })
    }

    proptest! {
        #![proptest_config(crate::seeded::config())]

        /// An attacker must not be able to hide an entry by choosing unusual field values. For any
        /// values:
        ///
        /// - The entry is accepted.
        /// - A query for the original `userId` or `ip` matches the stored value.
        /// - Importing the exported entry leaves it unchanged.
        #[test]
        fn any_json_value_in_an_audit_entry_is_accepted_by_the_log_query_and_import_parsers(
            [user_id, _] in json(),
            [ip, _] in json(),
            [details, _] in json(),
            [more, _] in json(),
        ) {
            let sent = [
                &br#"{"type":"t","action":"a","userId":"#[..], &user_id, br#","ip":"#, &ip,
                br#","details":"#, &details, br#","more":"#, &more, b"}",
            ].concat();
            let LogEntry { indexed, members } = parse_log_body(&sent).unwrap();
            prop_assert!(members.len() <= 9 * sent.len() / 4 + ALTERED_BYTES_MAX + 64);
            let object = [b"{", &members[..], b"}"].concat();
            let texts: Texts = serde_json::from_slice(&object).unwrap();
            let is_object = texts.details.get().starts_with('{');
            prop_assert!(is_object);

            for (name, value, indexed_form, stored_form) in
                [("userId", &user_id, &indexed[2], texts.user_id), ("ip", &ip, &indexed[3], texts.ip)]
            {
                prop_assert_eq!(stored_form.as_deref(), indexed_form.as_deref());
                let Some(stored_form) = stored_form else { continue };
                // Query by the original value if it is a string or a number. Filters accept no
                // other JSON types, so for those, query by the string that was stored.
                let stored = serde_json::to_vec(&stored_form).unwrap();
                let value = if matches!(value[0], b'"' | b'-' | b'0'..=b'9') { value } else { &stored };
                let query = [b"{\"", name.as_bytes(), b"\":", value, b"}"].concat();
                let filter = super::super::parse_query_body(&query).unwrap().filter;
                let searched = filter.texts.into_values().flatten().next();
                prop_assert_eq!(searched, Some(stored_form));
            }

            let exported = [&br#"{"id":"a","timestamp":1700000000000,"#[..], &members, b"}"].concat();
            prop_assert_eq!(&super::super::parse_import(&exported).unwrap().body[..], &exported);
        }

        /// Removing white space does not count as a change.
        #[test]
        fn an_entry_gets_an_altered_field_exactly_when_sanitizing_changed_it([spaced, tight] in json()) {
            let sent = [&br#"{"type":"t","action":"a","more":"#[..], &spaced, b"}"].concat();
            let stored_form = parse_log_body(&sent).unwrap().members;
            let head = &br#""type":"t","action":"a","details":{},"more":"#[..];
            let is_same = stored_form[..] == [head, &tight].concat();
            let is_listed = stored_form.ends_with(b"}]") && !stored_form.ends_with(&tight);
            prop_assert!(is_same != is_listed, "{}", String::from_utf8_lossy(&stored_form));
        }
    }

    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Texts {
        user_id: Option<String>,
        ip: Option<String>,
        details: Box<serde_json::value::RawValue>,
    }
}
