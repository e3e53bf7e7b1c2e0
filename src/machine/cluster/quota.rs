//! Quotas: the maximum size of an object, and the maximum number of objects in a namespace.
//!
//! The size of an object is [`KEY_BYTES`] for each of its keys, plus the bytes of a limiter's identifiers and limit
//! names, or of the entries' JSON. Incrementing a count changes no size, so a check tests the quota only if it creates
//! a key.
//!
//! One row, [`keys::USAGE`], stores the totals of all namespaces. A batch writes it at most once. Quotas are cluster
//! settings (`settings.rs`), so every replica rejects the same commands.
//!
//! Invariants:
//! - The stored sums equal the sums over all objects.
//! - A rejection changes nothing. A full object only rejects growth: its data stays readable, and expires as usual.
//! - Expired data counts until a tick removes it. So a rejection by a quota may depend on when ticks run, unlike other
//!   outcomes.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::binary_layout;

use crate::keys;
use crate::object::{NamespaceId, ObjectId, ObjectRef};
use crate::outcome::{NearQuota, Rejection};
use crate::records::USAGE;
use crate::table::{Overlay, Table, View, read_as};

/// Fixed overhead in bytes that a quota adds to the size of each identifier or audit entry. It represents the rest of
/// the storage key in the Durable Objects guide (`ratelimit:`, or `log:{timestamp}:{id}`), and the rest of the value.
pub const KEY_BYTES: u64 = 64;

/// An object that uses this percentage of its quota is reported as nearly full.
pub const NEAR_PERCENT: u64 = 80;

/// The quota of a namespace, and its own retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Quota {
    /// The maximum size of one object in bytes; `None` for no limit.
    pub object_max_bytes: Option<u64>,
    /// The maximum number of objects; `None` for no limit.
    pub objects_max: Option<u64>,
    /// The audit log of administrators' actions, which is exempt from the quota. Its size counts, but its entries are
    /// never rejected: otherwise an attacker who fills it could lock operators out.
    pub exempt: Option<ObjectId>,
    /// The age at which the namespace's entries expire, in ms; `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
}

binary_layout!(Quota { object_max_bytes, objects_max, exempt + retention_ms });

/// Quotas by namespace. A namespace without an entry has no limits.
pub type Quotas = BTreeMap<NamespaceId, Quota>;

/// The number and size of a namespace's objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceSize {
    /// The number of objects.
    pub objects: u64,
    /// The total size of the objects, in bytes.
    pub bytes: u64,
}

/// Reads the size of each namespace that was ever used.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_sizes(view: &dyn View) -> io::Result<BTreeMap<NamespaceId, NamespaceSize>> {
    Ok(read_as(&USAGE, view, Table::Register, keys::USAGE)?.unwrap_or_default())
}

/// The storage use of all namespaces: an in-memory copy of the row with their totals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StorageUse {
    namespaces: BTreeMap<NamespaceId, NamespaceSize>,
    /// Whether the sums have changed since the row was written. Always false between two batches.
    has_changed: bool,
    /// Objects that this batch found near their quota. `None` stands for the number of objects in the namespace.
    near: BTreeMap<(NamespaceId, Option<ObjectId>), NearQuota>,
}

