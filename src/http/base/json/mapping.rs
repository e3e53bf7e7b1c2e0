//! How the events of other software become audit entries: `/log?type=github&action=/action&userId=/sender/login`.
//!
//! So a webhook or a log shipper needs no translation on its way. The whole event is stored, and gets the members that
//! the log can search.

use std::borrow::Cow;

use serde_json::Value;
use serde_json::value::RawValue;

use tallykeep_machine::Field;
use tallykeep_primitives::altered::{Source, is_nonempty_string};
use tallykeep_primitives::error::{Code, Error, Result};

use super::entry::{LogEntry, Tenants, entry_of};
use crate::base::parameters::{check_name, named};
use crate::bounds::POINTER_STEPS_MAX;

/// The members that an event may lack.
const MEMBERS: [&str; 4] = ["type", "action", "userId", "ip"];
/// The value of `type` and `action` if the event has none where the mapping says.
const UNKNOWN: &str = "\"unknown\"";

/// The parameters of the query string.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mapping {
    /// For each of [`MEMBERS`]: a text or, if it begins with `/`, a JSON Pointer to the value in the event.
    members: [Option<String>; MEMBERS.len()],
    /// The same for `tenant`.
    tenant: Option<String>,
    /// A JSON Pointer to the array of events in the body of a batch.
    entries: Option<String>,
}

impl Mapping {
    /// Parses the parameters of `/log`.
    ///
    /// # Errors
    /// `invalid_parameter`, `invalid_encoding`; `invalid_field` if a text cannot be a name.
    pub(crate) fn of_one(query: &str) -> Result<Self> {
        match Self::of_batch(query)? {
            Self { entries: Some(_), .. } => {
                let why = "entries is a parameter of /log/batch";
                Err(Error::new(Code::InvalidParameter, why))
            }
            mapping => Ok(mapping),
        }
    }

    /// Parses the parameters of `/log/batch`.
    ///
    /// # Errors
    /// As [`Self::of_one`].
    pub(crate) fn of_batch(query: &str) -> Result<Self> {
        let [type_, action, user_id, ip, tenant, entries] =
            named(query, ["type", "action", "userId", "ip", "tenant", "entries"])?;
        let members = [type_, action, user_id, ip];
        for (name, text) in MEMBERS.into_iter().zip(&members).chain([("tenant", &tenant)]) {
            text.as_deref().map_or(Ok(()), |text| check_name(name, text))?;
        }
        let invalid = |why: String| Err(Error::new(Code::InvalidParameter, why));
        if entries.as_ref().is_some_and(|pointer| !pointer.starts_with('/')) {
            return invalid("entries must be a JSON Pointer, such as /Records".into());
        }
        let is_long = |text: &String| text.matches('/').count() > POINTER_STEPS_MAX;
        let has_long = members
            .iter()
            .chain([&tenant, &entries])
            .flatten()
            .any(|text| text.starts_with('/') && is_long(text));
        if has_long {
            return invalid(format!("a JSON Pointer may have at most {POINTER_STEPS_MAX} steps"));
        }
        Ok(Self { members, tenant, entries })
    }

