//! How a node identifies itself to its peers, and which nodes it accepts as peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use derive_more::{Display, From};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use tallykeep_primitives::codec::Format;

use super::PROTOCOL;
use crate::bounds::OUTSIDERS_MAX;

/// Maximum expected interval between two requests from a running peer. Nodes poll each other's status twice a second.
const CALL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long a node reports the last contact from a removed node, or from a node of another incarnation.
const OUTSIDER_REPORTED_FOR: Duration = Duration::from_secs(60);

/// A cluster's random id. A cluster that is restored from a backup, or continues with one survivor, gets a new id, so
/// that nodes with the old data are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, Display, From)]
#[display("{_0:032x}")]
pub struct Incarnation(u128);

impl Incarnation {
    /// Generates a random incarnation.
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl From<Incarnation> for u128 {
    fn from(Incarnation(id): Incarnation) -> Self {
        id
    }
}

/// Identifies one run of a node's process. If two processes run with the same node id, peers accept the process with
/// the greater `Start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Start {
    /// Number of times that the node has joined its cluster, including this time.
    pub count: u64,
    /// A random number that breaks the tie if two processes, running on copies of one data directory, have the same
    /// start count.
    tie_breaker: u64,
}

impl Start {
    /// Creates a `Start` for the node's `count`-th run, with a random tie breaker.
    pub fn new(count: u64) -> Self {
        Self { count, tie_breaker: rand::random() }
    }

    /// Returns the smallest `Start` that the node's `count`-th run can have.
    pub fn min_for_count(count: u64) -> Self {
        Self { count, tie_breaker: 0 }
    }
}

/// The first frame of a connection, which identifies the calling node and the node that it wants to reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The caller's protocol version ([`PROTOCOL`]).
    protocol: u16,
    /// The name of the caller's cluster.
    pub cluster: String,
    /// The incarnation of the caller's cluster; `None` if the caller has no data yet.
    pub incarnation: Option<Incarnation>,
    /// Identifies the current run of the caller's process. `None` if the caller has not joined its cluster yet.
    pub start: Option<Start>,
    /// The caller's node id.
    pub from: u64,
    /// The node id that the caller means to reach.
    pub to: u64,
}

tallykeep_primitives::records! { Hello = Format::new("a hello"); }

/// The format of the reply to a [`Hello`]: either the [`Start`] that identifies the accepting node's process, or a
/// rejection.
pub const WELCOME: Format<Result<Option<Start>, HelloRejection>> =
    Format::new("the reply to a hello");

/// The reason why a node rejects a caller's hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloRejection {
    /// One sentence for the caller's log.
    pub why: String,
    /// Set if the caller was rejected because a newer process has started with the same node id.
    pub later: Option<LaterProcess>,
    /// Whether the caller was rejected because its node id was removed from the cluster.
    pub is_removed: bool,
    /// Whether the rejecting node's cluster has replaced the caller's incarnation with `recover`.
    pub is_replaced: bool,
}

/// A newer process that has the same node id as the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterProcess {
    /// Number of times that the node had been started, including the start of the newer process.
    pub start: u64,
    /// Whether the newer process has sent a request recently.
    pub is_running: bool,
}

impl From<String> for HelloRejection {
    fn from(why: String) -> Self {
        Self { why, later: None, is_removed: false, is_replaced: false }
    }
}

/// This node's identity, and the newest known process of each peer. Clones share the same data.
#[derive(Clone, Debug)]
pub struct Identity {
    cluster: Arc<str>,
    id: u64,
    known: watch::Sender<IdentityState>,
}

