//! Quotas: the maximum size of an object, and the maximum number of objects in a namespace.
//!
//! The size of an object is [`KEY_BYTES`] for each of its keys, plus the bytes of a limiter's identifiers and limit
//! names, or of the entries' JSON. A growing count changes no size, so a check needs to measure only if it creates a
//! key.
//!
//! One row, [`keys::USAGE`], has the sums of all namespaces. A batch writes it at most once. Quotas are settings
//! (`settings.rs`), so every replica refuses the same commands.
//!
//! Invariants:
//! - The stored sums equal the sums over all objects.
//! - A refusal changes nothing. A full object only refuses to grow. Its data stays, can be read, and expires.
//! - Expired data counts until a tick removes it. So a refusal by a quota may depend on when ticks run. No other answer
//!   of the machine may.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::keys;
use crate::object::{NamespaceId, ObjectId, ObjectRef};
use crate::outcome::{NearQuota, Refusal};
use crate::records::USAGE;
use crate::table::{Overlay, Table, View, read_as};

/// Bytes of a key in addition to its identifier or entry: the rest of the documented key (`ratelimit:`, or
/// `log:{timestamp}:{id}`) and of its value.
pub const KEY_BYTES: u64 = 64;

/// An object that uses this percentage of its quota is reported as near it.
pub const NEAR_PERCENT: u64 = 80;

/// The quota of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The maximum size of one object in bytes; `None` for no limit.
    pub object_bytes_max: Option<u64>,
    /// The maximum number of objects; `None` for no limit.
    pub objects_max: Option<u64>,
    /// The audit log of administrators' actions. Its size counts, but it is never refused anything: otherwise anyone
    /// who can fill it could lock operators out.
    pub exempt: Option<ObjectId>,
}

/// Quotas by namespace. A namespace without an entry has no limits.
pub type Quotas = BTreeMap<NamespaceId, Quota>;

/// The number and size of a namespace's objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceUsage {
    /// The number of objects.
    pub objects: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// Reads the usage of all namespaces that were ever used.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn usage(view: &dyn View) -> io::Result<BTreeMap<NamespaceId, NamespaceUsage>> {
    Ok(read_as(&USAGE, view, Table::Register, keys::USAGE)?.unwrap_or_default())
}

/// The sums in memory, as a copy of their row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    namespaces: BTreeMap<NamespaceId, NamespaceUsage>,
    /// Whether the sums have changed since the row was written. Always false between two batches.
    has_changed: bool,
    /// Objects that this batch found near their quota. `None` stands for the number of objects in the namespace.
    near: BTreeMap<(NamespaceId, Option<ObjectId>), NearQuota>,
}

