//! A linearizability checker. It takes one limiter's checks, resets and refunds, and searches for a sequential order
//! that explains their responses. The algorithm is from Wing and Gong, "Testing and verifying concurrent objects"
//! (1993), with Lowe's memoization.
//!
//! A request with an unknown outcome may take effect at any time after its start, or never. If several identical
//! requests have unknown outcomes, it does not matter which takes effect first, so the search tries only the earliest.

use std::collections::BTreeSet;

use crate::history::{Call, History, Request, Response};
use crate::workload;

/// A search is abandoned after visiting this many states. An abandoned search does not fail the test.
const STEPS_MAX: u64 = 300_000;

/// A limiter's current window as (end time, count), or `None` if no window is open. The inner `Option` is `None` until
/// a response reveals the end time.
type Cell = Option<(Option<u64>, u64)>;

/// A request that may have been applied.
struct Step<'a> {
    call: &'a Call,
    end_event: u64,
}

/// Searches for a valid order for each contended limiter. Returns the number of abandoned searches.
///
/// # Errors
/// If no order of a limiter's requests explains the responses.
pub fn check(history: &History) -> Result<u64, String> {
    let mut abandoned = 0;
    for key in 0..workload::CONTENDED_LIMITERS {
        let of_key = [Request::Contended { key }, Request::Reset { key }, Request::Refund { key }];
        let is_of_key = |call: &&Call| of_key.contains(&call.request);
        let changes = |call: &&Call| !matches!(call.response, Response::Unchanged(_));
        let calls = history.calls.iter().filter(is_of_key).filter(changes);
        let steps: Vec<Step> = calls
            .map(|call| Step { call, end_event: call.end_event.unwrap_or(u64::MAX) })
            .collect();
        match search(&steps, workload::contended_limit(key)) {
            Some(true) => {}
            Some(false) => {
                let all: Vec<String> = steps.iter().map(|step| step.call.to_string()).collect();
                return Err(format!(
                    "limiter {key} of {}: no order explains these responses:\n{}",
                    workload::contended_limit(key),
                    all.join("\n")
                ));
            }
            None => abandoned += 1,
        }
    }
    Ok(abandoned)
}

/// Returns whether a valid order exists, or `None` if the search was abandoned.
fn search(steps: &[Step], limit: u64) -> Option<bool> {
    // Each search state is a pair: (requests that remain to be ordered, limiter state).
    let start: (Vec<u32>, Cell) = ((0..u32::try_from(steps.len()).ok()?).collect(), None);
    let mut seen = BTreeSet::from([start.clone()]);
    let mut open = vec![start];
    let mut tried = 0;
    while let Some((remaining_steps, cell)) = open.pop() {
        let step_at = |position: &u32| &steps[*position as usize];
        let first_end = remaining_steps.iter().map(|position| step_at(position).end_event).min();
        if first_end.is_none_or(|end| end == u64::MAX) {
            return Some(true);
        }
        tried += 1;
        if tried > STEPS_MAX {
            return None;
        }
        let mut unknown: Vec<&Request> = Vec::new();
        for (index, position) in remaining_steps.iter().enumerate() {
            let step = step_at(position);
            if Some(step.call.start_event) > first_end {
                break;
            }
            if step.end_event == u64::MAX {
                if unknown.contains(&&step.call.request) {
                    continue;
                }
                unknown.push(&step.call.request);
            }
            let Some(next) = execute(step.call, cell, limit) else { continue };
            let mut rest = remaining_steps.clone();
            rest.remove(index);
            let next = (rest, next);
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    Some(false)
}

/// Returns the limiter's state after a request, or `None` if the response is impossible in the state `cell`.
fn execute(call: &Call, cell: Cell, limit: u64) -> Option<Cell> {
    if matches!(call.request, Request::Reset { .. }) {
        return Some(None);
    }
    if matches!(call.request, Request::Refund { .. }) {
        return refund(call, cell);
    }
    let (end, count) = cell.unwrap_or((None, 0));
    let Response::Decided(decision) = &call.response else {
        // The outcome is unknown. Try only the case that the check was admitted, because a denial would change nothing.
        return (count < limit).then_some(Some((end, count + 1)));
    };
    let decision = decision.limit_decision;
    let is_same_window = end.is_none_or(|end| end == decision.reset_ms);
    let is_consistent = match decision.allowed {
        true => count < limit && decision.remaining == limit - count - 1,
        false => count >= limit,
    };
    let after = if decision.allowed { count + 1 } else { count };
    (is_same_window && is_consistent).then_some(Some((Some(decision.reset_ms), after)))
}

/// Returns the limiter's state after a refund, or `None` if the response is impossible. A refund lowers the count, but
/// does not change the window's end time.
fn refund(call: &Call, cell: Cell) -> Option<Cell> {
    let refunded = cell.map_or(0, |(_, count)| count.min(workload::REFUND_AMOUNT));
    if matches!(call.response, Response::Refunded(amount) if amount != refunded) {
        return None;
    }
    Some(cell.map(|(end, count)| (end, count - refunded)))
}
