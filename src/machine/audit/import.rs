//! Imports entries with their original ids and timestamps into the shards of their days.
//!
//! A shard has dense sequence numbers, so an entry can only be appended. It consists of [runs](Shard::sorted_runs) that
//! are sorted by time and id. An entry that sorts before the shard's last one begins a new run, so a client should sort its
//! entries. Each entry is first looked up in all runs, so that sending entries twice changes nothing.
//!
//! Invariants:
//! - The time of an imported entry is before the machine's clock, so that live entries can follow it.
//! - The leaf of an imported entry contains the time of the import, and the ledger records the import. So an imported
//!   entry cannot be passed off as one that was logged at its timestamp.
//! - An entry is never added twice: it is appended, found to be present, or rejected.
//! - If an entry exceeds its object's quota, the same import adds no later entry to that object. So the client can send
//!   the entry again when there is space.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tallykeep_tlog::Event;

use super::entry::{entry_id, utc_day};
use super::store::SortKey;
use super::{EntryReader, EntryRecord};
use crate::audit::{self, head, redaction};
use crate::command::{Import, ImportedEntry};
use crate::format::RUNS_MAX;
use crate::object::{NamespaceId, ObjectId, ObjectState, Run, Shard, TimeRegression};
use crate::outcome::{ImportStatus, Rejection};
use crate::table::View;
use crate::{SINCE_0_6, Transaction, keys};

/// A search for ascending keys in one run. It continues where it ended, so that it reads a block once.
struct RunCursor {
    /// The run. Its first sequence number advances past the entries that sort before the last key.
    run: Run,
    entries: EntryReader,
}

/// Imports entries in order, and returns the status of each.
pub(crate) fn import(tx: &mut Transaction, import: &Import) -> io::Result<Vec<ImportStatus>> {
    let now_ms = tx.now_ms();
    let duplicates = find_duplicates(tx, &import.entries)?;
    let mut added = BTreeMap::new();
    let mut full = BTreeMap::new();
    let mut grown = BTreeSet::new();
    let placed = import.entries.iter().zip(duplicates).map(|(entry, duplicate)| {
        if let Some(status) = duplicate {
            return Ok(status);
        }
        let (object, sort_key) = locate(entry);
        let retention_ms = tx.settings.retention_for_ms(entry.object.namespace);
        if let Some(body) = added.get(&(object, sort_key)) {
            let conflict = ImportStatus::Rejected(Rejection::ImportConflict);
            return Ok(if *body == &entry.body { ImportStatus::Present } else { conflict });
        }
        let known = audit::find_for_append(tx, &entry.object)?;
        let mut begins_run = false;
        if let Some(record) = &known {
            let ObjectState::Shard(shard) = &record.state else {
                return Ok(ImportStatus::Rejected(Rejection::OtherClass));
            };
            begins_run = is_before_last(&tx.rows, shard, sort_key)?;
            if begins_run && !has_room_for_run(tx, shard, entry.day) {
                return Ok(ImportStatus::Rejected(Rejection::ImportOrder));
            }
        }
        if let Err(rejection) =
            check_timestamp(now_ms, retention_ms, import.keep_expired, entry.at_ms)
        {
            return Ok(ImportStatus::Rejected(rejection));
        }
        if let Some(&rejection) = full.get(&object) {
            return Ok(ImportStatus::Rejected(rejection));
        }
        if let Err(rejection) =
            audit::check_append(tx, &entry.object, known.as_deref(), &entry.body)
        {
            // Later entries are rejected too: if a smaller one were added, this entry would need another run.
            full.insert(object, rejection);
            return Ok(ImportStatus::Rejected(rejection));
        }
        let mut record = match known {
            Some(record) => record,
            None => audit::create_shard(tx, entry.at_ms, &entry.object)?,
        };
        let key = keys::object(&entry.object);
        if let ObjectState::Shard(shard) = &mut record.state {
            if is_expired(now_ms, retention_ms, entry.at_ms) {
                // The expired entries are due one retention from now.
                audit::move_expiry_alarm(tx, &entry.object, shard, now_ms)?;
            }
            if begins_run {
                // The ledger describes the entries of a head by their first and last time, so they must be sorted.
                if shard.unrecorded.is_some() {
                    let event = if grown.contains(&key) { Event::Imported } else { Event::Head };
                    head::record_head(tx, &key, shard, event)?;
                }
                begin_run(shard, entry.at_ms);
            }
        }
        added.insert((object, sort_key), &entry.body);
        let ImportedEntry { object, day, at_ms, indexed, body } = entry;
        let indexed = indexed.each_ref().map(Option::as_deref);
        let entry = EntryRecord::new(*at_ms, indexed, tx.entry_salt(body), body);
        let entry = EntryRecord { imported_ms: Some(now_ms), ..entry };
        let is_shard = audit::append(tx, record, object, Some(*day), entry)?;
        assert!(is_shard, "the object must be a shard");
        grown.insert(key);
        Ok(ImportStatus::Added)
    });
    let placed = placed.collect::<io::Result<_>>()?;
    for key in grown {
        head::record_head_if_changed(tx, &key, Event::Imported)?;
    }
    Ok(placed)
}

