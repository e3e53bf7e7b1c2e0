//! Dry run of an import: executes the real import, and discards its writes.
//!
//! A long import consists of several requests, and each depends on the writes of the earlier ones. Because the entries
//! are sorted, a small [`DryRunCursor`] summarizes those writes. The client passes the cursor from one request to the
//! next, so nodes keep no state.

use std::io;

use serde::{Deserialize, Serialize};

use super::entry::{daily_shard, entry_id};
use super::fields::IndexedFields;
use crate::audit::{self, import};
use crate::command::{Import, ImportedEntry, RANDOM_BYTES};
use crate::object::{Namespace, ObjectState};
use crate::outcome::ImportStatus;
use crate::table::{Overlay, Table, View};
use crate::{Machine, Transaction, keys};

/// A summary of what the earlier requests of a dry-run import would have written. It contains only what is needed to
/// validate later entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunCursor {
    /// Number of shards that the earlier requests would have created.
    opened: u64,
    /// The timestamp of the last entry that would have been added, in ms since the Unix epoch.
    at_ms: u64,
    /// The id of the last entry.
    id: String,
    /// The BLAKE3 hash of the last entry's body.
    digest: [u8; 32],
    /// The size of the last entry's shard, including that entry, in bytes.
    shard_bytes: u64,
}

/// Simulates an import into the daily logs of `namespace` at the Unix time `now_ms`, continuing from `cursor`. Returns
/// the status of each entry, and the cursor for the next request. That cursor is `None` if no entry would have been
/// added so far.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn simulate_import(
    view: &dyn View,
    now_ms: u64,
    namespace: &Namespace,
    import: &Import,
    cursor: Option<DryRunCursor>,
) -> io::Result<(Vec<ImportStatus>, Option<DryRunCursor>)> {
    let mut machine = Machine::load(view)?;
    machine.registers.steady_ms = machine.steady_ms().max(machine.clock().to_steady_ms(now_ms));
    let tx = &mut machine.begin(Overlay::new(view, import.entries.len()), [0; RANDOM_BYTES]).0;
    if let Some(cursor) = &cursor {
        restore_from_cursor(tx, namespace, import, cursor)?;
    }
    let objects = tx.usage.object_count(namespace.id());
    let placed = import::import(tx, import)?;
    let last =
        import.entries.iter().zip(&placed).rfind(|(_, placed)| **placed == ImportStatus::Added);
    let Some((last, _)) = last else { return Ok((placed, cursor)) };
    let shard_bytes = audit::load_shard(&tx.rows, &last.object)?.map_or(0, |it| it.quota_bytes());
    let opened = tx.usage.object_count(namespace.id()) - objects;
    let progress = DryRunCursor {
        opened: opened.saturating_add(cursor.map_or(0, |cursor| cursor.opened)),
        at_ms: last.at_ms,
        id: String::from_utf8_lossy(entry_id(&last.body)).into_owned(),
        digest: blake3::hash(&last.body).into(),
        shard_bytes,
    };
    Ok((placed, Some(progress)))
}

