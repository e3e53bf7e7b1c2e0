//! `[[policies]]`: the limits of a new cluster for checks without a limit of their own.

use std::collections::BTreeSet;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use tallykeep_http::bindings::{Binding, Bindings, Class};
use tallykeep_machine::format::POLICIES_MAX;
use tallykeep_machine::{NewPolicy, SetPolicy};
use tallykeep_types::bounds::NAME_BYTES_MAX;
use tallykeep_types::limit::{Limit, Limits};

use super::check;

/// One policy. The policies of a file are stored once, in a new cluster. After that
/// only `tallykeep policy` changes them.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct PolicySettings {
    /// The binding whose limiters it applies to; by default the one that `/check` uses.
    pub binding: Option<String>,
    /// The type, as in `/check`.
    pub r#type: String,
    /// The limits. In the file as text: `limits = ["100/60s", "day=1000/24h"]`.
    #[serde(deserialize_with = "limits")]
    pub limits: Limits,
}

fn limits<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Limits, D::Error> {
    let texts: Vec<String> = Vec::deserialize(deserializer)?;
    let limits = texts.iter().map(|text| text.parse()).collect::<Result<_, _>>();
    limits.and_then(Limits::new).map_err(D::Error::custom)
}

impl PolicySettings {
    /// The guide's `RATE_LIMITS`, with the types that its code uses.
    pub(super) fn guide() -> Vec<Self> {
        let policy = |type_: &str, requests| Self {
            binding: None,
            r#type: type_.to_owned(),
            limits: Limit::new(requests, 60_000).into(),
        };
        vec![policy("wix", 100), policy("gamma", 50)]
    }
}

/// Checks the bounds of each policy, and refuses duplicates.
pub(super) fn validate(policies: &[PolicySettings]) -> Result<(), String> {
    check(policies.len() as u64 <= POLICIES_MAX, || {
        format!("[[policies]] must be at most {}", POLICIES_MAX)
    })?;
    let mut seen = BTreeSet::new();
    for PolicySettings { binding, r#type, .. } in policies {
        let name = 1..=NAME_BYTES_MAX;
        check(name.contains(&r#type.len()) && !r#type.contains(char::is_control), || {
            let most = NAME_BYTES_MAX;
            format!("[[policies]] type must have 1 to {most} bytes and no control characters")
        })?;
        check(seen.insert((binding, r#type)), || format!("[[policies]] {type:?} is there twice"))?;
    }
    Ok(())
}

/// Resolves the policies' bindings to namespaces. If nothing binds limiters, policies without a binding are left out.
pub(super) fn resolve(
    policies: &[PolicySettings],
    bindings: &Bindings,
) -> Result<Vec<SetPolicy>, String> {
    let resolve = |PolicySettings { binding, r#type, limits }: &PolicySettings| {
        let found = match binding {
            Some(name) => {
                let found = bindings.get(name).filter(|one| one.class == Class::RateLimiter);
                Some(found.ok_or_else(|| {
                    format!(
                        "[[policies]] {type:?}: there is no binding {name} of the class RateLimiter"
                    )
                })?)
            }
            None => bindings.limiter(),
        };
        let policy = Some(NewPolicy { limits: limits.clone(), is_shadow: false });
        let set = |binding: &Binding| {
            let namespace = binding.namespace.id();
            SetPolicy { namespace, type_: r#type.clone(), policy, revision: None }
        };
        Ok(found.map(set))
    };
    policies.iter().filter_map(|policy| resolve(policy).transpose()).collect()
}
