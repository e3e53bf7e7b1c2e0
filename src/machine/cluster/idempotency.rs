//! Idempotency keys: an operation is executed once for a key, however often a client sends it.
//!
//! A key stores the results of operations that changed something: an admitted check, a reset, an entry. A client that
//! sends the same request again gets the stored results. Refusals are not stored but decided again, so the retry of a
//! batch completes it.
//!
//! The number of stored answers is limited. Each client may use half of the space that the other clients leave
//! ([`bounds::share`]). The space in use is computed from times ([`Room`]), not from what ticks have removed.
//!
//! Invariants:
//! - A key has a row, and is listed in an alarm row at [`KeyRecord::removed_ms`]. It may be in others from previous uses.
//!   The keys that a client has stored in one group share such rows.
//! - From [`KeyRecord::expires_ms`] on, a key counts as absent, whether or not a tick has removed it. So no answer
//!   depends on when ticks run.
//! - A key is never forgotten before it expires. Without free space, the new key is refused.
//! - A client has a row only while an alarm row names the client. At its last alarm, all of its space is free again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds;

use crate::Transaction;
use crate::audit::redaction;
use crate::command::{IdempotencyKey, Operation};
use crate::keys::{self, Alarm};
use crate::limits::reservation;
use crate::outcome::{Answered, Outcome, Refusal};
use crate::table::{Overlay, Table, View, damaged, read};

/// The most keys in an alarm row.
const ALARM_KEYS_MAX: usize = 64;

/// The stored record of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The request's fingerprint, see [`IdempotencyKey::fingerprint`].
    #[serde(with = "serde_bytes")]
    pub fingerprint: [u8; 16],
    /// The client whose space the answers use, see [`IdempotencyKey::client`].
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// When the key expires, in ms of steady time.
    pub expires_ms: u64,
    /// When the space is free again and the rows are removed: slightly later, see [`Room`].
    pub removed_ms: u64,
    /// The number of operations in the request.
    pub operations: u32,
    /// The results of the operations that changed something, by position. There is at least one.
    pub answers: BTreeMap<u32, Outcome>,
}

/// The stored totals of all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRecord {
    /// The number of alarm rows for keys.
    pub alarms: u64,
    /// How many there have ever been. It numbers them.
    pub alarms_made: u64,
    /// No key has an earlier alarm than this time, in ms of steady time. Scans start here, so that they do not
    /// step over every deleted alarm.
    pub from_ms: u64,
    /// The space that the answers of all clients use.
    pub room: Room,
}

/// The number of stored answers, by the time in ms of steady time at which their space is free again. Times are
/// rounded up by at most an eighth of the remaining time, so that there are few of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room(BTreeMap<u64, u64>);

impl Room {
    /// Returns when the space of an answer is free again, if the answer is stored from `now_ms` to `expires_ms`.
    pub fn until(now_ms: u64, expires_ms: u64) -> u64 {
        let kept_ms = expires_ms.saturating_sub(now_ms);
        let step_ms = (kept_ms.checked_next_power_of_two().unwrap_or(1 << 63) / 16).max(1);
        expires_ms.checked_next_multiple_of(step_ms).unwrap_or(expires_ms)
    }

    /// The number of answers that use space at `now_ms`.
    pub fn taken(&self, now_ms: u64) -> u64 {
        let kept = self.0.iter().filter(|(until_ms, _)| **until_ms > now_ms);
        kept.fold(0, |taken, (_, answers)| taken.saturating_add(*answers))
    }

    fn take(&mut self, now_ms: u64, until_ms: u64, answers: u64) {
        self.give_back(now_ms);
        let taken = self.0.entry(until_ms).or_default();
        *taken = taken.saturating_add(answers);
    }

    fn give_back(&mut self, now_ms: u64) {
        self.0.retain(|until_ms, _| *until_ms > now_ms);
    }

    /// Reads the space that one client uses.
    fn load(rows: &Overlay, client: &[u8; 16]) -> io::Result<Self> {
        Ok(read(rows, Table::Register, &keys::client(client))?.unwrap_or_default())
    }

    fn write(&self, rows: &mut Overlay, client: &[u8; 16]) {
        match self.0.is_empty() {
            true => rows.delete(Table::Register, keys::client(client)),
            false => rows.write(Table::Register, keys::client(client), self),
        }
    }
}

impl KeysRecord {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::KEYS)?.unwrap_or_default())
    }
}

/// The totals of all keys, and what the current group has added to them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Keys {
    pub(crate) totals: KeysRecord,
    /// By client. Empty between groups.
    added: BTreeMap<[u8; 16], Added>,
}

/// What is written once for all keys of a client in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Added {
    room: Room,
    /// The new keys, by [`KeyRecord::removed_ms`]. Has an element, if only an empty one, once `room` has changed.
    ids: BTreeMap<u64, Vec<[u8; 16]>>,
}

