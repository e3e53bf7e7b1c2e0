//! Erases the text of redacted entries from this node's files. Until all nodes have done that, a redaction is pending.
//!
//! The machine decides when there is something to erase, and numbers these erasures: see [`tallykeep_machine::audit::redaction`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use tallykeep_machine::audit::{ledger, redaction};
use tallykeep_machine::{Table, keys};
use tallykeep_primitives::codec::Format;
use tallykeep_query::Redaction;
use tallykeep_raft::Node;
use tallykeep_storage::{EraseError, KeyRange, Meta};

use super::calls::ERASED;
use super::{Cosign, blocking, shards};

/// How often a node looks for new redactions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after a failure of the disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What this node has erased.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Erased {
    /// The state whose files these were. One that came from another node may still have the texts.
    state: u64,
    /// All redactions in the ledger before this sequence number.
    ledger: u64,
    /// The number of the last erasure.
    pub(super) erasure: u64,
}

tallykeep_primitives::records! { Erased = Format::new("the record of erasures"); }

/// Runs for ever.
pub(super) async fn run(node: Node) {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(error) = erase(&node).await {
            tracing::warn!(%error, "redacted audit entries are not erased yet");
            // What was in the way has been waited for, and may be gone at any moment.
            if matches!(error, EraseError::Io(_)) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn erase(node: &Node) -> Result<(), EraseError> {
    let (state, erased) = (node.state().number(), erased(node)?);
    // Before the ledger, which then has all redactions of this erasure.
    let erasure = redaction::newest_erasure(node.state())?;
    if erased.erasure >= erasure {
        return Ok(());
    }
    let (snapshot, shard) = shards::read(node, &ledger::object(), ledger::NUMBER)?;
    let redactions =
        blocking(move || tallykeep_query::redactions(&*snapshot, erased.ledger)).await?;
    node.erase(ranges(&redactions)).await?;
    tracing::info!(erasure, entries = redactions.len(), "erased redacted audit entries");
    Ok(node.store(Meta::Erased, &Erased { state, ledger: shard.next_sequence, erasure }).await?)
}

/// What this node has erased from the files that it has now.
pub(super) fn erased(node: &Node) -> io::Result<Erased> {
    let erased: Option<Erased> = node.stored(Meta::Erased)?;
    Ok(erased.filter(|erased| erased.state == node.state().number()).unwrap_or_default())
}

/// For each shard one range around its redacted entries, because each range is compacted by itself. And its whole index:
/// nobody knows any more under which terms the entries were.
fn ranges(redactions: &[Redaction]) -> Vec<KeyRange> {
    let mut spans = BTreeMap::new();
    for &Redaction { shard, index } in redactions {
        let (first, last) = spans.entry(shard).or_insert((index, index));
        (*first, *last) = (index.min(*first), index.max(*last));
    }
    let ranges = spans.into_iter().flat_map(|(shard, (first, last))| {
        let (from, to) = keys::entries(shard);
        let entries = (Table::Entry, keys::entry(shard, first), keys::entry(shard, last + 1));
        [entries, (Table::Index, from, to)]
    });
    ranges.collect()
}

impl Cosign {
    /// Whether this node's files may still contain the text of a redacted entry.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn is_erasure_pending(&self) -> io::Result<bool> {
        Ok(erased(self.node())?.erasure < redaction::newest_erasure(self.node().state())?)
    }

    /// The nodes that have not done the erasure with this number, or that do not answer.
    pub async fn not_erased(&self, erasure: u64) -> BTreeSet<u64> {
        let node = self.node();
        let ask = async |id: u64| {
            let erased = match id == node.id() {
                true => erased(node).map(|erased| erased.erasure).ok(),
                false => node.call(id, ERASED, &()).await.ok(),
            };
            erased.is_none_or(|erased| erased < erasure).then_some(id)
        };
        let asked = futures_util::future::join_all(node.members().into_iter().map(ask)).await;
        asked.into_iter().flatten().collect()
    }
}
