//! Finds the policies of a descriptor.
//!
//! The types of a domain's policies form a tree. As in envoyproxy/ratelimit, each entry of a descriptor descends one
//! level: to the node with its exact value, else to the first matching pattern, else to the node for any value. There
//! is no backtracking. The policy of the final node applies, if it has one.

use std::collections::BTreeMap;

use memchr::memmem;

use super::{SHARED_IDENTIFIER, to_identifier, unescape};

/// One entry of an Envoy descriptor: a key and its value.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// A tree of policy types, which finds the policies that apply to an Envoy descriptor.
#[derive(Debug)]
pub struct Tree {
    domains: BTreeMap<Vec<u8>, Node>,
}

/// A policy that applies to a descriptor.
#[derive(Debug, PartialEq, Eq)]
pub struct PolicyMatch<'a> {
    /// The policy's type.
    pub type_: &'a str,
    /// The identifier under which the descriptor is counted.
    pub identifier: String,
}

#[derive(Debug, Default)]
struct Node {
    type_: Option<String>,
    keys: BTreeMap<Vec<u8>, Branches>,
}

/// The child nodes for one descriptor key, by the value that they require.
#[derive(Debug, Default)]
struct Branches {
    exact: BTreeMap<Vec<u8>, Node>,
    /// The children for patterns and for any value, in the order in which they are tried. [`Value::Any`] comes last.
    others: Vec<(Value, Node)>,
}

/// The condition that a policy type places on the value of a descriptor key.
#[derive(Debug, PartialEq, Eq)]
enum Value {
    Exact(Vec<u8>),
    /// A wildcard pattern. `parts` are the pattern split at each `*`.
    Pattern {
        parts: Vec<Vec<u8>>,
        is_shared: bool,
    },
    Any,
}

impl Tree {
    /// Builds the tree from policy types. Patterns are tried in the order in which they first appear.
    pub fn new(types: impl IntoIterator<Item = String>) -> Self {
        let mut domains = BTreeMap::<_, Node>::new();
        for type_ in types {
            let (domain, steps) = parse_policy_type(&type_);
            if !steps.is_empty() {
                let top = domains.entry(domain).or_default();
                let node =
                    steps.into_iter().fold(top, |node, (key, value)| node.child_mut(key, value));
                node.type_.get_or_insert(type_);
            }
        }
        Self { domains }
    }

    /// Returns the policies that apply to an Envoy descriptor: normally at most one. The Kuadrant gateway combines the
    /// entries for all its limits in one descriptor. For such a descriptor, returns every policy whose keys and values
    /// appear in it, in any order.
    pub fn find(&self, domain: &[u8], entries: &[Entry]) -> Vec<PolicyMatch<'_>> {
        let Some(top) = self.domains.get(domain) else { return Vec::new() };
        if !entries.iter().any(is_kuadrant_marker) {
            return top.match_path(entries).into_iter().collect();
        }
        let mut found = Vec::new();
        top.collect_matches(&entries.iter().copied().collect(), &[], &mut found);
        found
    }

    /// Checks that an Envoy descriptor exists that would be counted under this policy type and identifier. A type
    /// without descriptor keys always passes.
    ///
    /// # Errors
    /// A message that explains why no descriptor matches.
    pub fn check_identifier(&self, type_: &str, identifier: &str) -> Result<(), String> {
        let (domain, steps) = parse_policy_type(type_);
        let count = steps.iter().filter(|(_, value)| value.counts_per_value()).count();
        let is_hash = identifier.len() == 64 && hex::decode(identifier).is_ok();
        let open = match count {
            _ if steps.is_empty() || (is_hash && count > 0) => return Ok(()),
            0 if identifier == SHARED_IDENTIFIER => Vec::new(),
            0 => {
                return Err(format!(
                    "the type has no variable value, so its identifier must be {SHARED_IDENTIFIER:?}"
                ));
            }
            1 => vec![identifier.as_bytes().to_vec()],
            _ => identifier.split('/').map(unescape).collect(),
        };
        let spelt = super::to_identifier(&open.iter().map(Vec::as_slice).collect::<Vec<_>>());
        if open.len() != count || spelt != identifier {
            return Err(format!(
                "expected {count} values separated by /, with /, = and % escaped as %2F, %3D and %25"
            ));
        }
        let mut open = open.into_iter();
        let values = steps.iter().map(|(_, value)| match value {
            Value::Exact(value) => value.clone(),
            // Only a pattern that matches all its values matches a pattern's own text.
            Value::Pattern { parts, is_shared: true } => parts.join(&b'*'),
            _ => open.next().unwrap_or_default(),
        });
        let values: Vec<_> = values.collect();
        let entries = steps.iter().zip(&values).map(|((key, _), value)| (&key[..], &value[..]));
        let entries: Vec<_> = entries.collect();
        match self.domains.get(&domain).and_then(|top| top.match_path(&entries)) {
            Some(found) if found.type_ == type_ => Ok(()),
            Some(found) => Err(format!("the policy of {:?} applies to it instead", found.type_)),
            None => Err("its values do not match this policy".to_owned()),
        }
    }
}

