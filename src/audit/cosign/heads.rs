//! Has the ledger record the heads of the logs that have changed. See [`tallykeep_machine::audit::head`].

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::audit::head::{self, Recorded};
use tallykeep_machine::{ObjectRef, Operation, Outcome, Shard};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_raft::Leadership;
use tallykeep_runtime::deadline;

use super::Cosign;

/// How often the leader looks for logs that have waited long enough.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// While this node leads, records the head of each log `interval_ms` after its first change. Runs for ever.
pub(super) async fn run(cosign: Cosign, interval_ms: u64) {
    loop {
        match record_due(&cosign, interval_ms).await {
            // One command records a limited number.
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "cannot record the heads of the audit logs yet"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether any were due.
async fn record_due(cosign: &Cosign, interval_ms: u64) -> Result<bool> {
    let node = cosign.node();
    let until_ms = node.steady_ms().saturating_sub(interval_ms);
    let is_due = matches!(node.leadership(), Leadership::Local { .. })
        && head::is_due(node.state(), until_ms).map_err(Error::unreadable)?;
    if is_due {
        cosign.inner.proposer.execute(None, Operation::RecordHeads { until_ms }).await?;
    }
    Ok(is_due)
}

impl Cosign {
    /// Has the ledger record all entries that were acknowledged before this call, and waits until this node has that.
    pub(super) async fn record_pending(&self) -> Result<()> {
        let node = self.node();
        node.reads().barrier(deadline::current()).await?;
        // Not later changes, or a busy cluster would keep this from ending.
        let until_ms = node.steady_ms();
        while head::is_due(node.state(), until_ms).map_err(Error::unreadable)? {
            self.inner.proposer.execute(None, Operation::RecordHeads { until_ms }).await?;
            node.reads().barrier(deadline::current()).await?;
        }
        Ok(())
    }

    /// A head in the ledger that has everything that had happened to `shard` when it was read. It is recorded now if there
    /// is none. `None` if the shard has expired since.
    pub(super) async fn recorded(
        &self,
        object: &ObjectRef,
        shard: &Shard,
    ) -> Result<Option<Recorded>> {
        if shard.unrecorded.is_none() {
            let head = head::first_with(self.node().state(), shard.number, shard.next_sequence);
            return head.map_err(Error::unreadable);
        }
        let record = Operation::RecordHead(object.clone());
        Ok(match self.inner.proposer.execute(None, record).await?.outcome {
            Outcome::Recorded { shard: number, head } if number == shard.number => Some(head),
            _ => None,
        })
    }
}
