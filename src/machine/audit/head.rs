//! Heads: the ledger has the size and the root of each log, soon after it has changed. So whoever trusts the ledger can
//! verify every log, and outside witnesses need to know only the ledger.
//!
//! Invariants:
//! - A shard that has changed since its last head has one alarm, with the steady time of the first change. The leader
//!   decides when that is long enough ago ([`Operation::RecordHeads`](crate::Operation::RecordHeads)).
//! - No head spans a new legal hold, a new retention, or a step back of the clock. So a verifier knows under which rules
//!   entries have expired, and that the times in a head are in order.
//! - A shard has a row for each size that the ledger has of it ([`keys::head`]).

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_tlog::{Event, Head};

use crate::Transaction;
use crate::audit::ledger;
use crate::format::HEADS_MAX;
use crate::keys::{self, Alarm};
use crate::object::{ObjectRecord, ObjectRef, ObjectState, Shard};
use crate::outcome::{Outcome, Refusal};
use crate::table::{Table, View, damaged, read};

/// What has happened to a shard since its last head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unrecorded {
    /// The steady time of the first change, in ms.
    pub since_ms: u64,
    /// The earliest time of the new entries, in ms since the Unix epoch; `None` if entries have only expired.
    pub first_ms: Option<u64>,
}

/// A head that the ledger has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// The size of the tree.
    pub size: u64,
    /// The index in the ledger of the last event with this size.
    pub event: u64,
    /// That event's time, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// The first head in the ledger that has at least `size` entries of the shard with this number.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn first_with(view: &dyn View, shard: u64, size: u64) -> io::Result<Option<Recorded>> {
    let rows = view.scan(Table::Tree, &keys::head(shard, size), &keys::head(shard, u64::MAX), 1)?;
    rows.first().map(|(_, value)| codec::decode_stored(value)).transpose()
}

/// Whether a shard has been waiting for its head since the steady time `until_ms`, or longer.
///
/// # Errors
/// If the view cannot be read.
pub fn is_due(view: &dyn View, until_ms: u64) -> io::Result<bool> {
    let (from, to) = keys::alarms_between(Alarm::Head, 0, until_ms);
    Ok(!view.scan(Table::Alarm, &from, &to, 1)?.is_empty())
}

/// Notes that a shard has got an entry with the time `entry_ms`, or, without a time, that entries have expired. `key` is
/// that of its object, which the caller writes.
pub(crate) fn changed(tx: &mut Transaction, key: &[u8], shard: &mut Shard, entry_ms: Option<u64>) {
    if shard.number == ledger::NUMBER {
        return;
    }
    let since_ms = tx.steady_ms();
    let unrecorded = shard.unrecorded.get_or_insert_with(|| {
        tx.rows.put(Table::Alarm, keys::alarm(Alarm::Head, since_ms, key), Vec::new());
        Unrecorded { since_ms, first_ms: None }
    });
    unrecorded.first_ms = unrecorded.first_ms.into_iter().chain(entry_ms).min();
}

/// Logs a shard's head in the ledger, as the event that `event` makes of it. `key` is that of its object, which the caller
/// writes.
pub(crate) fn record(
    tx: &mut Transaction,
    key: &[u8],
    shard: &mut Shard,
    event: fn(Head) -> Event,
) -> io::Result<Recorded> {
    let unrecorded = shard.unrecorded.take();
    if let Some(Unrecorded { since_ms, .. }) = unrecorded {
        tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Head, since_ms, key));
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
    let recorded = Recorded { size: head.size, event, at_ms: tx.now_ms() };
    tx.rows.write(Table::Tree, keys::head(shard.number, head.size), &recorded);
    Ok(recorded)
}

/// Makes sure that the ledger has the current head of the shard whose object has this key. Returns the shard's number
/// too; `None` if there is no such shard.
pub(crate) fn record_if_changed(
    tx: &mut Transaction,
    key: &[u8],
    event: fn(Head) -> Event,
) -> io::Result<Option<(u64, Recorded)>> {
    let Some(mut object) = read::<ObjectRecord>(&tx.rows, Table::Object, key)? else {
        return Ok(None);
    };
    let ObjectState::Shard(shard) = &mut object.state else { return Ok(None) };
    let number = shard.number;
    if shard.unrecorded.is_none() {
        let recorded = read(&tx.rows, Table::Tree, &keys::head(number, shard.next_sequence))?;
        return Ok(recorded.map(|recorded| (number, recorded)));
    }
    let recorded = record(tx, key, shard, event)?;
    tx.rows.write(Table::Object, key.to_vec(), &object);
    Ok(Some((number, recorded)))
}

/// Records the head of one log now.
pub(crate) fn record_one(tx: &mut Transaction, object: &ObjectRef) -> io::Result<Outcome> {
    Ok(match record_if_changed(tx, &keys::object(object), Event::Head)? {
        Some((shard, head)) => Outcome::Recorded { shard, head },
        None => Outcome::Refused(Refusal::UnknownEntry),
    })
}

/// Records the heads of the logs that have changed until the steady time `until_ms`, up to [`HEADS_MAX`].
pub(crate) fn record_due(tx: &mut Transaction, until_ms: u64) -> io::Result<Outcome> {
    record_until(tx, until_ms, HEADS_MAX).map(|()| Outcome::Done)
}

/// Records the heads of all logs that have changed, because the rules are about to change.
pub(crate) fn record_all(tx: &mut Transaction) -> io::Result<()> {
    record_until(tx, tx.steady_ms(), usize::MAX)
}

fn record_until(tx: &mut Transaction, until_ms: u64, limit: usize) -> io::Result<()> {
    let (from, to) = keys::alarms_between(Alarm::Head, 0, until_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, limit)? {
        let (_, key) = keys::split_alarm(&alarm).ok_or_else(|| damaged("invalid alarm key"))?;
        record_if_changed(tx, key, Event::Head)?
            .ok_or_else(|| damaged("an alarm refers to a missing shard"))?;
    }
    Ok(())
}
