//! How credits leave the grants of a meter, and how refunds return them (rules 15, 19 and 20).
//!
//! A grant records its net use. What it can still pay, [`Grant::unused`], is therefore known after its expiry or revocation too.

use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::usage::{Action, Grant, GrantState, Returned};

use super::meter::{LoadedMeter, Meter, PeriodUsage, Usage, take};
use super::{Changes, FinishedGrant};
use crate::format::{DRAWS_MAX, EXPIRED_CREDITS_KEPT_MS, GRANTS_MAX};
use crate::keys;
use crate::table::{Table, read};

/// Credits of one grant that have paid for consecutive usage of a period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draw {
    /// The grant's id.
    pub grant: String,
    /// The credits that were drawn and not refunded.
    pub amount: u64,
}

/// Returns the key that sorts grants in the order of their use.
pub(super) fn order_of_use(grant: &Grant) -> (u64, u64, &str) {
    (grant.expires_time.unwrap_or(u64::MAX), grant.created_time, &grant.id)
}

/// Returns the expiry time of a grant that has expired so recently that it can pay for earlier reservations.
fn recent_expiry_ms(grant: &Grant, now_ms: u64) -> Option<u64> {
    let expires_ms = grant.expires_time?;
    (now_ms.checked_sub(expires_ms)? < EXPIRED_CREDITS_KEPT_MS).then_some(expires_ms)
}

impl PeriodUsage {
    /// Records that a grant has paid `amount`. Beyond [`DRAWS_MAX`], the oldest draw can no longer be refunded.
    pub(super) fn record_draw(&mut self, grant: &str, amount: u64) {
        match self.draws.last_mut() {
            Some(last) if last.grant == grant => last.amount += amount,
            _ if amount > 0 => self.draws.push(Draw { grant: grant.to_owned(), amount }),
            _ => {}
        }
        if self.draws.len() > DRAWS_MAX {
            self.draws.remove(0);
        }
    }
}

impl Meter {
    /// Inserts a grant in the order of use.
    pub(super) fn insert_grant(&mut self, grant: Grant) {
        let index = self.grants.partition_point(|other| order_of_use(other) < order_of_use(&grant));
        self.grants.insert(index, grant);
    }

    /// Returns true if the meter can have another grant with a balance. New and refilled grants are counted separately, so
    /// that a refund never prevents a top-up.
    pub(super) fn has_room_for_grant(&self, is_refilled: bool) -> bool {
        let is_counted =
            |grant: &&Grant| grant.balance > 0 && self.refilled.contains(&grant.id) == is_refilled;
        self.grants.iter().filter(is_counted).count() < GRANTS_MAX
    }

    /// Removes and returns the grants that can pay for nothing more.
    pub(super) fn take_finished_grants(&mut self, now_ms: u64) -> Vec<Grant> {
        let mut finished = Vec::new();
        let mut expired_count = 0;
        // The grants that expired last are kept, because they can pay for the most reservations.
        for index in (0..self.grants.len()).rev() {
            let grant = &self.grants[index];
            if grant.balance > 0 {
                continue;
            }
            let can_pay =
                self.holds > 0 && grant.unused() > 0 && recent_expiry_ms(grant, now_ms).is_some();
            if can_pay && expired_count < GRANTS_MAX {
                expired_count += 1;
            } else {
                self.refilled.remove(&grant.id);
                finished.push(self.grants.remove(index));
            }
        }
        finished
    }
}

