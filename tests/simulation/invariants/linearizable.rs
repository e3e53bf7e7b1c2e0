//! Invariant: checks, resets, refunds and reads are linearizable (Herlihy and Wing, 1990).
//!
//! This file checks the counters, which are limiters that only count up. Every response reveals the counter's value, so
//! it suffices to verify that a later request never sees a lower value. Limiters that are also reset or refunded can
//! decrease, so `search.rs` checks them with a general linearizability search.

use std::collections::BTreeSet;

use crate::history::{Call, History, Request, Response};
use crate::workload::{self, COUNT_LIMIT};

/// # Errors
/// If no order of the requests explains the responses.
pub fn check_counters(history: &History) -> Result<(), String> {
    for key in 0..workload::COUNTERS {
        let mut known: Vec<(&Call, u64, bool)> = Vec::new();
        for call in &history.calls {
            match (&call.request, &call.response) {
                (Request::Count { key: counter }, Response::Decided(decision))
                    if *counter == key =>
                {
                    known.push((call, COUNT_LIMIT - decision.limit_decision.remaining, true));
                }
                (Request::ReadCount { key: counter }, Response::Count(count))
                    if *counter == key =>
                {
                    known.push((call, *count, false));
                }
                _ => {}
            }
        }
        check_monotonic(key, &known)?;
    }
    Ok(())
}

/// Checks that a counter never decreases: a request that starts after another has ended must see at least the same
/// count. If the later request is itself an increment, it must see a higher count.
fn check_monotonic(key: u64, calls: &[(&Call, u64, bool)]) -> Result<(), String> {
    let mut ended: Vec<(u64, u64, &Call)> = calls
        .iter()
        .filter_map(|(call, position, _)| Some((call.end_event?, *position, *call)))
        .collect();
    ended.sort_unstable_by_key(|(end_event, _, _)| *end_event);
    let (mut ended, mut highest) = (ended.into_iter().peekable(), None::<(u64, &Call)>);
    for (call, position, is_check) in calls {
        while let Some((_, position, earlier)) = ended.next_if(|(at, _, _)| *at < call.start_event)
        {
            if highest.is_none_or(|(highest, _)| position > highest) {
                highest = Some((position, earlier));
            }
        }
        let Some((before, earlier)) = highest else { continue };
        if *position < before + u64::from(*is_check) {
            return Err(format!(
                "counter {key}: a request at {position} began after one at {before} had ended: \
                 {earlier}; then {call}"
            ));
        }
    }
    Ok(())
}

/// Checks that an audit entry is always found once it has been acknowledged.
///
/// # Errors
/// If a read misses an acknowledged entry.
pub fn check_reads_of_entries(history: &History) -> Result<(), String> {
    // Clients look up only entries that were already acknowledged, so every lookup must find its entry.
    let acknowledged: BTreeSet<u64> = history.logged().iter().copied().collect();
    for call in &history.calls {
        let Request::ReadLog { number } = call.request else { continue };
        if call.response == Response::Found(false) && acknowledged.contains(&number) {
            return Err(format!("entry {number} was acknowledged, and then not found: {call}"));
        }
    }
    Ok(())
}
