//! Invariant: a limiter never admits more than its limit in a window, and denies checks only after the limit is
//! reached.
//!
//! Responses are grouped into windows by their reset time. A limiter's windows must not overlap, because clients never
//! reset the limiters that this file checks.

use std::collections::BTreeMap;

use tallykeep_machine::{Decision, LimitDecision};

use crate::history::{History, Request, Response};
use crate::workload;

/// The decisions in one window.
#[derive(Default)]
struct Window {
    admitted: Vec<u64>,
    denied: u64,
}

/// # Errors
/// If a limiter admitted more than its limit, or denied a check before the limit was reached.
pub fn check(history: &History) -> Result<(), String> {
    for key in 0..workload::LIMITERS {
        let (limit, window_ms) = workload::limit_and_window(key);
        let calls = history.calls.iter().filter(|call| call.request == Request::Limited { key });
        let (mut windows, mut unknown) = (BTreeMap::<u64, Window>::new(), 0);
        for call in calls {
            match &call.response {
                Response::Decided(decision) => record_decision(&mut windows, decision, window_ms)?,
                Response::Unknown => unknown += 1,
                _ => {}
            }
        }
        let mut previous_end_ms = 0;
        for (end_ms, mut window) in windows {
            let is_after = end_ms.saturating_sub(window_ms) >= previous_end_ms;
            if !is_after {
                return Err(format!(
                    "limiter {key}: a window that ends at {end_ms} overlaps another"
                ));
            }
            previous_end_ms = end_ms;
            window.admitted.sort_unstable();
            let admitted = window.admitted.len() as u64;
            let has_duplicate = window.admitted.windows(2).any(|pair| pair[0] == pair[1]);
            if has_duplicate || admitted > limit {
                return Err(format!(
                    "limiter {key} of {limit}: admitted {admitted} in the window that ends at \
                     {end_ms}, with {:?} remaining",
                    window.admitted
                ));
            }
            if window.denied > 0 && admitted + unknown < limit {
                return Err(format!(
                    "limiter {key} of {limit}: denied after {admitted} in the window that ends at \
                     {end_ms}"
                ));
            }
        }
    }
    Ok(())
}

fn record_decision(
    windows: &mut BTreeMap<u64, Window>,
    decision: &Decision,
    window_ms: u64,
) -> Result<(), String> {
    let now_ms = decision.now_ms;
    let LimitDecision { allowed, remaining, reset_ms, .. } = decision.limit_decision;
    let window = windows.entry(reset_ms).or_default();
    if !allowed {
        window.denied += 1;
        return Ok(());
    }
    window.admitted.push(remaining);
    if now_ms < reset_ms.saturating_sub(window_ms) || now_ms >= reset_ms {
        return Err(format!("admitted at {now_ms} in a window that ends at {reset_ms}"));
    }
    Ok(())
}
