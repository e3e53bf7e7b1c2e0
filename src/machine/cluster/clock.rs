//! The cluster's clock, which maps the timestamp of a batch to a date.
//!
//! A batch's timestamp is *steady time*, which the nodes measure with their monotonic clocks. It never decreases. The
//! date is the steady time plus an offset that only a command can change, so this module sees every jump of the date.
//!
//! Windows, tokens and entry timestamps use the date. A jump of the date never deletes data:
//! - Counts, idempotency keys, reservations and sessions are removed by steady time.
//! - Audit entries, tokens and exceptions are removed by the *confirmed* date, which excludes skipped time until an
//!   operator confirms it.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::TIME_MS_MAX;

use crate::Transaction;
use crate::audit::ledger;
use crate::cluster::token;
use crate::format::{CLOCK_ERROR_MS_MAX, CLOCK_SET_SINCE_MS};
use crate::outcome::{Outcome, Rejection};

/// Short gaps, such as restarts, need no confirmation while their sum is at most the elapsed time divided by this
/// number.
const TOLERATED_ONE_IN: u64 = 100;

/// The mapping between steady time and the date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// How far the date is ahead of steady time, in ms.
    pub offset_ms: i64,
    /// Skipped time that no operator has confirmed yet, in ms. Deletion is delayed by this amount.
    pub unconfirmed_ms: u64,
    /// Number of times that the clock was moved. A move invalidates the nodes' earlier measurements.
    pub moves: u64,
    /// Number of times that the clock was set back.
    set_backs: u32,
    /// The date to which the clock was last set back, in ms since the Unix epoch.
    set_back_to_ms: u64,
    /// The steady time at which past gaps stop counting against the tolerance, in ms. See [`TOLERATED_ONE_IN`].
    tolerated_until_ms: u64,
}

/// Shifts back stored times that ended up in the future when the clock was set back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockCorrection {
    after_ms: u64,
    by_ms: u64,
}

impl ClockCorrection {
    /// Returns how far the time `at_ms` must be shifted back, in ms.
    pub(crate) fn shift_ms(self, at_ms: u64) -> u64 {
        if at_ms > self.after_ms { self.by_ms.min(at_ms) } else { 0 }
    }

    pub(crate) fn apply(self, at_ms: &mut u64) {
        *at_ms -= self.shift_ms(*at_ms);
    }
}

impl Clock {
    /// Converts a steady time to a date, in ms since the Unix epoch.
    pub fn date_ms(&self, steady_ms: u64) -> u64 {
        steady_ms.saturating_add_signed(self.offset_ms)
    }

    /// Converts a date to a steady time, in ms.
    pub fn steady_ms(&self, date_ms: u64) -> u64 {
        date_ms.saturating_sub_signed(self.offset_ms)
    }

    /// Converts a steady time to the confirmed date, which governs deletion, in ms since the Unix epoch.
    pub fn confirmed_ms(&self, steady_ms: u64) -> u64 {
        self.date_ms(steady_ms).saturating_sub(self.unconfirmed_ms)
    }

    /// Returns the correction for dates that were stored when the offset was `offset_ms`, or `None` if the offset has
    /// not decreased since.
    pub(crate) fn correction(&self, offset_ms: i64) -> Option<ClockCorrection> {
        let by_ms = offset_ms.abs_diff(self.offset_ms);
        (offset_ms > self.offset_ms)
            .then_some(ClockCorrection { after_ms: self.set_back_to_ms, by_ms })
    }

    /// Returns the counter value for the id of a millisecond's first entry. If a millisecond repeats because the clock
    /// was set back, its new ids sort after the earlier ones.
    pub(crate) fn first_id_counter(&self) -> u32 {
        (self.set_backs % 64) << 20
    }

    /// Returns true if a gap at this steady time needs no confirmation, and in that case counts it against the
    /// tolerance.
    fn try_tolerate(&mut self, steady_ms: u64, gap_ms: u64) -> bool {
        let cost_ms = gap_ms.saturating_mul(TOLERATED_ONE_IN);
        let until_ms = self.tolerated_until_ms.max(steady_ms).saturating_add(cost_ms);
        let is_tolerated = until_ms - steady_ms <= CLOCK_ERROR_MS_MAX * TOLERATED_ONE_IN;
        if is_tolerated {
            self.tolerated_until_ms = until_ms;
        }
        is_tolerated
    }
}

/// Moves the date to `to_ms`. Every move except a tolerated short gap is recorded in the ledger.
pub(crate) fn set(tx: &mut Transaction, to_ms: u64) -> io::Result<Outcome> {
    let (from_ms, confirmed_ms, to_ms) = (tx.now_ms(), tx.confirmed_ms(), to_ms.min(TIME_MS_MAX));
    let by_ms = from_ms.abs_diff(to_ms);
    if to_ms < from_ms {
        crate::audit::head::record_all(tx)?;
    }
    tx.today.clear();
    let registers = &mut *tx.registers;
    let clock = &mut registers.clock;
    clock.moves += 1;
    if to_ms < from_ms {
        clock.offset_ms = clock.offset_ms.saturating_sub_unsigned(by_ms);
        (clock.set_backs, clock.set_back_to_ms) = (clock.set_backs.wrapping_add(1), to_ms);
        // The remaining skipped time is how long the cluster was really down.
        let left_ms = clock.unconfirmed_ms.saturating_sub(by_ms);
        let is_tolerated = clock.try_tolerate(registers.steady_ms, left_ms);
        clock.unconfirmed_ms = if is_tolerated { 0 } else { left_ms };
        registers.id_counter = clock.first_id_counter();
        token::correct_times(tx, ClockCorrection { after_ms: to_ms, by_ms })?;
    } else if clock.try_tolerate(registers.steady_ms, by_ms) {
        registers.steady_ms = registers.steady_ms.saturating_add(by_ms);
        return Ok(Outcome::Done);
    } else {
        clock.offset_ms = clock.offset_ms.saturating_add_unsigned(by_ms);
        // A cluster that started with an unset clock and has no entries yet has no data to protect.
        if from_ms >= CLOCK_SET_SINCE_MS || registers.shards > 0 {
            clock.unconfirmed_ms = clock.unconfirmed_ms.saturating_add(by_ms);
        }
    }
    let (from_time, to_time, confirmed_time) = (from_ms, to_ms, confirmed_ms);
    ledger::log(tx, &tallykeep_tlog::Event::ClockMoved { from_time, to_time, confirmed_time })?;
    Ok(Outcome::Done)
}

/// Confirms all skipped time, so that deletion follows the date again. Rejected unless the cluster's date is close to
/// the operator's date `at_ms`.
pub(crate) fn confirm(tx: &mut Transaction, at_ms: u64) -> io::Result<Outcome> {
    if tx.now_ms().abs_diff(at_ms) > CLOCK_ERROR_MS_MAX {
        return Ok(Outcome::Rejected(Rejection::ClockDiffers));
    }
    let skipped_ms = std::mem::take(&mut tx.registers.clock.unconfirmed_ms);
    if skipped_ms > 0 {
        ledger::log(tx, &tallykeep_tlog::Event::ClockConfirmed { skipped_ms })?;
    }
    Ok(Outcome::Done)
}
