//! When checks that are counted together, and were refused, are admitted.
//!
//! Their longest wait is not enough: checks of one identifier take room from each other, and an exception can end
//! meanwhile. So they are tried on copies of their counters, at each time that a refusal names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::rule::retry_at_ms;
use super::{Count, Counter, Counters, Place, Rule};
use crate::Transaction;
use crate::command::Check;
use crate::object::ObjectId;
use crate::outcome::Decision;
use crate::table::View;

/// Two trials are enough, and one or two more for each exception that ends meanwhile. But one bucket under two rates may
/// need any number. So after this many, each of as many more doubles the wait.
const EXACT_TRIALS_MAX: usize = 24;

/// Counters by limiter and identifier.
type Cells<'a> = BTreeMap<(ObjectId, &'a str), Counters>;

/// A check that is refused for a while.
struct Wait {
    position: u32,
    retry_ms: u64,
    is_blocked: bool,
}

/// The position of a check for which the earlier ones leave no room at `at_ms`, even if nothing else is counted.
pub(crate) fn never_fits(
    view: &dyn View,
    checks: &[Check],
    count: Count,
    at_ms: u64,
) -> io::Result<Option<u32>> {
    if checks.iter().map(cell).collect::<BTreeSet<_>>().len() == checks.len() {
        return Ok(None);
    }
    let waits = trial(view, checks, Cells::new(), count, at_ms)?;
    Ok(waits.iter().find(|wait| !wait.is_blocked).map(|wait| wait.position))
}

/// Lets the longest wait of the refused `decisions` last until all `checks` are admitted, if no others come.
pub(crate) fn wait_for_all(
    tx: &Transaction,
    checks: &[Check],
    count: Count,
    decisions: &mut [Decision],
) -> io::Result<()> {
    if checks.len() == 1 {
        return Ok(());
    }
    let mut cells = Cells::new();
    for check in checks {
        let mut counters = Place::read(tx, &check.object, &check.identifier)?.cell.counters;
        // Nobody waits for these: a request can end at any moment.
        counters.0.retain(|tally| !matches!(tally.counter, Counter::Concurrency(_)));
        cells.insert(cell(check), counters);
    }
    let limit_decisions = decisions.iter_mut().map(|decision| &mut decision.limit_decision);
    let refused = limit_decisions.filter(|limit_decision| !limit_decision.allowed);
    let Some(longest) = refused.max_by_key(|limit_decision| limit_decision.retry_ms) else {
        return Ok(());
    };
    for trials in 0..2 * EXACT_TRIALS_MAX {
        let at_ms = retry_at_ms(longest.retry_ms, tx.now_ms());
        let waits = trial(&tx.rows, checks, cells.clone(), count, at_ms)?;
        let next_ms = waits.iter().map(|wait| wait.retry_ms).fold(at_ms, u64::max);
        // Waiting does not help what can never fit. It gets its error then.
        if next_ms == at_ms || never_fits(&tx.rows, checks, count, at_ms)?.is_some() {
            break;
        }
        let least_ms = if trials < EXACT_TRIALS_MAX { 0 } else { at_ms - tx.now_ms() };
        longest.retry_ms = next_ms.max(at_ms.saturating_add(least_ms));
    }
    Ok(())
}

fn cell(check: &Check) -> (ObjectId, &str) {
    (check.object.id, &check.identifier)
}

/// The checks that have to wait at `at_ms`; none if they get an error. Waiting for a limit of 0 is of no use.
fn trial<'a>(
    view: &dyn View,
    checks: &'a [Check],
    mut cells: Cells<'a>,
    count: Count,
    at_ms: u64,
) -> io::Result<Vec<Wait>> {
    let mut waits = Vec::new();
    for (position, check) in (0..).zip(checks) {
        let Some(rule) = Rule::read(view, check, at_ms)? else { return Ok(Vec::new()) };
        let counters = cells.entry(cell(check)).or_default();
        let Ok(decided) = rule.decide(counters, &check.cost, count, at_ms) else {
            return Ok(Vec::new());
        };
        let (limit_decision, is_blocked) = (decided.decision.limit_decision, rule.is_blocked());
        if limit_decision.allowed || (limit_decision.limit == 0 && !is_blocked) {
            continue;
        }
        waits.push(Wait { position, retry_ms: limit_decision.retry_ms, is_blocked });
        // The later checks wait for its cost too. If it cannot be counted, the next trial finds that.
        if !is_blocked {
            drop(rule.decide(counters, &check.cost, Count::Charged, at_ms));
        }
    }
    Ok(waits)
}