    /// The part of a batch's body that has the events.
    ///
    /// # Errors
    /// `invalid_field` if `entries` is the place of no array.
    pub(crate) fn entries_of<'a>(&self, body: &'a [u8]) -> Result<&'a [u8]> {
        let Some(pointer) = &self.entries else { return Ok(body) };
        let array = value_at(body, pointer).filter(|value| value.starts_with(b"["));
        let why = || Error::invalid_field(format!("there is no array at {pointer}"));
        array.ok_or_else(why)
    }

    /// Parses an event as an entry. Members that the event has itself are not replaced, except `tenant`: it decides who
    /// may read the entry, which is not up to the event.
    ///
    /// # Errors
    /// As [`entry_of`].
    pub(crate) fn entry(&self, event: &[u8], tenants: Tenants<'_>) -> Result<LogEntry> {
        let event = self.completed(event);
        let Some(rule) = &self.tenant else { return entry_of(&event, tenants) };
        // Of several members with one name, the first keeps it.
        let with = |tenant: &[u8], tenants| match event.trim_ascii_start().strip_prefix(b"{") {
            Some(rest) => {
                let comma = if rest.trim_ascii() == b"}" { "" } else { "," };
                entry_of(&[br#"{"tenant":"#, tenant, comma.as_bytes(), rest].concat(), tenants)
            }
            None => entry_of(&event, tenants),
        };
        let found = |tenant: &[u8], tenants| match rule.as_str() {
            "/tenant" => entry_of(&event, tenants),
            _ => with(tenant, tenants),
        };
        match (value_of(rule, &event), tenants) {
            (Some(tenant), Tenants::Any) => found(&tenant, Tenants::Mapped),
            (Some(tenant), _) => found(&tenant, tenants),
            (None, Tenants::Any) => match entry_of(&event, tenants)? {
                // It is not enough to leave it out of the index: an import of the entry would put it there.
                own if own.terms[Field::Tenant as usize].is_some() => with(br#""""#, tenants),
                own => Ok(own),
            },
            (None, _) => entry_of(&event, tenants),
        }
    }

    /// The event with those of [`MEMBERS`] that it lacks. Unchanged if it is not a JSON object.
    fn completed<'a>(&self, event: &'a [u8]) -> Cow<'a, [u8]> {
        if self.members.iter().all(Option::is_none) {
            return event.into();
        }
        let source = Source::new(event);
        let Ok(own) = source.values(MEMBERS) else { return event.into() };
        let mut object = event.trim_ascii_end().strip_suffix(b"}").unwrap_or_default().to_vec();
        let mut is_empty = object.trim_ascii() == b"{";
        let rules = MEMBERS.into_iter().zip(&self.members).zip(own);
        for ((name, rule), own) in rules {
            let is_required = matches!(name, "type" | "action");
            let has_own = match own {
                None | Some("null") => false,
                Some(value) => !is_required || is_nonempty_string(value),
            };
            let Some(rule) = rule.as_deref().filter(|_| !has_own) else { continue };
            let value = match value_of(rule, event) {
                // Both have to be texts.
                Some(value) if is_required && !value.starts_with(b"\"") => {
                    Value::from(String::from_utf8_lossy(&value)).to_string().into_bytes()
                }
                Some(value) if !is_required || value != b"\"\"" => value,
                _ if is_required => UNKNOWN.into(),
                _ => continue,
            };
            let comma = if std::mem::take(&mut is_empty) { "" } else { "," };
            object.extend([format!("{comma}\"{name}\":").as_bytes(), &value].concat());
        }
        object.push(b'}');
        object.into()
    }
}

/// The JSON text of what a parameter stands for: its text, or the value in the event to which it points.
fn value_of(rule: &str, event: &[u8]) -> Option<Vec<u8>> {
    match rule.starts_with('/') {
        true => value_at(event, rule).map(<[u8]>::to_vec),
        false => Some(Value::from(rule).to_string().into_bytes()),
    }
}