impl Usage {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(Self { namespaces: usage(view)?, ..Self::default() })
    }

    /// Returns to the sums of an earlier copy. Reports of refusals stay.
    pub(crate) fn restore(&mut self, earlier: Self) {
        (self.namespaces, self.has_changed) = (earlier.namespaces, earlier.has_changed);
    }

    /// Returns why an object may not grow from `before` bytes (`None` if it is new) to `after` bytes, if so.
    pub(crate) fn refusal(
        &mut self,
        quotas: &Quotas,
        object: &ObjectRef,
        before: Option<u64>,
        after: u64,
    ) -> Option<Refusal> {
        let quota = quotas.get(&object.namespace)?;
        if quota.exempt == Some(object.id) {
            return None;
        }
        let objects = self.objects(object.namespace);
        if let Some(max) = quota.objects_max.filter(|max| before.is_none() && objects >= *max) {
            self.warn(object, None, objects, max, true);
            return Some(Refusal::ObjectsFull);
        }
        if let Some(max) = quota.object_bytes_max.filter(|max| after > *max) {
            self.warn(object, Some(object.id), before.unwrap_or(0), max, true);
            return Some(Refusal::ObjectFull);
        }
        None
    }

    /// An object's size has changed from `before` to `after` bytes; `None` if the object does not exist.
    pub(crate) fn resize(
        &mut self,
        namespace: NamespaceId,
        before: Option<u64>,
        after: Option<u64>,
    ) {
        if before == after {
            return;
        }
        let usage = self.namespaces.entry(namespace).or_default();
        let objects = usage.objects + u64::from(after.is_some());
        usage.objects = objects.saturating_sub(u64::from(before.is_some()));
        let bytes = usage.bytes.saturating_add(after.unwrap_or(0));
        usage.bytes = bytes.saturating_sub(before.unwrap_or(0));
        self.has_changed = true;
    }

    /// Reports an object that has grown to `after` bytes, and its namespace, if they are near their quotas.
    pub(crate) fn warn_if_near(
        &mut self,
        quotas: &Quotas,
        object: &ObjectRef,
        before: Option<u64>,
        after: u64,
    ) {
        let Some(Quota { object_bytes_max, objects_max, exempt }) = quotas.get(&object.namespace)
        else {
            return;
        };
        if let Some(max) = object_bytes_max.filter(|max| is_near(after, *max))
            && *exempt != Some(object.id)
        {
            self.warn(object, Some(object.id), after, max, false);
        }
        let objects = self.objects(object.namespace);
        if let Some(max) = objects_max.filter(|max| before.is_none() && is_near(objects, *max)) {
            self.warn(object, None, objects, max, false);
        }
    }

    /// The number of objects in a namespace.
    pub(crate) fn objects(&self, namespace: NamespaceId) -> u64 {
        self.namespaces.get(&namespace).map_or(0, |usage| usage.objects)
    }

    /// Keeps one report for each object and batch: the last size, and whether anything was refused.
    fn warn(
        &mut self,
        of: &ObjectRef,
        object: Option<ObjectId>,
        used: u64,
        max: u64,
        refused: bool,
    ) {
        let (namespace, name) = (of.namespace, object.and(of.name.clone()));
        let before = self.near.get(&(namespace, object));
        let is_refused = refused || before.is_some_and(|before| before.is_refused);
        let near = NearQuota { namespace, object, name, used, max, is_refused };
        self.near.insert((namespace, object), near);
    }

    /// Writes the row if the sums have changed. Returns the quotas that the batch found nearly used up.
    pub(crate) fn finish(&mut self, rows: &mut Overlay) -> impl Iterator<Item = NearQuota> {
        if std::mem::take(&mut self.has_changed) {
            rows.put(Table::Register, keys::USAGE.to_vec(), USAGE.encode(&self.namespaces));
        }
        std::mem::take(&mut self.near).into_values()
    }
}

fn is_near(used: u64, max: u64) -> bool {
    u128::from(used) * 100 >= u128::from(max) * u128::from(NEAR_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Namespace;
    use crate::tests::memory::Memory;

    fn with(quota: Quota) -> (Usage, Quotas, ObjectRef) {
        let object = Namespace::new("n").object("o");
        (Usage::default(), Quotas::from([(object.namespace, quota)]), object)
    }

    const QUOTA: Quota = Quota { object_bytes_max: Some(1000), objects_max: Some(5), exempt: None };

    #[test]
    fn a_quota_is_reported_once_a_batch_from_four_fifths_on() {
        let (mut usage, quotas, object) = with(QUOTA);
        let memory = Memory::default();
        let finish =
            |usage: &mut Usage| usage.finish(&mut Overlay::new(&memory, 0)).collect::<Vec<_>>();
        usage.warn_if_near(&quotas, &object, Some(1), 799);
        assert!(finish(&mut usage).is_empty());
        usage.warn_if_near(&quotas, &object, Some(1), 800);
        usage.warn_if_near(&quotas, &object, Some(800), 900);
        let full = Some(Refusal::ObjectFull);
        assert_eq!(usage.refusal(&quotas, &object, Some(900), 1001), full);
        let near = NearQuota {
            namespace: object.namespace,
            object: Some(object.id),
            name: Some("o".to_owned()),
            used: 900,
            max: 1000,
            is_refused: true,
        };
        assert_eq!(finish(&mut usage), [near]);
        assert!(finish(&mut usage).is_empty());
        assert!(is_near(u64::MAX, u64::MAX) && !is_near(0, 1));
    }
}
