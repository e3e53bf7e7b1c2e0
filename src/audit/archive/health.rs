//! What the leader knows about the archive's problems.

use std::collections::BTreeSet;
use std::io;

use tokio::time::Instant;

/// Number of messages about files at which a list of them is full.
pub const ERRORS_MAX: usize = 1000;

/// What the leader knows about the archive's problems. It is empty on other nodes.
#[derive(Clone, Default)]
pub struct Health {
    /// The last error while the archive keeps failing: from the second failure until a complete sweep succeeds. A single
    /// failure is normal when a cluster starts.
    pub failure: Option<Failure>,
    /// The corrupt or cold files that may contain redacted texts, as of the last complete attempt to erase them.
    pub unerased: Option<Failure>,
    /// The directories of the incarnations that have taken over from this one, although it is running.
    pub takeovers: BTreeSet<String>,
    /// A message about each file of a ledger that is unsigned, corrupt or wrongly named.
    pub(super) ignored_ledgers: Vec<String>,
    /// The errors since the archiver last began at the first redaction that is not erased.
    pub(super) erase_errors: Vec<String>,
    /// A message about each corrupt or cold file that the archiver has skipped in the same period.
    pub(super) corrupt_files: Vec<String>,
    /// Whether the archiver has had no error since it started its latest sweep over all logs.
    pub(super) is_sweep_clean: bool,
    /// Whether a pass has failed since the last complete sweep without errors.
    has_failed: bool,
}

/// The result of a pass of the archiver that has failed.
#[derive(Clone)]
pub struct Failure {
    /// At least one message. Those about files that cannot be erased come first.
    pub errors: Vec<String>,
    /// The archiver has tried to erase all redactions from before this time. `None` while it has a backlog.
    pub attempted: Option<Instant>,
}

impl Health {
    /// Returns a message about each file that the archiver ignores, because it is unsigned, corrupt, cold or wrongly named.
    pub fn ignored(&self) -> BTreeSet<String> {
        let corrupt = self.unerased.iter().flat_map(|it| &it.errors);
        self.ignored_ledgers.iter().chain(corrupt).take(ERRORS_MAX).cloned().collect()
    }

    /// Records a failed pass. See [`Failure::attempted`].
    pub(super) fn record_failure(&mut self, error: &io::Error, attempted: Option<Instant>) {
        let errors = self.erase_errors.iter().cloned().chain([error.to_string()]).collect();
        self.failure = self.has_failed.then_some(Failure { errors, attempted });
        self.has_failed = true;
    }

    /// Ends the failure if the sweep that has just been completed had no error.
    pub(super) fn record_complete_sweep(&mut self) {
        if self.is_sweep_clean {
            self.failure = None;
            self.has_failed = false;
        }
    }

    /// Forgets what is known about files, because a new archiver reads them again. A failure lasts until it succeeds.
    pub(super) fn forget_files(&mut self) {
        *self =
            Self { failure: self.failure.take(), has_failed: self.has_failed, ..Self::default() };
    }
}
