//! Erases the text of redacted entries from this node's files. Until all nodes have done that, a redaction is pending.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use common::codec;
use machine::{Table, keys, ledger};
use peer::RequestKind;
use query::Redaction;
use raft::Node;
use storage::{KeyRange, Meta};

use super::{Cosign, blocking, shards};

/// How often a node looks for new redactions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after a failure of the disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What this node has erased.
#[derive(Serialize, Deserialize)]
struct Erased {
    /// The state whose files these were. One that came from another node may still have the texts.
    state: u64,
    /// All redactions in the ledger before this sequence number.
    ledger: u64,
}

/// Runs for ever.
pub(super) async fn run(node: Node) {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(error) = erase(&node).await {
            tracing::warn!(%error, "redacted audit entries are not erased yet");
            // What was in the way has been waited for, and may be gone at any moment.
            if error.kind() != io::ErrorKind::WouldBlock {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn erase(node: &Node) -> io::Result<()> {
    let (state, erased) = (node.state().number(), erased(node)?);
    let (snapshot, shard) = match shards::read(node, &ledger::object(), ledger::NUMBER) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    let size = shard.next_sequence;
    if erased >= size {
        return Ok(());
    }
    let redactions = blocking(move || query::redactions(&*snapshot, erased)).await?;
    if !redactions.is_empty() {
        node.erase(ranges(&redactions)).await?;
        tracing::info!(entries = redactions.len(), "erased redacted audit entries");
    }
    node.store(Meta::Erased, &Erased { state, ledger: size }).await
}

/// Up to which event of the ledger this node has erased redacted entries.
pub(super) fn erased(node: &Node) -> io::Result<u64> {
    let erased: Option<Erased> = node.stored(Meta::Erased)?;
    let erased = erased.filter(|erased| erased.state == node.state().number());
    Ok(erased.map_or(0, |erased| erased.ledger))
}

/// The entries, and the indexes of their shards: nobody knows any more under which terms they were.
fn ranges(redactions: &[Redaction]) -> Vec<KeyRange> {
    let entries = redactions.iter().map(|Redaction { shard, index }| {
        (Table::Entry, keys::entry(*shard, *index), keys::entry(*shard, index + 1))
    });
    let shards: BTreeSet<u64> = redactions.iter().map(|redaction| redaction.shard).collect();
    let indexes = shards.into_iter().map(|shard| {
        let (from, to) = keys::entries(shard);
        (Table::Index, from, to)
    });
    entries.chain(indexes).collect()
}

impl Cosign {
    /// The nodes that still have the text of an entry whose redaction is event `ledger` of the ledger, or that do not
    /// answer.
    pub async fn not_erased(&self, ledger: u64) -> BTreeSet<u64> {
        let node = self.node();
        let ask = async |id: u64| {
            let erased = match id == node.id() {
                true => erased(node),
                false => match node.call(id, RequestKind::Erased, Vec::new()).await {
                    Ok(answer) => codec::decode(&answer),
                    Err(error) => Err(error),
                },
            };
            (!erased.is_ok_and(|erased| erased > ledger)).then_some(id)
        };
        let asked = futures_util::future::join_all(node.members().into_iter().map(ask)).await;
        asked.into_iter().flatten().collect()
    }
}
