//! The cluster's clock, which maps the timestamp of a batch to a date.
//!
//! A batch's timestamp is *steady time*, which the nodes measure with their monotonic clocks. It never decreases. The
//! date is the steady time plus an offset that only a command can change, so this module sees every jump of the date.
//!
//! Windows, tokens and entry timestamps use the date. A jump of the date never deletes data:
//! - Counts, idempotency keys, reservations and sessions are removed by steady time.
//! - Audit entries, tokens and terms are removed by the *confirmed* date, which excludes skipped time until an
//!   operator confirms it.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::TIME_MS_MAX;

use crate::audit::ledger;
use crate::cluster::token;
use crate::error::ApplyResult;
use crate::format::{CLOCK_ERROR_MS_MAX, CLOCK_SET_SINCE_MS};
use crate::outcome::{Outcome, Rejection};
use crate::{SteadyMs, Transaction};

/// The clock may skip short gaps, such as restarts, without an operator's confirmation. Their sum must not exceed the
/// elapsed time divided by this number.
const TOLERATED_ONE_IN: u64 = 100;

/// The cluster's clock: the mapping between steady time and Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// How far the cluster's clock is ahead of steady time, in ms.
    pub offset_ms: i64,
    /// Skipped time that no operator has confirmed yet, in ms. Deletion is delayed by this amount.
    pub unconfirmed_ms: u64,
    /// Number of times that the clock was set forward or back. Each change invalidates the nodes' earlier measurements
    /// of the clock's error.
    pub moves: u64,
    /// Number of times that the clock was set back.
    set_backs: u32,
    /// The date to which the clock was last set back, in ms since the Unix epoch.
    set_back_to_ms: u64,
    /// The steady time, in ms, until which past gaps in the clock use up the allowance for gaps that need no
    /// confirmation. See [`TOLERATED_ONE_IN`].
    tolerated_until_ms: SteadyMs,
}

/// Shifts back stored times that ended up in the future when the clock was set back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockCorrection {
    after_ms: u64,
    by_ms: u64,
}

impl ClockCorrection {
    /// Returns how far the time `at_ms` must be shifted back, in ms.
    pub(crate) fn shift_for_ms(self, at_ms: u64) -> u64 {
        if at_ms > self.after_ms { self.by_ms.min(at_ms) } else { 0 }
    }

    pub(crate) fn apply(self, at_ms: &mut u64) {
        *at_ms -= self.shift_for_ms(*at_ms);
    }
}

impl Clock {
    /// Converts a steady time to the time on the cluster's clock, in ms since the Unix epoch.
    pub fn to_unix_ms(&self, steady_ms: SteadyMs) -> u64 {
        steady_ms.to_unix_ms(self.offset_ms)
    }

    /// Converts a time on the cluster's clock to a steady time, in ms.
    pub fn to_steady_ms(&self, unix_ms: u64) -> SteadyMs {
        SteadyMs::from_unix_ms(unix_ms, self.offset_ms)
    }

    /// Converts a steady time to the time that governs deletion, in ms since the Unix epoch: the cluster's clock, minus
    /// any skipped time that no operator has confirmed.
    pub fn to_confirmed_ms(&self, steady_ms: SteadyMs) -> u64 {
        self.to_unix_ms(steady_ms).saturating_sub(self.unconfirmed_ms)
    }

    /// Returns the correction for timestamps that were stored when [`Self::offset_ms`] was `offset_ms`, or `None` if
    /// the clock has not been set back since.
    pub(crate) fn correction_since(&self, offset_ms: i64) -> Option<ClockCorrection> {
        let by_ms = offset_ms.abs_diff(self.offset_ms);
        (offset_ms > self.offset_ms)
            .then_some(ClockCorrection { after_ms: self.set_back_to_ms, by_ms })
    }