#[derive(Debug, Default)]
struct IdentityState {
    incarnation: Option<Incarnation>,
    start: Option<Start>,
    /// Set once a peer has rejected this process: the newer process with the same node id, and the peer's message.
    superseded: Option<(LaterProcess, String)>,
    /// The newest known process of each other node, by node id.
    latest: BTreeMap<u64, Start>,
    /// When each node's latest process last called this node.
    heard: BTreeMap<u64, Instant>,
    /// For each node, the last process that was still connected when a newer process started with the same node id.
    displaced: BTreeMap<u64, DisplacedProcess>,
    /// The ids of the nodes that were removed from the cluster.
    removed: BTreeSet<u64>,
    /// Whether the latest reply to a hello of this node said that this node was removed.
    is_told_removed: bool,
    /// When each removed node, or node of another incarnation, last called, and why it was rejected.
    outsiders: BTreeMap<u64, (Instant, &'static str)>,
    /// The incarnations that this cluster has replaced with `recover`. A joining node copies them from a member.
    replaced: Vec<Incarnation>,
    /// The nodes whose latest reply to a hello said that they have replaced this node's incarnation, each with the
    /// address at which it replied.
    successors: BTreeMap<u64, String>,
}

/// A peer's process that this node disconnected because a newer process started with the same node id.
#[derive(Clone, Copy, Debug)]
struct DisplacedProcess {
    /// Number of times that the node had been started, including the start of this process.
    starts: u64,
    /// When the process was disconnected, or last called again.
    at: Instant,
    /// Whether the process has tried to reconnect. If not, the process may have died earlier, in a power cut that left
    /// its connection open.
    is_running: bool,
}

impl Identity {
    /// Creates the identity of node `id` of `cluster`.
    pub fn new(cluster: &str, id: u64, incarnation: Option<Incarnation>) -> Self {
        let known = IdentityState { incarnation, ..IdentityState::default() };
        Self { cluster: cluster.into(), id, known: watch::Sender::new(known) }
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The incarnation of this node's cluster; `None` before it belongs to one.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.known.borrow().incarnation
    }

    /// Returns the [`Start`] that identifies this process, or `None` if the process has not announced itself to its
    /// peers yet.
    pub fn process_start(&self) -> Option<Start> {
        self.known.borrow().start
    }

    /// Sets the incarnation of this node's cluster, and the number of times that this node has been started.
    /// Connections to nodes of other incarnations are closed, and peers disconnect any older process with this node's
    /// id.
    pub fn announce(&self, incarnation: Option<Incarnation>, start: Option<u64>) {
        self.known.send_if_modified(|known| {
            let before = (known.incarnation, known.start);
            known.incarnation = incarnation;
            if known.start.map(|start| start.count) != start {
                known.start = start.map(Start::new);
                known.superseded = None;
            }
            before != (known.incarnation, known.start)
        });
    }

    /// Sets the ids of the nodes that were removed from the cluster. Connections to and from these nodes are closed,
    /// and new ones are rejected.
    pub fn set_removed(&self, ids: BTreeSet<u64>) {
        self.known.send_if_modified(|known| {
            let before = std::mem::replace(&mut known.removed, ids);
            before != known.removed
        });
    }

    /// Sets the incarnations that `recover` has replaced. The handshake rejects their nodes with `is_replaced` set.
    pub fn set_replaced(&self, incarnations: Vec<Incarnation>) {
        self.known.send_modify(|known| known.replaced = incarnations);
    }

    /// Returns the nodes that claim to have replaced this node's incarnation, each with the address at which this node
    /// called it. Incoming calls have no effect on the result.
    pub fn claimed_successors(&self) -> BTreeMap<u64, String> {
        self.known.borrow().successors.clone()
    }

    /// Returns true if node `id` was removed from the cluster. A node often does not receive the log entry that removes
    /// it, so for this node's own id, the word of a peer counts too.
    pub fn is_removed(&self, id: u64) -> bool {
        let known = self.known.borrow();
        known.removed.contains(&id) || id == self.id && known.is_told_removed
    }

    /// Returns the id of each removed node, and of each node of another incarnation, that has called within the last
    /// minute. Each id comes with a phrase such as "was removed".
    pub fn recent_outsiders(&self) -> Vec<(u64, &'static str)> {
        let known = self.known.borrow();
        let recent =
            known.outsiders.iter().filter(|(_, (at, _))| at.elapsed() < OUTSIDER_REPORTED_FOR);
        recent.map(|(id, (_, why))| (*id, *why)).collect()
    }

    fn record_outsider(&self, id: u64, why: &'static str) {
        self.known.send_if_modified(|IdentityState { outsiders, .. }| {
            outsiders.retain(|other, (at, _)| *other != id && at.elapsed() < OUTSIDER_REPORTED_FOR);
            if outsiders.len() < OUTSIDERS_MAX {
                outsiders.insert(id, (Instant::now(), why));
            }
            false
        });
    }