impl Keys {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(Self { totals: KeysRecord::load(view)?, added: BTreeMap::new() })
    }

    /// Executes the operations that have no stored result under the key, and stores their results.
    pub(crate) fn once(
        &mut self,
        tx: &mut Transaction,
        key: &IdempotencyKey,
        operations: &[Operation],
    ) -> io::Result<Outcome> {
        let IdempotencyKey { id, client, fingerprint, ttl_ms } = key;
        let (now_ms, settings) = (tx.steady_ms(), tx.settings.idempotency);
        let stored: Option<KeyRecord> = read(&tx.rows, Table::Key, id)?;
        let known = stored.filter(|record| now_ms < record.expires_ms);
        let count = u32::try_from(operations.len()).unwrap_or(u32::MAX);
        let mut record = known.unwrap_or_else(|| {
            let retention_ms = ttl_ms.unwrap_or(u64::MAX).min(settings.retention_ms).max(1);
            let expires_ms = now_ms.saturating_add(retention_ms);
            KeyRecord {
                fingerprint: *fingerprint,
                client: *client,
                expires_ms,
                removed_ms: Room::until(now_ms, expires_ms),
                operations: count,
                answers: BTreeMap::new(),
            }
        });
        // The number differs if a later build parses the same request differently.
        if record.fingerprint != *fingerprint || record.operations != count {
            return Ok(Outcome::Refused(Refusal::KeyReused));
        }
        let before = record.answers.len();
        let to_come = (operations.len() - before) as u64;
        let Added { room, ids } = match self.added.entry(record.client) {
            Entry::Occupied(added) => added.into_mut(),
            Entry::Vacant(place) => {
                let room = Room::load(&tx.rows, &record.client)?;
                place.insert(Added { room, ids: BTreeMap::new() })
            }
        };
        let own = room.taken(now_ms);
        let others = self.totals.room.taken(now_ms).saturating_sub(own);
        if to_come > 0 && own.saturating_add(to_come) > bounds::share(settings.answers_max, others)
        {
            return Ok(Outcome::Refused(Refusal::KeysFull));
        }
        let mut answered = Vec::with_capacity(operations.len());
        for (place, operation) in (0..).zip(operations) {
            if let Some(outcome) = record.answers.get(&place) {
                if let (Operation::Log(new), Outcome::Logged { id }) = (operation, outcome) {
                    redaction::note_duplicate(tx, new, *id)?;
                }
                let outcome = reservation::replayed(tx, outcome.clone())?;
                answered.push(Answered { outcome, replayed: true });
                continue;
            }
            let outcome = operation.apply(tx)?;
            if outcome.is_kept() {
                record.answers.insert(place, outcome.clone());
            }
            answered.push(Answered { outcome, replayed: false });
        }
        let kept = (record.answers.len() - before) as u64;
        if kept > 0 {
            ids.entry(record.removed_ms).or_default().extend((before == 0).then_some(*id));
            tx.rows.write(Table::Key, id.to_vec(), &record);
            room.take(now_ms, record.removed_ms, kept);
            self.totals.room.take(now_ms, record.removed_ms, kept);
        }
        Ok(Outcome::Several(answered))
    }

    /// Writes the alarms and the totals of the keys that were stored since the last call.
    pub(crate) fn finish(&mut self, rows: &mut Overlay) {
        let totals = &mut self.totals;
        let added = std::mem::take(&mut self.added).into_iter();
        for (client, Added { room, ids }) in added.filter(|(_, added)| !added.ids.is_empty()) {
            for (removed_ms, ids) in ids {
                for ids in ids.chunks(ALARM_KEYS_MAX) {
                    let alarm = keys::key_alarm(removed_ms, totals.alarms_made, &client);
                    rows.put(Table::Alarm, alarm, ids.concat());
                    totals.alarms += 1;
                    totals.alarms_made += 1;
                }
            }
            room.write(rows, &client);
            rows.write(Table::Register, keys::KEYS.to_vec(), totals);
        }
    }

    /// Removes about `limit` due keys at most. Returns whether more may be due.
    pub(crate) fn tick(
        &mut self,
        rows: &mut Overlay,
        now_ms: u64,
        limit: usize,
    ) -> io::Result<bool> {
        self.finish(rows);
        let totals = &mut self.totals;
        if totals.alarms == 0 {
            return Ok(false);
        }
        let (from, to) = keys::alarms_between(Alarm::Key, totals.from_ms, now_ms);
        let mut removed = 0;
        for (alarm, ids) in rows.scan(Table::Alarm, &from, &to, limit)? {
            let (at_ms, client) =
                keys::split_key_alarm(&alarm).ok_or_else(|| damaged("invalid alarm key"))?;
            for id in ids.chunks(16) {
                // The key may have been used again since.
                let record: Option<KeyRecord> = read(rows, Table::Key, id)?;
                if record.is_some_and(|record| record.removed_ms <= now_ms) {
                    rows.delete(Table::Key, id.to_vec());
                }
                removed += 1;
            }
            rows.delete(Table::Alarm, alarm);
            let mut room = Room::load(rows, &client)?;
            room.give_back(now_ms);
            room.write(rows, &client);
            (totals.alarms, totals.from_ms) = (totals.alarms.saturating_sub(1), at_ms);
            if removed >= limit {
                break;
            }
        }
        let more = removed >= limit;
        if !more {
            // New alarms are always set for a later time.
            totals.from_ms = now_ms.saturating_add(1);
        }
        totals.room.give_back(now_ms);
        rows.write(Table::Register, keys::KEYS.to_vec(), totals);
        Ok(more)
    }
}
