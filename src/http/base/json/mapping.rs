//! Maps events from other software to audit entries: `/log?type=github&action=/action&userId=/sender/login`.
//!
//! A webhook or a log shipper can therefore send its events untranslated. The whole event is stored, and the searchable
//! fields are added to it. A shipper cannot correct an event, and drops or resends a rejected batch as a whole. So once
//! the URL has a rule, no value in an event is a reason to reject it.

use std::borrow::Cow;

use tallykeep_machine::Field;
use tallykeep_primitives::altered::{Source, decode_latin1, parse_tenant};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::mapping::{evaluate_rule, map_field, quote, value_at};

use super::entry::{LogEntry, TenantRule, parse_entry};
use super::{Entries, is_json, split_entries, split_lines};
use crate::base::error::wrong_tenant_error;
use crate::base::parameters::{LogBatchParameters, LogParameters, invalid_parameter};
use crate::bounds::POINTER_STEPS_MAX;

/// The entry fields that rules in the query string can add to an event from a log shipper.
const MAPPED_FIELDS: [&str; 4] = ["type", "action", "userId", "ip"];

/// Rules from the query string that convert an event (arbitrary JSON from a log shipper) into an audit entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mapping {
    /// The rule for each of [`MAPPED_FIELDS`]: a literal string or, if it starts with `/`, a JSON Pointer into the
    /// event.
    members: [Option<String>; MAPPED_FIELDS.len()],
    /// The rule for `tenant`: a literal string or a JSON Pointer.
    tenant: Option<String>,
    /// A JSON Pointer to the array of events in the body of a batch.
    entries: Option<String>,
}

