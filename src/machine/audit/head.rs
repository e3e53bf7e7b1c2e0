//! Heads: the ledger records the size and root hash of each log soon after the log changes. So a verifier that trusts
//! the ledger can verify every log, and outside witnesses need to cosign only the ledger.
//!
//! Invariants:
//! - A shard that has changed since its last head has one alarm, with the steady time of the first change. The leader
//!   decides when to record the head ([`Operation::RecordHeads`](crate::Operation::RecordHeads)).
//! - No head spans a new legal hold, a change of the retention, or two runs of a shard. So a verifier can
//!   determine under which rules entries expired, and the timestamps within a head are in order.
//! - A shard has one row for each of its sizes recorded in the ledger ([`keys::head_key`]).

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_tlog::{Event, Head};

use crate::audit::{denials, ledger};
use crate::error::ApplyResult;
use crate::format::HEADS_MAX;
use crate::keys::{self, SteadyAlarm};
use crate::object::{ObjectRecord, ObjectRef, ObjectState, Shard};
use crate::outcome::{Outcome, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{SteadyMs, Transaction};

/// A shard's changes since its last head was recorded in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingHead {
    /// The steady time of the first change, in ms.
    pub since_ms: SteadyMs,
    /// The earliest time of the new entries, in ms since the Unix epoch; `None` if entries have only expired.
    pub first_ms: Option<u64>,
}

/// A shard's head, as recorded in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedHead {
    /// The size of the tree.
    pub size: u64,
    /// The sequence number of the last ledger event that records this size.
    pub event: u64,
    /// The time of the ledger event, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// Returns the shard's first recorded head that covers at least `size` entries.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find_covering_head(
    view: &dyn View,
    shard: u64,
    size: u64,
) -> io::Result<Option<RecordedHead>> {
    let rows =
        view.scan(Table::Tree, &keys::head_key(shard, size), &keys::head_key(shard, u64::MAX), 1)?;
    rows.first().map(|(_, value)| codec::decode_stored(value)).transpose()
}

/// Returns true if any shard has an unrecorded change from the steady time `until_ms` or earlier.
///
/// # Errors
/// If the view cannot be read.
pub fn has_due_heads(view: &dyn View, until_ms: SteadyMs) -> io::Result<bool> {
    let (from, to) = keys::steady_alarm_range(SteadyAlarm::Head, SteadyMs::ZERO, until_ms);
    Ok(!view.scan(Table::Alarm, &from, &to, 1)?.is_empty())
}

/// Marks a shard as changed since its last head. `entry_ms` is the timestamp of the new entry, or `None` if entries
/// have expired. `key` is the key of the shard's object, whose row the caller must write.
pub(crate) fn mark_changed(
    tx: &mut Transaction,
    key: &[u8],
    shard: &mut Shard,
    entry_ms: Option<u64>,
) {
    if shard.number == ledger::NUMBER || denials::is_denial_shard(shard) {
        return;
    }
    let since_ms = tx.steady_ms();
    let unrecorded = shard.unrecorded.get_or_insert_with(|| {
        tx.rows.put(Table::Alarm, keys::steady_alarm(SteadyAlarm::Head, since_ms, key), Vec::new());
        PendingHead { since_ms, first_ms: None }
    });
    unrecorded.first_ms = unrecorded.first_ms.into_iter().chain(entry_ms).min();
}

/// Records a shard's head in the ledger. `event` builds the ledger event from the head. `key` is the key of the shard's
/// object; the caller must write that object's row.
pub(crate) fn record_head(
    tx: &mut Transaction,
    key: &[u8],
    shard: &mut Shard,
    event: fn(Head) -> Event,
) -> io::Result<RecordedHead> {
    let unrecorded = shard.unrecorded.take();
    if let Some(PendingHead { since_ms, .. }) = unrecorded {
        tx.rows.delete(Table::Alarm, keys::steady_alarm(SteadyAlarm::Head, since_ms, key));
    }
    let head = Head {
        shard: shard.number,
        size: shard.next_sequence,
        root: shard.tree.root(),
        first_time: unrecorded.and_then(|unrecorded| unrecorded.first_ms),
        last_time: shard.last_ms,
        expired: shard.first_sequence,
    };
    let event = ledger::log(tx, &event(head))?;
    let recorded = RecordedHead { size: head.size, event, at_ms: tx.now_ms() };
    tx.rows.write(Table::Tree, keys::head_key(shard.number, head.size), &recorded);
    Ok(recorded)
}

/// Records the head of the shard with the object key `key`, unless the ledger is up to date. Returns the shard's number
/// and current head, or `None` if there is no such shard.
pub(crate) fn record_head_if_changed(
    tx: &mut Transaction,
    key: &[u8],
    event: fn(Head) -> Event,
) -> io::Result<Option<(u64, RecordedHead)>> {
    let Some(mut object) = read::<ObjectRecord>(&tx.rows, Table::Object, key)? else {
        return Ok(None);
    };
    let ObjectState::Shard(shard) = &mut object.state else { return Ok(None) };
    let number = shard.number;
    if shard.unrecorded.is_none() {
        let recorded = read(&tx.rows, Table::Tree, &keys::head_key(number, shard.next_sequence))?;
        return Ok(recorded.map(|recorded| (number, recorded)));
    }
    let recorded = record_head(tx, key, shard, event)?;
    tx.rows.write(Table::Object, key.to_vec(), &object);
    Ok(Some((number, recorded)))
}

/// Records the head of one log now.
pub(crate) fn record_log_head(tx: &mut Transaction, object: &ObjectRef) -> ApplyResult<Outcome> {
    let recorded = record_head_if_changed(tx, &keys::object(object), Event::Head)?;
    let (shard, head) = recorded.ok_or(Rejection::UnknownEntry)?;
    Ok(Outcome::Recorded { shard, head })
}

/// Records the heads of up to [`HEADS_MAX`] logs that changed at or before the steady time `until_ms`.
pub(crate) fn record_due_heads(tx: &mut Transaction, until_ms: SteadyMs) -> ApplyResult<Outcome> {
    record_heads_until(tx, until_ms, HEADS_MAX)?;
    Ok(Outcome::Done)
}

/// Records the heads of all changed logs. Call this before changing the retention, the legal holds or the clock.
pub(crate) fn record_all_heads(tx: &mut Transaction) -> io::Result<()> {
    record_heads_until(tx, tx.steady_ms(), usize::MAX)
}

fn record_heads_until(tx: &mut Transaction, until_ms: SteadyMs, limit: usize) -> io::Result<()> {
    let (from, to) = keys::steady_alarm_range(SteadyAlarm::Head, SteadyMs::ZERO, until_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, limit)? {
        let (_, key) = keys::split_alarm(&alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
        record_head_if_changed(tx, key, Event::Head)?
            .ok_or_else(|| corrupt("an alarm refers to a missing shard"))?;
    }
    Ok(())
}
