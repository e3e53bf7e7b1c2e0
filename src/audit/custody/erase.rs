//! Erases the texts of redacted entries from this node's files. A redaction is pending until all nodes have erased
//! them.
//!
//! The machine decides when there is something to erase, and numbers these erasures: see [`tallykeep_machine::audit::redaction`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use tallykeep_machine::audit::{denials, ledger, redaction, store};
use tallykeep_machine::{Table, keys};
use tallykeep_primitives::codec::Format;
use tallykeep_query::Redaction;
use tallykeep_raft::Node;
use tallykeep_storage::{EraseError, KeyRange, Meta};

use super::calls::ERASED;
use super::{Custodian, blocking, shards};

/// How often a node checks for new redactions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after a disk error, or with too little space.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The number of attempts to erase after which a waiting redaction gives up.
const AWAITED_ATTEMPTS_MAX: usize = 6;

/// This node's progress in erasing redacted texts.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ErasureProgress {
    /// The generation of the database whose files were erased. A newer generation, installed from another node's
    /// snapshot, may still contain the redacted texts.
    state: u64,
    /// All redactions before this sequence number of the ledger are erased.
    ledger: u64,
    /// The sequence number of the last erasure that this node has completed.
    pub(super) erasure: u64,
}

tallykeep_primitives::records! { ErasureProgress = Format::new("the record of erasures"); }

/// An erasure that this node has begun. A later attempt continues it, so that no file is rewritten again.
struct Job {
    /// The key ranges that are not erased yet.
    ranges: Vec<KeyRange>,
    entries: usize,
    /// The progress to record at the end.
    done: ErasureProgress,
}

