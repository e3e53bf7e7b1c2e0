//! Applies one check to the counters and the account of its identifier.
//!
//! Every function starts with an [`Evaluation`], which decides the check on the decoded rows. The functions differ
//! in what they write back.

use std::rc::Rc;

use tallykeep_primitives::cost::Cost;

use super::rule::RuleDecision;
use super::{
    Claims, CountMode, Counters, LimitClaim, LoadedCell, ReservationRef, Rule, check_quota,
    concurrency,
};
use crate::command::Check;
use crate::error::ApplyResult;
use crate::limits::billing::{Account, LoadedAccount, NO_ACCOUNT, Usage};
use crate::outcome::Decision;
use crate::{SINCE_0_6, SINCE_0_7, Transaction};

/// The result of a check that was allowed or denied.
pub(crate) struct Checked {
    pub(crate) decision: Decision,
    /// What the check holds of each limit. It is empty unless the check is an allowed reservation.
    pub(crate) claims: Claims,
}

/// Decides a request, and counts it if all its limits allow it. A charge is always counted. A check with cost 0 (a peek)
/// changes nothing.
pub(crate) fn check(tx: &mut Transaction, check: &Check, mode: CountMode) -> ApplyResult<Checked> {
    check_among(tx, check, &[], mode)
}

/// Like [`check`], for one of the `checks` of an atomic request.
pub(crate) fn check_among(
    tx: &mut Transaction,
    check: &Check,
    checks: &[Check],
    mode: CountMode,
) -> ApplyResult<Checked> {
    let rule = Rule::for_check(tx, check, tx.now_ms())?;
    let evaluation = Evaluation::with_rule(tx, check, checks, rule, &check.cost, mode)?;
    let decision = match mode {
        CountMode::Checked | CountMode::Hit if check.cost.is_zero() => {
            evaluation.probe_quotas(tx)?
        }
        _ if !evaluation.is_allowed() => evaluation.store_denial(tx)?,
        CountMode::Reserved(reservation) => {
            return evaluation.reserve(tx, &check.cost, reservation);
        }
        CountMode::Checked | CountMode::Hit | CountMode::Charged => {
            evaluation.bill(tx, &check.cost, mode)?
        }
    };
    Ok(Checked { decision, claims: Claims::default() })
}

/// Decides a reservation under `rule` instead of the check's own limits, and holds its cost if it is allowed.
pub(crate) fn reserve_with_rule(
    tx: &mut Transaction,
    check: &Check,
    rule: Rc<Rule>,
    reservation: ReservationRef,
) -> ApplyResult<Checked> {
    let mode = CountMode::Reserved(reservation);
    let evaluation = Evaluation::with_rule(tx, check, &[], rule, &check.cost, mode)?;
    if !evaluation.is_allowed() {
        return Ok(Checked { decision: evaluation.decision, claims: Claims::default() });
    }
    evaluation.reserve(tx, &check.cost, reservation)
}

/// Returns the decision that the next request would get, ignoring storage quotas.
pub(crate) fn peek(tx: &Transaction, check: &Check) -> ApplyResult<Decision> {
    let evaluation = Evaluation::new(tx, check, &Cost::new(0), CountMode::Checked)?;
    Ok(evaluation.decision)
}

/// Returns the decision that the next request would get, and stores the side effects of a denial of `check`, which is one of the
/// `checks` of an atomic request.
pub(crate) fn peek_after_denial(
    tx: &mut Transaction,
    check: &Check,
    checks: &[Check],
    mode: CountMode,
) -> ApplyResult<Decision> {
    let rule = Rule::for_check(tx, check, tx.now_ms())?;
    let evaluation = Evaluation::with_rule(tx, check, checks, rule, &Cost::new(0), mode)?;
    evaluation.store_denial(tx)
}

/// Charges the unmetered limits for a gateway's request that was denied. Nothing is billed.
pub(crate) fn charge_denied(tx: &mut Transaction, check: &Check) -> ApplyResult<()> {
    let evaluation = Evaluation::new(tx, check, &check.cost, CountMode::Charged)?;
    evaluation.check_account_quota(tx)?;
    if evaluation.is_changed {
        evaluation.loaded.write(tx)?;
    }
    if let Some(mut billed) = evaluation.billed {
        for limit in evaluation.rule.metered_limits() {
            let mut meter = billed.meter(&tx.rows, &evaluation.rule, limit);
            meter.record_denial(check.cost.for_limit(limit))?;
        }
        billed.write(tx)?;
    }
    Ok(())
}

/// Applies [`Rule::keep_open_time_zones`] to the rule of `check`, which may be one of the `checks` of an atomic request.
pub(super) fn keep_open_time_zones(
    tx: &Transaction,
    rule: &mut Rc<Rule>,
    counters: &Counters,
    check: &Check,
    checks: &[Check],
    now_ms: u64,
) {
    if *tx.version < SINCE_0_6 || counters.0.iter().all(|stored| stored.limit.period.is_none()) {
        return;
    }
    let shares_cell =
        |other: &&Check| other.object.id == check.object.id && other.identifier == check.identifier;
    let own_limits = checks.iter().filter(shares_cell).filter_map(|other| other.limits.own());
    let request = Vec::from_iter(own_limits.flat_map(|limits| limits.iter()));
    Rc::make_mut(rule).keep_open_time_zones(counters, &request, now_ms);
}

/// A check that is decided, but whose effects are not stored yet.
struct Evaluation<'a> {
    rule: Rc<Rule<'a>>,
    decision: Decision,
    /// The counters of the unmetered limits. They already include an allowed request.
    loaded: LoadedCell<'a>,
    /// Whether the counters differ from the stored ones.
    is_changed: bool,
    /// The account, if a limit is metered. It does not include the request yet.
    billed: Option<LoadedAccount<'a>>,
}

