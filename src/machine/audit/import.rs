//! Imports entries with their ids and times, into the shards of their own days.
//!
//! A shard is sorted by time and has dense sequence numbers, so an entry can only be appended. Within a millisecond,
//! entries are sorted by id, as live entries are. So a client must send the entries of a day in that order. An entry
//! that belongs before the last one is looked up at its place, so that sending entries twice changes nothing.
//!
//! Invariants:
//! - The time of an imported entry is before the machine's clock, so that live entries can follow it.
//! - The leaf of an imported entry has the time of the import, and the ledger has an event about it. So nobody can pass it
//!   off as one that was logged at its time.
//! - An entry is never added twice: it is appended, found, or refused.
//! - If an entry exceeds its object's quota, the same import adds no later entry to that object. So the client can send
//!   the entry again when there is space.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tallykeep_tlog::Event;

use super::EntryRecord;
use super::entry::id_in;
use crate::audit::{self, head, redaction};
use crate::command::{Import, ImportedEntry};
use crate::object::{ObjectState, Run, Shard};
use crate::outcome::{Placed, Refusal};
use crate::table::{Overlay, Table, View, damaged};
use crate::{Transaction, keys};

/// The sort key of entries in a shard: the time in ms, and the id as text.
type Place<'a> = (u64, &'a [u8]);

/// Where an entry belongs in a shard.
pub(crate) enum Standing {
    /// After the last entry.
    After,
    /// Before the last entry, where there is none with its time and id.
    Between,
    /// Where this row is.
    At(Vec<u8>),
}

/// Imports entries in their order.
pub(crate) fn import(tx: &mut Transaction, import: &Import) -> io::Result<Vec<Placed>> {
    let (now_ms, retention_ms) = (tx.now_ms(), tx.settings.retention_ms);
    let mut expected = None;
    let (mut full, mut grown) = (BTreeMap::new(), BTreeSet::new());
    let placed = import.entries.iter().map(|entry| {
        let known = audit::find(&tx.rows, &entry.object)?;
        if let Some(record) = &known {
            let ObjectState::Shard(shard) = &record.state else {
                return Ok(Placed::Refused(Refusal::OtherClass));
            };
            match standing(&tx.rows, shard, (entry.at_ms, id_in(&entry.body)), &mut expected)? {
                Standing::After => {}
                Standing::Between => return Ok(Placed::Refused(Refusal::ImportOrder)),
                Standing::At(row) => return compare(tx, &EntryRecord::decode(&row)?, entry),
            }
        }
        let refusal = refusal(now_ms, retention_ms, import.keep_expired, entry.at_ms);
        if let Some(refusal) = refusal {
            return Ok(Placed::Refused(refusal));
        }
        let object = (entry.object.namespace, entry.object.id);
        let refusal = full.get(&object).copied();
        let refusal =
            refusal.or_else(|| audit::refusal(tx, &entry.object, known.as_ref(), &entry.body));
        if let Some(refusal) = refusal {
            // A smaller entry after it might fit. Then this one could never be added.
            full.insert(object, refusal);
            return Ok(Placed::Refused(refusal));
        }
        let mut record = match known {
            Some(record) => record,
            None => audit::open(tx, entry.at_ms, &entry.object)?,
        };
        if is_expired(now_ms, retention_ms, entry.at_ms)
            && let ObjectState::Shard(shard) = &record.state
        {
            // The expired entries are due one retention from now.
            audit::move_alarm(&mut tx.rows, &entry.object, shard, now_ms)?;
        }
        let ImportedEntry { object, day, at_ms, terms, body } = entry;
        let entry = EntryRecord::new(*at_ms, *terms, tx.salt(body), body).imported(Some(now_ms));
        assert!(
            audit::add(tx, &mut record, object, Some(*day), entry)?,
            "the object must be a shard"
        );
        grown.insert(keys::object(object));
        Ok(Placed::Added)
    });
    let placed = placed.collect::<io::Result<_>>()?;
    for key in grown {
        head::record_if_changed(tx, &key, Event::Imported)?;
    }
    Ok(placed)
}

