//! Searches for an order of checks, resets and refunds of one limiter that explains their answers (Wing and Gong,
//! "Testing and verifying concurrent objects", 1993, with Lowe's memory of what was tried).
//!
//! A request with an unknown outcome may take effect at any time after its start, or never. Such requests of the same
//! kind are alike, so only the earliest of them is tried.

use std::collections::BTreeSet;

use crate::history::{Ask, Call, History, Told};
use crate::workload;

/// A search is given up after this many steps, and counted.
const STEPS_MAX: u64 = 300_000;

/// The state of a limiter: nothing, or the end of its window, if an answer had it, and the count.
type Cell = Option<(Option<u64>, u64)>;

/// A request that may have been carried out.
struct Step<'a> {
    call: &'a Call,
    told_at: u64,
}

/// Returns how many searches were given up.
///
/// # Errors
/// If there is no such order.
pub fn check(history: &History) -> Result<u64, String> {
    let mut given_up = 0;
    for key in 0..workload::CONTENDED {
        let of_key = [Ask::Contended { key }, Ask::Reset { key }, Ask::Refund { key }];
        let is_of_key = |call: &&Call| of_key.contains(&call.ask);
        let changes = |call: &&Call| !matches!(call.told, Told::Unchanged(_));
        let calls = history.calls.iter().filter(is_of_key).filter(changes);
        let steps: Vec<Step> =
            calls.map(|call| Step { call, told_at: call.told_at.unwrap_or(u64::MAX) }).collect();
        match search(&steps, workload::contended(key)) {
            Some(true) => {}
            Some(false) => {
                let all: Vec<String> = steps.iter().map(|step| step.call.to_string()).collect();
                return Err(format!(
                    "limiter {key} of {}: no order explains these answers:\n{}",
                    workload::contended(key),
                    all.join("\n")
                ));
            }
            None => given_up += 1,
        }
    }
    Ok(given_up)
}

/// Whether there is an order; `None` if the search was given up.
fn search(steps: &[Step], limit: u64) -> Option<bool> {
    // The requests that are left, and the state of the limiter.
    let start: (Vec<u32>, Cell) = ((0..u32::try_from(steps.len()).ok()?).collect(), None);
    let mut seen = BTreeSet::from([start.clone()]);
    let mut open = vec![start];
    let mut tried = 0;
    while let Some((left, cell)) = open.pop() {
        let of = |position: &u32| &steps[*position as usize];
        let first_end = left.iter().map(|position| of(position).told_at).min();
        if first_end.is_none_or(|end| end == u64::MAX) {
            return Some(true);
        }
        tried += 1;
        if tried > STEPS_MAX {
            return None;
        }
        let mut unknown: Vec<&Ask> = Vec::new();
        for (place, position) in left.iter().enumerate() {
            let step = of(position);
            if Some(step.call.asked_at) > first_end {
                break;
            }
            if step.told_at == u64::MAX {
                if unknown.contains(&&step.call.ask) {
                    continue;
                }
                unknown.push(&step.call.ask);
            }
            let Some(next) = execute(step.call, cell, limit) else { continue };
            let mut rest = left.clone();
            rest.remove(place);
            let next = (rest, next);
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    Some(false)
}

/// The state of the limiter after a request, if it explains the answer.
fn execute(call: &Call, cell: Cell, limit: u64) -> Option<Cell> {
    if matches!(call.ask, Ask::Reset { .. }) {
        return Some(None);
    }
    if matches!(call.ask, Ask::Refund { .. }) {
        return refund(call, cell);
    }
    let (end, count) = cell.unwrap_or((None, 0));
    let Told::Decided(decision) = &call.told else {
        // The outcome is unknown. A refusal would change nothing.
        return (count < limit).then_some(Some((end, count + 1)));
    };
    let decision = decision.limit_decision;
    let is_same = end.is_none_or(|end| end == decision.reset_ms);
    let is_right = match decision.allowed {
        true => count < limit && decision.remaining == limit - count - 1,
        false => count >= limit,
    };
    let after = if decision.allowed { count + 1 } else { count };
    (is_same && is_right).then_some(Some((Some(decision.reset_ms), after)))
}

/// The same for a refund: the window stays, and its count decreases.
fn refund(call: &Call, cell: Cell) -> Option<Cell> {
    let refunded = cell.map_or(0, |(_, count)| count.min(workload::REFUNDED));
    if matches!(call.told, Told::Refunded(told) if told != refunded) {
        return None;
    }
    Some(cell.map(|(end, count)| (end, count - refunded)))
}