    /// Returns the initial value of the counter that orders entry ids within one millisecond. The value increases when
    /// the clock is set back, so that new ids in a repeated millisecond sort after the earlier ones.
    pub(crate) fn first_id_counter(&self) -> u32 {
        (self.set_backs % 64) << 20
    }

    /// Returns true if the clock may skip `gap_ms` without an operator's confirmation. If so, deducts the gap from the
    /// allowance for such gaps.
    fn try_accept_time_gap(&mut self, steady_ms: SteadyMs, gap_ms: u64) -> bool {
        let cost_ms = gap_ms.saturating_mul(TOLERATED_ONE_IN);
        let until_ms = self.tolerated_until_ms.max(steady_ms).saturating_add(cost_ms);
        let is_tolerated =
            until_ms.duration_since_ms(steady_ms) <= CLOCK_ERROR_MS_MAX * TOLERATED_ONE_IN;
        if is_tolerated {
            self.tolerated_until_ms = until_ms;
        }
        is_tolerated
    }
}

/// Sets the cluster's clock to the Unix time `to_ms`. The change is recorded in the ledger, unless it only skips a gap
/// that is short enough to need no confirmation.
pub(crate) fn set(tx: &mut Transaction, to_ms: u64) -> ApplyResult<Outcome> {
    let from_ms = tx.now_ms();
    let confirmed_ms = tx.confirmed_ms();
    let to_ms = to_ms.min(TIME_MS_MAX);
    let by_ms = from_ms.abs_diff(to_ms);
    if to_ms < from_ms {
        crate::audit::head::record_all_heads(tx)?;
    }

    let registers = &mut *tx.registers;
    let clock = &mut registers.clock;
    clock.moves += 1;
    if to_ms < from_ms {
        clock.offset_ms = clock.offset_ms.saturating_sub_unsigned(by_ms);
        clock.set_backs = clock.set_backs.wrapping_add(1);
        clock.set_back_to_ms = to_ms;
        // The remaining skipped time is how long the cluster was really down.
        let left_ms = clock.unconfirmed_ms.saturating_sub(by_ms);
        let is_tolerated = clock.try_accept_time_gap(registers.steady_ms, left_ms);
        clock.unconfirmed_ms = if is_tolerated { 0 } else { left_ms };
        registers.id_counter = clock.first_id_counter();
        token::correct_times(tx, ClockCorrection { after_ms: to_ms, by_ms })?;
    } else if clock.try_accept_time_gap(registers.steady_ms, by_ms) {
        registers.steady_ms = registers.steady_ms.saturating_add(by_ms);
        return Ok(Outcome::Done);
    } else {
        clock.offset_ms = clock.offset_ms.saturating_add_unsigned(by_ms);
        // A cluster that started with an unset clock and has no entries yet has no data to protect.
        if from_ms >= CLOCK_SET_SINCE_MS || registers.shards > 0 {
            clock.unconfirmed_ms = clock.unconfirmed_ms.saturating_add(by_ms);
        }
    }
    let event = tallykeep_tlog::Event::ClockMoved {
        from_time: from_ms,
        to_time: to_ms,
        confirmed_time: confirmed_ms,
    };
    ledger::log(tx, &event)?;
    Ok(Outcome::Done)
}

/// Confirms all time that the clock has skipped, so that deletion is no longer delayed. Rejected unless the cluster's
/// clock is close to `at_ms`, the Unix time that the operator sent.
pub(crate) fn confirm_skipped_time(tx: &mut Transaction, at_ms: u64) -> ApplyResult<Outcome> {
    if tx.now_ms().abs_diff(at_ms) > CLOCK_ERROR_MS_MAX {
        return Err(Rejection::ClockDiffers.into());
    }
    let skipped_ms = std::mem::take(&mut tx.registers.clock.unconfirmed_ms);
    if skipped_ms > 0 {
        ledger::log(tx, &tallykeep_tlog::Event::ClockConfirmed { skipped_ms })?;
    }
    Ok(Outcome::Done)
}
