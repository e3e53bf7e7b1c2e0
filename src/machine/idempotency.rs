//! Idempotency keys: an operation is executed once for a key, however often a client sends it.
//!
//! A key stores the results of operations that changed something: an admitted check, a reset, an entry. A client that
//! sends the same request again gets the stored results. Refusals are not stored but decided again, so the retry of a
//! batch completes it.
//!
//! The number of stored answers is limited. Each client may use half of the space that the other clients leave
//! ([`limits::share`]). The space in use is computed from times ([`Room`]), not from what ticks have removed.
//!
//! Invariants:
//! - A key has a row, and an alarm row at [`KeyRecord::removed_ms`]. It may have earlier alarms from previous uses.
//! - From [`KeyRecord::expires_ms`] on, a key counts as absent, whether or not a tick has removed it. So no answer
//!   depends on when ticks run.
//! - A key is never forgotten before it expires. Without free space, the new key is refused.
//! - A client has a row only while an alarm row names the client. At its last alarm, all of its space is free again.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use common::limits;

use super::command::{IdempotencyKey, Operation};
use super::keys::{self, Alarm};
use super::outcome::{Answered, Outcome, Refusal};
use super::table::{Overlay, Table, View, damaged, read};
use super::{Registers, Transaction, reservation};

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
    pub(super) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::KEYS)?.unwrap_or_default())
    }

    /// Executes the operations that have no stored result under the key, and stores their results.
    pub(super) fn once(
        &mut self,
        tx: &mut Transaction,
        key: &IdempotencyKey,
        operations: &[Operation],
    ) -> io::Result<Outcome> {
        let IdempotencyKey { id, client, fingerprint, ttl_ms } = key;
        let (now_ms, settings) = (tx.steady_ms(), tx.settings.idempotency);
        let stored: Option<KeyRecord> = read(&tx.rows, Table::Key, id)?;
        let was_used = stored.is_some();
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
        let mut room = Room::load(&tx.rows, &record.client)?;
        let own = room.taken(now_ms);
        let others = self.room.taken(now_ms).saturating_sub(own);
        if to_come > 0 && own.saturating_add(to_come) > limits::share(settings.answers_max, others)
        {
            return Ok(Outcome::Refused(Refusal::KeysFull));
        }
        let mut answered = Vec::with_capacity(operations.len());
        for (place, operation) in (0..).zip(operations) {
            if let Some(outcome) = record.answers.get(&place) {
                let outcome = reservation::replayed(tx, outcome.clone())?;
                answered.push(Answered { outcome, replayed: true });
                continue;
            }
            let outcome = operation.carry_out(tx)?;
            if outcome.is_kept() {
                record.answers.insert(place, outcome.clone());
            }
            answered.push(Answered { outcome, replayed: false });
        }
        let kept = (record.answers.len() - before) as u64;
        if kept > 0 {
            if before == 0 {
                let subject = [*id, record.client].concat();
                let alarm = keys::alarm(Alarm::Key, record.removed_ms, &subject);
                let is_set = was_used && tx.rows.get(Table::Alarm, &alarm)?.is_some();
                self.alarms = self.alarms.saturating_add(u64::from(!is_set));
                tx.rows.put(Table::Alarm, alarm, Vec::new());
            }
            tx.rows.write(Table::Key, id.to_vec(), &record);
            room.take(now_ms, record.removed_ms, kept);
            room.write(&mut tx.rows, &record.client);
            self.room.take(now_ms, record.removed_ms, kept);
            self.write(&mut tx.rows);
        }
        Ok(Outcome::Several(answered))
    }

    /// Removes at most `limit` due keys. Returns whether more may be due.
    pub(super) fn tick(
        &mut self,
        rows: &mut Overlay,
        now_ms: u64,
        limit: usize,
    ) -> io::Result<bool> {
        if self.alarms == 0 {
            return Ok(false);
        }
        let (from, to) = keys::alarms_between(Alarm::Key, self.from_ms, now_ms);
        let due = rows.scan(Table::Alarm, &from, &to, limit)?;
        // New alarms are always set for a later time.
        self.from_ms = now_ms.saturating_add(1);
        let more = due.len() == limit;
        for (alarm, _) in due {
            let (at_ms, id, client) =
                keys::split_key_alarm(&alarm).ok_or_else(|| damaged("an alarm's key"))?;
            // The key may have been used again since.
            let record: Option<KeyRecord> = read(rows, Table::Key, &id)?;
            if record.is_some_and(|record| record.removed_ms <= now_ms) {
                rows.delete(Table::Key, id.to_vec());
            }
            rows.delete(Table::Alarm, alarm);
            let mut room = Room::load(rows, &client)?;
            room.give_back(now_ms);
            room.write(rows, &client);
            self.alarms = self.alarms.saturating_sub(1);
            if more {
                self.from_ms = at_ms;
            }
        }
        self.room.give_back(now_ms);
        self.write(rows);
        Ok(more)
    }

    fn write(&self, rows: &mut Overlay) {
        rows.write(Table::Register, keys::KEYS.to_vec(), self);
    }
}

/// Whether the view has an unexpired record of `key` at the date `now_ms`.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn is_kept(view: &dyn View, now_ms: u64, key: &IdempotencyKey) -> io::Result<bool> {
    let record: Option<KeyRecord> = read(view, Table::Key, &key.id)?;
    let steady_ms = Registers::load(view)?.clock.steady_ms(now_ms);
    Ok(record.is_some_and(|record| steady_ms < record.expires_ms))
}
