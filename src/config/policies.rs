//! `[[policies]]`: the initial rate limit policies of a new cluster.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use tallykeep_http::bindings::{Binding, Bindings, Class};
use tallykeep_machine::SetPolicy;
use tallykeep_primitives::bounds::{CHECK_LIMITS_MAX, NAME_BYTES_MAX};
use tallykeep_primitives::limit::Limits;

use super::ensure;

/// One `[[policies]]` table of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicySettings {
    /// The binding, of the class `RateLimiter`, whose limiters the policy applies to. By default, it is the binding
    /// that `/check` uses.
    pub binding: Option<String>,
    /// The `type` of the checks that the policy applies to. A binding can have one policy for each type.
    #[schemars(length(min = 1, max = NAME_BYTES_MAX))]
    pub r#type: String,
    /// The limits, with different names, such as `["100/60s", "day=1000/24h"]`. A limit is
    /// `[NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]`. A check is counted in all of them, or in none.
    #[serde(serialize_with = "serialize_limits", deserialize_with = "deserialize_limits")]
    #[schemars(with = "Vec<String>", length(min = 1, max = CHECK_LIMITS_MAX))]
    pub limits: Limits,
}

fn serialize_limits<S: Serializer>(limits: &Limits, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(limits.iter().map(ToString::to_string))
}

fn deserialize_limits<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Limits, D::Error> {
    let texts: Vec<String> = Vec::deserialize(deserializer)?;
    let limits = texts.iter().map(|text| text.parse()).collect::<Result<_, _>>();
    limits.and_then(Limits::new).map_err(D::Error::custom)
}

/// Rejects policies with invalid types, and duplicate policies.
pub(super) fn validate(policies: &[PolicySettings]) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for PolicySettings { binding, r#type, .. } in policies {
        ensure(!r#type.contains(char::is_control), || {
            format!("[[policies]] type {type:?} must have no control characters")
        })?;
        ensure(seen.insert((binding, r#type)), || format!("[[policies]] {type:?} appears twice"))?;
    }
    Ok(())
}

/// Resolves the policies' bindings to namespaces. Policies without a binding are omitted if no limiter binding exists.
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
            None => bindings.default_binding(Class::RateLimiter),
        };
        let limits = Some(limits.clone());
        let set = |binding: &Binding| {
            let namespace = binding.namespace.id();
            SetPolicy {
                namespace,
                type_: r#type.clone(),
                limits,
                revision: None,
                confirm: false,
                author: None,
            }
        };
        Ok(found.map(set))
    };
    policies.iter().filter_map(|policy| resolve(policy).transpose()).collect()
}
