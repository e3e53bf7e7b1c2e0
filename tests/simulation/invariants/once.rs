//! Invariant: an acknowledged command is applied exactly once and persists. A command with an unknown outcome is
//! applied at most once, and a rejected command is never applied.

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
        let mut positions = BTreeMap::new();
        for call in &calls {
            let Response::Decided(decision) = &call.response else { continue };
            let position = COUNT_LIMIT - decision.limit_decision.remaining;
            if let Some(other) = positions.insert(position, call) {
                return Err(format!(
                    "counter {key}: position {position} was assigned twice: {other}; {call}"
                ));
            }
        }
        let acknowledged = positions.len() as u64;
        let unknown = calls.iter().filter(|call| call.response == Response::Unknown).count() as u64;
        let last = positions.last_key_value().map_or(0, |(position, _)| *position);
        if *count < last.max(acknowledged) {
            return Err(format!(
                "counter {key} is {count}, but {acknowledged} checks were acknowledged, \
                 the last as number {last}"
            ));
        }
        if *count > acknowledged + unknown {
            return Err(format!(
                "counter {key} is {count}, but only {acknowledged} checks were \
                 acknowledged and {unknown} are unknown: some were counted twice"
            ));
        }
    }
    Ok(())
}

/// Checks a node's audit entries against the history. `entries` must hold the body of every entry, oldest first.
///
/// # Errors
/// If an entry is missing, duplicated, out of order, or was never sent.
pub fn check_entries(history: &History, node: u64, entries: &[bytes::Bytes]) -> Result<(), String> {
    let mut positions = BTreeMap::new();
    for (position, body) in entries.iter().enumerate() {
        let number = workload::entry_number(body);
        let number =
            number.ok_or_else(|| format!("node {node}: found an entry that no client sent"))?;
        if positions.insert(number, position).is_some() {
            return Err(format!("node {node}: entry {number} is stored twice"));
        }
    }
    let mut latest = Vec::new();
    for call in &history.calls {
        let Request::Log { number } = call.request else { continue };
        match (&call.response, positions.remove(&number)) {
            (Response::Logged, Some(position)) => latest.push((call, position)),
            (Response::Logged, None) => {
                return Err(format!("node {node}: entry {number} was acknowledged and is missing"));
            }
            (Response::Unchanged(code), Some(_)) => {
                return Err(format!(
                    "node {node}: entry {number} is stored, but was rejected: {code}"
                ));
            }
            _ => {}
        }
    }
    if let Some(number) = positions.keys().next() {
        return Err(format!("node {node}: entry {number} was never sent"));
    }
    check_order(node, &latest)
}

/// Checks the order of the stored audit entries: if entry A was acknowledged before entry B was sent, A must be stored
/// before B.
fn check_order(node: u64, entries: &[(&Call, usize)]) -> Result<(), String> {
    let mut ended: Vec<(u64, usize)> =
        entries.iter().filter_map(|(call, position)| Some((call.end_event?, *position))).collect();
    ended.sort_unstable();
    let (mut ended, mut last) = (ended.into_iter().peekable(), None);
    for (call, position) in entries {
        while let Some((_, before)) = ended.next_if(|(end_event, _)| *end_event < call.start_event)
        {
            last = last.max(Some(before));
        }
        if last > Some(*position) {
            return Err(format!(
                "node {node}: the entry of {call} is stored before an earlier one"
            ));
        }
    }
    Ok(())
}
