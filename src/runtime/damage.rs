//! The one place to which everything reports that this node's data cannot be trusted.
//!
//! `raft/recovery/corruption.rs` says what follows from a report.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;

use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::finding::Finding;

/// The first finding about one node's data. It is never taken back. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Damage {
    first: Arc<watch::Sender<Option<Finding>>>,
}

impl Damage {
    /// Reports a finding. From now on the node answers no client, and sends no snapshot.
    pub fn report(&self, finding: Finding) {
        self.first.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(finding);
            is_first
        });
    }

    /// Reports `error` if it is a [`Corruption`], and returns it. All other errors are only returned.
    pub fn note(&self, error: io::Error) -> io::Error {
        if let Some(corruption) = Corruption::of(&error) {
            self.report(corruption.into());
        }
        error
    }

    /// The first finding, if there is any.
    pub fn finding(&self) -> Option<Finding> {
        self.first.borrow().clone()
    }

    /// Returns the first finding, once there is one.
    pub async fn found(&self) -> Finding {
        let mut first = self.first.subscribe();
        let found = first.wait_for(Option::is_some).await.map(|found| found.clone());
        found.ok().flatten().expect("the sender is alive, and the finding is set")
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::codec::{Format, encode_as};

    use super::*;

    #[test]
    fn only_corruption_is_reported() {
        let (damage, format) = (Damage::default(), Format::<u64>::new("a number"));
        let truncated = &format.encode(&u64::MAX)[..3];
        for unrelated in [
            io::Error::new(io::ErrorKind::InvalidData, "invalid certificate"),
            io::read_to_string(&[0xff_u8][..]).unwrap_err(),
            // A peer's message.
            format.decode(truncated).unwrap_err(),
            // A row of a newer build.
            format.decode_stored(&encode_as(2, &7u64)).unwrap_err(),
        ] {
            assert_eq!(damage.note(unrelated).kind(), io::ErrorKind::InvalidData);
            assert_eq!(damage.finding(), None);
        }
        damage.note(format.decode_stored(truncated).unwrap_err());
        assert!(matches!(damage.finding(), Some(Finding::Damaged(_))));
    }
}