/// Returns an entry's object, and its order within a run.
fn locate(entry: &ImportedEntry) -> ((NamespaceId, ObjectId), SortKey<'_>) {
    ((entry.object.namespace, entry.object.id), (entry.at_ms, entry_id(&entry.body)))
}

/// Returns the status of each entry whose time and id are already stored. They are looked up in ascending order, because an
/// unsorted request would otherwise search every run again for each entry.
fn find_duplicates(
    tx: &mut Transaction,
    entries: &[ImportedEntry],
) -> io::Result<Vec<Option<ImportStatus>>> {
    let mut statuses = vec![None; entries.len()];
    let mut sorted = Vec::from_iter(entries.iter().map(locate).zip(0..));
    sorted.sort_unstable();
    for of_object in sorted.chunk_by(|((object, _), _), ((next, _), _)| object == next) {
        let (_, first) = of_object[0];
        let Some(shard) = audit::load_shard(&tx.rows, &entries[first].object)? else { continue };
        let to_cursor = |run| RunCursor { run, entries: EntryReader::new(shard.number) };
        let mut cursors = Vec::from_iter(shard.sorted_runs().map(to_cursor));
        for &((_, key), index) in of_object {
            for cursor in &mut cursors {
                if let Some(sequence) = cursor.seek(&tx.rows, key)? {
                    let stored = cursor.entries.get(&tx.rows, sequence)?;
                    statuses[index] = Some(compare_duplicate(tx, &stored, &entries[index])?);
                    break;
                }
            }
        }
    }
    Ok(statuses)
}

/// Returns true if `key` sorts before the shard's last entry.
fn is_before_last(view: &dyn View, shard: &Shard, (at_ms, id): SortKey<'_>) -> io::Result<bool> {
    if at_ms != shard.last_ms {
        return Ok(at_ms < shard.last_ms);
    }
    Ok(id < entry_id(EntryReader::new(shard.number).body(view, shard.next_sequence - 1)?))
}

/// Returns true if the shard of `day` can have another run.
fn has_room_for_run(tx: &Transaction, shard: &Shard, day: u32) -> bool {
    // Between live entries, each request of an import needs a run. The last is kept, so that the rest can follow the next day.
    let kept = usize::from(day == utc_day(tx.now_ms()));
    *tx.version >= SINCE_0_6 && shard.sorted_runs().count() + kept < RUNS_MAX
}

/// Ends the shard's last run, so that an entry with the time `at_ms` can follow. The expiry alarm stays, because entries
/// expire in the order of their writing.
fn begin_run(shard: &mut Shard, at_ms: u64) {
    let from_ms = std::mem::replace(&mut shard.last_ms, at_ms);
    shard.steps_back.push(TimeRegression { sequence: shard.next_sequence, from_ms, to_ms: at_ms });
}

/// Rejects a new entry whose timestamp `at_ms` is not in the past, or has expired.
fn check_timestamp(
    now_ms: u64,
    retention_ms: u64,
    keep_expired: bool,
    at_ms: u64,
) -> Result<(), Rejection> {
    if at_ms >= now_ms {
        return Err(Rejection::ImportFuture);
    }
    if !keep_expired && is_expired(now_ms, retention_ms, at_ms) {
        return Err(Rejection::ImportExpired);
    }
    Ok(())
}

fn is_expired(now_ms: u64, retention_ms: u64, at_ms: u64) -> bool {
    at_ms.saturating_add(retention_ms) <= now_ms
}

/// Returns the status of an imported entry whose time and id equal those of a stored entry.
fn compare_duplicate(
    tx: &mut Transaction,
    stored: &EntryRecord<'_>,
    sent: &ImportedEntry,
) -> io::Result<ImportStatus> {
    if stored.body == &sent.body[..] {
        return Ok(ImportStatus::Present);
    }
    if redaction::find_redaction_event(stored)?.is_none() {
        return Ok(ImportStatus::Rejected(Rejection::ImportConflict));
    }
    // The stored entry has no text to compare with. It stays redacted, but the Raft log now contains its text again.
    tx.registers.erasures.begin();
    Ok(ImportStatus::Present)
}

impl RunCursor {
    /// Advances to `key`, and returns the sequence number of the entry with that key, if the run has one.
    fn seek(&mut self, view: &dyn View, key: SortKey<'_>) -> io::Result<Option<u64>> {
        let Run { first_sequence, next_sequence, first_ms, last_ms } = &mut self.run;
        // Most entries are outside most runs.
        if !(*first_ms..=*last_ms).contains(&key.0) {
            return Ok(None);
        }
        // The entry is probably close to the last one, so the search widens gradually.
        let mut width = 1u64;
        loop {
            let end = first_sequence.saturating_add(width).min(*next_sequence);
            let found = self.entries.binary_search(view, *first_sequence..end, key)?;
            let (Ok(sequence) | Err(sequence)) = found;
            *first_sequence = sequence;
            if sequence < end || end == *next_sequence {
                return Ok(found.ok());
            }
            width = width.saturating_mul(16);
        }
    }
}
