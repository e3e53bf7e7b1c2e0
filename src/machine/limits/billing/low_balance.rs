//! The `low_balance` notices of the usage log (rule 22). An application may charge a card for each of them.

use std::io;

use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::usage::Action;

use super::LoadedAccount;
use super::meter::LoadedMeter;
use crate::command::{Check, CheckLimits};
use crate::error::catch_rejection;
use crate::limits::limiter::Rule;
use crate::outcome::{Decision, LimitDecision};
use crate::{SINCE_0_6, Transaction};

/// Logs a notice for each limit that has denied `check` for too few credits, if one is due. A denied request may be rolled back,
/// so call this afterwards.
pub(crate) fn notify_denial(
    tx: &mut Transaction,
    check: &Check,
    decision: &Decision,
) -> io::Result<()> {
    let lacks_credits =
        |decision: &LimitDecision| decision.reason == Some(DenialReason::InsufficientCredits);
    let Check { object, identifier, cost, limits: CheckLimits::Policy(type_), .. } = check else {
        return Ok(());
    };
    if *tx.version < SINCE_0_6 || !lacks_credits(&decision.limit_decision) {
        return Ok(());
    }
    let rule = Rule::load_cached(tx, object.namespace, type_, identifier, tx.now_ms())?;
    let rule = rule.unwrap_or_default();

    let denying = decision.limits.iter().filter(|(_, decision)| lacks_credits(decision));
    for limit in denying.filter_map(|(name, _)| rule.find_metered(name.as_deref()?)) {
        let denied_cost = cost.for_limit(limit);
        if limit.alert_remaining.is_empty() || denied_cost == 0 {
            continue;
        }
        let mut billed = LoadedAccount::read(tx, object.namespace, type_, identifier)?;
        let is_logged = billed.meter(&tx.rows, &rule, limit).log_denial(denied_cost)?;
        // A full quota must not turn the denial into an error.
        if is_logged && catch_rejection(billed.check_quota(tx))?.is_ok() {
            billed.write(tx)?;
        }
    }
    Ok(())
}

impl LoadedMeter<'_> {
    /// Logs each threshold that the remaining allowance and credits have newly fallen to.
    pub(super) fn log_low_balance_alerts(&mut self) {
        let remaining = self.meter.remaining_at(self.now_ms);
        let last_remaining = std::mem::replace(&mut self.meter.last_remaining, remaining);
        if let Some(additions) = &mut self.meter.additions {
            additions.awaits_top_up &= remaining <= last_remaining;
            if additions.awaits_top_up {
                return;
            }
        }
        for &threshold in self.meter.limit.alert_remaining.iter().rev() {
            if remaining <= threshold && threshold < last_remaining {
                let limit = self.meter.limit.key().into_owned();
                self.actions.push(Action::LowBalance { limit, threshold, remaining });
            }
        }
    }

    /// Logs the lowest threshold early, because the balance is above it and still does not cover `cost`. Returns false if no
    /// notice is due.
    fn log_denial(&mut self, cost: u64) -> io::Result<bool> {
        let remaining = self.meter.remaining_at(self.now_ms);
        let lowest = self.meter.limit.alert_remaining.first().copied();
        let Some(threshold) = lowest.filter(|threshold| *threshold < remaining) else {
            return Ok(false);
        };
        let index = self.open_period(self.now_ms)?;
        let period = &mut self.meter.periods[index];
        let additions = self.meter.additions.get_or_insert_default();
        if additions.awaits_top_up || period.denied_cost.is_some() {
            return Ok(false);
        }
        additions.awaits_top_up = true;
        period.denied_cost = Some(cost);
        let limit = self.meter.limit.key().into_owned();
        self.actions.push(Action::LowBalance { limit, threshold, remaining });
        Ok(true)
    }

    /// Records that a check or a reservation with this cost was allowed. If a denial has caused a top-up, that was then enough,
    /// and the next denial may cause another.
    pub(crate) fn record_admission(&mut self, cost: u64) -> io::Result<()> {
        self.current_period()?.denied_cost.take_if(|denied_cost| *denied_cost <= cost);
        Ok(())
    }
}