impl Node {
    /// Returns the child node for a key and a value, and creates it if necessary.
    fn child_mut(&mut self, key: Vec<u8>, value: Value) -> &mut Self {
        let Branches { exact, others } = self.keys.entry(key).or_default();
        if let Value::Exact(value) = value {
            return exact.entry(value).or_default();
        }
        let index = others.iter().position(|(known, _)| *known == value).unwrap_or_else(|| {
            let index = others.partition_point(|(known, _)| *known != Value::Any);
            others.insert(index, (value, Self::default()));
            index
        });
        &mut others[index].1
    }

    /// Descends along `entries`, and returns the policy of the final node, if any.
    fn match_path(&self, entries: &[Entry]) -> Option<PolicyMatch<'_>> {
        let mut node = self;
        let mut open = Vec::new();
        for (key, value) in entries {
            let (is_open, next) = node.keys.get(*key)?.matching_nodes(value).next()?;
            open.extend(is_open.then_some(*value));
            node = next;
        }
        node.to_match(&open)
    }

    /// Appends the policies on every path below this node that a subset of `entries` matches.
    fn collect_matches<'a>(
        &'a self,
        entries: &BTreeMap<&[u8], &[u8]>,
        variable_values: &[&[u8]],
        found: &mut Vec<PolicyMatch<'a>>,
    ) {
        found.extend(self.to_match(variable_values));
        for (key, branches) in &self.keys {
            let Some(value) = entries.get(&key[..]) else { continue };
            for (is_open, node) in branches.matching_nodes(value) {
                let variable_values: Vec<_> =
                    variable_values.iter().copied().chain(is_open.then_some(*value)).collect();
                node.collect_matches(entries, &variable_values, found);
            }
        }
    }

    fn to_match(&self, variable_values: &[&[u8]]) -> Option<PolicyMatch<'_>> {
        let type_ = self.type_.as_ref()?;
        Some(PolicyMatch { type_, identifier: to_identifier(variable_values) })
    }
}

impl Branches {
    /// Returns the nodes that match `value`, most specific first. The flag is true if the value becomes part of the
    /// identifier.
    fn matching_nodes(&self, value: &[u8]) -> impl Iterator<Item = (bool, &Node)> {
        let others = self.others.iter().filter(move |(required, _)| required.matches(value));
        let others = others.map(|(required, node)| (required.counts_per_value(), node));
        self.exact.get(value).map(|node| (false, node)).into_iter().chain(others)
    }
}

impl Value {
    /// Returns true if each matching value is counted separately, and so becomes part of the identifier.
    fn counts_per_value(&self) -> bool {
        matches!(self, Self::Any | Self::Pattern { is_shared: false, .. })
    }

    fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::Exact(exact) => exact == value,
            Self::Pattern { parts, .. } => {
                let [first, middle @ .., last] = &parts[..] else { return false };
                let inner = value.strip_prefix(&first[..]);
                let inner = inner.and_then(|rest| rest.strip_suffix(&last[..]));
                let Some(inner) = inner else { return false };
                let rest = middle.iter().try_fold(inner, |rest, part| {
                    Some(&rest[memmem::find(rest, part)? + part.len()..])
                });
                rest.is_some()
            }
            Self::Any => true,
        }
    }
}

/// Parses a type into its domain, and its keys with their value requirements.
fn parse_policy_type(type_: &str) -> (Vec<u8>, Vec<(Vec<u8>, Value)>) {
    let mut segments = type_.split('/');
    let domain = unescape(segments.next().unwrap_or_default());
    let steps = segments.map(|segment| {
        let Some((key, value)) = segment.split_once('=') else {
            return (unescape(segment), Value::Any);
        };
        let (value, is_shared) =
            value.strip_prefix('=').map_or((value, false), |rest| (rest, true));
        let value = match value.contains('*') {
            true => Value::Pattern { parts: value.split('*').map(unescape).collect(), is_shared },
            false => Value::Exact(unescape(value)),
        };
        (unescape(key), value)
    });
    (domain, steps.collect())
}

