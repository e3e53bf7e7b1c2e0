//! Invariant: checks, resets, refunds and reads are linearizable (Herlihy and Wing, 1990).
//!
//! Every admitted check of a counter has a position of its own, and a read returns how many there were. So it is enough
//! that positions and counts never go back in real time. Limiters that are full, reset and refunded need the search in
//! `search.rs`.

use std::collections::BTreeSet;

use crate::history::{Ask, Call, History, Told};
use crate::workload::{self, COUNT_LIMIT};

/// # Errors
/// If no order of the requests explains the answers.
pub fn check_counters(history: &History) -> Result<(), String> {
    for key in 0..workload::COUNTERS {
        let mut known: Vec<(&Call, u64, bool)> = Vec::new();
        for call in &history.calls {
            match (&call.ask, &call.told) {
                (Ask::Count { key: of }, Told::Decided(decision)) if *of == key => {
                    known.push((call, COUNT_LIMIT - decision.limit_decision.remaining, true));
                }
                (Ask::ReadCount { key: of }, Told::Count(count)) if *of == key => {
                    known.push((call, *count, false));
                }
                _ => {}
            }
        }
        never_back(key, &known)?;
    }
    Ok(())
}

/// A request that begins after another has ended must not return a lower position, and a check a higher one.
fn never_back(key: u64, calls: &[(&Call, u64, bool)]) -> Result<(), String> {
    let mut ended: Vec<(u64, u64, &Call)> =
        calls.iter().filter_map(|(call, place, _)| Some((call.told_at?, *place, *call))).collect();
    ended.sort_unstable_by_key(|(told_at, _, _)| *told_at);
    let (mut ended, mut highest) = (ended.into_iter().peekable(), None::<(u64, &Call)>);
    for (call, place, is_check) in calls {
        while let Some((_, place, earlier)) = ended.next_if(|(at, _, _)| *at < call.asked_at) {
            if highest.is_none_or(|(highest, _)| place > highest) {
                highest = Some((place, earlier));
            }
        }
        let Some((before, earlier)) = highest else { continue };
        if *place < before + u64::from(*is_check) {
            return Err(format!(
                "counter {key}: a request at {place} began after one at {before} had ended: \
                 {earlier}; then {call}"
            ));
        }
    }
    Ok(())
}

/// Checks that every read finds the entries that were acknowledged before it began.
///
/// # Errors
/// If one does not.
pub fn check_reads_of_entries(history: &History) -> Result<(), String> {
    // Clients read only entries that were acknowledged before.
    let acknowledged: BTreeSet<u64> = history.logged().iter().copied().collect();
    for call in &history.calls {
        let Ask::ReadLog { number } = call.ask else { continue };
        if call.told == Told::Found(false) && acknowledged.contains(&number) {
            return Err(format!("entry {number} was acknowledged, and then not found: {call}"));
        }
    }
    Ok(())
}
