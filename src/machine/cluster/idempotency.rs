//! Idempotency keys: an operation is executed once for a key, however often a client sends it.
//!
//! A key stores the outcomes of operations that changed state: an admitted check, a reset, an entry. A client that
//! repeats the request gets the stored outcomes. Denials and rejections are not stored but evaluated again, so retrying
//! a batch completes it. `is_final_denial` has the exceptions.
//!
//! The number of stored outcomes is limited. Each client may use half of the capacity that the other clients leave free
//! ([`bounds::share`]). The used capacity is computed from expiry times ([`KeyUsage`]), not from what ticks have
//! removed.
//!
//! Invariants:
//! - A key has a row, and is listed in an alarm row at [`KeyRecord::removed_ms`]. Alarm rows from earlier uses may also
//!   list it. The keys that a client has stored in one group share alarm rows.
//! - From [`KeyRecord::expires_ms`] on, a key counts as absent, whether or not a tick has removed it. So no outcome
//!   depends on when ticks run.
//! - A key is never evicted before it expires. If there is no capacity, the new key is rejected.
//! - A client has a row only while an alarm row names the client. At its last alarm, all of its space is free again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds;
use tallykeep_primitives::codec::{self, Record};

use crate::audit::redaction;
use crate::command::{IdempotencyKey, Operation, Reserve};
use crate::error::{ApplyResult, catch_rejection, into_outcome};
use crate::format::{BRIEF_KEY_MS_MAX, BRIEF_OUTCOMES_PER_UNIT, RESERVATION_KEPT_MS};
use crate::keys::{self, SteadyAlarm};
use crate::limits::gateway::GatewayMode;
use crate::limits::limiter::Rule;
use crate::limits::reservation;
use crate::outcome::{OperationResult, Outcome, Rejection};
use crate::table::{Overlay, Table, View, corrupt, read};
use crate::{SINCE_0_7, SteadyMs, Transaction};

/// Maximum number of idempotency keys that one row of the alarm table schedules for removal.
const ALARM_KEYS_MAX: usize = 64;
/// The usual size of an encoded outcome.
const OUTCOME_BYTES: usize = 64;

/// The stored record of an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The request's fingerprint, see [`IdempotencyKey::fingerprint`].
    #[serde(with = "serde_bytes")]
    pub fingerprint: [u8; 16],
    /// The client whose share of the capacity the outcomes use, see [`IdempotencyKey::client`].
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// When the key expires, in ms of steady time.
    pub expires_ms: SteadyMs,
    /// When the key's rows are removed and its capacity is freed: slightly after it expires, see [`KeyUsage`].
    pub removed_ms: SteadyMs,
    /// The number of operations in the request.
    pub operations: u32,
    /// The outcomes of the operations that changed state, by the operation's index in the request. Never empty.
    pub outcomes: BTreeMap<u32, Outcome>,
}

impl KeyRecord {
    /// Reads the record of `key`, or returns one without outcomes if the key is new or has expired.
    pub(super) fn load_or_create(
        tx: &Transaction,
        key: &IdempotencyKey,
        operations: &[Operation],
    ) -> ApplyResult<Self> {
        let IdempotencyKey { id, client, fingerprint, ttl_ms } = key;
        let steady_ms = tx.steady_ms();
        let stored: Option<Self> = read(&tx.rows, Table::Key, id)?;
        let known = stored.filter(|record| steady_ms < record.expires_ms);
        let count = u32::try_from(operations.len()).unwrap_or(u32::MAX);
        let record = known.unwrap_or_else(|| {
            // A key ends no later than the rows of its reservations, so that a retry never returns a removed one.
            let reserved = operations.iter().filter_map(as_reservation);
            let kept_ms = reserved.map(|it| it.ttl_ms.saturating_add(RESERVATION_KEPT_MS));
            let retention_ms = tx.settings.idempotency.retention_ms;
            let retention_ms = kept_ms.chain(*ttl_ms).fold(retention_ms, u64::min).max(1);
            let expires_ms = steady_ms.saturating_add(retention_ms);
            Self {
                fingerprint: *fingerprint,
                client: *client,
                expires_ms,
                removed_ms: KeyUsage::round_expiry(steady_ms, expires_ms),
                operations: count,
                outcomes: BTreeMap::new(),
            }
        });
        // The operation count can differ if a later build parses the same request differently.
        if record.fingerprint != *fingerprint || record.operations != count {
            return Err(Rejection::KeyReused.into());
        }
        Ok(record)
    }

