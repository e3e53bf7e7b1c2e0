//! Finds the audit shards whose entries are due to expire.
//!
//! Shards of all bindings share one range of alarms, ordered by their oldest entries. Each retention has a `Sweep` over that
//! range. A short retention meets the alarms of longer ones, which are not due. It passes each of them once, and stores a cursor
//! behind them. While all bindings have the same retention, no cursor is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::audit::denials;
use crate::cluster::settings::{Settings, SettingsRecord};
use crate::format::TICK_SHARDS_MAX;
use crate::keys::{self, Alarm};
use crate::object::NamespaceId;
use crate::records::SWEEP_CURSORS;
use crate::table::{Overlay, Row, Table, View, read_as};

/// For each retention in ms, a lower bound for the alarms of the shards that have it.
pub type SweepCursors = BTreeMap<u64, Vec<u8>>;

/// The shards that have one kind of alarm and one retention.
#[derive(Clone, Copy)]
pub(crate) struct Sweep {
    kind: Alarm,
    /// The age at which entries expire, in ms.
    pub(crate) retention_ms: u64,
}

impl Sweep {
    /// Returns the sweeps that ticks perform. With an archive, [`super::archive`] removes all entries but denials.
    pub(crate) fn list(record: &SettingsRecord) -> Vec<Self> {
        let settings = &record.settings;
        let mut sweeps = Vec::new();
        if settings.archive.is_none() && !record.is_expiry_paused() {
            let own = settings.list_own_retentions().filter(|(id, _)| *id != denials::NAMESPACE);
            let all = BTreeSet::from_iter(own.map(|(_, ms)| ms).chain([settings.retention_ms]));
            sweeps.extend(
                all.into_iter().map(|retention_ms| Self { kind: Alarm::Shard, retention_ms }),
            );
            sweeps
                .push(Self { kind: Alarm::UsageShard, retention_ms: settings.usage_retention_ms });
        }
        let retention_ms = settings.retention_for_ms(denials::NAMESPACE);
        sweeps.push(Self { kind: Alarm::DenialShard, retention_ms });
        sweeps
    }

    /// Returns the first `limit` alarms up to `cutoff_ms` that this sweep has not passed.
    pub(crate) fn scan(
        self,
        view: &dyn View,
        cutoff_ms: u64,
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        let (mut from, to) = keys::alarm_range(self.kind, 0, cutoff_ms);
        if self.kind == Alarm::Shard
            && let Some(cursor) = load_cursors(view)?.remove(&self.retention_ms)
        {
            from = cursor;
        }
        if from < to { view.scan(Table::Alarm, &from, &to, limit) } else { Ok(Vec::new()) }
    }

    /// Returns the alarms that one tick handles, and whether there may be more. Passes the alarms before the first of them.
    pub(super) fn advance(
        self,
        rows: &mut Overlay,
        settings: &Settings,
        cutoff_ms: u64,
    ) -> io::Result<(Vec<Vec<u8>>, bool)> {
        let found = self.scan(rows, cutoff_ms, TICK_SHARDS_MAX)?;
        let has_more = found.len() == TICK_SHARDS_MAX;
        let mut alarms = Vec::from_iter(found.into_iter().map(|(alarm, _)| alarm));
        let is_own = |alarm: &Vec<u8>| {
            find_namespace(alarm)
                .is_none_or(|id| settings.retention_for_ms(id) == self.retention_ms)
        };
        if let Some(passed) = alarms.iter().take_while(|alarm| !is_own(alarm)).last() {
            let mut cursors = load_cursors(rows)?;
            cursors.insert(self.retention_ms, [passed, &[0][..]].concat());
            store_cursors(rows, &cursors);
        }
        alarms.retain(is_own);
        Ok((alarms, has_more))
    }
}

/// Stores the alarm of the shard with the object key `object`, and moves its sweep back if that has passed the time.
pub(super) fn put_alarm(
    rows: &mut Overlay,
    settings: &Settings,
    at_ms: u64,
    object: &[u8],
) -> io::Result<()> {
    let alarm = keys::shard_alarm(at_ms, object);
    let mut cursors = load_cursors(rows)?;
    if let Some(namespace) = find_namespace(&alarm)
        && let Some(cursor) = cursors.get_mut(&settings.retention_for_ms(namespace))
        && alarm < *cursor
    {
        cursor.clone_from(&alarm);
        store_cursors(rows, &cursors);
    }
    rows.put(Table::Alarm, alarm, Vec::new());
    Ok(())
}

/// Restarts all sweeps, because a namespace may have another retention now.
pub(crate) fn restart(rows: &mut Overlay) -> io::Result<()> {
    if !load_cursors(rows)?.is_empty() {
        rows.delete(Table::Register, keys::SWEEPS.to_vec());
    }
    Ok(())
}

fn find_namespace(alarm: &[u8]) -> Option<NamespaceId> {
    keys::split_alarm(alarm)?.1.first_chunk().copied().map(NamespaceId)
}

fn load_cursors(view: &dyn View) -> io::Result<SweepCursors> {
    Ok(read_as(&SWEEP_CURSORS, view, Table::Register, keys::SWEEPS)?.unwrap_or_default())
}

fn store_cursors(rows: &mut Overlay, cursors: &SweepCursors) {
    rows.put(Table::Register, keys::SWEEPS.to_vec(), SWEEP_CURSORS.encode(cursors));
}
