//! Computes when a denied set of atomic checks will be admitted.
//!
//! The longest individual wait is not enough: checks of one identifier compete for capacity, and terms can
//! change in the meantime. So the checks are simulated on copies of their counters, at each retry time that a denial
//! reports.
//!
//! Metered limits are left out, because the individual wait already includes the end of their period.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use super::check::keep_open_time_zones;
use super::rule::round_retry_ms;
use super::{CountMode, Counters, Rule, load_counters};
use crate::Transaction;
use crate::command::Check;
use crate::error::catch_rejection;
use crate::limits::billing::NO_ACCOUNT;
use crate::object::ObjectId;
use crate::outcome::{Decision, LimitDecision};

/// Maximum number of simulations used to find the exact retry time of an atomic check. Two are usually enough, plus one
/// or two for each change of terms during the wait. But a token bucket that is checked at two different rates
/// may need any number. After this many, the same number of simulations follows, and each doubles the wait.
const EXACT_TRIALS_MAX: usize = 24;

/// Counters by limiter and identifier.
type Cells<'a> = BTreeMap<(ObjectId, &'a str), Counters>;

/// A check that is denied until `retry_ms`.
struct Wait {
    position: u32,
    retry_ms: u64,
    /// Whether a block or a limit of 0 denies the check, whatever the other checks cost.
    is_closed: bool,
}

/// Returns the index of a check that would be denied at `at_ms` even with empty counters, because the earlier checks in
/// `checks` use up its limit.
pub(crate) fn find_unsatisfiable(
    tx: &Transaction,
    checks: &[Check],
    mode: CountMode,
    at_ms: u64,
) -> io::Result<Option<u32>> {
    // Only checks of the same identifier compete for capacity.
    let cells: BTreeSet<_> = checks.iter().map(cell_key).collect();
    if cells.len() == checks.len() {
        return Ok(None);
    }
    let waits = simulate_checks(tx, checks, Cells::new(), mode, at_ms)?;
    Ok(waits.iter().find(|wait| !wait.is_closed).map(|wait| wait.position))
}

/// Extends the longest wait among the denied `decisions` to the time at which all `checks` are allowed, if no other
/// requests arrive.
pub(crate) fn extend_retry_time(
    tx: &Transaction,
    checks: &[Check],
    mode: CountMode,
    decisions: &mut [Decision],
) -> io::Result<()> {
    if checks.len() == 1 {
        return Ok(());
    }
    let mut cells = Cells::new();
    for check in checks {
        let mut counters = load_counters(tx, check)?;
        // A reservation can end at any moment.
        for stored in &mut counters.0 {
            stored.counter.release_reservations(None);
        }
        cells.insert(cell_key(check), counters);
    }
    let limit_decisions = decisions.iter_mut().map(|decision| &mut decision.limit_decision);
    let denied = limit_decisions.filter(|limit_decision| !limit_decision.allowed);
    let Some(longest) = denied.max_by_key(|limit_decision| limit_decision.retry_ms) else {
        return Ok(());
    };
    for trials in 0..2 * EXACT_TRIALS_MAX {
        if longest.retry_ms == LimitDecision::NEVER_MS {
            break;
        }
        // A client waits either for the exact time or for whole seconds.
        let mut at_ms = longest.retry_ms.max(tx.now_ms());
        let mut waits = simulate_checks(tx, checks, cells.clone(), mode, at_ms)?;
        if waits.is_empty() {
            at_ms = round_retry_ms(at_ms, tx.now_ms());
            waits = simulate_checks(tx, checks, cells.clone(), mode, at_ms)?;
        }
        let next_ms = waits.iter().map(|wait| wait.retry_ms).fold(at_ms, u64::max);
        // Waiting does not help checks that can never fit. The retry gets an error instead.
        if next_ms == at_ms || find_unsatisfiable(tx, checks, mode, at_ms)?.is_some() {
            break;
        }
        // After the exact trials, each trial at least doubles the wait.
        let min_step_ms = if trials < EXACT_TRIALS_MAX { 0 } else { at_ms - tx.now_ms() };
        longest.retry_ms = next_ms.max(at_ms.saturating_add(min_step_ms));
    }
    Ok(())
}

fn cell_key(check: &Check) -> (ObjectId, &str) {
    (check.object.id, &check.identifier)
}

/// Simulates the checks at `at_ms`, and returns those that would be denied, with their retry times. Returns an empty
/// list if any check is rejected.
fn simulate_checks<'a>(
    tx: &Transaction,
    checks: &'a [Check],
    mut cells: Cells<'a>,
    mode: CountMode,
    at_ms: u64,
) -> io::Result<Vec<Wait>> {
    let mut waits = Vec::new();
    for (position, check) in (0..).zip(checks) {
        let Ok(mut rule) = catch_rejection(Rule::for_check(tx, check, at_ms))? else {
            return Ok(Vec::new());
        };
        Rc::make_mut(&mut rule).retain_limits(&|limit| !limit.metered);
        let counters = cells.entry(cell_key(check)).or_default();
        keep_open_time_zones(tx, &mut rule, counters, check, checks, at_ms);
        let Ok(decided) = rule.decide(counters, &NO_ACCOUNT, &check.cost, mode, at_ms) else {
            return Ok(Vec::new());
        };
        let LimitDecision { allowed, limit, retry_ms, .. } = decided.decision.limit_decision;
        if allowed {
            continue;
        }
        waits.push(Wait { position, retry_ms, is_closed: limit == 0 });
        // Later checks must also wait for this check's cost. If the charge fails, the next simulation detects that.
        if limit > 0 {
            drop(rule.decide(counters, &NO_ACCOUNT, &check.cost, CountMode::Charged, at_ms));
        }
    }
    Ok(waits)
}
