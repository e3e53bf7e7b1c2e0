//! The interface and the shared assertions of the crash scenarios.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use super::point::Point;

const SIGKILL: i32 = 9;

/// A cluster in which one node can be crashed repeatedly.
pub trait Subject {
    /// Crashes a node at `point`, restarts it, and verifies its state. Returns whether the node
    /// crashed. A node that never reaches `point` exits normally, and is verified in the same way.
    async fn check(&mut self, point: &Point) -> bool;
}

/// Returns true if the process was killed, and false if it exited successfully. Panics on any other status.
pub fn was_killed(status: ExitStatus) -> bool {
    let was_killed = status.signal() == Some(SIGKILL);
    assert!(was_killed || status.code() == Some(0), "the node exited with {status}");
    was_killed
}

/// Asserts that a node's log reports neither an error nor corruption.
pub fn assert_no_errors(log: &str) {
    let markers = [" ERROR ", "panicked", "corrupt"];
    let error = log.lines().find(|line| markers.iter().any(|word| line.contains(word)));
    assert!(error.is_none(), "the node logged an error: {error:?}");
}
