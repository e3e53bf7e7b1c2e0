//! The holds of reservations that have outlasted their period (rule 15).
//!
//! Such a reservation is billed in the period in which it was made. If that period's allowance and cap do not cover it, it was
//! admitted because of credits, which other periods must therefore leave to it. Admission needs no such rule, because it
//! subtracts all holds.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::meter::{Meter, PeriodUsage, take};
use crate::format::COUNTS_MAX;

/// What open reservations hold of a period that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateHolds {
    /// The end of the period, in ms since the Unix epoch.
    pub end_ms: u64,
    /// The sum of the reserved costs.
    pub held: u64,
    /// The most overage that the period admitted: 0 under a hard limit, and `u64::MAX` under a soft one without a cap.
    pub cap: u64,
    /// The period's unused allowance plus its unused cap. It is copied here, because a closed period is a row of its own.
    pub room: u64,
}

impl LateHolds {
    fn update_room(&mut self, period: &PeriodUsage) {
        let unused_allowance = period.allowance.saturating_sub(period.paid.allowance);
        self.room = unused_allowance.saturating_add(self.cap.saturating_sub(period.paid.overage));
    }
}

impl Meter {
    /// Marks the period at `index` as ended, and assigns to it the holds that belong to no earlier period. `limit` is the
    /// limit at the period's end, which is by default the one that last applied.
    pub(super) fn end_period(&mut self, index: usize, limit: Option<&Limit>) {
        let mut held = self.held();
        let Self { limit: last_limit, periods, additions, .. } = self;
        let limit = limit.unwrap_or(last_limit);
        let period = &mut periods[index];
        period.has_ended = true;

        // Only a calendar limit can have credits.
        let Some(additions) = additions.as_mut().filter(|_| limit.period.is_some()) else { return };
        for earlier in &additions.late_holds {
            take(&mut held, earlier.held);
        }
        if held > 0 && additions.late_holds.len() < COUNTS_MAX {
            let cap = if limit.is_enforced() { limit.unused_cap(0) } else { u64::MAX };
            let mut holds = LateHolds { end_ms: period.end_ms, held, cap, room: 0 };
            holds.update_room(period);
            additions.late_holds.push(holds);
        }
    }

    /// Ends the hold of `amount` by a reservation that was made at `created_ms`.
    pub(super) fn release_hold(&mut self, amount: u64, created_ms: u64) {
        self.holds -= u128::from(amount);
        let mut unassigned = self.held();
        let Some(additions) = &mut self.additions else { return };
        let late_holds = &mut additions.late_holds;
        if let Some(own) = late_holds.iter_mut().find(|holds| created_ms < holds.end_ms) {
            take(&mut own.held, amount);
        }
        // After the clock was set, the time may have selected another period. No hold may outlast its reservation even then.
        late_holds.retain_mut(|holds| {
            holds.held = take(&mut unassigned, holds.held);
            holds.held > 0
        });
    }

    /// Records how late usage and refunds have changed the ended periods that are still open, or open again.
    pub(super) fn update_late_holds(&mut self) {
        for holds in self.additions.iter_mut().flat_map(|additions| &mut additions.late_holds) {
            if let Some(period) = self.periods.iter().find(|period| period.end_ms == holds.end_ms) {
                holds.update_room(period);
            }
        }
    }

    /// Returns how many credits may pay for usage under `limit` in the period that ends at `end_ms`. A hard limit admits no
    /// overage, so its periods take whatever they need.
    pub(super) fn spendable_credits(&self, limit: &Limit, end_ms: u64, now_ms: u64) -> u64 {
        let late_holds = self.additions.iter().flat_map(|additions| &additions.late_holds);
        let others = late_holds.filter(|holds| limit.soft && holds.end_ms != end_ms);
        let promised = others.map(|holds| holds.held.saturating_sub(holds.room));
        promised.fold(self.balance_at(now_ms), u64::saturating_sub)
    }
}
