//! Warnings for objects that are near their quotas: logged once, and reported as health findings.
//!
//! Warnings are kept in memory, and only for objects that were written recently.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use tallykeep_machine::{Event, NamespaceId, NearQuota, ObjectId, SteadyMs};

use crate::bounds::{QUOTA_REACHED_MS, QUOTA_WARNING_MS, QUOTA_WARNINGS_MAX};

/// The objects and namespaces that were near their quotas when they were last written.
#[derive(Default)]
pub(super) struct QuotaWarnings {
    warnings: Mutex<BTreeMap<(NamespaceId, Option<ObjectId>), Warning>>,
}

struct Warning {
    /// When the last write was accepted or rejected.
    at_ms: SteadyMs,
    /// When the quota last rejected a write, if it has.
    rejected_at_ms: Option<SteadyMs>,
}

impl QuotaWarnings {
    /// Updates the warnings from the events of a batch with the timestamp `steady_ms`.
    pub(super) fn record_events(&self, steady_ms: SteadyMs, events: &[Event]) {
        for event in events {
            match event {
                // The quotas may have changed. Warnings come back with the next writes.
                Event::Configured => self.warnings.lock().clear(),
                Event::NearQuota(near) => self.record_warning(steady_ms, near),
                Event::Ticked(_) => {}
            }
        }
    }

    fn record_warning(&self, steady_ms: SteadyMs, near: &NearQuota) {
        let mut warnings = self.warnings.lock();
        let key = (near.namespace, near.object);
        if warnings.len() >= QUOTA_WARNINGS_MAX && !warnings.contains_key(&key) {
            warnings.retain(|_, warning| warning.is_recent(steady_ms));
            if warnings.len() >= QUOTA_WARNINGS_MAX {
                return;
            }
        }
        let before = warnings.get(&key).filter(|warning| warning.is_recent(steady_ms));
        let rejected_at_ms = before.and_then(|before| before.rejected_at_ms);
        if before.is_none() || (near.is_rejected && rejected_at_ms.is_none()) {
            log_warning(near);
        }
        let rejected_at_ms = near.is_rejected.then_some(steady_ms).or(rejected_at_ms);
        warnings.insert(key, Warning { at_ms: steady_ms, rejected_at_ms });
    }

    /// Returns the namespaces that are near a quota. The value is true if a quota has recently rejected a write.
    pub(super) fn namespaces_near_quota(&self, steady_ms: SteadyMs) -> BTreeMap<NamespaceId, bool> {
        let mut warnings = self.warnings.lock();
        warnings.retain(|_, warning| warning.is_recent(steady_ms));
        let mut namespaces = BTreeMap::<_, bool>::new();
        for ((namespace, _), warning) in &*warnings {
            let is_recent = |at_ms| steady_ms.duration_since_ms(at_ms) < QUOTA_REACHED_MS;
            *namespaces.entry(*namespace).or_default() |=
                warning.rejected_at_ms.is_some_and(is_recent);
        }
        namespaces
    }
}

impl Warning {
    fn is_recent(&self, steady_ms: SteadyMs) -> bool {
        steady_ms < self.at_ms.saturating_add(QUOTA_WARNING_MS)
    }
}

fn log_warning(near: &NearQuota) {
    let NearQuota { namespace, object, name, used, max, is_rejected } = near;
    let namespace = hex::encode(namespace.0);
    let namespace = namespace.as_str();
    let Some(id) = object else {
        let what = match is_rejected {
            true => "a binding has reached objects_max: new objects are rejected",
            false => "a binding has nearly reached objects_max",
        };
        tracing::warn!(namespace, objects = used, objects_max = max, "{what}");
        return;
    };
    let id = hex::encode(id.0);
    let name = name.as_deref();
    let what = match is_rejected {
        true => "an object has reached its quota: writes that make it larger are rejected",
        false => "an object has nearly reached its quota",
    };
    let id = id.as_str();
    tracing::warn!(namespace, id, name, bytes = used, max_bytes = max, "{what}");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(object: u64) -> NearQuota {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&object.to_be_bytes());
        NearQuota {
            namespace: NamespaceId([1; 8]),
            object: Some(ObjectId(id)),
            name: None,
            used: 8,
            max: 10,
            is_rejected: false,
        }
    }

    #[test]
    fn quota_warnings_expire_and_are_bounded_in_number() {
        let warnings = QuotaWarnings::default();
        let has_rejected = |steady_ms| {
            warnings
                .namespaces_near_quota(SteadyMs::new(steady_ms))
                .get(&NamespaceId([1; 8]))
                .copied()
        };
        let count = |steady_ms| {
            warnings.namespaces_near_quota(SteadyMs::new(steady_ms));
            warnings.warnings.lock().len() as u64
        };
        let record = |steady_ms, near: Vec<NearQuota>| {
            let events: Vec<_> = near.into_iter().map(Event::NearQuota).collect();
            warnings.record_events(SteadyMs::new(steady_ms), &events);
        };
        assert_eq!(has_rejected(0), None);
        record(5, vec![near(1), near(2), NearQuota { object: None, ..near(0) }]);
        record(9, vec![NearQuota { is_rejected: true, ..near(2) }]);
        assert_eq!((count(9), has_rejected(9)), (3, Some(true)));
        assert_eq!(has_rejected(9 + QUOTA_REACHED_MS), Some(false));
        assert_eq!(count(5 + QUOTA_WARNING_MS), 1);
        assert_eq!(count(9 + QUOTA_WARNING_MS), 0);
        record(10, (0..QUOTA_WARNINGS_MAX as u64 + 9).map(near).collect());
        assert_eq!(count(10), QUOTA_WARNINGS_MAX as u64);
        // Expired warnings make space for new ones.
        let later_ms = 10 + QUOTA_WARNING_MS;
        record(later_ms, vec![near(u64::MAX)]);
        assert_eq!(count(later_ms), 1);
        warnings.record_events(SteadyMs::new(later_ms), &[Event::Configured]);
        assert_eq!(count(later_ms), 0);
    }
}