    /// Waits until a peer rejects this process because a newer process has the same node id. Returns the newer process
    /// and the peer's message.
    pub async fn wait_until_superseded(&self) -> (LaterProcess, String) {
        let mut known = self.known.subscribe();
        let superseded = known.wait_for(|known| known.superseded.is_some()).await;
        superseded.ok().and_then(|known| known.superseded.clone()).expect("the sender is in `self`")
    }

    /// Records that the process that sent `hello` is still running.
    pub(super) fn record_contact(&self, hello: &Hello) {
        self.known.send_if_modified(|known| {
            if hello.start.is_some() {
                known.heard.insert(hello.from, Instant::now());
            }
            false
        });
    }

    /// Records `start` as the newest process of node `id`. Returns false if a newer process is already known.
    pub fn record_peer_start(&self, id: u64, start: Start) -> bool {
        let mut is_latest = true;
        self.known.send_if_modified(|known| {
            let latest = known.latest.entry(id).or_insert(start);
            let is_new = *latest < start;
            *latest = start.max(*latest);
            is_latest = *latest == start;
            is_new
        });
        is_latest
    }

    /// Returns how many times node `id` is known to have been started.
    pub fn start_count(&self, id: u64) -> u64 {
        self.known.borrow().latest.get(&id).map_or(0, |start| start.count)
    }

    /// Records that the process that sent `hello` was replaced, if a newer process with its node id is known.
    /// `is_running` is true if the old process has tried to reconnect, and false if this node has just disconnected it.
    pub(super) fn record_replaced_process(&self, hello: &Hello, is_running: bool) {
        self.known.send_if_modified(|known| {
            let latest = known.latest.get(&hello.from);
            if let Some(start) = hello.start.filter(|start| latest > Some(start)) {
                let new = DisplacedProcess { starts: start.count, at: Instant::now(), is_running };
                let noted = known.displaced.entry(hello.from).or_insert(new);
                if is_running || !noted.is_running {
                    *noted = new;
                }
            }
            false
        });
    }

    /// Returns the start count (the number of the node's run) of the last process of node `id` that was still running
    /// when a newer process replaced it. The newer process may lack votes and entries that the old process has
    /// acknowledged.
    pub fn replaced_start_count(&self, id: u64) -> Option<u64> {
        let known = self.known.borrow();
        known.displaced.get(&id).filter(|it| it.is_running).map(|it| it.starts)
    }

    /// Returns true if an older process of node `id` may still be running: that process was disconnected so recently
    /// that it may not have tried to reconnect yet.
    pub fn may_have_old_process(&self, id: u64) -> bool {
        let known = self.known.borrow();
        let displaced = known.displaced.get(&id);
        displaced.is_some_and(|it| !it.is_running && it.at.elapsed() < CALL_INTERVAL_MAX)
    }

    /// Builds the handshake message for a connection to node `to`.
    pub fn build_hello(&self, to: u64) -> Hello {
        let known = self.known.borrow();
        Hello {
            protocol: PROTOCOL,
            cluster: self.cluster.to_string(),
            incarnation: known.incarnation,
            start: known.start,
            from: self.id,
            to,
        }
    }

    /// Validates the handshake message of an incoming connection, and returns the [`Start`] that identifies this node's
    /// process.
    ///
    /// # Errors
    /// The reason why the caller is rejected.
    pub fn accept_hello(&self, hello: &Hello) -> Result<Option<Start>, HelloRejection> {
        if hello.protocol != PROTOCOL {
            return Err(format!(
                "protocol version mismatch: {PROTOCOL} on this node, {} on the peer",
                hello.protocol
            )
            .into());
        }
        if *hello.cluster != *self.cluster {
            let why = format!("this is cluster {:?}, not {:?}", self.cluster, hello.cluster);
            return Err(why.into());
        }
        if hello.to != self.id {
            return Err(format!("this is node {}, not {}", self.id, hello.to).into());
        }
        if self.known.borrow().is_from_other_cluster(hello) {
            self.record_outsider(hello.from, "belongs to another incarnation of the cluster");
            let why = format!(
                "cluster {:?} was recreated (from a backup, by `recover` or on empty disks), and one of \
                 nodes {} and {} still has data from before, which may be the only copy. If this was \
                 intended, move that node's data directory away, and restart it",
                self.cluster, self.id, hello.from
            );
            let replaced = &self.known.borrow().replaced;
            let is_replaced = hello.incarnation.is_some_and(|theirs| replaced.contains(&theirs));
            return Err(HelloRejection { is_replaced, ..why.into() });
        }
        if self.is_removed(hello.from) {
            self.record_outsider(hello.from, "was removed");
            let why = format!("node {} was removed from cluster {:?}", hello.from, self.cluster);
            return Err(HelloRejection { is_removed: true, ..why.into() });
        }
        if hello.start.is_some_and(|start| !self.record_peer_start(hello.from, start)) {
            self.record_replaced_process(hello, true);
            let id = self.id;
            let from = hello.from;
            let heard = self.known.borrow().heard.get(&from).copied();
            let is_running = heard.is_some_and(|at| at.elapsed() < CALL_INTERVAL_MAX);
            let what = match is_running {
                true => {
                    "another process runs as that node, on a copy of its data. Stop one of the two permanently"
                }
                false => "this data is an old copy. The node will catch up from the others",
            };
            let why = format!("node {id} knows of a later start of node {from}: {what}");
            let later = Some(LaterProcess { start: self.start_count(from), is_running });
            return Err(HelloRejection { later, ..why.into() });
        }
        self.record_contact(hello);
        Ok(self.process_start())
    }