/// Returns true for a descriptor entry that the Kuadrant gateway adds to mark which of its limits applies, such as
/// `limit.per_user__5f1c=1`.
fn is_kuadrant_marker((key, value): &Entry) -> bool {
    *value == b"1" && (key.starts_with(b"limit.") || key.starts_with(b"tokenlimit."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(types: &[&str]) -> Tree {
        Tree::new(types.iter().map(|type_| (*type_).to_owned()))
    }

    /// Looks up an Envoy descriptor, written like `path=/a user=7`, in the domain `d`. Returns the
    /// policy type and the limiter identifier of each match.
    fn found(tree: &Tree, descriptor: &str) -> String {
        let entries = descriptor.split_whitespace().map(|entry| entry.split_once('=').unwrap());
        let entries: Vec<_> =
            entries.map(|(key, value)| (key.as_bytes(), value.as_bytes())).collect();
        let found = tree.find(b"d", &entries).into_iter();
        found.map(|one| format!("{} {}", one.type_, one.identifier)).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn descriptor_matching_picks_the_most_specific_branch_without_backtracking() {
        let tree = tree(&[
            "d",
            "d/path",
            "d/path/user",
            "d/path=%2Fapi%2F*%2Fpay",
            "d/path=*.json/user",
            "d/path==%2Fapi%2F*",
            "d/path=%2Fapi%2Fv1%2F*",
            "d/path=%2Fapi%2F0%2Fpay",
            "d/path=%2Flogin/user",
            "d/path=%2A",
            "other/user",
        ]);
        for (descriptor, expected) in [
            ("path=/x", "d/path /x"),
            ("path=/x user=7", "d/path/user %2Fx/7"),
            ("path=/login user=7", "d/path=%2Flogin/user 7"),
            ("path=/api/7/pay", "d/path=%2Fapi%2F*%2Fpay /api/7/pay"),
            ("path=/api/0/pay", "d/path=%2Fapi%2F0%2Fpay all"),
            ("path=/api/v1/x", "d/path==%2Fapi%2F* all"),
            ("path=/api/a.json user=7", "d/path=*.json/user %2Fapi%2Fa.json/7"),
            ("path=*", "d/path=%2A all"),
            ("path=/login", ""),
            ("path=/api/a.json", ""),
            ("path=/api/x user=7", ""),
            ("path=/x user=7 more=1", ""),
            ("user=7 path=/x", ""),
            ("user=7", ""),
            ("", ""),
        ] {
            assert_eq!(found(&tree, descriptor), expected, "{descriptor}");
        }
    }

    #[test]
    fn a_star_in_a_descriptor_pattern_matches_any_bytes() {
        fn matches(pattern: &[u8], value: &[u8]) -> bool {
            match pattern {
                [] => value.is_empty(),
                [b'*', rest @ ..] => (0..=value.len()).any(|from| matches(rest, &value[from..])),
                [first, rest @ ..] => value.first() == Some(first) && matches(rest, &value[1..]),
            }
        }
        let words = |letters: &str| {
            let mut all = vec![String::new()];
            for index in 0.. {
                let word = all[index].clone();
                if word.len() == 5 {
                    break;
                }
                all.extend(letters.chars().map(|letter| format!("{word}{letter}")));
            }
            all
        };
        let values = words("ab");
        for pattern in words("ab*") {
            let tree = tree(&[&format!("d/k={pattern}")]);
            for value in &values {
                let is_found = !found(&tree, &format!("k={value}")).is_empty();
                let expected = matches(pattern.as_bytes(), value.as_bytes());
                assert_eq!(is_found, expected, "{pattern} {value}");
            }
        }
    }

    #[test]
    fn a_kuadrant_descriptor_that_names_several_limits_matches_the_policy_of_each() {
        let tree = tree(&["d/limit.a=1", "d/limit.b=1/user", "d/tokenlimit.c=1/user/model"]);
        for (descriptor, expected) in [
            ("limit.a=1 limit.b=1 user=7", "d/limit.a=1 all, d/limit.b=1/user 7"),
            ("user=7 limit.x=1 limit.b=1 user=7", "d/limit.b=1/user 7"),
            ("model=m tokenlimit.c=1 user=7", "d/tokenlimit.c=1/user/model 7/m"),
            ("limit.a=1 limit.b=1", "d/limit.a=1 all"),
        ] {
            assert_eq!(found(&tree, descriptor), expected, "{descriptor}");
        }
    }

    #[test]
    fn a_kuadrant_descriptor_matches_both_specific_and_general_policies() {
        let tree = tree(&["d/limit.a=1/user", "d/limit.a=1/user=v*", "d/limit.a=1/user=vip/path"]);
        let both = "d/limit.a=1/user=v* vip, d/limit.a=1/user vip";
        assert_eq!(found(&tree, "limit.a=1 user=vip"), both);
    }

    #[test]
    fn an_identifier_is_rejected_for_a_policy_if_no_envoy_descriptor_would_map_to_it() {
        let tree = tree(&["d/ip", "d/ip=1", "d/path=%2Fa*", "d/path==%2Fb*/user", "d/path/user"]);
        let hash = to_identifier(&[b""]);
        for (type_, identifier, reason) in [
            ("plain", "any/thing", None),
            ("d/ip", "/health", None),
            ("d/ip", "1", Some("\"d/ip=1\" applies")),
            ("d/ip=1", "all", None),
            ("d/ip=1", "1", Some("\"all\"")),
            ("d/path=%2Fa*", "/abc", None),
            ("d/path=%2Fa*", &hash, None),
            ("d/path=%2Fa*", "/c", Some("do not match")),
            ("d/path==%2Fb*/user", "7", None),
            ("d/path/user", "%2Fc/7", None),
            ("d/path/user", "/c/7", Some("2 values")),
            ("d/path/user", "%2fc/7", Some("2 values")),
            ("d/path/user", "7", Some("2 values")),
        ] {
            match (tree.check_identifier(type_, identifier), reason) {
                (Ok(()), None) => {}
                (Err(error), Some(reason)) if error.contains(reason) => {}
                (other, _) => panic!("{type_} {identifier}: {other:?}"),
            }
        }
    }
}