impl LoadedMeter<'_> {
    /// Removes the balance of the grants that have expired by `confirmed_ms` (rule 21).
    pub(super) fn expire_grants(&mut self, confirmed_ms: u64) -> io::Result<()> {
        for index in 0..self.meter.grants.len() {
            let grant = &mut self.meter.grants[index];
            if let Some(expires_ms) = grant.expires_time
                && expires_ms <= confirmed_ms
                && grant.balance > 0
            {
                grant.state = GrantState::Expired;
                let amount = mem::take(&mut grant.balance);
                self.actions.push(Action::Expiry { grant: grant.clone(), amount });
                if let Some(additions) = &mut self.meter.additions {
                    let changes = Changes { expired: amount, ..Changes::default() };
                    additions.record_changes(&grant.id, changes, expires_ms - 1, self.now_ms);
                }
                // A grant that expires exactly at the end of a period appears in that period's statement.
                self.period_at(expires_ms - 1)?.sums.credits.expired += amount;
            }
        }
        Ok(())
    }

    /// Draws at most `max` credits for `usage`, and returns how many. Those that expired under its reservation are drawn
    /// first, because the grants are sorted by expiry.
    pub(super) fn draw_credits(&mut self, max: u64, usage: &Usage) -> io::Result<u64> {
        let now_ms = self.now_ms;
        let period_index = self.open_period(usage.at_ms)?;
        let mut expired_max = usage.reserved.min(self.meter.credit_room());
        let end_ms = self.meter.periods[period_index].end_ms;
        let mut valid_max = self.meter.spendable_credits(&self.meter.limit, end_ms, now_ms);
        let mut drawn = 0;
        let mut returned = 0;
        for grant in &mut self.meter.grants {
            let amount = match recent_expiry_ms(grant, now_ms) {
                Some(expires_ms) if usage.at_ms < expires_ms => {
                    take(&mut expired_max, grant.unused().min(max - drawn))
                }
                _ => take(&mut valid_max, grant.balance_at(now_ms).min(max - drawn)),
            };
            // What the balance does not cover was recorded as expired, and must return before it is used.
            let revived = amount - take(&mut grant.balance, amount);
            if let Some(additions) = &mut self.meter.additions {
                let changes = Changes { returned: revived, used: amount, ..Changes::default() };
                additions.record_changes(&grant.id, changes, now_ms, now_ms);
            }
            returned += revived;
            grant.used += amount;
            drawn += amount;
            self.meter.periods[period_index].record_draw(&grant.id, amount);
            if drawn == max {
                break;
            }
        }

        // The balance changes in the current period, even if the usage belongs to an earlier one.
        let credits = &mut self.current_period()?.sums.credits;
        credits.returned += returned;
        credits.used += drawn;
        Ok(drawn)
    }

    /// Returns `max` credits to the grants that paid for the period of `at_ms`, last used first, or fewer if a bound is
    /// reached. The result contains only the fields about credits.
    pub(super) fn return_credits(&mut self, max: u64, at_ms: u64) -> io::Result<Returned> {
        let max = max.min(self.meter.credit_room());
        let mut returned = Returned::default();
        let mut draws = mem::take(&mut self.period_at(at_ms)?.draws);
        while returned.credits < max
            && let Some(draw) = draws.last_mut()
        {
            let amount = draw.amount.min(max - returned.credits);
            if !self.try_refill(&draw.grant, amount, &mut returned)? {
                break;
            }
            draw.amount -= amount;
            draws.pop_if(|draw| draw.amount == 0);
        }
        self.period_at(at_ms)?.draws = draws;

        // The balance changes in the current period, even if the usage belongs to an earlier one.
        let credits = &mut self.current_period()?.sums.credits;
        credits.returned += returned.credits;
        credits.expired += returned.expired;
        credits.revoked += returned.revoked;
        Ok(returned)
    }

    /// Returns `amount` credits to a grant, and adds them to `returned`. Returns false if the grant cannot take them.
    fn try_refill(&mut self, id: &str, amount: u64, returned: &mut Returned) -> io::Result<bool> {
        let Some(mut grant) = self.find_grant(id)? else { return Ok(false) };
        // A wrong clock may have removed the grant early, and another one may now have its id.
        if grant.limit != self.meter.name() || grant.used < amount {
            return Ok(false);
        }
        let previously_unused = grant.unused();
        grant.used -= amount;
        let unrevoked = grant.unused() - previously_unused;

        let mut expired = 0;
        if unrevoked > 0 && grant.has_expired(self.now_ms) {
            // A grant that still has a balance awaits the confirmation of its expiry.
            if grant.balance == 0 {
                grant.state = GrantState::Expired;
            }
            expired = unrevoked;
            self.actions.push(Action::Expiry { grant: grant.clone(), amount: unrevoked });
        } else if unrevoked > 0 {
            if grant.balance == 0 {
                if !self.meter.has_room_for_grant(true) {
                    return Ok(false);
                }
                self.meter.refilled.insert(grant.id.clone());
            }
            grant.state = GrantState::Active;
            grant.balance += unrevoked;
        }
        let revoked = amount - unrevoked;
        returned.credits += amount;
        returned.expired += expired;
        returned.revoked += revoked;
        if let Some(additions) = &mut self.meter.additions {
            let changes = Changes { returned: amount, used: 0, expired, revoked };
            additions.record_changes(id, changes, self.now_ms, self.now_ms);
        }

        match self.meter.grants.iter_mut().find(|stored| stored.id == id) {
            Some(stored) => *stored = grant,
            None => {
                self.reopened_grants.push(id.to_owned());
                self.meter.insert_grant(grant);
            }
        }
        Ok(true)
    }

    /// Reads a grant from the meter, or else from its own row.
    fn find_grant(&self, id: &str) -> io::Result<Option<Grant>> {
        if let Some(grant) = self.meter.grants.iter().find(|grant| grant.id == id) {
            return Ok(Some(grant.clone()));
        }
        let key = keys::grant_key(self.account_key, id);
        let row: Option<FinishedGrant> = read(self.view, Table::Billing, &key)?;
        Ok(row.map(|row| row.grant))
    }
}