impl<'a> Evaluation<'a> {
    /// Decides `cost` under the limits that `check` consults.
    fn new(tx: &Transaction, check: &'a Check, cost: &Cost, mode: CountMode) -> ApplyResult<Self> {
        let rule = Rule::for_check(tx, check, tx.now_ms())?;
        Self::with_rule(tx, check, &[], rule, cost, mode)
    }

    fn with_rule(
        tx: &Transaction,
        check: &'a Check,
        checks: &[Check],
        mut rule: Rc<Rule<'a>>,
        cost: &Cost,
        mode: CountMode,
    ) -> ApplyResult<Self> {
        let now_ms = tx.now_ms();
        let mut loaded = if rule.limits.iter().all(|limit| limit.metered) {
            LoadedCell::unread(&check.object, &check.identifier)
        } else {
            LoadedCell::read(tx, &check.object, &check.identifier)?
        };
        keep_open_time_zones(tx, &mut rule, &loaded.cell.counters, check, checks, now_ms);
        let billed = LoadedAccount::for_check(tx, check, &rule)?;
        let account = match &billed {
            Some(billed) => &*billed.account,
            None => &Account::load_skipped(&tx.rows, check, &rule)?,
        };
        let RuleDecision { mut decision, is_changed } =
            rule.decide(&mut loaded.cell.counters, account, cost, mode, now_ms)?;
        if mode == CountMode::Checked && *tx.version >= SINCE_0_7 {
            concurrency::mark_unreserved(&mut decision, &rule.limits, cost);
        }
        Ok(Self { rule, decision, loaded, is_changed, billed })
    }

    fn is_allowed(&self) -> bool {
        self.decision.limit_decision.allowed
    }

    /// Rejects the check if its account cannot be stored. This must precede all writes, because a single check has no
    /// savepoint.
    fn check_account_quota(&self, tx: &Transaction) -> ApplyResult<()> {
        match &self.billed {
            Some(billed) => billed.check_quota(tx),
            None => Ok(()),
        }
    }

    /// Completes a peek. The client may charge the actual cost later, so the peek is rejected if the storage quotas leave
    /// no space to count one request.
    fn probe_quotas(self, tx: &mut Transaction) -> ApplyResult<Decision> {
        if self.is_allowed() {
            self.check_account_quota(tx)?;
        }
        let object = self.loaded.object;
        let account = self.billed.as_ref().map_or(&NO_ACCOUNT, |billed| &billed.account);
        let growth_bytes = self.loaded.predict_growth_bytes(&self.rule, account, tx.now_ms())?;
        if growth_bytes > 0 {
            check_quota(tx, object, growth_bytes)?;
        }
        Ok(self.decision)
    }

    /// Stores the side effects of a denied request, which is not counted.
    fn store_denial(self, tx: &mut Transaction) -> ApplyResult<Decision> {
        // A single unnamed fixed window, as in the Durable Objects guide, may have been extended.
        if self.is_changed {
            self.loaded.write(tx)?;
        }
        // If a lower allowance leaves nothing, all requests are denied, so a denial must log the alert.
        if let Some(billed) = self.billed
            && !billed.actions.is_empty()
        {
            billed.write(tx)?;
        }
        Ok(self.decision)
    }

    /// Stores the counts of an allowed request, and bills it to the metered limits.
    fn bill(self, tx: &mut Transaction, cost: &Cost, mode: CountMode) -> ApplyResult<Decision> {
        self.check_account_quota(tx)?;
        if self.is_changed {
            self.loaded.write(tx)?;
        }
        if let Some(mut billed) = self.billed {
            for limit in self.rule.metered_limits() {
                let mut meter = billed.meter(&tx.rows, &self.rule, limit);
                meter.bill(Usage::new(cost.for_limit(limit), tx.now_ms()))?;
                if mode != CountMode::Charged {
                    meter.record_admission(cost.for_limit(limit))?;
                }
            }
            billed.write(tx)?;
        }
        Ok(self.decision)
    }

    /// Stores the counts of an allowed reservation, and holds its cost in the metered limits.
    fn reserve(
        self,
        tx: &mut Transaction,
        cost: &Cost,
        reservation: ReservationRef,
    ) -> ApplyResult<Checked> {
        self.check_account_quota(tx)?;
        let mut claims = self.build_unmetered_claims(cost, reservation);
        if self.is_changed {
            self.loaded.write(tx)?;
        }
        if let Some(mut billed) = self.billed {
            // A limit with an estimate of 0 gets a claim too, because the commit may state a cost for it.
            for limit in self.rule.all_metered_limits().filter(|limit| cost.applies_to(limit)) {
                let mut meter = billed.meter(&tx.rows, &self.rule, limit);
                let claim = meter.reserve(cost.for_limit(limit))?;
                claims.metered.push(claim);
            }
            billed.write(tx)?;
        }
        Ok(Checked { decision: self.decision, claims })
    }

    /// Returns what an allowed reservation has counted in each unmetered limit.
    fn build_unmetered_claims(&self, cost: &Cost, reservation: ReservationRef) -> Claims {
        let mut claims = Claims::default();
        for (index, limit) in self.rule.limits.iter().enumerate() {
            // The reservation was allowed, so a limit that would deny it is soft, and has not counted it.
            let would_deny =
                self.decision.limits.get(index).is_some_and(|(_, decision)| !decision.allowed);
            if would_deny {
                claims.uncounted.extend(limit.name.clone());
            } else if !limit.metered {
                let reserved = cost.for_limit(limit);
                let mark = (reserved > 0).then_some(reservation);
                claims.unmetered.push(LimitClaim {
                    limit: limit.clone(),
                    reserved,
                    requests: reserved,
                    mark,
                });
            }
        }
        claims
    }
}
