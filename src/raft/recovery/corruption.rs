//! How a node recovers once its data cannot be trusted ([`tallykeep_runtime::corruption`]).
//!
//! 1. It immediately stops serving clients, proposing and sending snapshots.
//! 2. The supervisor transfers leadership, and the node stops Raft ([`Node::wait_until_safe_to_stop`]).
//! 3. It waits until a leader has confirmed a majority without this node. Then it quarantines its data
//!    ([`quarantine_when_safe`]).
//! 4. It rejoins like a node that has lost its disk.
//!
//! A node in step 3 confirms no leader, and a node in step 4 confirms none until it follows a leader again. So if a
//! majority has stopped, none of its nodes gives up its copy of the data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_peer::Dial;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_storage::Quarantine;

use super::probe::PeerProbe;
use crate::RaftSettings;
use crate::node::{Inner, Node};

/// Interval between status requests to the other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to read a disk that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a leader waits for the supervisor to transfer its leadership.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the handle for reporting that this node's data is corrupt or has diverged.
    pub fn corruption_monitor(&self) -> &CorruptionMonitor {
        &self.inner.corruption
    }

    /// Waits until this node should stop, after its data was found to be corrupt or diverged.
    ///
    /// A corrupt node keeps voting and storing entries until the other nodes form a majority without it. Corruption is
    /// often found while a snapshot is sent to a node that cannot vote yet, and that node needs a leader to catch up.
    pub async fn wait_until_safe_to_stop(&self) {
        let inner = &self.inner;
        let mut is_logged = false;
        while inner.members().ids_except_standbys().any(|id| id != self.id()) {
            let _ = timeout(HANDOVER_TIMEOUT, inner.wait_for_step_down()).await;
            // A diverged node no longer follows any leader (`consensus/follow.rs`).
            let is_diverged = matches!(inner.corruption.fault(), Some(IntegrityFault::Diverged(_)));
            if is_diverged || inner.others_have_quorum().await {
                return;
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!("this node keeps voting until the others are a majority without it");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Inner {
    /// Fails if this node's data has been found to be corrupt or diverged.
    pub(crate) fn check_data_intact(&self) -> Result<()> {
        let Some(finding) = self.corruption.fault() else { return Ok(()) };
        let why = "it waits to be rebuilt until the other nodes are a majority without it";
        Err(Error::unavailable(format!("{}; {why}", finding.describe())))
    }

    async fn others_have_quorum(&self) -> bool {
        let others = self.peers.fetch_statuses().await;
        self.members().has_quorum(|id| others.iter().any(|other| other.id == id && other.ready))
    }
}

/// Quarantines the corrupt or diverged data of a stopped node, as soon as that is safe. Publishes the reason for any
/// delay to `waiting`. Returns early if an operator removes the corruption marker, or if a failed disk works again. The
/// node must not be listening for peers.
pub async fn quarantine_when_safe(
    settings: &RaftSettings,
    dial: Arc<dyn Dial>,
    waiting: &watch::Sender<String>,
) {
    let quarantine = Quarantine::new(&settings.dir);
    let mut others = PeerProbe::new(settings, None, dial);
    let mut retried = Instant::now();
    while let Some(finding) = quarantine.marked_fault() {
        if retried.elapsed() >= RETRY_INTERVAL {
            let quarantine = quarantine.clone();
            if blocking(move || quarantine.clear_if_readable()).await.unwrap_or(false) {
                tracing::warn!(
                    "the disk is readable again: starting on the existing data, and verifying it"
                );
                return;
            }
            retried = Instant::now();
        }
        let quarantine = quarantine.clone();
        let reserve_bytes = settings.disk_reserve_bytes;
        let move_data = move || {
            quarantine.remove_incoming()?;
            quarantine.check_capacity(reserve_bytes)?;
            quarantine.move_data()
        };
        let moved = match others.find_confirmed_leader().await.is_some() {
            true => blocking(move_data).await,
            false => Err(io::Error::other(
                "the other nodes have no leader without this one, so this may be the only copy",
            )),
        };
        match moved {
            Ok(copy) => {
                let reason = finding.reason();
                let what = finding.detail();
                let copy = copy.display();
                tracing::warn!(reason, what, %copy, "quarantined this node's data: it will get \
                    a new copy from the others");
                return;
            }
            Err(error) => {
                let why = error.to_string();
                // Numbers, such as the free space, change all the time.
                let words = |why: &str| why.replace(|one: char| one.is_ascii_digit(), "");
                if words(&waiting.send_replace(why.clone())) != words(&why) {
                    tracing::warn!(why, "this node waits before it rebuilds itself");
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