/// Erases the texts of newly redacted entries. Never returns.
pub(super) async fn run(custodian: Custodian) {
    let mut job = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let erased = erase_redacted(custodian.node(), &mut job).await;
        custodian.inner.erasure_error.send_replace(erased.as_ref().err().map(ToString::to_string));
        if let Err(error) = erased {
            tracing::warn!(%error, "redacted audit entries are not erased yet");
            // A wait has already timed out, and the obstacle may disappear at any moment.
            if !matches!(error, EraseError::Busy(_)) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Records which erasure each standby has completed, so that an absent standby is reported only if a redaction waits
/// for it. Never returns.
pub(super) async fn track_standbys(custodian: Custodian) {
    loop {
        sleep(POLL_INTERVAL).await;
        // The status report shows an error of the state.
        for id in custodian.standbys_pending_erasure().unwrap_or_default() {
            if let Ok(erasure) = custodian.node().call(id, ERASED, &()).await {
                custodian.inner.standby_erasures.lock().insert(id, erasure);
            }
        }
    }
}

async fn erase_redacted(node: &Node, begun: &mut Option<Job>) -> Result<(), EraseError> {
    if begun.as_ref().is_none_or(|job| job.done.state != node.state().generation()) {
        *begun = plan_job(node).await?;
    }
    let Some(Job { ranges, entries, done }) = begun else { return Ok(()) };
    node.erase(ranges).await?;
    tracing::info!(erasure = done.erasure, entries, "erased redacted audit entries");
    node.write_local(Meta::Erased, done).await?;
    *begun = None;
    Ok(())
}

/// Returns the erasure of everything that is redacted by now, or `None` if that is erased already.
async fn plan_job(node: &Node) -> io::Result<Option<Job>> {
    let state = node.state().generation();
    let erased = load_progress(node)?;
    // Read this before the ledger, so that the ledger contains all redactions of this erasure.
    let erasure = redaction::newest_erasure(node.state())?;
    if erased.erasure >= erasure {
        return Ok(None);
    }
    let (snapshot, shard) = shards::read(node, &ledger::object_ref(), ledger::NUMBER)?;
    let list = move || {
        let mut redactions = tallykeep_query::redactions(&*snapshot, erased.ledger)?;
        for shard in denials::list_redacted_shards(&*snapshot)? {
            let ends = [shard.first_sequence, shard.next_sequence - 1];
            redactions.extend(ends.map(|index| Redaction { shard: shard.number, index }));
        }
        Ok(redactions)
    };
    let redactions = blocking(list).await?;
    let done = ErasureProgress { state, ledger: shard.next_sequence, erasure };
    Ok(Some(Job { ranges: ranges_to_compact(&redactions), entries: redactions.len(), done }))
}

/// Loads the erasure progress that applies to this node's current files.
pub(super) fn load_progress(node: &Node) -> io::Result<ErasureProgress> {
    let erased: Option<ErasureProgress> = node.read_local(Meta::Erased)?;
    Ok(erased.filter(|erased| erased.state == node.state().generation()).unwrap_or_default())
}

/// Returns the key ranges to compact in order to erase redacted texts: one for each shard and table.
/// The index is compacted for the whole shard, because it is not in entry order.
fn ranges_to_compact(redactions: &[Redaction]) -> Vec<KeyRange> {
    let mut spans = BTreeMap::new();
    for &Redaction { shard, index } in redactions {
        let (first, last) = spans.entry(shard).or_insert((index, index));
        *first = index.min(*first);
        *last = index.max(*last);
    }
    let ranges = spans.into_iter().flat_map(|(shard, (first, last))| {
        let (from, to) = keys::entry_range(shard);
        let start = keys::entry(shard, store::block_range(first).start);
        let blocks =
            store::TABLES.map(|table| (table, start.clone(), keys::entry(shard, last + 1)));
        blocks.into_iter().chain([(Table::Index, from, to)])
    });
    ranges.collect()
}

impl Custodian {
    /// Whether this node's files may still contain the text of a redacted entry.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn is_erasure_pending(&self) -> io::Result<bool> {
        Ok(load_progress(self.node())?.erasure < redaction::newest_erasure(self.node().state())?)
    }

    /// Returns why this node's last attempt to erase has failed, if it has.
    pub fn erasure_error(&self) -> Option<String> {
        self.inner.erasure_error.borrow().clone()
    }

    /// Keeps a redaction from filling the disk. Each of its commands writes a new copy of the entries' blocks, and only
    /// the erasure removes the old copy. So once the redaction has used half of the room that it found, this waits for
    /// the erasure. Call it before each command, with the same `found_bytes`.
    ///
    /// # Errors
    /// If the erasure keeps failing, or the disk cannot be read.
    pub async fn pace_redaction(&self, found_bytes: &mut Option<u64>) -> io::Result<()> {
        let node = self.node();
        let room_bytes = node.measure_room_bytes().await?;
        if room_bytes >= *found_bytes.get_or_insert(room_bytes) / 2 {
            return Ok(());
        }
        *found_bytes = None;
        let erasure = redaction::newest_erasure(node.state())?;
        let mut attempts = self.inner.erasure_error.subscribe();
        for _ in 0..AWAITED_ATTEMPTS_MAX {
            if load_progress(node)?.erasure >= erasure {
                return Ok(());
            }
            attempts.changed().await.map_err(io::Error::other)?;
        }
        Err(io::Error::other(self.erasure_error().unwrap_or_else(|| "it is too slow".to_owned())))
    }

    /// Returns the standbys, other than this node, that have not confirmed the newest erasure to this process.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn standbys_pending_erasure(&self) -> io::Result<BTreeSet<u64>> {
        let newest = redaction::newest_erasure(self.node().state())?;
        let mut standbys = self.node().standbys();
        let mut confirmed = self.inner.standby_erasures.lock();
        confirmed.retain(|id, _| standbys.contains(id));
        standbys.retain(|id| {
            *id != self.node().id() && confirmed.get(id).copied().unwrap_or(0) < newest
        });
        Ok(standbys)
    }

    /// Returns the nodes that have not completed the erasure with this number, or that do not reply.
    pub async fn nodes_pending_erasure(&self, erasure: u64) -> BTreeSet<u64> {
        let node = self.node();
        let ask = async |id: u64| {
            let erased = match id == node.id() {
                true => load_progress(node).map(|erased| erased.erasure).ok(),
                false => node.call(id, ERASED, &()).await.ok(),
            };
            erased.is_none_or(|erased| erased < erasure).then_some(id)
        };
        let asked = futures_util::future::join_all(node.members().into_iter().map(ask)).await;
        asked.into_iter().flatten().collect()
    }
}
