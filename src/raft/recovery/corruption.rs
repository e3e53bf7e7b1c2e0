//! What a node does once its data cannot be trusted ([`tallykeep_runtime::damage`]).
//!
//! 1. At once it answers no client, proposes nothing, and sends no snapshot.
//! 2. The supervisor transfers its leadership, and it stops Raft ([`Node::step_down_after_damage`]).
//! 3. It waits until a leader has confirmed a majority, which this node cannot be part of. Then it moves its data aside
//!    ([`set_aside`]).
//! 4. It rejoins like a node that has lost its disk.
//!
//! A node in step 3 confirms no leader, and one in step 4 none before it follows a leader again. So of a majority that
//! has stopped, no node gives up its copy.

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
use tallykeep_primitives::finding::Finding;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::essential::Essential;
use tallykeep_storage::Quarantine;

use crate::RaftSettings;
use crate::calls::{Json, READ_INDEX, STATUS};
use crate::membership::members::last_members;
use crate::node::{Inner, Node};
use crate::types::NodeAddress;

/// How often the other nodes are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a disk that could not be read is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a leader waits for the supervisor to transfer its leadership.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Where to report that this node's data cannot be trusted.
    pub fn damage(&self) -> &Damage {
        &self.inner.damage
    }

    /// After a finding: returns when this node has to stop.
    ///
    /// A damaged node goes on voting and storing entries for as long as the others are no majority without it. Damage is
    /// often found while a snapshot is sent to a node that has no vote yet, and that node needs a leader to catch up.
    pub async fn step_down_after_damage(&self) {
        let inner = &self.inner;
        let mut is_logged = false;
        while inner.members().nodes.keys().any(|id| *id != self.id()) {
            let _ = timeout(HANDOVER_TIMEOUT, inner.wait_for_step_down()).await;
            // It follows no leader any more (`rpc.rs`).
            let is_diverged = matches!(inner.damage.finding(), Some(Finding::Diverged(_)));
            if is_diverged || inner.others_suffice().await {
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
    /// Fails once this node's data cannot be trusted.
    pub(crate) fn check_trusted(&self) -> Result<()> {
        let Some(finding) = self.damage.finding() else { return Ok(()) };
        let why = "it waits to be rebuilt until the other nodes are a majority without it";
        Err(Error::unavailable(format!("{}; {why}", finding.describe())))
    }

    async fn others_suffice(&self) -> bool {
        let others = self.peers.ask_statuses().await;
        self.members().has_quorum(|id| others.iter().any(|other| other.id == id && other.ready))
    }
}

/// Waits until the marked data of a stopped node may be set aside, and moves it. Meanwhile `waiting` says why it waits.
/// Returns early if an operator removes the mark, or if a disk that has failed works again. The node must not listen for peers.
pub async fn set_aside(
    settings: &RaftSettings,
    dial: Arc<dyn Dial>,
    waiting: &watch::Sender<String>,
) {
    let quarantine = Quarantine::of(&settings.dir);
    let mut others = Others::new(settings, dial);
    let mut retried = Instant::now();
    while let Some(finding) = quarantine.finding() {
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
        let (quarantine, reserve_bytes) = (quarantine.clone(), settings.disk_reserve_bytes);
        let moved = match others.have_leader().await {
            true => {
                blocking(move || {
                    quarantine.check_room(reserve_bytes)?;
                    quarantine.set_aside()
                })
                .await
            }
            false => Err(io::Error::other(
                "the other nodes have no leader without this one, so this may be the only copy",
            )),
        };
        match moved {
            Ok(copy) => {
                let (reason, what, copy) = (finding.reason(), finding.what(), copy.display());
                tracing::warn!(reason, what, %copy, "moved this node's data aside: it will get \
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

/// The other nodes, for a node that cannot read its own log.
struct Others {
    identity: Identity,
    dial: Arc<dyn Dial>,
    configured: BTreeMap<u64, NodeAddress>,
    /// The members as the others know them. The configuration may be out of date.
    named: BTreeMap<u64, NodeAddress>,
    links: BTreeMap<(u64, String), Link>,
}

impl Others {
    fn new(settings: &RaftSettings, dial: Arc<dyn Dial>) -> Self {
        let identity = Identity::new(&settings.cluster, settings.id, None);
        let configured = settings.members.clone();
        let named = last_members(&settings.dir);
        Self { identity, dial, configured, named, links: BTreeMap::new() }
    }

    /// Whether one of them leads, and a majority has confirmed that since this was called.
    async fn have_leader(&mut self) -> bool {
        self.connect();
        let own = &self.configured.get(&self.identity.id()).cloned().unwrap_or_default();
        let asked = self.links.values().map(|link| async move {
            let Json(status) = link.call(STATUS, own).await?;
            // Only a leader answers it, after a round of heartbeats.
            let is_confirmed = link.call(READ_INDEX, &()).await.is_ok();
            io::Result::Ok((status, is_confirmed))
        });
        let answers = join_all(asked.map(|asked| timeout(REQUEST_TIMEOUT, asked))).await;
        let answers: Vec<_> = answers.into_iter().flatten().flatten().collect();
        if let Some((newest, _)) = answers.iter().max_by_key(|(it, _)| (it.term, it.last_log)) {
            self.named.clone_from(&newest.members);
        }
        answers.iter().any(|(_, is_confirmed)| *is_confirmed)
    }

    /// Keeps a link to each known address of each other node.
    fn connect(&mut self) {
        let mut before = std::mem::take(&mut self.links);
        let nodes = self.configured.iter().chain(&self.named);
        for (id, node) in nodes.filter(|(id, _)| **id != self.identity.id()) {
            let key = (*id, node.peer.clone());
            let link = before.remove(&key).unwrap_or_else(|| {
                let (dial, identity) = (self.dial.clone(), self.identity.clone());
                let address = node.peer.clone();
                let addresses = Arc::new(move || vec![address.clone()]);
                let timeout = REQUEST_TIMEOUT;
                Link::new(dial, identity, *id, addresses, timeout, &Essential::default())
            });
            self.links.entry(key).or_insert(link);
        }
    }
}