impl Mapping {
    /// Creates the mapping for `/log`.
    ///
    /// # Errors
    /// See [`Self::for_batch`].
    pub(crate) fn for_entry(rules: LogParameters) -> Result<Self> {
        let LogParameters { r#type, action, user_id, ip, tenant } = rules;
        Self::for_batch(LogBatchParameters { r#type, action, user_id, ip, tenant, entries: None })
    }

    /// Creates the mapping for `/log/batch`.
    ///
    /// # Errors
    /// `invalid_parameter` if a JSON Pointer is invalid.
    pub(crate) fn for_batch(rules: LogBatchParameters) -> Result<Self> {
        let members = [rules.r#type, rules.action, rules.user_id, rules.ip]
            .map(|rule| rule.map(String::from));
        let tenant = rules.tenant.map(String::from);
        let entries = rules.entries;
        if entries.as_ref().is_some_and(|pointer| !pointer.starts_with('/')) {
            return Err(invalid_parameter("entries must be a JSON Pointer, such as /Records"));
        }
        let is_long = |text: &String| text.matches('/').count() > POINTER_STEPS_MAX;
        let has_long = members
            .iter()
            .chain([&tenant, &entries])
            .flatten()
            .any(|text| text.starts_with('/') && is_long(text));
        if has_long {
            let why = format!("a JSON Pointer may have at most {POINTER_STEPS_MAX} steps");
            return Err(invalid_parameter(why));
        }
        Ok(Self { members, tenant, entries })
    }

    /// Returns true if the URL maps a field. Otherwise, events must be valid entries.
    pub(crate) fn has_rules(&self) -> bool {
        self.tenant.is_some() || self.members.iter().any(Option::is_some)
    }

    /// Splits the body of a batch into its events.
    ///
    /// # Errors
    /// `invalid_field` if `entries` does not point to an array. See also [`split_entries`].
    pub(crate) fn split_events<'a>(&self, body: &'a [u8]) -> Result<Entries<'a>> {
        if let Some(pointer) = &self.entries {
            let array = value_at(body, pointer).filter(|value| value.starts_with(b"["));
            let why = || Error::invalid_field(format!("there is no array at {pointer}"));
            return split_entries(array.ok_or_else(why)?);
        }
        match split_entries(body) {
            Err(error) if self.has_rules() => split_lines(body).ok_or(error),
            entries => entries,
        }
    }

    /// Converts an item of a batch like [`Self::map_event`]. If there are rules, an item that is not a JSON object becomes
    /// the field `value` of an event.
    ///
    /// # Errors
    /// See [`Self::map_event`].
    pub(crate) fn map_item(
        &self,
        item: &Source<'_>,
        tenants: TenantRule<'_>,
        token_id: Option<&str>,
    ) -> Result<LogEntry> {
        match self.map_event(item, tenants, token_id) {
            Err(error) if error.code == Code::MalformedJson && self.has_rules() => {
                self.map_event(&Source::new(&wrap_in_object(item.bytes())), tenants, token_id)
            }
            entry => entry,
        }
    }

    /// Converts an event from a log shipper into an audit entry. The rules override the event's own fields, which are then
    /// renamed. An event must not choose who may read it: a token's tenant overrides its own, and if the rule for `tenant`
    /// finds no valid one, the entry has none.
    ///
    /// # Errors
    /// `malformed_json` if the event is not a JSON object; `tenant_not_allowed` if the rule for `tenant` yields one that
    /// `tenants` does not allow. Without rules, see [`parse_entry`].
    pub(crate) fn map_event(
        &self,
        source: &Source<'_>,
        tenants: TenantRule<'_>,
        token_id: Option<&str>,
    ) -> Result<LogEntry> {
        if !self.has_rules() {
            return parse_entry(source, tenants, token_id);
        }
        let parse = |event: &[u8]| parse_entry(&Source::new(event), tenants, token_id);
        let event = source.bytes();
        let mapped = self.add_fields(source);
        let parse_with = |tenant: Vec<u8>| parse(&prepend_fields(&[("tenant", tenant)], &mapped));
        let rule = self.tenant.as_deref();
        if let TenantRule::Only(own) = tenants {
            // A shipper for several tenants has the wrong token. This tenant must not get the others' events.
            let named = rule.and_then(|rule| parse_tenant(&evaluate_rule(rule, event)?).ok()?);
            if named.is_some_and(|named| named != own) {
                return Err(wrong_tenant_error(own));
            }
            return parse(&mapped).or_else(|_| parse_with(quote(own)));
        }
        let Some(rule) = rule else { return parse(&mapped) };
        match evaluate_rule(rule, event).filter(|tenant| parse_tenant(tenant).is_ok()) {
            Some(_) if rule == "/tenant" => parse(&mapped),
            Some(tenant) => parse_with(tenant),
            None => match parse(&mapped)? {
                // Omitting the tenant from the index is not enough: importing the entry would index it.
                own if own.indexed[Field::Tenant as usize].is_some() => parse_with(quote("")),
                own => Ok(own),
            },
        }
    }

    /// Adds the [`MAPPED_FIELDS`] that have a rule or are required to an event. Returns the event unchanged if it is not a
    /// JSON object.
    fn add_fields<'a>(&self, source: &Source<'a>) -> Cow<'a, [u8]> {
        let event = source.bytes();
        let Ok(own) = source.field_values(MAPPED_FIELDS) else { return event.into() };
        let mut added = Vec::new();
        for ((name, rule), own) in MAPPED_FIELDS.into_iter().zip(&self.members).zip(own) {
            let Some(value) = map_field(name, rule.as_deref(), event, own) else { continue };
            if own.is_none_or(|own| source.original_bytes(own) != value) {
                added.push((name, value));
            }
        }
        prepend_fields(&added, event).into()
    }
}

/// Returns `{"value":item}`. An item that is not JSON becomes a string.
fn wrap_in_object(item: &[u8]) -> Vec<u8> {
    let value = match str::from_utf8(item) {
        _ if is_json(item) => item.to_vec(),
        Ok(text) => quote(text),
        Err(_) => quote(&decode_latin1(item)),
    };
    prepend_fields(&[("value", value)], b"{}")
}