    /// Validates the reply to the handshake message `hello`, which was sent to `address`. Returns the [`Start`] that
    /// identifies the peer's process.
    ///
    /// # Errors
    /// The reason why the connection cannot be used.
    pub(super) fn accept_welcome(
        &self,
        hello: &Hello,
        address: &str,
        welcome: Result<Option<Start>, HelloRejection>,
    ) -> Result<Option<Start>, String> {
        // Whatever a removed node replies must have no effect.
        if self.is_removed(hello.to) {
            return Err(format!("node {} was removed", hello.to));
        }
        self.known.send_if_modified(|known| {
            known.is_told_removed = welcome.as_ref().is_err_and(|rejection| rejection.is_removed);
            if welcome.as_ref().is_err_and(|rejection| rejection.is_replaced) {
                known.successors.insert(hello.to, address.to_owned());
            } else {
                known.successors.remove(&hello.to);
            }
            false
        });
        match welcome {
            Ok(Some(start)) if !self.record_peer_start(hello.to, start) => {
                Err(format!("node {} has since been restarted elsewhere", hello.to))
            }
            Ok(start) => Ok(start),
            Err(rejection) => {
                // If the hello was sent without this process's start, the rejection was not about this process.
                if let Some(later) = rejection.later
                    && self.process_start() == hello.start
                {
                    self.known.send_modify(|known| {
                        known.superseded = Some((later, rejection.why.clone()))
                    });
                }
                Err(rejection.why)
            }
        }
    }

    /// Waits until the caller that sent `hello` must be disconnected, because it belongs to another incarnation or a
    /// newer process has its node id.
    pub(super) async fn wait_until_caller_invalid(&self, hello: &Hello) {
        self.wait_until(|known| {
            let latest = known.latest.get(&hello.from);
            known.is_from_other_cluster(hello)
                || hello.start.is_some() && latest > hello.start.as_ref()
        })
        .await;
    }

    /// Waits until node `id` is removed from the cluster.
    pub(super) async fn wait_until_removed(&self, id: u64) {
        self.wait_until(|known| known.removed.contains(&id)).await;
    }

    /// Waits until the connection that was opened with `hello` is outdated: this node's identity has changed, the peer
    /// was removed, or the peer's process, identified by `start`, was replaced by a newer process.
    pub(super) async fn wait_until_link_stale(&self, hello: &Hello, start: Option<Start>) {
        let mut there = start;
        self.wait_until(|known| {
            let latest = known.latest.get(&hello.to).copied();
            // A process that replied without a start may have joined since.
            there = there.or(latest);
            (known.incarnation, known.start) != (hello.incarnation, hello.start)
                || there != latest
                || known.removed.contains(&hello.to)
        })
        .await;
    }

