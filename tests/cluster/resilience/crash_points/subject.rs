//! The nodes that are tested at points, and the checks after each of them.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use super::point::Point;

const SIGKILL: i32 = 9;

/// Nodes, one of which ends at each point.
pub trait Subject {
    /// Ends a node at a point, starts it again and checks it. Returns whether the point was reached. If it was not, the
    /// node was stopped instead, and is checked all the same.
    async fn check(&mut self, point: &Point) -> bool;
}

/// Whether a node was killed at its point, and not stopped.
pub fn is_killed(status: ExitStatus) -> bool {
    let is_killed = status.signal() == Some(SIGKILL);
    assert!(is_killed || status.code() == Some(0), "the node ended with {status}");
    is_killed
}

/// Asserts that a node's log reports neither an error nor corruption.
pub fn is_well(log: &str) {
    let words = [" ERROR ", "panicked", "corrupt"];
    let bad = log.lines().find(|line| words.iter().any(|word| line.contains(word)));
    assert!(bad.is_none(), "the node told of an error: {bad:?}");
}