    /// Returns how much capacity `count` more outcomes of this key use.
    fn weigh_outcomes(&self, tx: &Transaction, count: usize) -> u64 {
        let is_brief = self.expires_ms.duration_since_ms(tx.steady_ms()) <= BRIEF_KEY_MS_MAX;
        match is_brief && *tx.version >= SINCE_0_7 {
            true => (count as u64).div_ceil(BRIEF_OUTCOMES_PER_UNIT),
            false => count as u64,
        }
    }
}

/// The stored totals of all idempotency keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTotals {
    /// Number of rows in the alarm table that schedule the removal of idempotency keys.
    pub alarms: u64,
    /// Number of alarm rows ever created, which is the number of the next one.
    pub next_alarm: u64,
    /// Lower bound for the keys of those alarm rows. See [`keys::alarm_range_from`].
    #[serde(with = "serde_bytes")]
    pub cursor: Vec<u8>,
    /// Number of outcomes stored for all clients together, by the time at which they are removed.
    pub used: KeyUsage,
}

/// Numbers of stored outcomes, by the steady time (in ms) at which their capacity is freed. Times are rounded up by at
/// most an eighth of the remaining time, to keep the map small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUsage(BTreeMap<SteadyMs, u64>);

impl KeyUsage {
    /// Rounds `expires_ms` up by at most an eighth of the time from `steady_ms`, so that few distinct expiry times exist.
    pub fn round_expiry(steady_ms: SteadyMs, expires_ms: SteadyMs) -> SteadyMs {
        let kept_ms = expires_ms.duration_since_ms(steady_ms);
        let step_ms = (kept_ms.checked_next_power_of_two().unwrap_or(1 << 63) / 16).max(1);
        expires_ms.round_up(step_ms)
    }

    /// Returns the number of outcomes that use capacity at `steady_ms`.
    pub fn count_at(&self, steady_ms: SteadyMs) -> u64 {
        let kept = self.0.iter().filter(|(until_ms, _)| **until_ms > steady_ms);
        kept.fold(0, |taken, (_, outcomes)| taken.saturating_add(*outcomes))
    }

    fn add(&mut self, steady_ms: SteadyMs, until_ms: SteadyMs, outcomes: u64) {
        self.remove_expired(steady_ms);
        let taken = self.0.entry(until_ms).or_default();
        *taken = taken.saturating_add(outcomes);
    }

    fn remove_expired(&mut self, steady_ms: SteadyMs) {
        self.0.retain(|until_ms, _| *until_ms > steady_ms);
    }

    /// Reads the number of outcomes stored for one client's idempotency keys.
    fn load(rows: &Overlay, client: &[u8; 16]) -> io::Result<Self> {
        Ok(read(rows, Table::Register, &keys::client_usage_key(client))?.unwrap_or_default())
    }

    fn write(&self, rows: &mut Overlay, client: &[u8; 16]) {
        match self.0.is_empty() {
            true => rows.delete(Table::Register, keys::client_usage_key(client)),
            false => rows.write(Table::Register, keys::client_usage_key(client), self),
        }
    }
}

impl KeyTotals {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::KEYS)?.unwrap_or_default())
    }
}

/// The in-memory state of idempotency keys: their totals, and the keys that the current group has added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IdempotencyStore {
    pub(crate) totals: KeyTotals,
    /// The keys that the current group has added, by client. Empty between groups.
    added: BTreeMap<[u8; 16], PendingKeys>,
}

/// A client's new keys in the current group, buffered so that their shared rows are written once.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PendingKeys {
    used: KeyUsage,
    /// The ids of the new keys, by [`KeyRecord::removed_ms`]. Whenever `used` has changed, the map has at least one
    /// entry, whose list may be empty.
    ids: BTreeMap<SteadyMs, Vec<[u8; 16]>>,
}

/// Returns the parameters of the reservation that `operation` requests, if any.
fn as_reservation(operation: &Operation) -> Option<&Reserve> {
    if let Operation::CheckAll(all) = operation { all.reserve.as_ref() } else { None }
}

