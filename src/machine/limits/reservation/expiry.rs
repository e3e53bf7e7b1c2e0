//! The expiry of reservations, and the removal of their rows.

use std::io;
use std::ops::Range;

use tallykeep_primitives::codec;
use tallykeep_primitives::limit::OnExpiry;

use super::{ReservationRecord, ReservationsRecord};
use crate::error::catch_rejection;
use crate::format::{
    EXPIRED_RESERVATIONS_MAX, LATE_USAGE_MS_MAX, RESERVATION_KEPT_MS, RESERVATION_LATE_MS,
};
use crate::keys::{self, Alarm, SteadyAlarm};
use crate::outcome::{ReservationState, TickStats};
use crate::table::{Table, View, corrupt, read};
use crate::{SteadyMs, Transaction};

/// Expires a reservation: refunds what it has counted, unless it is charged on expiry. The caller writes its row.
pub(super) fn expire(
    tx: &mut Transaction,
    id: &[u8; 16],
    record: &mut ReservationRecord,
) -> io::Result<()> {
    record.state = ReservationState::Expired;
    if let Some(open) = &mut record.open
        && open.on_expiry == OnExpiry::Release
    {
        // Nothing is charged, so no quota can reject the release.
        let _ = catch_rejection(open.release(tx))?;
        let metered = open.parts.iter().find(|part| !part.claims.metered.is_empty());
        if let Some(created_ms) = metered.map(|part| part.created_ms) {
            keep_for_late_commit(tx, id, record, created_ms);
            return Ok(());
        }
    }
    schedule_removal(tx, id, record);
    Ok(())
}

/// Keeps an expired reservation for as long as usage at `created_ms` can be billed.
fn keep_for_late_commit(
    tx: &mut Transaction,
    id: &[u8; 16],
    record: &mut ReservationRecord,
    created_ms: u64,
) {
    // The clock may have been set back since the reservation was made.
    let too_late_ms = created_ms.min(tx.now_ms()).saturating_add(LATE_USAGE_MS_MAX + 1);
    let deadline_ms = too_late_ms.max(tx.now_ms().saturating_add(RESERVATION_KEPT_MS));
    delete_alarm(tx, id, record);
    record.deadline_ms = Some(deadline_ms);
    tx.rows.put(Table::Alarm, keys::alarm(Alarm::CommitDeadline, deadline_ms, id), Vec::new());

    tx.reservations.add_to_stored_count(-1);
    tx.reservations.add_to_open_count(&record.client, -1);
    let totals = tx.reservations.totals_mut();
    totals.expired += 1;
    totals.deadlines_from_ms = totals.deadlines_from_ms.min(deadline_ms);
}

/// Stops keeping a reservation for a late commit.
pub(super) fn delete_deadline(tx: &mut Transaction, id: &[u8], deadline_ms: u64) {
    tx.rows.delete(Table::Alarm, keys::alarm(Alarm::CommitDeadline, deadline_ms, id));
    tx.reservations.totals_mut().expired -= 1;
}

/// Removes at most `max` reservations that are kept for a late commit: the oldest if there are too many, and otherwise those
/// whose deadline has passed. Returns whether more may be due.
pub(crate) fn remove_abandoned(tx: &mut Transaction, max: usize) -> io::Result<bool> {
    let ReservationsRecord { expired, deadlines_from_ms, .. } = tx.reservations.totals;
    if expired == 0 {
        return Ok(false);
    }
    let confirmed_ms = tx.confirmed_ms();
    let (until_ms, count) = match expired.saturating_sub(EXPIRED_RESERVATIONS_MAX) {
        0 => (confirmed_ms, max),
        excess => (u64::MAX, max.min(excess as usize)),
    };
    let deadlines = scan_deadlines(&tx.rows, deadlines_from_ms, until_ms, count)?;
    for (deadline_ms, id) in &deadlines {
        delete_deadline(tx, id, *deadline_ms);
        tx.rows.delete(Table::Reservation, id.to_vec());
        let totals = tx.reservations.totals_mut();
        totals.dropped += u64::from(confirmed_ms < *deadline_ms);
        totals.deadlines_from_ms = *deadline_ms;
    }
    Ok(deadlines.len() == max)
}

/// Returns when [`remove_abandoned`] next has work, or `None` if that is after `until_ms`. Both are in ms since the Unix epoch.
pub(crate) fn next_deadline_ms(
    view: &dyn View,
    totals: &ReservationsRecord,
    until_ms: u64,
) -> io::Result<Option<u64>> {
    match totals.expired {
        0 => Ok(None),
        1..=EXPIRED_RESERVATIONS_MAX => {
            let first = scan_deadlines(view, totals.deadlines_from_ms, until_ms, 1)?;
            Ok(first.first().map(|(deadline_ms, _)| *deadline_ms))
        }
        _ => Ok(Some(0)),
    }
}

