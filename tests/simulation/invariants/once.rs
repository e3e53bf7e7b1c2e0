//! Invariant: an acknowledged command is applied exactly once and persists. A command with an unknown outcome is
//! applied at most once, and a rejected command never.

use std::collections::BTreeMap;

use crate::history::{Call, History, Request, Response};
use crate::workload::{self, COUNT_LIMIT};

/// Checks the final `counts` of all counters against the history.
///
/// # Errors
/// If a check was counted twice, or not at all.
pub fn check_counts(history: &History, counts: &[u64]) -> Result<(), String> {
    for (key, count) in (0..).zip(counts) {
        let calls: Vec<&Call> =
            history.calls.iter().filter(|call| call.request == Request::Count { key }).collect();
        let mut places = BTreeMap::new();
        for call in &calls {
            let Response::Decided(decision) = &call.response else { continue };
            let place = COUNT_LIMIT - decision.limit_decision.remaining;
            if let Some(other) = places.insert(place, call) {
                return Err(format!(
                    "counter {key}: place {place} was given twice: {other}; {call}"
                ));
            }
        }
        let acknowledged = places.len() as u64;
        let unknown = calls.iter().filter(|call| call.response == Response::Unknown).count() as u64;
        let last = places.last_key_value().map_or(0, |(place, _)| *place);
        if *count < last.max(acknowledged) {
            return Err(format!(
                "counter {key} has come to {count}, but {acknowledged} checks were acknowledged, \
                 the last as number {last}"
            ));
        }
        if *count > acknowledged + unknown {
            return Err(format!(
                "counter {key} has come to {count}, but only {acknowledged} checks were \
                 acknowledged and {unknown} are unknown: some were counted twice"
            ));
        }
    }
    Ok(())
}

/// Checks `entries`, the bodies of all of a node's entries from oldest to newest, against the history.
///
/// # Errors
/// If an entry is missing, duplicated, out of order, or was never sent.
pub fn check_entries(history: &History, node: u64, entries: &[bytes::Bytes]) -> Result<(), String> {
    let mut places = BTreeMap::new();
    for (place, body) in entries.iter().enumerate() {
        let number = workload::entry_number(body);
        let number = number.ok_or_else(|| format!("node {node}: an entry that nobody wrote"))?;
        if places.insert(number, place).is_some() {
            return Err(format!("node {node}: entry {number} is there twice"));
        }
    }
    let mut latest = Vec::new();
    for call in &history.calls {
        let Request::Log { number } = call.request else { continue };
        match (&call.response, places.remove(&number)) {
            (Response::Logged, Some(place)) => latest.push((call, place)),
            (Response::Logged, None) => {
                return Err(format!("node {node}: entry {number} was acknowledged and is missing"));
            }
            (Response::Unchanged(code), Some(_)) => {
                return Err(format!(
                    "node {node}: entry {number} is there, but was rejected: {code}"
                ));
            }
            _ => {}
        }
    }
    if let Some(number) = places.keys().next() {
        return Err(format!("node {node}: entry {number} was never asked for"));
    }
    check_order(node, &latest)
}

/// An entry that was sent after another was acknowledged must come after it.
fn check_order(node: u64, entries: &[(&Call, usize)]) -> Result<(), String> {
    let mut ended: Vec<(u64, usize)> =
        entries.iter().filter_map(|(call, place)| Some((call.end_event?, *place))).collect();
    ended.sort_unstable();
    let (mut ended, mut last) = (ended.into_iter().peekable(), None);
    for (call, place) in entries {
        while let Some((_, before)) = ended.next_if(|(end_event, _)| *end_event < call.start_event)
        {
            last = last.max(Some(before));
        }
        if last > Some(*place) {
            return Err(format!("node {node}: the entry of {call} stands before an earlier one"));
        }
    }
    Ok(())
}