impl StorageUse {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(Self { namespaces: load_sizes(view)?, ..Self::default() })
    }

    /// Rolls the totals back to an earlier copy. Quota warnings are kept.
    pub(crate) fn restore(&mut self, earlier: Self) {
        self.namespaces = earlier.namespaces;
        self.has_changed = earlier.has_changed;
    }

    /// Returns a rejection if growing an object from `old_bytes` (`None` if it is new) to `new_bytes` would exceed a
    /// quota.
    pub(crate) fn check_growth(
        &mut self,
        quotas: &Quotas,
        object: &ObjectRef,
        old_bytes: Option<u64>,
        new_bytes: u64,
    ) -> Result<(), Rejection> {
        let Some(quota) = quotas.get(&object.namespace) else { return Ok(()) };
        if quota.exempt == Some(object.id) {
            return Ok(());
        }
        let objects = self.object_count(object.namespace);
        if let Some(max) = quota.objects_max.filter(|max| old_bytes.is_none() && objects >= *max) {
            self.record_warning(object, None, objects, max, true);
            return Err(Rejection::ObjectsFull);
        }
        if let Some(max) = quota.object_max_bytes.filter(|max| new_bytes > *max) {
            self.record_warning(object, Some(object.id), old_bytes.unwrap_or(0), max, true);
            return Err(Rejection::ObjectFull);
        }
        Ok(())
    }

    /// Updates the totals after an object's size has changed from `old_bytes` to `new_bytes`. `None` means that the
    /// object does not exist.
    pub(crate) fn resize(
        &mut self,
        namespace: NamespaceId,
        old_bytes: Option<u64>,
        new_bytes: Option<u64>,
    ) {
        if old_bytes == new_bytes {
            return;
        }
        let usage = self.namespaces.entry(namespace).or_default();
        let objects = usage.objects + u64::from(new_bytes.is_some());
        usage.objects = objects.saturating_sub(u64::from(old_bytes.is_some()));
        let bytes = usage.bytes.saturating_add(new_bytes.unwrap_or(0));
        usage.bytes = bytes.saturating_sub(old_bytes.unwrap_or(0));
        self.has_changed = true;
    }

    /// Records a warning if an object that has grown to `new_bytes`, or its namespace, is near its quota.
    pub(crate) fn warn_near_quota(
        &mut self,
        quotas: &Quotas,
        object: &ObjectRef,
        old_bytes: Option<u64>,
        new_bytes: u64,
    ) {
        let Some(Quota { object_max_bytes, objects_max, exempt, .. }) =
            quotas.get(&object.namespace)
        else {
            return;
        };
        if let Some(max) = object_max_bytes.filter(|max| is_near_quota(new_bytes, *max))
            && *exempt != Some(object.id)
        {
            self.record_warning(object, Some(object.id), new_bytes, max, false);
        }
        let objects = self.object_count(object.namespace);
        if let Some(max) =
            objects_max.filter(|max| old_bytes.is_none() && is_near_quota(objects, *max))
        {
            self.record_warning(object, None, objects, max, false);
        }
    }

    /// Returns the number of objects in a namespace.
    pub(crate) fn object_count(&self, namespace: NamespaceId) -> u64 {
        self.namespaces.get(&namespace).map_or(0, |usage| usage.objects)
    }

    /// Records a quota warning. A batch keeps one per object, with the last size and whether any growth was rejected.
    fn record_warning(
        &mut self,
        target: &ObjectRef,
        object: Option<ObjectId>,
        used: u64,
        max: u64,
        rejected: bool,
    ) {
        let namespace = target.namespace;
        let name = object.and(target.name.clone());
        let before = self.near.get(&(namespace, object));
        let is_rejected = rejected || before.is_some_and(|before| before.is_rejected);
        let near = NearQuota { namespace, object, name, used, max, is_rejected };
        self.near.insert((namespace, object), near);
    }

    /// Writes the totals if they have changed, and returns the batch's quota warnings.
    pub(crate) fn finish_batch(&mut self, rows: &mut Overlay) -> impl Iterator<Item = NearQuota> {
        if std::mem::take(&mut self.has_changed) {
            rows.put(Table::Register, keys::USAGE.to_vec(), USAGE.encode(&self.namespaces));
        }
        std::mem::take(&mut self.near).into_values()
    }
}

fn is_near_quota(used: u64, max: u64) -> bool {
    u128::from(used) * 100 >= u128::from(max) * u128::from(NEAR_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Namespace;
    use crate::tests::memory::Memory;

    fn setup(quota: Quota) -> (StorageUse, Quotas, ObjectRef) {
        let object = Namespace::new("n").object("o");
        (StorageUse::default(), Quotas::from([(object.namespace, quota)]), object)
    }

    const QUOTA: Quota = Quota {
        object_max_bytes: Some(1000),
        objects_max: Some(5),
        exempt: None,
        retention_ms: None,
    };

    #[test]
    fn quota_warning_starts_at_80_percent_and_is_emitted_once_per_batch() {
        let (mut usage, quotas, object) = setup(QUOTA);
        let memory = Memory::default();
        let finish = |usage: &mut StorageUse| {
            usage.finish_batch(&mut Overlay::new(&memory, 0)).collect::<Vec<_>>()
        };
        usage.warn_near_quota(&quotas, &object, Some(1), 799);
        assert!(finish(&mut usage).is_empty());
        usage.warn_near_quota(&quotas, &object, Some(1), 800);
        usage.warn_near_quota(&quotas, &object, Some(800), 900);
        let full = Err(Rejection::ObjectFull);
        assert_eq!(usage.check_growth(&quotas, &object, Some(900), 1001), full);
        let near = NearQuota {
            namespace: object.namespace,
            object: Some(object.id),
            name: Some("o".to_owned()),
            used: 900,
            max: 1000,
            is_rejected: true,
        };
        assert_eq!(finish(&mut usage), [near]);
        assert!(finish(&mut usage).is_empty());
        assert!(is_near_quota(u64::MAX, u64::MAX) && !is_near_quota(0, 1));
    }
}