/// Reads the first `max` deadlines from `from_ms` to `to_ms`, inclusive, each with the id of its reservation.
fn scan_deadlines(
    view: &dyn View,
    from_ms: u64,
    to_ms: u64,
    max: usize,
) -> io::Result<Vec<(u64, [u8; 16])>> {
    // After reservations were dropped early, the lower bound is in the future.
    if to_ms < from_ms {
        return Ok(Vec::new());
    }
    let (from, to) = keys::alarm_range(Alarm::CommitDeadline, from_ms, to_ms);
    view.scan(Table::Alarm, &from, &to, max)?.iter().map(|(alarm, _)| parse_alarm(alarm)).collect()
}

/// The time from a reservation's initial expiry to its removal, in ms, unless a row in the alarm table schedules the
/// removal for another time.
const REMOVED_AFTER_MS: u64 = RESERVATION_KEPT_MS + RESERVATION_LATE_MS;

/// Schedules the removal of a reservation that has just ended; it is kept until then for retried commits. The caller
/// writes its row.
pub(super) fn schedule_removal(
    tx: &mut Transaction,
    id: &[u8; 16],
    record: &mut ReservationRecord,
) {
    let steady_ms = tx.steady_ms();
    let expires_ms = keys::initial_expiry_ms(id);
    let removed_ms = steady_ms.saturating_add(RESERVATION_KEPT_MS);
    // Nearly all reservations are removed slightly later, in id order. Writing and deleting an alarm row would cost as
    // much as the reservation itself.
    let is_near = expires_ms <= removed_ms && steady_ms <= expires_ms + RESERVATION_LATE_MS;
    if record.alarm_ms.is_some() || !is_near {
        set_alarm(tx, id, record, removed_ms);
    }
}

pub(super) fn set_alarm(
    tx: &mut Transaction,
    id: &[u8; 16],
    record: &mut ReservationRecord,
    at_ms: SteadyMs,
) {
    delete_alarm(tx, id, record);
    record.alarm_ms = Some(at_ms);
    tx.rows.put(Table::Alarm, keys::steady_alarm(SteadyAlarm::Reservation, at_ms, id), Vec::new());
}

fn delete_alarm(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) {
    if let Some(alarm_ms) = record.alarm_ms.take() {
        tx.rows.delete(Table::Alarm, keys::steady_alarm(SteadyAlarm::Reservation, alarm_ms, id));
    }
}

/// Expires due reservations and removes old ones, handling at most about `max` identifiers. Records the result in
/// `stats`.
pub(crate) fn expire_due(
    tx: &mut Transaction,
    max: usize,
    stats: &mut TickStats,
) -> io::Result<()> {
    let totals = tx.reservations.totals;
    if totals.reservations == 0 {
        return Ok(());
    }
    let next_ms = tx.steady_ms().saturating_add(1);
    let mut budget = max;

    // Expire the active reservations whose initial ttl has passed.
    let due_ids = totals.from_id..keys::min_id_at(next_ms);
    let from_id = visit_in_id_order(tx, &mut budget, due_ids, |tx, id, record| {
        if record.alarm_ms.is_some() || record.state != ReservationState::Active {
            return Ok(1);
        }
        expire_if_due(tx, id, record, stats)
    })?;

    // Remove the reservations that have been kept long enough. This scan must not overtake the first one.
    let first_kept_id = keys::min_id_at(next_ms.saturating_sub(REMOVED_AFTER_MS));
    let old_ids = totals.removed_id..first_kept_id.min(from_id);
    let removed_id = visit_in_id_order(tx, &mut budget, old_ids, |tx, id, record| {
        if record.alarm_ms.is_some() || record.deadline_ms.is_some() {
            return Ok(1);
        }
        remove(tx, id, record)
    })?;

    // Both scans skip the reservations that have an alarm.
    let from_ms = run_due_alarms(tx, &mut budget, totals.from_ms, stats)?;

    let totals = tx.reservations.totals_mut();
    totals.from_id = from_id;
    totals.removed_id = removed_id;
    totals.from_ms = from_ms;
    stats.more |= budget == 0;
    Ok(())
}

