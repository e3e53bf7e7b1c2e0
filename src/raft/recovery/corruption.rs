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

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_peer::{Dial, Identity, Link};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::task_monitor::TaskMonitor;
use tallykeep_storage::Quarantine;

use crate::RaftSettings;
use crate::calls::{Json, READ_INDEX, STATUS, StatusRequest};
use crate::membership::members::read_members_file;
use crate::node::{Inner, Node};
use crate::types::NodeAddress;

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
        while inner.members().nodes.keys().any(|id| *id != self.id()) {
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
    let mut others = PeerProbe::new(settings, dial);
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
            quarantine.check_capacity(reserve_bytes)?;
            quarantine.move_data()
        };
        let moved = match others.has_confirmed_leader().await {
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

/// Queries the other nodes on behalf of a node that cannot read its own log.
struct PeerProbe {
    identity: Identity,
    dial: Arc<dyn Dial>,
    configured: BTreeMap<u64, NodeAddress>,
    /// The members as reported by the other nodes. The configuration may be outdated.
    named: BTreeMap<u64, NodeAddress>,
    links: BTreeMap<(u64, String), Link>,
}

impl PeerProbe {
    fn new(settings: &RaftSettings, dial: Arc<dyn Dial>) -> Self {
        let identity = Identity::new(&settings.cluster, settings.id, None);
        let configured = settings.members.clone();
        let named = read_members_file(&settings.dir);
        Self { identity, dial, configured, named, links: BTreeMap::new() }
    }

    /// Returns true if another node is the leader, and a majority has confirmed its leadership during this call.
    async fn has_confirmed_leader(&mut self) -> bool {
        self.update_links();
        let own = self.configured.get(&self.identity.id()).cloned().unwrap_or_default();
        let request = &StatusRequest::new(own);
        let asked = self.links.values().map(|link| async move {
            let Json(status) = link.call(STATUS, request).await?;
            // Only a leader replies to this call, after a round of heartbeats.
            let is_confirmed = link.call(READ_INDEX, &()).await.is_ok();
            io::Result::Ok((status, is_confirmed))
        });
        let replies = join_all(asked.map(|asked| timeout(REQUEST_TIMEOUT, asked))).await;
        let replies: Vec<_> = replies.into_iter().flatten().flatten().collect();
        if let Some((newest, _)) = replies.iter().max_by_key(|(it, _)| (it.term, it.last_log)) {
            self.named.clone_from(&newest.members);
        }
        replies.iter().any(|(_, is_confirmed)| *is_confirmed)
    }

    /// Keeps a link to each known address of each other node.
    fn update_links(&mut self) {
        let mut before = std::mem::take(&mut self.links);
        let nodes = self.configured.iter().chain(&self.named);
        for (id, node) in nodes.filter(|(id, _)| **id != self.identity.id()) {
            let key = (*id, node.peer.clone());
            let link = before.remove(&key).unwrap_or_else(|| {
                let dial = self.dial.clone();
                let identity = self.identity.clone();
                let address = node.peer.clone();
                let addresses = Arc::new(move || vec![address.clone()]);
                let timeout = REQUEST_TIMEOUT;
                Link::new(dial, identity, *id, addresses, timeout, &TaskMonitor::default())
            });
            self.links.entry(key).or_insert(link);
        }
    }
}