/// Returns what a repeated `operation` gets for its stored `outcome`.
fn replay(tx: &mut Transaction, operation: &Operation, outcome: &Outcome) -> io::Result<Outcome> {
    if let (Operation::Log(new), Outcome::Logged { id }) = (operation, outcome) {
        redaction::erase_if_redacted(tx, new, *id)?;
    }
    into_outcome(reservation::replay_outcome(tx, outcome.clone()))
}

/// Returns true if `outcome` is a denial that a repeated request must get too.
fn is_final_denial(
    tx: &Transaction,
    key: &IdempotencyKey,
    operation: &Operation,
    outcome: &Outcome,
) -> io::Result<bool> {
    if !matches!(outcome, Outcome::Checked(_) | Outcome::CheckedAll { .. } | Outcome::Hit { .. }) {
        return Ok(false);
    }
    // A key with a time to live covers the attempts of one call, which may overlap. If a later attempt were admitted, it
    // would bill a request that the caller has denied, or create a reservation that is never settled.
    if key.ttl_ms.is_some() {
        if as_reservation(operation).is_some() {
            return Ok(true);
        }
        for check in operation.checks() {
            let rule = catch_rejection(Rule::for_check(tx, check, tx.now_ms()))?;
            if rule.is_ok_and(|rule| rule.is_metered()) {
                return Ok(true);
            }
        }
    }
    // A gateway's stated cost is counted even if it is denied.
    Ok(matches!(operation, Operation::Hit(hits) if hits.mode != GatewayMode::Check))
}