/// Restores the state that `cursor` summarizes: adds its last entry again, and deducts from the quotas what the earlier
/// requests would have used.
fn restore_from_cursor(
    tx: &mut Transaction,
    namespace: &Namespace,
    next: &Import,
    cursor: &DryRunCursor,
) -> io::Result<()> {
    let DryRunCursor { opened, at_ms, ref id, digest, shard_bytes } = *cursor;
    // The entry's body matters only if this request repeats the entry. Otherwise any unique body works.
    let again = next.entries.iter().find(|entry| blake3::hash(&entry.body) == digest);
    let body = again.map_or_else(|| format!(r#"{{"id":"{id}"}}"#).into(), |it| it.body.clone());
    let (object, day) = daily_shard(namespace, at_ms);
    let last = ImportedEntry {
        object: object.clone(),
        day,
        at_ms,
        indexed: IndexedFields::default(),
        body,
    };
    let objects = tx.usage.object_count(namespace.id());
    import::import(tx, &Import { keep_expired: true, entries: vec![last] })?;
    let others = opened.saturating_sub(tx.usage.object_count(namespace.id()) - objects);
    if let Some(quota) = tx.settings.quotas.get_mut(&namespace.id()) {
        quota.objects_max = quota.objects_max.map(|max| max.saturating_sub(others));
    }
    if let Some(mut record) = audit::find_object(&tx.rows, &object)?
        && let ObjectState::Shard(shard) = &mut record.state
    {
        // `shard_bytes` comes from the client, so it is capped to keep later sums from overflowing.
        shard.bytes += shard_bytes.min(u64::MAX / 2).saturating_sub(shard.quota_bytes());
        tx.rows.write(Table::Object, keys::object(&object), &record);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::SteadyMs;
    use crate::tests::memory::Memory;
    use crate::{Batch, Command, Group, GroupOutcome, Operation, Outcome, Quota, Settings};

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    const NOW_MS: u64 = 5 * DAY_MS;

    fn apply(rows: &mut Memory, group: Group) -> Vec<Outcome> {
        let batch =
            Batch { at_ms: SteadyMs::new(NOW_MS), random: [0; RANDOM_BYTES], groups: vec![group] };
        let (mut outcomes, effects) = Machine::load(rows).unwrap().apply(rows, &batch).unwrap();
        rows.apply(&effects);
        let GroupOutcome::Done(outcomes) = outcomes.remove(0) else { panic!("not applied") };
        outcomes
    }

    /// Generates sorted entries that span a few days. Some are duplicates, and some differ only in their text.
    fn entries(namespace: Namespace) -> impl Strategy<Value = Vec<ImportedEntry>> {
        prop::collection::vec((0..6u64, 0..3u8, 0..2usize), 0..24).prop_map(move |mut entries| {
            entries.sort_unstable();
            let entry = |(day, id, length): (u64, u8, usize)| {
                let at_ms = day * DAY_MS;
                let text = "x".repeat(40 * length);
                let body = format!(r#"{{"id":"{id}","type":"{text}"}}"#).into();
                let (object, day) = daily_shard(&namespace, at_ms);
                ImportedEntry { object, day, at_ms, indexed: IndexedFields::default(), body }
            };
            entries.into_iter().map(entry).collect()
        })
    }

    proptest! {
        #![proptest_config(crate::tests::seeded::config())]

        #[test]
        fn import_dry_run_predicts_the_outcome_of_the_real_import(
            existing in entries(Namespace::new("n")),
            existing_max in 0..6usize,
            file in entries(Namespace::new("n")),
            request_entries in 1..5usize,
            object_max_bytes in prop::option::of(100..400u64),
            objects_max in prop::option::of(1..5u64),
            keep_expired: bool,
        ) {
            let namespace = Namespace::new("n");
            let mut rows = Memory::default();
            let quotas = [(namespace.id(), Quota { object_max_bytes, objects_max, exempt: None, retention_ms: None })];
            let settings =
                Settings { retention_ms: 4 * DAY_MS, quotas: quotas.into(), ..Settings::default() };
            let raise = Command::Raise { version: crate::VERSION_MAX };
            let configure = Command::Configure { settings, revision: None };
            apply(&mut rows, Group::outside_session(vec![Command::OpenSession { node: 1 }, configure, raise]));
            let mut sequence = 0;
            let mut apply = |rows: &mut Memory, import| {
                sequence += 1;
                let commands = Arc::new(vec![Command::One(Operation::Import(import))]);
                apply(rows, Group { session: 1, sequence, acked_below: sequence, commands })
            };
            let entries = existing.into_iter().rev().step_by(3).take(existing_max).rev().collect();
            apply(&mut rows, Import { keep_expired, entries });
            let unchanged = rows.clone();
            let mut progress = None;
            for entries in file.chunks(request_entries) {
                let request = Import { keep_expired, entries: entries.to_vec() };
                let placed;
                (placed, progress) = simulate_import(&unchanged, NOW_MS, &namespace, &request, progress)?;
                prop_assert_eq!(vec![Outcome::Imported(placed)], apply(&mut rows, request));
            }
        }
    }
}
