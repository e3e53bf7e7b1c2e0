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

use super::EntryRecord;
use super::entry::entry_id;
use crate::audit::{self, head, redaction};
use crate::command::{Import, ImportedEntry};
use crate::object::{ObjectState, Run, Shard};
use crate::outcome::{ImportStatus, Rejection};
use crate::table::{Overlay, Table, View, corrupt};
use crate::{Transaction, keys};

/// The sort key of entries in a shard: the time in ms, and the id as text.
type SortKey<'a> = (u64, &'a [u8]);

/// The position of a sort key among a shard's entries.
pub(crate) enum EntryPosition {
    /// The key sorts after the shard's last entry.
    After,
    /// The key sorts before the shard's last entry, and no entry has this time and id.
    Between,
    /// The key belongs to an existing entry. Contains that entry's encoded row.
    At(Vec<u8>),
}

/// Imports entries in order, and returns the status of each.
pub(crate) fn import(tx: &mut Transaction, import: &Import) -> io::Result<Vec<ImportStatus>> {
    let (now_ms, retention_ms) = (tx.now_ms(), tx.settings.retention_ms);
    let mut expected = None;
    let (mut full, mut grown) = (BTreeMap::new(), BTreeSet::new());
    let placed = import.entries.iter().map(|entry| {
        let known = audit::find_object(&tx.rows, &entry.object)?;
        if let Some(record) = &known {
            let ObjectState::Shard(shard) = &record.state else {
                return Ok(ImportStatus::Rejected(Rejection::OtherClass));
            };
            let key = (entry.at_ms, entry_id(&entry.body));
            match locate_entry(&tx.rows, shard, key, &mut expected)? {
                EntryPosition::After => {}
                EntryPosition::Between => {
                    return Ok(ImportStatus::Rejected(Rejection::ImportOrder));
                }
                EntryPosition::At(row) => {
                    return compare_duplicate(tx, &EntryRecord::decode(&row)?, entry);
                }
            }
        }
        let rejection = check_timestamp(now_ms, retention_ms, import.keep_expired, entry.at_ms);
        if let Some(rejection) = rejection {
            return Ok(ImportStatus::Rejected(rejection));
        }
        let object = (entry.object.namespace, entry.object.id);
        let rejection = full.get(&object).copied();
        let rejection = rejection
            .or_else(|| audit::check_append(tx, &entry.object, known.as_ref(), &entry.body));
        if let Some(rejection) = rejection {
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
        let ImportedEntry { object, day, at_ms, terms, body } = entry;
        let entry = EntryRecord::new(*at_ms, *terms, tx.entry_salt(body), body)
            .with_import_time(Some(now_ms));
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

/// Returns the reason to reject a new entry because of its timestamp `at_ms`, if there is one.
fn check_timestamp(
    now_ms: u64,
    retention_ms: u64,
    keep_expired: bool,
    at_ms: u64,
) -> Option<Rejection> {
    if at_ms >= now_ms {
        Some(Rejection::ImportFuture)
    } else if !keep_expired && is_expired(now_ms, retention_ms, at_ms) {
        Some(Rejection::ImportExpired)
    } else {
        None
    }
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

/// Finds the position of a sort key among a shard's entries.
///
/// `hint` is the shard number and the sequence number after the last match. A client that repeats entries sends them in
/// shard order, so the next entry is probably there.
pub(crate) fn locate_entry(
    rows: &Overlay,
    shard: &Shard,
    key: SortKey<'_>,
    hint: &mut Option<(u64, u64)>,
) -> io::Result<EntryPosition> {
    let mut position = EntryPosition::After;
    for run in shard.sorted_runs() {
        position = locate_in_run(rows, shard.number, run, key, hint)?;
        if matches!(position, EntryPosition::At(_)) {
            break;
        }
    }
    Ok(position)
}

/// Finds where a sort key belongs within one run (consecutive entries whose timestamps never decrease). See
/// [`locate_entry`].
fn locate_in_run(
    rows: &Overlay,
    shard: u64,
    run: Run,
    key: SortKey<'_>,
    hint: &mut Option<(u64, u64)>,
) -> io::Result<EntryPosition> {
    if key.0 > run.last_ms {
        return Ok(EntryPosition::After);
    }
    let read = |sequence| {
        let value = rows.get(Table::Entry, &keys::entry(shard, sequence))?;
        value.ok_or_else(|| corrupt("an entry of a shard is missing"))
    };
    if sort_key(&read(run.next_sequence - 1)?)? < key {
        return Ok(EntryPosition::After);
    }
    let is_within = |sequence: &u64| (run.first_sequence..run.next_sequence).contains(sequence);
    let guess = hint.filter(|(number, _)| *number == shard).map(|(_, at)| at);
    if let Some(sequence) = guess.filter(is_within) {
        let value = read(sequence)?;
        if sort_key(&value)? == key {
            *hint = Some((shard, sequence + 1));
            return Ok(EntryPosition::At(value));
        }
    }

    // The last entry does not sort before `key`, so the search finds the first entry at or after `key`.
    let (mut low, mut high) = (run.first_sequence, run.next_sequence - 1);
    while low < high {
        let middle = low + (high - low) / 2;
        if sort_key(&read(middle)?)? < key {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    let value = read(low)?;
    if sort_key(&value)? != key {
        return Ok(EntryPosition::Between);
    }
    *hint = Some((shard, low + 1));
    Ok(EntryPosition::At(value))
}

/// Returns the sort key of an encoded entry.
fn sort_key(value: &[u8]) -> io::Result<SortKey<'_>> {
    let EntryRecord { at_ms, body, .. } = EntryRecord::decode(value)?;
    Ok((at_ms, entry_id(body)))
}