    async fn wait_until(&self, condition: impl FnMut(&IdentityState) -> bool) {
        let mut known = self.known.subscribe();
        // This cannot fail, because the sender is in `self`.
        let _ = known.wait_for(condition).await;
    }
}

impl IdentityState {
    fn is_from_other_cluster(&self, hello: &Hello) -> bool {
        let own = self.incarnation;
        own.is_some() && hello.incarnation.is_some() && own != hello.incarnation
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn started(id: u64, start: u64) -> Identity {
        let node = Identity::new("c", id, None);
        node.announce(None, Some(start));
        node
    }

    #[test]
    fn handshake_rejects_a_peer_with_data_from_another_cluster_incarnation() {
        let old = Some(Incarnation::random());
        let new = Some(Incarnation::random());
        let node = Identity::new("c", 1, new);
        let greeted_by = |id, incarnation| {
            node.accept_hello(&Identity::new("c", id, incarnation).build_hello(1))
        };
        assert_eq!(greeted_by(2, new), Ok(None));
        assert_eq!(greeted_by(2, None), Ok(None));
        let rejection = greeted_by(2, old).unwrap_err();
        assert!(
            rejection.why.contains("still has data from before") && rejection.later.is_none(),
            "{rejection:?}"
        );
        assert!(node.accept_hello(&Identity::new("d", 2, new).build_hello(1)).is_err());
        assert!(node.accept_hello(&Identity::new("c", 2, new).build_hello(3)).is_err());
    }

    #[test]
    fn only_a_reply_to_its_own_call_tells_a_node_that_its_incarnation_was_replaced() {
        let [old, new, restored] = [1, 2, 3].map(Incarnation::from);
        let node = Identity::new("c", 1, Some(old));
        let successor = Identity::new("c", 4, Some(new));
        successor.set_replaced(vec![old]);
        let call = |caller: &Identity, peer: &Identity| {
            let hello = caller.build_hello(peer.id());
            caller.accept_welcome(&hello, "there:1", peer.accept_hello(&hello)).unwrap_err();
            caller.claimed_successors()
        };
        assert!(call(&successor, &node).is_empty() && node.claimed_successors().is_empty());
        assert!(call(&Identity::new("c", 1, Some(restored)), &successor).is_empty());
        assert_eq!(call(&node, &successor), [(4, "there:1".to_owned())].into());
        assert!(call(&node, &Identity::new("c", 4, Some(restored))).is_empty());
    }

    #[tokio::test]
    async fn a_node_that_learns_its_cluster_incarnation_id_disconnects_peers_with_another_id() {
        let old = Some(Incarnation::random());
        let new = Some(Incarnation::random());
        let node = Identity::new("c", 1, None);
        let stranger = Identity::new("c", 2, old).build_hello(1);
        let own = node.build_hello(2);
        assert_eq!(node.accept_hello(&stranger), Ok(None));
        let waiting = tokio::spawn({
            let node = node.clone();
            let own = own.clone();
            async move {
                let outdated = node.wait_until_link_stale(&own, None);
                tokio::join!(node.wait_until_caller_invalid(&stranger), outdated)
            }
        });
        node.announce(new, None);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn only_the_later_of_two_processes_with_the_same_node_id_is_accepted() {
        let node = started(1, 1);
        let earlier = started(2, 7);
        let later = started(2, 8);
        let greeting = earlier.build_hello(1);
        let own = node.build_hello(2);
        assert_eq!(node.accept_hello(&greeting), Ok(node.process_start()));

        // If two processes have the same start count, a random tie breaker decides which is later,
        // so that all nodes accept the same process.
        let copy = started(2, 7);
        let [first, second] = [&earlier, &copy].map(|process| process.process_start().unwrap());
        assert_eq!(node.accept_hello(&copy.build_hello(1)).is_ok(), second > first);

        assert!(node.accept_hello(&later.build_hello(1)).is_ok());
        node.wait_until_caller_invalid(&greeting).await;
        node.wait_until_link_stale(&own, earlier.process_start()).await;
        assert!(node.accept_welcome(&own, "", Ok(earlier.process_start())).is_err());
        assert_eq!(
            node.accept_welcome(&own, "", Ok(later.process_start())),
            Ok(later.process_start())
        );

        let rejection = node.accept_hello(&greeting);
        assert!(
            rejection.as_ref().is_err_and(|rejection| rejection.later.is_some()),
            "{rejection:?}"
        );
        earlier.accept_welcome(&greeting, "", rejection).unwrap_err();
        let (later, why) = earlier.wait_until_superseded().await;
        assert_eq!(later, LaterProcess { start: 8, is_running: true });
        assert!(why.contains("node 1 knows of a later start of node 2"), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn connections_to_and_from_a_removed_node_are_rejected_with_a_reason() {
        let node = started(1, 1);
        let removed = started(2, 1);
        let hello = removed.build_hello(1);
        let own = node.build_hello(2);
        let stale = || timeout(CALL_INTERVAL_MAX, node.wait_until_link_stale(&own, None));
        stale().await.unwrap_err();
        node.set_removed([2].into());
        stale().await.unwrap();

        let why = removed.accept_welcome(&hello, "", node.accept_hello(&hello)).unwrap_err();
        assert_eq!(
            (why.as_str(), removed.is_removed(2)),
            ("node 2 was removed from cluster \"c\"", true)
        );
        assert!(node.accept_hello(&Identity::new("c", 2, None).build_hello(1)).is_err(), "wiped");
        assert!(node.accept_hello(&started(9, 1).build_hello(1)).is_ok(), "an unknown id");

        assert!(node.accept_welcome(&own, "", Ok(None)).is_err());
        let false_rejection = HelloRejection { is_removed: true, ..String::new().into() };
        node.accept_welcome(&own, "", Err(false_rejection)).unwrap_err();
        assert!(!node.is_removed(1));

        // Clear the set of removed nodes, as the `recover` command does. Node 2 must then be
        // accepted again.
        node.set_removed([].into());
        removed.accept_welcome(&hello, "", node.accept_hello(&hello)).unwrap();
        assert!(!removed.is_removed(2));
    }

    #[tokio::test(start_paused = true)]
    async fn records_of_rejected_peers_are_limited_in_age_and_number() {
        let node = Identity::new("c", 1, Some(1.into()));
        node.set_removed([2].into());
        let call = |cluster, id, incarnation: u128| {
            let caller = Identity::new(cluster, id, Some(incarnation.into()));
            node.accept_hello(&caller.build_hello(1)).unwrap_err();
        };
        call("another", 3, 2);
        assert_eq!(node.recent_outsiders(), []);
        (3..100).for_each(|id| call("c", id, 2));
        assert_eq!(node.recent_outsiders().len(), OUTSIDERS_MAX);
        tokio::time::sleep(OUTSIDER_REPORTED_FOR / 2).await;
        call("c", 3, 2);
        tokio::time::sleep(OUTSIDER_REPORTED_FOR / 2).await;
        call("c", 2, 1);
        let other = "belongs to another incarnation of the cluster";
        assert_eq!(node.recent_outsiders(), [(2, "was removed"), (3, other)]);
        tokio::time::sleep(OUTSIDER_REPORTED_FOR).await;
        assert_eq!(node.recent_outsiders(), []);
    }

    #[test]
    fn a_peer_with_an_old_protocol_version_is_rejected_in_the_handshake() {
        // This is the first frame that node 2 sends to node 1 in release 0.1.0.
        let hello = tallykeep_primitives::codec::decode(b"\x01\x01\x09black-box\x00\x00\x02\x01");
        let rejection =
            Identity::new("black-box", 1, None).accept_hello(&hello.unwrap()).unwrap_err();
        let expected = format!("protocol version mismatch: {PROTOCOL} on this node, 1 on the peer");
        assert_eq!(rejection.why, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn the_old_process_of_a_restarted_peer_is_presumed_dead_unless_it_reconnects() {
        let node = started(1, 1);
        let earlier = started(2, 7);
        let later = started(2, 8);
        node.accept_hello(&earlier.build_hello(1)).unwrap();
        node.accept_hello(&later.build_hello(1)).unwrap();
        // The node cannot tell whether the earlier process has exited. It must assume that the
        // process may be alive until `CALL_INTERVAL_MAX` has passed.
        node.record_replaced_process(&earlier.build_hello(1), false);
        assert!(node.may_have_old_process(2) && node.replaced_start_count(2).is_none());
        tokio::time::sleep(CALL_INTERVAL_MAX).await;
        assert!(!node.may_have_old_process(2) && node.replaced_start_count(2).is_none());

        let rejection = node.accept_hello(&earlier.build_hello(1)).unwrap_err();
        assert_eq!(rejection.later, Some(LaterProcess { start: 8, is_running: false }));
        assert!(!node.may_have_old_process(2) && node.replaced_start_count(2) == Some(7));
        node.record_replaced_process(&earlier.build_hello(1), false);
        assert_eq!(node.replaced_start_count(2), Some(7), "the start count is retained");
    }
}
