//! `[[quotas]]`: limits on the size and number of a binding's objects.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use tallykeep_http::bindings::{Binding, Bindings, Class};
use tallykeep_machine::{ExplicitQuota, NamespaceId, Quota, Quotas};
use tallykeep_primitives::bounds::{NAME_BYTES_MAX, OBJECT_MAX_BYTES_MIN};

use super::ensure;
use crate::bounds::OBJECT_MAX_BYTES_DEFAULT;

/// One `[[quotas]]` table of the configuration file. A binding without a quota uses the default of its class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaSettings {
    /// The binding whose objects the quota applies to. A binding can have one quota.
    #[schemars(length(min = 1, max = NAME_BYTES_MAX))]
    pub binding: String,
    /// Maximum size of an object. The default applies only to limiters; audit logs have no limit by default. Each key
    /// counts as 64 bytes, plus the bytes of its identifier or audit entry. Writes that would exceed the quota are
    /// rejected with status 507.
    #[schemars(extend("default" = OBJECT_MAX_BYTES_DEFAULT), range(min = OBJECT_MAX_BYTES_MIN))]
    pub object_max_bytes: Option<u64>,
    /// Maximum number of objects. By default, there is no limit. Writes that would create more are rejected with status
    /// 507.
    #[schemars(range(min = 1))]
    pub objects_max: Option<u64>,
}

/// Rejects duplicate quotas for one binding.
pub(super) fn validate(quotas: &[QuotaSettings]) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for QuotaSettings { binding, .. } in quotas {
        ensure(seen.insert(binding), || format!("[[quotas]] {binding} appears twice"))?;
    }
    Ok(())
}

/// Returns the default quotas of all bindings, keyed by namespace.
pub(super) fn default_quotas(bindings: &Bindings) -> Quotas {
    let record = bindings.admin_log();
    let quota = |binding: &Binding| {
        let namespace = binding.namespace.id();
        let exempt = record.as_ref().filter(|record| record.namespace == namespace);
        let exempt = exempt.map(|record| record.id);
        // Audit logs have no size quota, because they must accept all entries.
        let is_limiter = binding.class == Class::RateLimiter;
        let object_max_bytes = is_limiter.then_some(OBJECT_MAX_BYTES_DEFAULT);
        (namespace, Quota { object_max_bytes, objects_max: None, exempt, retention_ms: None })
    };
    bindings.iter().map(quota).collect()
}

/// Resolves the bindings of the configured quotas, and returns the quotas keyed by namespace.
pub(super) fn resolve(
    quotas: &[QuotaSettings],
    bindings: &Bindings,
) -> Result<BTreeMap<NamespaceId, ExplicitQuota>, String> {
    let mut resolved = BTreeMap::new();
    for QuotaSettings { binding, object_max_bytes, objects_max } in quotas {
        let found = bindings
            .get(binding)
            .ok_or_else(|| format!("[[quotas]] {binding}: there is no such binding"))?;
        let quota =
            ExplicitQuota { object_max_bytes: *object_max_bytes, objects_max: *objects_max };
        // Two bindings may have the same class of the same script, and so the same objects.
        ensure(resolved.insert(found.namespace.id(), quota).is_none(), || {
            format!("[[quotas]] {binding}: its objects already have the quota of another binding")
        })?;
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(binding: &str, object_max_bytes: u64, objects_max: Option<u64>) -> QuotaSettings {
        let object_max_bytes = Some(object_max_bytes);
        QuotaSettings { binding: binding.to_owned(), object_max_bytes, objects_max }
    }

    #[test]
    fn storage_quotas_apply_to_every_binding_except_the_admin_audit_log() {
        let bindings = Bindings::default_for("test");
        let [limiter, audit] = [
            bindings.default_binding(Class::RateLimiter),
            bindings.default_binding(Class::AuditLogger),
        ]
        .map(|one| one.unwrap().namespace.id());
        let exempt = Some(bindings.admin_log().unwrap().id);
        let unbounded =
            Quota { object_max_bytes: None, objects_max: None, exempt, retention_ms: None };
        let bounded = Quota {
            object_max_bytes: Some(128 << 20),
            objects_max: None,
            exempt: None,
            retention_ms: None,
        };
        assert_eq!(
            default_quotas(&bindings),
            Quotas::from([(limiter, bounded), (audit, unbounded)])
        );
        let quotas = resolve(&[settings("RATE_LIMITER", 70_000, Some(9))], &bindings).unwrap();
        let own = ExplicitQuota { object_max_bytes: Some(70_000), objects_max: Some(9) };
        assert_eq!(quotas, BTreeMap::from([(limiter, own)]));
        let none = resolve(&[settings("OTHER", 70_000, None)], &bindings).unwrap_err();
        assert!(none.contains("OTHER: there is no such binding"), "{none}");
    }

    #[test]
    fn bindings_with_the_same_class_and_script_share_a_storage_quota() {
        let file = r#"
            name = "s"
            [[durable_objects.bindings]]
            name = "A"
            class_name = "RateLimiter"
            [[durable_objects.bindings]]
            name = "B"
            class_name = "RateLimiter"
            [[migrations]]
            tag = "v1"
            new_classes = ["RateLimiter"]
        "#;
        let bindings = crate::config::wrangler::parse(file, None).unwrap();
        let two = [settings("A", 70_000, None), settings("B", 70_000, None)];
        assert!(validate(&two).is_ok());
        assert!(resolve(&two, &bindings).unwrap_err().contains("another binding"));
        assert_eq!(resolve(&two[1..], &bindings).unwrap().len(), 1);
    }
}
