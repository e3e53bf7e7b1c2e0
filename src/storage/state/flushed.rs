//! How far the state is flushed, and so how far the log may be purged.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A shared marker of the last log entry whose effects are flushed to disk. The state advances it, and the log checks
/// it before a purge.
///
/// The state has no write-ahead log. After a crash, the entries since its last flush are replayed from the log. So
/// `check_purge` enforces one rule: **an entry leaves the log only after its effects are on disk.**
#[derive(Clone, Debug, Default)]
pub struct Flushed {
    /// The first index whose effects are not on disk; 0 if nothing is on disk.
    next: Arc<AtomicU64>,
}

impl Flushed {
    /// Whether the effects of entry `index`, and of all before it, are on disk.
    pub fn includes_index(&self, index: u64) -> bool {
        index < self.next.load(Ordering::Acquire)
    }

    /// Records that the effects of all entries up to and including `index` are on disk. An index below the recorded one
    /// changes nothing.
    pub fn advance_to(&self, index: u64) {
        self.next.fetch_max(index.saturating_add(1), Ordering::AcqRel);
    }

    /// Returns the index of the first entry whose effects are not on disk.
    pub(crate) fn first_unflushed(&self) -> u64 {
        self.next.load(Ordering::Acquire)
    }

    /// Checks that the log may purge all entries up to and including `index`.
    ///
    /// # Errors
    /// `InvalidInput` if the state on disk lacks the effects of one of them: flush the state first.
    pub(crate) fn check_purge(&self, index: u64) -> io::Result<()> {
        if self.includes_index(index) {
            return Ok(());
        }
        let next = self.first_unflushed();
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "cannot purge the log up to entry {index}: entry {next} is not flushed to the state yet"
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_log_can_be_purged_only_up_to_the_index_that_the_state_store_has_flushed() {
        let flushed = Flushed::default();
        assert!(flushed.check_purge(0).is_err());
        flushed.clone().advance_to(7);
        flushed.advance_to(3);
        assert!(flushed.check_purge(0).is_ok());
        assert!(flushed.check_purge(7).is_ok());
        let error = flushed.check_purge(8).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        assert!(error.to_string().contains("entry 8 is not flushed"), "{error}");
    }
}
