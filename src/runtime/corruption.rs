//! Collects all reports that this node's data is corrupt or has diverged.
//!
//! `raft/recovery/corruption.rs` describes how the node reacts to a report.

use std::io;
use std::sync::Arc;

use tokio::sync::SetOnce;

use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::integrity::IntegrityFault;

/// Records the first report that a node's data is corrupt or has diverged from its peers. The record is never cleared,
/// and is shared by all clones.
#[derive(Clone, Debug, Default)]
pub struct CorruptionMonitor {
    first: Arc<SetOnce<IntegrityFault>>,
}

impl CorruptionMonitor {
    /// Reports corrupt or diverged data. From then on, the node serves no clients and sends no snapshots.
    pub fn report(&self, fault: IntegrityFault) {
        let _ = self.first.set(fault);
    }

    /// Reports `error` if it is a [`Corruption`]. Always returns `error` unchanged.
    pub fn report_if_corrupt(&self, error: io::Error) -> io::Error {
        if let Some(corruption) = Corruption::from_io(&error) {
            self.report(corruption.into());
        }
        error
    }

    /// Returns the first corruption or divergence that was reported, if any.
    pub fn fault(&self) -> Option<IntegrityFault> {
        self.first.get().cloned()
    }

    /// Waits until corruption or divergence is reported, and returns the first report.
    pub async fn wait_for_fault(&self) -> IntegrityFault {
        self.first.wait().await.clone()
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::codec::{Format, encode_versioned};

    use super::*;

    #[test]
    fn only_invalid_stored_data_is_reported_as_corruption() {
        let monitor = CorruptionMonitor::default();
        let format = Format::<u64>::new("a number");
        let truncated = &format.encode(&u64::MAX)[..3];
        for unrelated in [
            io::Error::new(io::ErrorKind::InvalidData, "invalid certificate"),
            io::read_to_string(&[0xff_u8][..]).unwrap_err(),
            // A truncated message from a peer does not indicate local corruption.
            format.decode(truncated).unwrap_err(),
            // A message from a newer build has an unknown version, but is not corrupt.
            format.decode(&encode_versioned(2, &7u64)).unwrap_err(),
        ] {
            assert_eq!(monitor.report_if_corrupt(unrelated).kind(), io::ErrorKind::InvalidData);
            assert_eq!(monitor.fault(), None);
        }
        monitor.report_if_corrupt(format.decode_stored(truncated).unwrap_err());
        assert!(matches!(monitor.fault(), Some(IntegrityFault::Corrupt(_))));
    }
}
