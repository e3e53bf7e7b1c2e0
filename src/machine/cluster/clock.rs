//! The cluster's clock: the date that belongs to the stamp of a batch.
//!
//! A stamp is *steady time*, which the nodes measure with their monotonic clocks. It never goes back. The date is the
//! stamp plus an offset, and only a command changes that. So every jump of the date is known here.
//!
//! Windows, tokens and the times of entries go by the date. Nothing is deleted because the date has jumped:
//! - Counts, idempotency keys, reservations and sessions are removed by steady time.
//! - Audit entries, tokens and exceptions are removed by the *confirmed* date, which lacks what was skipped until an
//!   operator confirms it.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::TIME_MS_MAX;

use crate::Transaction;
use crate::audit::ledger;
use crate::cluster::token;
use crate::format::{CLOCK_ERROR_MS_MAX, CLOCK_SET_SINCE_MS};
use crate::outcome::{Outcome, Refusal};

/// Short gaps, such as restarts, need no confirmation while they add up to no more than one part in this many of the time.
const TOLERATED_ONE_IN: u64 = 100;

/// How the date relates to steady time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// How far the date is ahead of steady time, in ms.
    pub offset_ms: i64,
    /// How much of the date was skipped, and is not confirmed, in ms. Deletion is late by as much.
    pub unconfirmed_ms: u64,
    /// How often the clock was moved. What a node has measured before a move is void after it.
    pub moves: u64,
    /// How often it was set back.
    set_backs: u32,
    /// The date to which it was last set back, in ms since the Unix epoch.
    set_back_to_ms: u64,
    /// The steady time from which the gaps so far count no more, in ms. See [`TOLERATED_ONE_IN`].
    tolerated_until_ms: u64,
}

/// Moves times that were noted before the clock was set back, and lay in the future then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Correction {
    after_ms: u64,
    by_ms: u64,
}

impl Correction {
    /// By how much a time is to be moved back, in ms.
    pub(crate) fn of(self, at_ms: u64) -> u64 {
        if at_ms > self.after_ms { self.by_ms.min(at_ms) } else { 0 }
    }

    pub(crate) fn apply(self, at_ms: &mut u64) {
        *at_ms -= self.of(*at_ms);
    }
}

impl Clock {
    /// The date at a steady time, in ms since the Unix epoch.
    pub fn date_ms(&self, steady_ms: u64) -> u64 {
        steady_ms.saturating_add_signed(self.offset_ms)
    }

    /// The steady time at a date, in ms.
    pub fn steady_ms(&self, date_ms: u64) -> u64 {
        date_ms.saturating_sub_signed(self.offset_ms)
    }

    /// The date by which data is deleted, at a steady time, in ms since the Unix epoch.
    pub fn confirmed_ms(&self, steady_ms: u64) -> u64 {
        self.date_ms(steady_ms).saturating_sub(self.unconfirmed_ms)
    }

    /// What to do with dates that were noted when the offset was `offset_ms`; `None` unless the clock is set back since.
    pub(crate) fn correction(&self, offset_ms: i64) -> Option<Correction> {
        let by_ms = offset_ms.abs_diff(self.offset_ms);
        (offset_ms > self.offset_ms).then_some(Correction { after_ms: self.set_back_to_ms, by_ms })
    }

    /// The number in the id of the first entry of a millisecond. If a millisecond comes a second time, its ids sort after
    /// the earlier ones.
    pub(crate) fn first_number(&self) -> u32 {
        (self.set_backs % 64) << 20
    }

    /// Whether a gap at this steady time needs no confirmation. If so, it is counted.
    fn tolerates(&mut self, steady_ms: u64, gap_ms: u64) -> bool {
        let cost_ms = gap_ms.saturating_mul(TOLERATED_ONE_IN);
        let until_ms = self.tolerated_until_ms.max(steady_ms).saturating_add(cost_ms);
        let is_tolerated = until_ms - steady_ms <= CLOCK_ERROR_MS_MAX * TOLERATED_ONE_IN;
        if is_tolerated {
            self.tolerated_until_ms = until_ms;
        }
        is_tolerated
    }
}

/// Moves the date to `to_ms`. The ledger has every move but a short gap.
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
        // What is left is the time for which the cluster was really off.
        let left_ms = clock.unconfirmed_ms.saturating_sub(by_ms);
        let is_tolerated = clock.tolerates(registers.steady_ms, left_ms);
        clock.unconfirmed_ms = if is_tolerated { 0 } else { left_ms };
        registers.entries_of_now = clock.first_number();
        token::correct(tx, Correction { after_ms: to_ms, by_ms })?;
    } else if clock.tolerates(registers.steady_ms, by_ms) {
        registers.steady_ms = registers.steady_ms.saturating_add(by_ms);
        return Ok(Outcome::Done);
    } else {
        clock.offset_ms = clock.offset_ms.saturating_add_unsigned(by_ms);
        // A cluster that has begun in 1970, and has no entries yet, has nothing to lose.
        if from_ms >= CLOCK_SET_SINCE_MS || registers.shards > 0 {
            clock.unconfirmed_ms = clock.unconfirmed_ms.saturating_add(by_ms);
        }
    }
    let (from_time, to_time, confirmed_time) = (from_ms, to_ms, confirmed_ms);
    ledger::log(tx, &tallykeep_tlog::Event::ClockMoved { from_time, to_time, confirmed_time })?;
    Ok(Outcome::Done)
}

/// Lets deletion go by the date again, if that is near the operator's, `at_ms`.
pub(crate) fn confirm(tx: &mut Transaction, at_ms: u64) -> io::Result<Outcome> {
    if tx.now_ms().abs_diff(at_ms) > CLOCK_ERROR_MS_MAX {
        return Ok(Outcome::Refused(Refusal::ClockDiffers));
    }
    let skipped_ms = std::mem::take(&mut tx.registers.clock.unconfirmed_ms);
    if skipped_ms > 0 {
        ledger::log(tx, &tallykeep_tlog::Event::ClockConfirmed { skipped_ms })?;
    }
    Ok(Outcome::Done)
}
