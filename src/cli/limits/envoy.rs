//! `tallykeep policy import`: reads configurations of envoyproxy/ratelimit as policies, and shows what they change.
//!
//! A configuration is a tree of keys and values, with limits at its nodes. Each node with a limit, and each leaf,
//! becomes a policy whose type is the path to that node ([`tallykeep_primitives::descriptor`]).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;

use tallykeep_api_types::{DomainPolicy, Domains, PolicyChange};
use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::descriptor::{DescriptorType, Unit};
use tallykeep_primitives::error::reword_serde_error;
use tallykeep_primitives::limit::{Limit, Limits};

/// The policies that were converted from envoyproxy/ratelimit configuration files.
#[derive(Debug, Default)]
pub(crate) struct EnvoyImport {
    pub(crate) domains: Domains,
    /// One message for each feature that policies cannot express, including what happens instead.
    pub(crate) unsupported: Vec<String>,
    /// The paths of the descriptors that have been imported so far, including keys and values, to detect duplicates.
    seen: BTreeSet<String>,
}

/// A YAML document: a rate limit configuration or a Kubernetes object. An empty field is treated as missing, also in
/// nested values.
#[derive(Deserialize)]
struct Document {
    domain: Option<String>,
    descriptors: Option<Vec<Node>>,
    kind: Option<String>,
    /// The files of a `ConfigMap`.
    data: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Node {
    key: String,
    value: Option<String>,
    rate_limit: Option<RateLimit>,
    descriptors: Option<Vec<Node>>,
    shadow_mode: Option<bool>,
    quota_mode: Option<bool>,
    share_threshold: Option<bool>,
    metadata: Option<BTreeMap<String, IgnoredAny>>,
    // The next two fields only configure metrics, and are ignored.
    #[serde(default, rename = "detailed_metric")]
    _detailed_metric: IgnoredAny,
    #[serde(default, rename = "value_to_metric")]
    _value_to_metric: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RateLimit {
    requests_per_unit: Option<u32>,
    unit: Option<String>,
    unlimited: Option<bool>,
    name: Option<String>,
    replaces: Option<Vec<IgnoredAny>>,
}

impl EnvoyImport {
    /// Parses a YAML file and adds its documents. Documents with the same domain are merged.
    ///
    /// # Errors
    /// If the file contains no rate limit configuration, or one that envoyproxy/ratelimit would reject.
    pub(crate) fn add_file(&mut self, text: &str) -> Result<(), String> {
        // The budget of nodes, which counts each use of an anchor, stops a file that expands exponentially.
        let options = serde_saphyr::options! {
            budget: serde_saphyr::budget! {
                enforce_alias_anchor_ratio: false,
                max_aliases: usize::MAX,
                max_merge_keys: usize::MAX,
            },
        };
        let documents = serde_saphyr::from_multiple_with_options::<Document>(text, options);
        let documents = documents.map_err(|error| {
            reword_serde_error(&format!("not a configuration of envoyproxy/ratelimit: {error}"))
        })?;
        let mut has_any = false;
        for document in documents {
            match document.kind.as_deref() {
                None => {
                    self.add_domain(document)?;
                    has_any = true;
                }
                Some("ConfigMap") => {
                    for (name, text) in document.data.unwrap_or_default() {
                        self.add_file(&text).map_err(|why| format!("{name}: {why}"))?;
                        has_any = true;
                    }
                }
                // Skipping the items of a list could remove all policies of a domain.
                Some(kind) if kind.ends_with("List") => {
                    return Err(format!("kind: expected single ConfigMaps, not a {kind}"));
                }
                Some(_) => {}
            }
        }
        has_any.then_some(()).ok_or_else(|| "expected a domain, or a ConfigMap with one".to_owned())
    }

    fn add_domain(&mut self, document: Document) -> Result<(), String> {
        let Document { domain, descriptors, data, others, .. } = document;
        // Generated configurations have a `name`.
        let mut unknown = others.keys().map(String::as_str).filter(|field| *field != "name");
        if let Some(field) = unknown.next().or(data.map(|_| "data")) {
            return Err(format!("unknown field `{field}`, expected domain or descriptors"));
        }
        let domain = domain.unwrap_or_default();
        let name: Name = domain.parse().map_err(|why| format!("domain: {why}"))?;
        if !self.domains.domains.contains(&name) {
            self.domains.domains.push(name);
        }
        let top = DescriptorType::from_domain(domain.as_bytes());
        descriptors.iter().flatten().try_for_each(|node| self.add_descriptor(&top, node))
    }

    /// Adds a descriptor node and its descendants.
    fn add_descriptor(&mut self, parent: &DescriptorType, node: &Node) -> Result<(), String> {
        let key = node.key.as_bytes();
        let value = node.value.as_deref().unwrap_or_default();
        let is_shared = node.share_threshold == Some(true);
        let type_ = match value {
            "" => parent.clone().with_key(key),
            _ => parent.clone().with_value(key, value.as_bytes(), is_shared),
        };
        let wrong = |why: &str| Err(format!("{type_}: {why}"));
        if key.is_empty() {
            return wrong("the key is empty");
        }
        if is_shared && !value.contains('*') {
            return wrong("share_threshold needs a value with *");
        }
        if !self.seen.insert(type_.to_string().replace("==", "=")) {
            return wrong("this key and value appear twice");
        }
        let mut lost = node.unsupported_features();
        let limit = node.rate_limit.as_ref().map(RateLimit::to_limit).transpose();
        let limit = limit.map_err(|why| format!("{type_}: {why}"))?.flatten();
        let below = node.descriptors.as_deref().unwrap_or_default();
        // A leaf without a limit exempts its value from the limits of other values.
        if limit.is_some() || below.is_empty() {
            let limits = limit.map_or(Limits::NONE, |limit| {
                let limit = Limit { soft: node.shadow_mode == Some(true), ..limit };
                let nameless = Limit { name: None, ..limit.clone() };
                let is_name = limit.name.as_deref().is_none_or(|name| Name::check(name).is_ok());
                if is_name && let Ok(limits) = Limits::new(vec![limit]) {
                    return limits;
                }
                lost.push("invalid limit name: the limit would be unnamed");
                nameless.into()
            });
            match type_.to_string().parse() {
                Ok(r#type) => self.domains.policies.push(DomainPolicy { r#type, limits }),
                Err(_) => lost.push("the type is too long: it would be left out"),
            }
        }
        self.unsupported.extend(lost.into_iter().map(|why| format!("{type_}: {why}")));
        below.iter().try_for_each(|node| self.add_descriptor(&type_, node))
    }
}

impl Node {
    /// Returns a message for each feature of this Envoy descriptor that a policy cannot express.
    fn unsupported_features(&self) -> Vec<&'static str> {
        let replaces = self.rate_limit.as_ref().and_then(|limit| limit.replaces.as_ref());
        let has_metadata = self.metadata.as_ref().is_some_and(|metadata| !metadata.is_empty());
        let all = [
            (
                replaces.is_some_and(|all| !all.is_empty()),
                "replaces: the replaced limits would apply, too",
            ),
            (self.quota_mode == Some(true), "quota_mode: this limit alone would deny a request"),
            (has_metadata, "metadata: it would be missing from responses"),
            (self.key.contains('*'), "a * in a key would be matched literally"),
        ];
        all.into_iter().filter_map(|(is_there, why)| is_there.then_some(why)).collect()
    }
}

impl RateLimit {
    /// Converts to a [`Limit`], or to `None` if the rate is unlimited.
    fn to_limit(&self) -> Result<Option<Limit>, String> {
        let unit = self.unit.as_deref().unwrap_or_default();
        match (Unit::from_name(unit), self.unlimited == Some(true)) {
            (None, true) => Ok(None),
            (Some(_), true) => Err("unit: not allowed with unlimited".to_owned()),
            (None, false) => Err(format!(
                "unit: expected second, minute, hour, day, week, month or year, not {unit:?}"
            )),
            (Some(unit), false) => {
                let name = self.name.clone().filter(|name| !name.is_empty());
                Ok(Some(Limit {
                    name,
                    ..unit.to_limit(self.requests_per_unit.unwrap_or(0).into())
                }))
            }
        }
    }
}

/// Formats a policy change as one line, such as `~ web/user  5/1m -> 5/1h  (counts from zero)`.
pub(crate) fn format_change(change: &PolicyChange) -> String {
    let PolicyChange { r#type, before, after, from_zero, moved, identifiers } = change;
    let (sign, limits) = match (before, after) {
        (Some(before), Some(after)) if before != after => ('~', format!("{before} -> {after}")),
        (Some(same), Some(_)) => (if *moved { '~' } else { '=' }, same.clone()),
        (Some(before), None) => ('-', before.clone()),
        (None, after) => ('+', after.clone().unwrap_or_default()),
    };
    let fate = if after.is_some() { "kept" } else { "removed" };
    let notes = [
        (!from_zero.is_empty()).then(|| "counts from zero".to_owned()),
        moved.then(|| "tried in another order".to_owned()),
        (*identifiers > 0).then(|| format!("terms {fate}: {identifiers}")),
    ];
    match notes.into_iter().flatten().collect::<Vec<_>>().join("; ") {
        notes if notes.is_empty() => format!("{sign} {type}  {limits}"),
        notes => format!("{sign} {type}  {limits}  ({notes})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Imports `text`, and returns one line for each policy, followed by one for each unsupported feature.
    fn read(text: &str) -> Result<Vec<String>, String> {
        let mut imported = EnvoyImport::default();
        imported.add_file(text)?;
        let policies = imported
            .domains
            .policies
            .into_iter()
            .map(|policy| format!("{} {}", String::from(policy.r#type), policy.limits));
        Ok(policies.chain(imported.unsupported).collect())
    }

    #[test]
    fn envoy_import_converts_nested_descriptors_into_policies_named_by_their_path() {
        let text = "
domain: edge
descriptors:
  - key: address
    rate_limit: { unit: minute, requests_per_unit: 100 }
  - key: address
    value: 10.0.0.1
  - key: path
    value: /login
    rate_limit: { unit: SECOND, requests_per_unit: 50, name: burst }
    shadow_mode: true
    descriptors:
      - { key: status, value: 404, detailed_metric: true, rate_limit: { unit: day, requests_per_unit: 5 } }
      - { key: status, value: 1.10, rate_limit: { unlimited: true } }
      - { key: status, value: true }
  - key: path
    value: /a*
    share_threshold: true
    descriptors:
      - { key: user, value: '*@b', rate_limit: { unit: month } }
";
        assert_eq!(
            read(text).unwrap(),
            [
                "edge/address 100/1m",
                "edge/address=10.0.0.1 unlimited",
                "edge/path=%2Flogin burst=50/1s,soft",
                "edge/path=%2Flogin/status=404 5/day",
                "edge/path=%2Flogin/status=1.10 unlimited",
                "edge/path=%2Flogin/status=true unlimited",
                "edge/path==%2Fa*/user=*@b 0/month",
            ]
        );
    }

    #[test]
    fn envoy_import_reads_generated_files_and_kubernetes_manifests() {
        let text = r#"
name: a
domain: a
descriptors:
  - key: route
    value:
    rate_limit: null
    descriptors:
      - key: rule
        value: ""
        rate_limit: { requests_per_unit: 5, unit: SECOND, unlimited: false, name: "", replaces: [] }
        descriptors:
        shadow_mode: false
        quota_mode: false
        share_threshold: false
        metadata: {}
---
apiVersion: v1
kind: Service
spec: { ports: [{ port: 80 }], selector: null }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: limits }
data:
  a.yaml: |
    domain: a
    descriptors: [{ key: more }]
  b.yaml: |
    domain: b
    descriptors:
---
"#;
        assert_eq!(read(text).unwrap(), ["a/route/rule 5/1s", "a/more unlimited"]);
    }

    #[test]
    fn envoy_import_accepts_any_number_of_aliases_but_no_exponential_file() {
        let limit = "{ unit: minute, requests_per_unit: 600 }";
        let import = |each: &str| {
            let row = |n| format!("  - {{ key: customer, value: c{n}, rate_limit: {each} }}\n");
            let rows = String::from_iter((1..1000).map(row));
            read(&format!(
                "domain: web\ndescriptors:\n  - {{ key: a, rate_limit: &pro {limit} }}\n{rows}"
            ))
        };
        let written_out = import(limit).unwrap();
        assert_eq!(written_out.len(), 1000);
        assert_eq!(import("*pro").unwrap(), written_out);
        assert_eq!(import("{ <<: *pro }").unwrap(), written_out);

        let mut text = "domain: web\nname:\n  - &a0 [x, x]\n".to_owned();
        text.extend((0..40).map(|n| format!("  - &a{} [*a{n}, *a{n}]\n", n + 1)));
        let error = read(&text).unwrap_err();
        assert!(error.contains("budget"), "{error}");
    }

    #[test]
    fn envoy_import_reports_unsupported_features() {
        let name = "n".repeat(65);
        let value = "v".repeat(512);
        for (node, expected) in [
            ("key: b, rate_limit: {unlimited: true, replaces: [{name: c}]}", "replaces"),
            ("key: b, quota_mode: true", "quota_mode"),
            ("key: b, metadata: {c: {d: 1}}", "metadata"),
            ("key: 'b*'", "in a key"),
            (&format!("key: b, rate_limit: {{unit: day, name: {name}}}"), "invalid limit name"),
            (&format!("key: b, value: {value}"), "too long"),
        ] {
            let lines = read(&format!("domain: a\ndescriptors: [{{{node}}}]")).unwrap();
            assert!(lines.last().unwrap().contains(expected), "{node}: {lines:?}");
        }
    }

    #[test]
    fn envoy_import_rejects_invalid_files() {
        let nodes = |nodes: &str| format!("domain: a\ndescriptors: [{nodes}]");
        for (text, expected) in [
            ("", "expected a domain"),
            ("kind: Service", "expected a domain"),
            ("domain: ''", "domain"),
            ("domain: a\nlimits: []", "limits"),
            ("domain: a\ndomain: b", "duplicate"),
            ("- namespace: a", "envoyproxy/ratelimit"),
            ("domain: [", ""),
            (&nodes("{key: b, rate_limit: {unit: eon}}"), "eon"),
            (
                &nodes("{key: b, rate_limit: {unit: day, unlimited: true}}"),
                "not allowed with unlimited",
            ),
            (&nodes("{key: b, ratelimit: {unit: day}}"), "ratelimit"),
            (&nodes("{key: ''}"), "empty"),
            (&nodes("{key: b, value: c, share_threshold: true}"), "share_threshold"),
            (&nodes("{key: b}, {key: b, value: ''}"), "twice"),
            (&nodes("{key: b, value: c*}, {key: b, value: c*, share_threshold: true}"), "twice"),
            (&format!("{0}\n---\n{0}", nodes("{key: b}")), "twice"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