/// Inserts fields at the beginning of a JSON object, because the first of several fields with one name keeps that name.
/// Returns anything but an object unchanged.
fn prepend_fields(fields: &[(&str, Vec<u8>)], object: &[u8]) -> Vec<u8> {
    let Some(rest) = object.trim_ascii_start().strip_prefix(b"{") else { return object.to_vec() };
    let mut extended = vec![b'{'];
    for (name, value) in fields {
        extended.extend([b"\"", name.as_bytes(), b"\":", value, b","].concat());
    }
    if rest.trim_ascii() == b"}" {
        extended.pop_if(|last| *last == b',');
    }
    extended.extend_from_slice(rest);
    extended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::parameters::parse_query;

    fn parse(query: &str) -> Result<Mapping> {
        Mapping::for_batch(parse_query(query)?)
    }

    fn mapped(query: &str, event: &str) -> String {
        let entry = parse(query)
            .unwrap()
            .map_event(&Source::new(event.as_bytes()), TenantRule::Any, None)
            .unwrap();
        String::from_utf8(entry.members.to_vec()).unwrap()
    }

    #[test]
    fn a_field_mapping_in_the_url_sets_the_audit_fields_and_keeps_those_of_the_event() {
        let query = "type=github&action=/action&userId=/sender/login&ip=/from/1";
        assert_eq!(
            mapped(
                query,
                r#"{"action":"opened","sender":{"login":"ada","id":1.0},"from":[0,"::1"]} "#
            ),
            r#""type":"github","action":"opened","userId":"ada","ip":"::1","details":{},"sender":{"login":"ada","id":1.0},"from":[0,"::1"]"#
        );
        // An attacker cannot keep an event out of the log by omitting fields.
        assert_eq!(mapped(query, "{}"), r#""type":"github","action":"unknown","details":{}"#);
        assert_eq!(
            mapped(query, r#"{"type":"own","action":"","userId":"own","sender":{"login":"ada"}}"#),
            concat!(
                r#""type":"github","action":"unknown","userId":"ada","details":{},"#,
                r##""type#2":"own","action#2":"","userId#2":"own","sender":{"login":"ada"},"altered":["##,
                r##"{"path":"/type#2","how":"renamed"},{"path":"/action#2","how":"renamed"},"##,
                r##"{"path":"/userId#2","how":"renamed"}]"##,
            )
        );
        // A pointer that matches nothing leaves the event's own value.
        assert_eq!(
            mapped("action=/verb&userId=/user", r#"{"type":"t","action":"own","userId":"u"}"#),
            r#""type":"t","action":"own","userId":"u","details":{}"#
        );
        assert_eq!(
            mapped("type=t&action=/a~1b/c", r#"{"a/b":{"c":{"d":7}}}"#),
            r#""type":"t","action":"{\"d\":7}","details":{},"a/b":{"c":{"d":7}}"#
        );
        let latin1 = parse("type=t&action=/a")
            .unwrap()
            .map_event(&Source::new(b"{\"a\":\"\xfc\"}"), TenantRule::Any, None)
            .unwrap();
        assert!(latin1.members.starts_with("\"type\":\"t\",\"action\":\"ü\"".as_bytes()));
    }

    #[test]
    fn an_event_cannot_override_the_tenant_in_the_url() {
        let event = r#"{"type":"t","action":"a","tenant":"rival","org":"acme"}"#;
        for query in ["tenant=acme", "tenant=/org", "type=t&tenant=acme"] {
            assert!(mapped(query, event).contains(r#""tenant":"acme","tenant#2":"rival""#));
        }
        assert!(!mapped("tenant=/tenant", event).contains("tenant#2"));
        let entry = parse("tenant=/none").unwrap().map_event(
            &Source::new(event.as_bytes()),
            TenantRule::Any,
            None,
        );
        assert_eq!(entry.unwrap().indexed[Field::Tenant as usize], None);
        assert!(mapped("tenant=/none", event).contains(r#""tenant":"","tenant#2":"rival""#));
        assert!(!mapped("tenant=/none", r#"{"type":"t","action":"a"}"#).contains("tenant"));
        let twice = r#"{"type":"t","action":"a","tenant":null,"tenant":"rival"}"#;
        assert!(mapped("tenant=/tenant", twice).contains(r#""tenant#2":"rival""#));
    }

    /// docs/guide/sources.md gives a URL with a field mapping for each third-party program. This
    /// test applies each mapping to a sample event from that program.
    #[test]
    fn the_documented_field_mappings_extract_audit_fields_from_third_party_events() {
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
                r#""type":"vault","action":"update","userId":"ada","ip":"::1""#,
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
            let (_, query) = row.and_then(|row| row.rsplit_once('?')).expect("a documented URL");
            let members = mapped(query.trim_end_matches("` |"), event);
            assert!(members.starts_with(found), "{program}: {members}");
        }
    }

    #[test]
    fn an_invalid_field_mapping_is_rejected() {
        for query in [
            "typ=a",
            "type=",
            "type=a&type=b",
            "entries=Records",
            "ip=%0a",
            "entries=/1/2/3/4/5/6/7/8/9",
        ] {
            assert!(parse(query).is_err(), "{query}");
        }
        assert!(
            parse("type=a&action=b")
                .unwrap()
                .map_event(&Source::new(b"7"), TenantRule::Any, None)
                .is_err()
        );
    }
}