/// Returns why a new entry with the time `at_ms` is refused at `now_ms`, if so, whatever its place in the shard.
fn refusal(now_ms: u64, retention_ms: u64, keep_expired: bool, at_ms: u64) -> Option<Refusal> {
    if at_ms >= now_ms {
        Some(Refusal::ImportFuture)
    } else if !keep_expired && is_expired(now_ms, retention_ms, at_ms) {
        Some(Refusal::ImportExpired)
    } else {
        None
    }
}

fn is_expired(now_ms: u64, retention_ms: u64, at_ms: u64) -> bool {
    at_ms.saturating_add(retention_ms) <= now_ms
}

/// The result for an entry whose time and id are those of a stored one.
fn compare(
    tx: &mut Transaction,
    stored: &EntryRecord<'_>,
    sent: &ImportedEntry,
) -> io::Result<Placed> {
    if stored.body == &sent.body[..] {
        return Ok(Placed::Present);
    }
    if redaction::event_of(stored)?.is_none() {
        return Ok(Placed::Refused(Refusal::ImportConflict));
    }
    // There is no text to compare with. The entry stays redacted, but the Raft log has its text again.
    tx.registers.erasures.begin();
    Ok(Placed::Present)
}

/// Finds where an entry belongs.
///
/// `expected` is the shard and the sequence number after the entry that was found last. A client that repeats entries
/// sends them in the order of the shard, so the next one is probably there.
pub(crate) fn standing(
    rows: &Overlay,
    shard: &Shard,
    wanted: Place<'_>,
    expected: &mut Option<(u64, u64)>,
) -> io::Result<Standing> {
    let mut standing = Standing::After;
    for run in shard.runs() {
        standing = standing_in(rows, shard.number, run, wanted, expected)?;
        if matches!(standing, Standing::At(_)) {
            break;
        }
    }
    Ok(standing)
}

/// As [`standing`], in one run of the shard with this number.
fn standing_in(
    rows: &Overlay,
    shard: u64,
    run: Run,
    wanted: Place<'_>,
    expected: &mut Option<(u64, u64)>,
) -> io::Result<Standing> {
    if wanted.0 > run.last_ms {
        return Ok(Standing::After);
    }
    let read = |sequence| {
        let value = rows.get(Table::Entry, &keys::entry(shard, sequence))?;
        value.ok_or_else(|| damaged("an entry of a shard is missing"))
    };
    if place(&read(run.next_sequence - 1)?)? < wanted {
        return Ok(Standing::After);
    }
    let is_within = |sequence: &u64| (run.first_sequence..run.next_sequence).contains(sequence);
    let guess = expected.filter(|(number, _)| *number == shard).map(|(_, at)| at);
    let mut found = None;
    if let Some(sequence) = guess.filter(is_within) {
        let value = read(sequence)?;
        found = (place(&value)? == wanted).then_some((sequence, value));
    }
    let (sequence, value) = match found {
        Some(found) => found,
        None => {
            // The last entry is not before the wanted one, so the search finds the first such entry.
            let (mut low, mut high) = (run.first_sequence, run.next_sequence - 1);
            while low < high {
                let middle = low + (high - low) / 2;
                if place(&read(middle)?)? < wanted {
                    low = middle + 1;
                } else {
                    high = middle;
                }
            }
            (low, read(low)?)
        }
    };
    if place(&value)? != wanted {
        return Ok(Standing::Between);
    }
    *expected = Some((shard, sequence + 1));
    Ok(Standing::At(value))
}

/// The sort key of an entry's row.
fn place(value: &[u8]) -> io::Result<Place<'_>> {
    let EntryRecord { at_ms, body, .. } = EntryRecord::decode(value)?;
    Ok((at_ms, id_in(body)))
}