/// Expires or removes the reservations whose alarms are due, from `from_ms` on, until `budget` is used up. Returns the
/// steady time at which to resume.
fn run_due_alarms(
    tx: &mut Transaction,
    budget: &mut usize,
    from_ms: SteadyMs,
    stats: &mut TickStats,
) -> io::Result<SteadyMs> {
    if *budget == 0 {
        return Ok(from_ms);
    }
    let steady_ms = tx.steady_ms();
    let (from, to) = keys::steady_alarm_range(SteadyAlarm::Reservation, from_ms, steady_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, *budget)? {
        let (alarm_ms, id) = parse_alarm(&alarm)?;
        let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, &id)?;
        let record = record.ok_or_else(|| corrupt("an alarm refers to a missing reservation"))?;
        let identifiers = match record.state {
            ReservationState::Active => expire_if_due(tx, &id, record, stats)?,
            _ => remove(tx, &id, record)?,
        };
        *budget = budget.saturating_sub(identifiers);
        if *budget == 0 {
            return Ok(SteadyMs::new(alarm_ms));
        }
    }
    // New alarms are always set for a later time.
    Ok(steady_ms.saturating_add(1))
}

/// Maximum number of reservation rows that a tick reads at once, because rows can be large.
const ROWS_AT_ONCE: usize = 256;

/// Calls `visit` for the reservations between two ids, in order, until `budget` is used up. `visit` returns the number
/// of identifiers that it has handled, which is deducted from `budget`. Returns the id at which to resume.
fn visit_in_id_order(
    tx: &mut Transaction,
    budget: &mut usize,
    ids: Range<[u8; 16]>,
    mut visit: impl FnMut(&mut Transaction, &[u8; 16], ReservationRecord) -> io::Result<usize>,
) -> io::Result<[u8; 16]> {
    let Range { start: mut from, end: to } = ids;
    while *budget > 0 && from < to {
        let limit = ROWS_AT_ONCE.min(*budget);
        let rows = tx.rows.scan(Table::Reservation, &from, &to, limit)?;
        let is_last_page = rows.len() < limit;
        for (id, value) in rows {
            if *budget == 0 {
                return Ok(from);
            }
            let id = parse_id(&id)?;
            let record = codec::decode_stored(&value)?;
            let identifiers = visit(tx, &id, record)?;
            *budget = budget.saturating_sub(identifiers);
            from = (u128::from_be_bytes(id) + 1).to_be_bytes();
        }
        if is_last_page {
            return Ok(to);
        }
    }
    Ok(from)
}

/// Splits the key of an alarm into its time and the id of its reservation.
fn parse_alarm(alarm: &[u8]) -> io::Result<(u64, [u8; 16])> {
    let (at_ms, id) = keys::split_alarm(alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
    Ok((at_ms, parse_id(id)?))
}

fn parse_id(key: &[u8]) -> io::Result<[u8; 16]> {
    key.try_into().map_err(|_| corrupt("invalid reservation id"))
}

/// Expires a reservation if it is due. Otherwise it was extended, and gets an alarm for its new expiry. Returns the number
/// of identifiers that it has handled.
fn expire_if_due(
    tx: &mut Transaction,
    id: &[u8; 16],
    mut record: ReservationRecord,
    stats: &mut TickStats,
) -> io::Result<usize> {
    let expires_ms = record.expires_ms;
    if expires_ms <= tx.steady_ms() {
        expire(tx, id, &mut record)?;
        stats.reservations += 1;
    } else {
        set_alarm(tx, id, &mut record, expires_ms);
    }
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(record.identifier_count())
}

/// Removes a reservation, which makes an expired one final. Returns the number of identifiers that it has handled.
fn remove(tx: &mut Transaction, id: &[u8; 16], mut record: ReservationRecord) -> io::Result<usize> {
    delete_alarm(tx, id, &mut record);
    if let Some(open) = &mut record.open {
        if open.on_expiry == OnExpiry::Charge {
            // Unmetered limits have already counted the cost, so no quota can reject the commit.
            let _ = catch_rejection(open.settle(tx, None, true, None))?;
        }
        tx.reservations.add_to_open_count(&record.client, -1);
    }
    tx.reservations.add_to_stored_count(-1);
    tx.rows.delete(Table::Reservation, id.to_vec());
    Ok(record.identifier_count())
}

/// Returns when a tick must next visit the reservations in id order, in ms of steady time, or `None` if that is after
/// `until_ms`.
pub(crate) fn next_scan_due_ms(
    view: &dyn View,
    totals: &ReservationsRecord,
    until_ms: SteadyMs,
) -> io::Result<Option<SteadyMs>> {
    let next = |from: &[u8; 16], after_ms: u64| -> io::Result<Option<SteadyMs>> {
        let to = keys::min_id_at(until_ms.saturating_sub(after_ms).saturating_add(1));
        let next = view.scan(Table::Reservation, from, &to, 1)?;
        Ok(next.first().map(|(id, _)| keys::initial_expiry_ms(id).saturating_add(after_ms)))
    };
    let expiry_ms = next(&totals.from_id, 0)?;
    let removal_ms = next(&totals.removed_id, REMOVED_AFTER_MS)?;
    Ok(expiry_ms.into_iter().chain(removal_ms).min())
}