/// The JSON text of the value at a JSON Pointer (RFC 6901); `None` if there is none, or it is `null`.
fn value_at<'a>(mut value: &'a [u8], pointer: &str) -> Option<&'a [u8]> {
    for step in pointer.split('/').skip(1) {
        let step = step.replace("~1", "/").replace("~0", "~");
        let source = Source::new(value);
        value = if value.trim_ascii_start().starts_with(b"[") {
            let items: Vec<&RawValue> = serde_json::from_str(source.text()).ok()?;
            source.bytes_of(items.get(step.parse::<usize>().ok()?)?.get())
        } else {
            let [found] = source.values([&*step]).ok()?;
            source.bytes_of(found?)
        };
    }
    (value != b"null").then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped(query: &str, event: &str) -> String {
        let entry =
            Mapping::of_batch(query).unwrap().entry(event.as_bytes(), Tenants::Any).unwrap();
        String::from_utf8(entry.members.to_vec()).unwrap()
    }

    #[test]
    fn an_event_gets_what_it_lacks() {
        let query = "type=github&action=/action&userId=/sender/login&ip=/from/1";
        assert_eq!(
            mapped(
                query,
                r#"{"action":"opened","sender":{"login":"ada","id":1.0},"from":[0,"::1"]} "#
            ),
            r#""type":"github","action":"opened","userId":"ada","ip":"::1","details":{},"sender":{"login":"ada","id":1.0},"from":[0,"::1"]"#
        );
        // Outsiders cannot keep an event out by what they leave out of it.
        assert_eq!(mapped(query, "{}"), r#""type":"github","action":"unknown","details":{}"#);
        assert_eq!(
            mapped(query, r#"{"type":"own","action":"","userId":"own","sender":{"login":"ada"}}"#),
            r##""type":"own","action":"unknown","userId":"own","details":{},"sender":{"login":"ada"},"action#2":"","altered":[{"path":"/action#2","how":"renamed"}]"##
        );
        assert_eq!(
            mapped("type=t&action=/a~1b/c", r#"{"a/b":{"c":{"d":7}}}"#),
            r#""type":"t","action":"{\"d\":7}","details":{},"a/b":{"c":{"d":7}}"#
        );
        let latin1 = Mapping::of_batch("type=t&action=/a")
            .unwrap()
            .entry(b"{\"a\":\"\xfc\"}", Tenants::Any)
            .unwrap();
        assert!(latin1.members.starts_with("\"type\":\"t\",\"action\":\"ü\"".as_bytes()));
    }

    #[test]
    fn an_event_cannot_choose_another_tenant_than_the_url() {
        let event = r#"{"type":"t","action":"a","tenant":"rival","org":"acme"}"#;
        for query in ["tenant=acme", "tenant=/org", "type=t&tenant=acme"] {
            assert!(mapped(query, event).contains(r#""tenant":"acme","tenant#2":"rival""#));
        }
        assert!(!mapped("tenant=/tenant", event).contains("tenant#2"));
        let entry = Mapping::of_one("tenant=/none").unwrap().entry(event.as_bytes(), Tenants::Any);
        assert_eq!(entry.unwrap().terms[Field::Tenant as usize], None);
        assert!(mapped("tenant=/none", event).contains(r#""tenant":"","tenant#2":"rival""#));
        assert!(!mapped("tenant=/none", r#"{"type":"t","action":"a"}"#).contains("tenant"));
        let twice = r#"{"type":"t","action":"a","tenant":null,"tenant":"rival"}"#;
        assert!(mapped("tenant=/tenant", twice).contains(r#""tenant#2":"rival""#));
    }

    /// Each event has the members of that program that its address names.
    #[test]
    fn the_addresses_of_docs_sources_find_their_values() {
        let page = include_str!("../../../../docs/guide/sources.md");
        for (program, event, found) in [
            (
                "GitHub",
                r#"{"action":"added","sender":{"login":"ada"}}"#,
                r#""type":"github","action":"added","userId":"ada""#,
            ),
            (
                "AWS CloudTrail",
                r#"{"eventName":"CreateUser","userIdentity":{"arn":"arn:ada"},"sourceIPAddress":"::1"}"#,
                r#""type":"cloudtrail","action":"CreateUser","userId":"arn:ada","ip":"::1""#,
            ),
            (
                "Kubernetes",
                r#"{"verb":"create","user":{"username":"ada"},"sourceIPs":["::1"]}"#,
                r#""type":"kubernetes","action":"create","userId":"ada","ip":"::1""#,
            ),
            (
                "HashiCorp Vault",
                r#"{"type":"request","auth":{"display_name":"ada"},"request":{"operation":"update","remote_address":"::1"}}"#,
                r#""type":"request","action":"update","userId":"ada","ip":"::1""#,
            ),
            (
                "Caddy",
                r#"{"request":{"client_ip":"::1","method":"GET"},"status":200}"#,
                r#""type":"caddy","action":"GET","ip":"::1""#,
            ),
            (
                "nginx",
                r#"{"ip":"::1","method":"GET","uri":"/"}"#,
                r#""type":"nginx","action":"GET","ip":"::1""#,
            ),
        ] {
            let row = page.lines().find(|line| line.starts_with(&format!("| {program} |")));
            let (_, query) = row.and_then(|row| row.rsplit_once('?')).expect("its address");
            let members = mapped(query.trim_end_matches("` |"), event);
            assert!(members.starts_with(found), "{program}: {members}");
        }
    }

    #[test]
    fn a_mapping_that_means_nothing_is_refused() {
        for query in [
            "typ=a",
            "type=",
            "type=a&type=b",
            "entries=Records",
            "ip=%0a",
            "entries=/1/2/3/4/5/6/7/8/9",
        ] {
            assert!(Mapping::of_batch(query).is_err(), "{query}");
        }
        assert!(
            Mapping::of_batch("type=a").unwrap().entry(b"{}", Tenants::Any).is_err(),
            "there is no action"
        );
        assert!(Mapping::of_batch("type=a&action=b").unwrap().entry(b"7", Tenants::Any).is_err());
    }
}