impl IdempotencyStore {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(Self { totals: KeyTotals::load(view)?, added: BTreeMap::new() })
    }

    /// Returns the record of `key`, unless the key cannot be used for `operations`.
    pub(crate) fn open_key(
        &mut self,
        tx: &Transaction,
        key: &IdempotencyKey,
        operations: &[Operation],
    ) -> ApplyResult<KeyRecord> {
        let record = KeyRecord::load_or_create(tx, key, operations)?;
        self.check_capacity(tx, &record, operations.len() - record.outcomes.len())?;
        Ok(record)
    }

    /// Executes the operations that have no result in `record`, which [`Self::open_key`] has returned, and stores their
    /// results. Appends the outcome to `encoded`, from which the key's row copies its parts.
    pub(crate) fn apply_once(
        &mut self,
        tx: &mut Transaction,
        key: &IdempotencyKey,
        mut record: KeyRecord,
        operations: &[Operation],
        encoded: &mut Vec<u8>,
    ) -> io::Result<Outcome> {
        let stored = std::mem::take(&mut record.outcomes);
        let mut kept = Vec::with_capacity(operations.len() * OUTCOME_BYTES);
        let mut new_count = 0;
        let mut results = Vec::with_capacity(operations.len());
        codec::encode_head(&Outcome::Several(Vec::new()), operations.len(), encoded);
        for (position, operation) in (0_u32..).zip(operations) {
            let known = stored.get(&position);
            let outcome = match known {
                Some(outcome) => replay(tx, operation, outcome)?,
                None => operation.apply(tx)?,
            };
            let start = encoded.len();
            codec::encode_into(&outcome, encoded);
            if let Some(outcome) = known {
                codec::encode_into(&(position, outcome), &mut kept);
            } else if outcome.must_be_stored() || is_final_denial(tx, key, operation, &outcome)? {
                codec::encode_into(&position, &mut kept);
                kept.extend_from_slice(&encoded[start..]);
                new_count += 1;
            }
            let replayed = known.is_some();
            codec::encode_into(&replayed, encoded);
            results.push(OperationResult { outcome, replayed });
        }
        if new_count > 0 {
            let mut row = KeyRecord::FORMAT.encode_head(&record, stored.len() + new_count);
            row.append(&mut kept);
            tx.rows.put(Table::Key, key.id.to_vec(), row);
            self.count_outcomes(tx, &key.id, &record, stored.len(), new_count);
        }
        Ok(Outcome::Several(results))
    }

    /// Rejects `new_count` more outcomes for `record` if they exceed its client's share.
    pub(super) fn check_capacity(
        &mut self,
        tx: &Transaction,
        record: &KeyRecord,
        new_count: usize,
    ) -> ApplyResult<()> {
        let PendingKeys { used, .. } = match self.added.entry(record.client) {
            Entry::Occupied(added) => added.into_mut(),
            Entry::Vacant(slot) => {
                let used = KeyUsage::load(&tx.rows, &record.client)?;
                slot.insert(PendingKeys { used, ids: BTreeMap::new() })
            }
        };
        let own = used.count_at(tx.steady_ms());
        let others = self.totals.used.count_at(tx.steady_ms()).saturating_sub(own);
        let share = bounds::share(tx.settings.idempotency.responses_max, others);
        if new_count > 0 && own.saturating_add(record.weigh_outcomes(tx, new_count)) > share {
            return Err(Rejection::KeysFull.into());
        }
        Ok(())
    }

    /// Counts the `new_count` outcomes that a key with `stored_count` has gained, after [`Self::check_capacity`].
    pub(super) fn count_outcomes(
        &mut self,
        tx: &Transaction,
        id: &[u8; 16],
        record: &KeyRecord,
        stored_count: usize,
        new_count: usize,
    ) {
        let new_count = record.weigh_outcomes(tx, new_count);
        if new_count > 0 {
            let pending = self.added.get_mut(&record.client).expect("the capacity was checked");
            let ids = pending.ids.entry(record.removed_ms).or_default();
            ids.extend((stored_count == 0).then_some(*id));
            pending.used.add(tx.steady_ms(), record.removed_ms, new_count);
            self.totals.used.add(tx.steady_ms(), record.removed_ms, new_count);
        }
    }

    /// Schedules the removal of the keys that were stored since the last call, and writes the updated totals.
    pub(crate) fn write_pending(&mut self, rows: &mut Overlay) {
        let totals = &mut self.totals;
        let added = std::mem::take(&mut self.added).into_iter();
        for (client, PendingKeys { used, ids }) in added.filter(|(_, added)| !added.ids.is_empty())
        {
            for (removed_ms, ids) in ids {
                for ids in ids.chunks(ALARM_KEYS_MAX) {
                    let alarm = keys::idempotency_alarm(removed_ms, totals.next_alarm, &client);
                    rows.put(Table::Alarm, alarm, ids.concat());
                    totals.alarms += 1;
                    totals.next_alarm += 1;
                }
            }
            used.write(rows, &client);
            rows.write(Table::Register, keys::KEYS.to_vec(), totals);
        }
    }

    /// Removes up to about `limit` expired keys. Returns true if more may be due.
    pub(crate) fn remove_expired(
        &mut self,
        rows: &mut Overlay,
        steady_ms: SteadyMs,
        limit: usize,
    ) -> io::Result<bool> {
        self.write_pending(rows);
        let totals = &mut self.totals;
        if totals.alarms == 0 {
            return Ok(false);
        }
        let (from, to) = keys::alarm_range_from(SteadyAlarm::Key, &totals.cursor, steady_ms);
        let mut removed = 0;
        for (alarm, ids) in rows.scan(Table::Alarm, &from, &to, limit)? {
            let (_, client) = keys::split_idempotency_alarm(&alarm)
                .ok_or_else(|| corrupt("invalid alarm key"))?;
            for id in ids.chunks(16) {
                // The key may have been used again since.
                let record: Option<KeyRecord> = read(rows, Table::Key, id)?;
                if record.is_some_and(|record| record.removed_ms <= steady_ms) {
                    rows.delete(Table::Key, id.to_vec());
                }
                removed += 1;
            }
            rows.delete(Table::Alarm, alarm.clone());
            let mut used = KeyUsage::load(rows, &client)?;
            used.remove_expired(steady_ms);
            used.write(rows, &client);
            totals.alarms = totals.alarms.saturating_sub(1);
            totals.cursor = alarm;
            if removed >= limit {
                break;
            }
        }
        let more = removed >= limit;
        if !more {
            // New alarms are always set for a later time.
            totals.cursor = to;
        }
        totals.used.remove_expired(steady_ms);
        rows.write(Table::Register, keys::KEYS.to_vec(), totals);
        Ok(more)
    }
}
