//! Imports entries with their original ids and timestamps into the shards of their days.
//!
//! A shard is sorted by time and has dense sequence numbers, so an entry can only be appended. Within a millisecond,
//! entries are sorted by id, as live entries are. So a client must send the entries of a day in that order. An entry
//! that sorts before the shard's last entry is looked up instead, so that sending entries twice changes nothing.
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

use super::entry::entry_id;
use super::store::SortKey;
use super::{EntryReader, EntryRecord};
use crate::audit::{self, head, redaction};
use crate::command::{Import, ImportedEntry};
use crate::object::{ObjectState, Shard};
use crate::outcome::{ImportStatus, Rejection};
use crate::table::View;
use crate::{Transaction, keys};

/// Looks up the entries of one import in a shard.
struct Lookup {
    shard: u64,
    entries: EntryReader,
    /// The sequence number after the last match. A client that repeats entries sends them in order, so the next entry is
    /// probably there.
    expected: Option<u64>,
}

/// Imports entries in order, and returns the status of each.
pub(crate) fn import(tx: &mut Transaction, import: &Import) -> io::Result<Vec<ImportStatus>> {
    let now_ms = tx.now_ms();
    let retention_ms = tx.settings.retention_ms;
    let mut lookup = None::<Lookup>;
    let mut full = BTreeMap::new();
    let mut grown = BTreeSet::new();
    let placed = import.entries.iter().map(|entry| {
        let known = audit::find_object(&tx.rows, &entry.object)?;
        if let Some(record) = &known {
            let ObjectState::Shard(shard) = &record.state else {
                return Ok(ImportStatus::Rejected(Rejection::OtherClass));
            };
            let key = (entry.at_ms, entry_id(&entry.body));
            lookup.take_if(|lookup| lookup.shard != shard.number);
            let lookup = lookup.get_or_insert_with(|| Lookup::new(shard.number));
            match lookup.locate(&tx.rows, shard, key)? {
                Ok(sequence) => {
                    let stored = lookup.entries.get(&tx.rows, sequence)?;
                    return compare_duplicate(tx, &stored, entry);
                }
                Err(sequence) if sequence < shard.next_sequence => {
                    return Ok(ImportStatus::Rejected(Rejection::ImportOrder));
                }
                Err(_) => {}
            }
        }
        if let Err(rejection) =
            check_timestamp(now_ms, retention_ms, import.keep_expired, entry.at_ms)
        {
            return Ok(ImportStatus::Rejected(rejection));
        }
        let object = (entry.object.namespace, entry.object.id);
        if let Some(&rejection) = full.get(&object) {
            return Ok(ImportStatus::Rejected(rejection));
        }
        if let Err(rejection) = audit::check_append(tx, &entry.object, known.as_ref(), &entry.body)
        {
            // Later entries are rejected too: if a smaller one were added, this entry could never be added.
            full.insert(object, rejection);
            return Ok(ImportStatus::Rejected(rejection));
        }
        let mut record = match known {
            Some(record) => record,
            None => audit::create_shard(tx, entry.at_ms, &entry.object)?,
        };
        if is_expired(now_ms, retention_ms, entry.at_ms)
            && let ObjectState::Shard(shard) = &record.state
        {
            // The expired entries are due one retention from now.
            audit::move_expiry_alarm(&mut tx.rows, &entry.object, shard, now_ms)?;
        }
        let ImportedEntry { object, day, at_ms, indexed, body } = entry;
        let indexed = indexed.each_ref().map(Option::as_deref);
        let entry = EntryRecord::new(*at_ms, indexed, tx.entry_salt(body), body);
        let entry = EntryRecord { imported_ms: Some(now_ms), ..entry };
        let is_shard = audit::append(tx, &mut record, object, Some(*day), entry)?;
        assert!(is_shard, "the object must be a shard");
        grown.insert(keys::object(object));
        Ok(ImportStatus::Added)
    });
    let placed = placed.collect::<io::Result<_>>()?;
    for key in grown {
        head::record_head_if_changed(tx, &key, Event::Imported)?;
    }
    Ok(placed)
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

impl Lookup {
    fn new(shard: u64) -> Self {
        Self { shard, entries: EntryReader::new(shard), expected: None }
    }

    /// Returns the sequence number of the entry with this key, or else the position of the key in the shard's last run.
    fn locate(
        &mut self,
        view: &dyn View,
        shard: &Shard,
        key: SortKey<'_>,
    ) -> io::Result<Result<u64, u64>> {
        let mut search = |sequences| self.entries.binary_search(view, sequences, key);
        let expected = self.expected.filter(|next| *next < shard.next_sequence);
        let mut position = search(expected.map_or(0..0, |next| next..next + 1))?;
        for run in shard.sorted_runs() {
            let last = run.next_sequence - 1;
            // Most entries are new, and sort after the last one.
            position = match position {
                Ok(_) => break,
                Err(_) if key.0 > run.last_ms => Err(run.next_sequence),
                Err(_) => search(last..run.next_sequence)?,
            };
            if position == Err(last) {
                position = search(run.first_sequence..last)?;
            }
        }
        self.expected = position.ok().map(|sequence| sequence + 1);
        Ok(position)
    }
}
