//! The one place to which everything reports that this node's data cannot be trusted.
//!
//! `raft/damage.rs` says what follows from a report.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;

use tallykeep_types::finding::Finding;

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

    /// Reports the finding in `error`, if it has one, and returns `error`.
    pub fn note(&self, error: io::Error) -> io::Error {
        if let Some(finding) = Finding::of(&error) {
            self.report(finding.clone());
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
