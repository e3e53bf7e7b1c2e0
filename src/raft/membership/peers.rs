//! Tracks the status of each peer by polling it twice a second.
//!
//! A peer is lost when it has not replied for [`LOST_AFTER`], regardless of the number of requests. Reports for
//! operators ([`Peers::statuses`]) also query the peers, but do not affect this node's behavior.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use tallykeep_api_types::{Disk, Role};
use tallykeep_machine::{Demand, SteadyMs, VERSION_SERVED_MIN};
use tallykeep_peer::{Addresses, Dial, Identity, Link};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_runtime::clock::Clock;
use tallykeep_runtime::task_monitor::TaskMonitor;

use super::addresses::AddressBook;
use super::join::{DurableWatermark, JoinReport, PeerRecord, PeerWatermarks, RejoinPermit};
use super::members::Members;
use crate::calls::{REJOIN, STATUS, StatusRequest};
use crate::clock::{PeerClock, SteadyTime};
use crate::recovery::history::History;
use crate::types::NodeAddress;

/// Interval between status requests to each peer.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the first status request to a node, which includes the DNS lookup and connection setup.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer counts as unreachable if a status request still fails this long after the first failure. The value is less
/// than [`STATUS_INTERVAL`], so two consecutive failures suffice.
const LOST_AFTER: Duration = Duration::from_millis(400);
/// Each status reply may raise the round-trip estimate by an eighth, or by this amount if it is larger.
const ROUND_TRIP_STEP_MIN: Duration = Duration::from_micros(50);
/// A peer's clock readings are ignored if its last status is older than this.
const CLOCKS_AGE_MAX: Duration = Duration::from_secs(2);
/// The maximum age of the statuses in `/admin/cluster`.
const STATUSES_AGE_MAX: Duration = Duration::from_millis(100);

/// A node's status, as reported by that node. Fields that were added later have defaults, so that the `version_max` of
/// any release can be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node's id.
    pub id: u64,
    /// The node's Raft role.
    pub role: Role,
    /// The leader that the node follows.
    pub leader: Option<u64>,
    /// The node's current term.
    pub term: u64,
    /// Index of the last entry in the node's log.
    pub last_log: Option<u64>,
    /// Index of the last entry that the node has applied.
    pub applied: Option<u64>,
    /// Whether the node can serve clients.
    pub ready: bool,
    /// The node's wall clock, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The node's steady time.
    pub steady: SteadyTime,
    /// The free space level of the node's disk.
    pub disk: Disk,
    /// Whether the node's log has been waiting for an fsync for seconds.
    pub disk_hangs: bool,
    /// How long each of the node's most recent writes has at least waited for its disk, in ms.
    #[serde(default)]
    pub sync_wait_ms: u64,
    /// Whether the node is the leader, and its log has made no progress for some time.
    pub is_stalled: bool,
    /// The peers that reply to the node, and that could vote for it and store its entries.
    pub reaches: BTreeSet<u64>,
    /// The members of the cluster, according to the node's log.
    pub members: BTreeMap<u64, NodeAddress>,
    /// The addresses that other nodes have reported to the node.
    pub reported_addresses: BTreeMap<u64, NodeAddress>,
    /// The version of tallykeep that the node runs.
    #[serde(default)]
    pub release: String,
    /// The newest command version that the node supports.
    pub version_max: u8,
    /// The ids of the `members` that are standbys.
    pub standbys: BTreeSet<u64>,
    /// On the leader, the lag of each standby for which it is known, in ms. Empty on other nodes.
    pub standby_lags_ms: BTreeMap<u64, u64>,
    /// The steady time of the last batch that the node has applied, in ms.
    pub applied_ms: SteadyMs,
    /// The node's join state.
    pub join: JoinReport,
    /// The node's start counter, term and commit index, as synced to its disk.
    pub watermark: DurableWatermark,
    /// What the node remembers about the disk and processes of the peer that requested this status.
    pub memory: PeerRecord,
    /// Whether the node has taken over with `recover`.
    #[serde(default)]
    pub took_over: bool,
    /// How much more free disk space the node needs for the leader's snapshot, while it refuses that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_missing_bytes: Option<u64>,
    /// What the node's configuration file demands for audit entries. `None` until the node has read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demands: Option<BTreeSet<Demand>>,
}

impl Status {
    /// Whether this node is fit to lead: its disk has enough space.
    pub(crate) fn can_lead(&self) -> bool {
        self.disk.has_enough_space()
    }

    /// Returns true if the node can store entries and, if it is a voter, vote.
    pub(crate) fn is_participating(&self) -> bool {
        self.role != Role::Joining && self.disk != Disk::Full
    }
}

/// The error for the peer with this id, if it does not support [`VERSION_SERVED_MIN`].
#[derive(Debug, derive_more::Display)]
#[display(
    "node {_0} is too old: this release runs beside only nodes that support command version {VERSION_SERVED_MIN}. To skip \
     a release, stop all nodes, remove version_max, and upgrade them together"
)]
pub(crate) struct TooOld(u64);

impl std::error::Error for TooOld {}

/// A link to a peer, and the peer's last status.
#[derive(Debug)]
struct Peer {
    link: Link,
    status: Option<Status>,
    /// When the peer reported `status`, by this node's monotonic clock.
    at: Duration,
    /// The monotonic time since which all status requests have failed.
    failing_since: Option<Duration>,
    /// Whether status requests have been failing for [`LOST_AFTER`].
    is_lost: bool,
    /// Whether the latest status request failed because the peer does not support [`VERSION_SERVED_MIN`].
    is_too_old: bool,
    /// The estimated round-trip time: the minimum duration of recent status requests. The estimate falls immediately
    /// and rises slowly, so load barely affects it.
    round_trip: Option<Duration>,
}

/// The other nodes, with one link to each for all requests except entries and snapshots. Status polling keeps these
/// links connected.
pub(crate) struct Peers {
    identity: Identity,
    status_request: StatusRequest,
    addresses: AddressBook,
    /// The last known start counter, term and commit index on each peer's disk.
    remembered: PeerWatermarks,
    pub(crate) history: Arc<History>,
    peers: Mutex<BTreeMap<u64, Peer>>,
    members: Mutex<Members>,
    /// Whether a majority is unreachable. Atomic, because every client request reads it.
    quorum_lost: AtomicBool,
    clock: Arc<dyn Clock>,
    dial: Arc<dyn Dial>,
    essential: TaskMonitor,
    /// The latest statuses for operators' reports, and when they arrived.
    latest: tokio::sync::Mutex<Option<(Instant, Arc<[Status]>)>>,
}

impl Peers {
    #[expect(clippy::too_many_arguments, reason = "each is another part of the node")]
    pub(crate) fn new(
        identity: Identity,
        members: &Members,
        addresses: AddressBook,
        remembered: PeerWatermarks,
        history: Arc<History>,
        clock: Arc<dyn Clock>,
        dial: Arc<dyn Dial>,
        essential: TaskMonitor,
    ) -> Self {
        let own = members.nodes.get(&identity.id()).cloned().unwrap_or_default();
        let peers = Self {
            status_request: StatusRequest::new(own),
            identity,
            addresses,
            remembered,
            history,
            peers: Mutex::default(),
            members: Mutex::new(members.clone()),
            quorum_lost: AtomicBool::new(false),
            clock,
            dial,
            essential,
            latest: tokio::sync::Mutex::default(),
        };
        peers.set_members(members);
        peers
    }

    /// Requests the status of node `id` at the address `node`.
    ///
    /// # Errors
    /// If the node does not reply in time, or replies in an unknown format.
    pub(crate) async fn fetch_status_at(&self, id: u64, node: &NodeAddress) -> io::Result<Status> {
        let address = node.peer.clone();
        let there: Addresses = Arc::new(move || vec![address.clone()]);
        self.status_with_timeout(FIRST_STATUS_TIMEOUT, &self.link_to(id, there)).await
    }

    /// Requests a peer's current status. Returns `None` if the peer does not reply.
    pub(crate) async fn fetch_status(&self, peer: u64) -> Option<Status> {
        self.request_status(&self.link(peer)?).await.ok()
    }

    /// Creates a dedicated link to member `id`, for traffic that must not delay other requests.
    pub(crate) fn new_link(&self, id: u64, node: &NodeAddress, reply_timeout: Duration) -> Link {
        let dial = self.dial.clone();
        let identity = self.identity.clone();
        let addresses = self.addresses.dial_addresses(id, node);
        Link::new(dial, identity, id, addresses, reply_timeout, &self.essential)
    }

    fn link_to(&self, id: u64, addresses: Addresses) -> Link {
        let dial = self.dial.clone();
        let identity = self.identity.clone();
        Link::new(dial, identity, id, addresses, STATUS_TIMEOUT * 4, &self.essential)
    }

    /// Keeps a link to each of `members`, and to no other node.
    pub(crate) fn set_members(&self, members: &Members) {
        self.addresses.set_from_raft_log(&members.nodes);
        let mut peers = self.peers.lock();
        peers.retain(|id, _| members.nodes.contains_key(id));
        for (id, node) in members.nodes.iter().filter(|(id, _)| **id != self.identity.id()) {
            peers.entry(*id).or_insert_with(|| Peer {
                link: self.link_to(*id, self.addresses.dial_addresses(*id, node)),
                status: None,
                at: Duration::ZERO,
                failing_since: None,
                is_lost: false,
                is_too_old: false,
                round_trip: None,
            });
        }
        *self.members.lock() = members.clone();
    }

    /// Polls all peers for their status every [`STATUS_INTERVAL`], until dropped. `members` returns the current
    /// members.
    pub(crate) async fn monitor_peers(&self, members: impl Fn() -> Members) {
        tokio::join!(self.poll_statuses(members), self.remembered.persist_changes());
    }

    async fn poll_statuses(&self, members: impl Fn() -> Members) {
        let mut ticks = tokio::time::interval(STATUS_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.set_members(&members());
            self.refresh_all().await;
        }
    }

    /// Requests the status of every peer, checks whether its applied entries have diverged from this node's, and
    /// records the results.
    pub(crate) async fn refresh_all(&self) -> Vec<Option<Status>> {
        let standbys = self.members.lock().standbys.clone();
        let (mut replies, of_standbys) =
            tokio::join!(self.refresh_except_standbys(), self.refresh_each(standbys));
        replies.extend(of_standbys);
        replies
    }

    /// Like [`Self::refresh_all`], but does not wait for standbys, which may be slow or frozen.
    pub(crate) async fn refresh_except_standbys(&self) -> Vec<Option<Status>> {
        let ids = self.members.lock().ids_except_standbys().collect();
        self.refresh_each(ids).await
    }

    async fn refresh_each(&self, mut ids: BTreeSet<u64>) -> Vec<Option<Status>> {
        ids.remove(&self.identity.id());
        let replies = join_all(ids.into_iter().map(|peer| self.refresh(peer))).await;
        let said = replies.iter().flatten().map(|status| (status.id, status.watermark)).collect();
        self.remembered.merge(&said);
        let members = self.members.lock().clone();
        let lost = !members.has_quorum(|id| !self.is_unreachable(id));
        self.quorum_lost.store(lost, Ordering::Relaxed);
        replies
    }

    /// Requests the status of `peer`, checks whether its applied entries have diverged from this node's, and records
    /// the result.
    pub(crate) async fn refresh(&self, peer: u64) -> Option<Status> {
        let link = self.link(peer)?;
        let sent = self.clock.monotonic();
        let compared = timeout(STATUS_TIMEOUT, self.history.compare(peer, &link));
        let status = self.request_status(&link).inspect_ok(|_| self.record_round_trip(peer, sent));
        let (reply, compared) = tokio::join!(status, compared);
        let compared = compared.map_err(io::Error::from).flatten();
        let reply = reply.and_then(|status| compared.map(|()| status));
        self.record_status(peer, &reply, sent);
        reply.ok()
    }

    fn record_round_trip(&self, peer: u64, sent: Duration) {
        let took = self.clock.monotonic().saturating_sub(sent);
        if let Some(Peer { round_trip, .. }) = self.peers.lock().get_mut(&peer) {
            let risen = |old: Duration| old + (old / 8).max(ROUND_TRIP_STEP_MIN);
            *round_trip = Some(round_trip.map_or(took, risen).min(took));
        }
    }

    /// Returns the estimated round-trip time to the farthest reachable voter.
    pub(crate) fn round_trip(&self) -> Duration {
        let peers = self.peers.lock();
        let members = self.members.lock();
        let responsive = peers.iter().filter(|(id, peer)| !peer.is_lost && members.is_voter(**id));
        responsive.filter_map(|(_, peer)| peer.round_trip).max().unwrap_or_default()
    }

    /// Returns the estimated round-trip time within which a majority of the voters responds, or zero if none does.
    pub(crate) fn majority_round_trip(&self) -> Duration {
        let peers = self.peers.lock();
        let members = self.members.lock();
        // The only voter that is not a peer is this node.
        let responds_within = |id, limit| {
            peers.get(&id).is_none_or(|peer: &Peer| {
                !peer.is_lost && peer.round_trip.is_some_and(|round_trip| round_trip <= limit)
            })
        };
        let limits = peers.values().filter_map(|peer| peer.round_trip).chain([Duration::ZERO]);
        let limits = limits.filter(|limit| members.has_quorum(|id| responds_within(id, *limit)));
        limits.min().unwrap_or_default()
    }

    /// Records the result of a status request that was sent at the monotonic time `sent`.
    fn record_status(&self, peer: u64, result: &io::Result<Status>, sent: Duration) {
        let now = self.clock.monotonic();
        let mut peers = self.peers.lock();
        // The peer may have been removed meanwhile.
        let Some(known) = peers.get_mut(&peer) else { return };
        let too_old = result.as_ref().err().and_then(|it| it.get_ref()?.downcast_ref::<TooOld>());
        if let Some(too_old) = too_old.filter(|_| !known.is_too_old) {
            tracing::warn!("{too_old}");
        }
        known.is_too_old = too_old.is_some();
        match result {
            Ok(status) => {
                if known.is_lost {
                    tracing::info!(peer, "a peer responds again");
                }
                self.addresses.add_forwarded(&status.reported_addresses);
                known.status = Some(status.clone());
                known.at = (sent + now) / 2;
                known.failing_since = None;
                known.is_lost = false;
            }
            Err(error) => {
                let since = *known.failing_since.get_or_insert(now);
                if !known.is_lost && now.saturating_sub(since) >= LOST_AFTER {
                    tracing::warn!(peer, %error, "a peer does not respond");
                    known.is_lost = true;
                }
            }
        }
    }

    /// Returns the statuses of all reachable peers, for operator reports. Concurrent callers share one round of
    /// requests, and the results do not affect this node's behavior.
    pub(crate) async fn statuses(&self) -> Arc<[Status]> {
        let mut latest = self.latest.lock().await;
        if let Some((at, statuses)) = &*latest
            && at.elapsed() <= STATUSES_AGE_MAX
        {
            return statuses.clone();
        }
        let statuses: Arc<[Status]> = self.fetch_statuses().await.into();
        *latest = Some((Instant::now(), statuses.clone()));
        statuses
    }

    /// Requests the current status of all peers, and returns the statuses of those that reply.
    pub(crate) async fn fetch_statuses(&self) -> Vec<Status> {
        let links = self.links();
        let replies = join_all(links.values().map(|link| self.request_status(link))).await;
        replies.into_iter().flatten().collect()
    }

    /// Returns the last known start counter, term and commit index on the disk of `peer`.
    pub(crate) fn watermark_of(&self, peer: u64) -> Option<DurableWatermark> {
        self.remembered.get(peer)
    }

    /// Requests permission to rejoin from every peer, and returns the permit with the latest term.
    pub(crate) async fn request_rejoin(&self, version_max: u8) -> Option<RejoinPermit> {
        let links = self.links();
        let calls =
            links.values().map(|link| timeout(REQUEST_TIMEOUT, link.call(REJOIN, &version_max)));
        let permits = join_all(calls).await.into_iter().filter_map(|reply| reply.ok()?.ok()?);
        permits.max_by_key(|permit| permit.term)
    }

    /// Returns the last status of `peer`, regardless of its age.
    pub(crate) fn last_status_of(&self, peer: u64) -> Option<Status> {
        self.peers.lock().get(&peer)?.status.clone()
    }

    /// Whether the peer's machine refuses connections at all of the peer's addresses, because no process listens there.
    pub(crate) async fn refuses_connections(&self, peer: u64) -> bool {
        let members = self.members.lock().clone();
        let node = members.nodes.get(&peer).cloned().unwrap_or_default();
        for address in (self.addresses.dial_addresses(peer, &node))() {
            let dialled = timeout(STATUS_TIMEOUT, self.dial.dial(peer, &address)).await;
            let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            if !dialled.is_ok_and(|dialled| dialled.err().is_some_and(refused)) {
                return false;
            }
        }
        true
    }

    pub(crate) fn link(&self, peer: u64) -> Option<Link> {
        self.peers.lock().get(&peer).map(|peer| peer.link.clone())
    }

    fn links(&self) -> BTreeMap<u64, Link> {
        self.peers.lock().iter().map(|(id, peer)| (*id, peer.link.clone())).collect()
    }

    /// Returns the longest [`Status::sync_wait_ms`] among the other voters that reply.
    pub(crate) fn longest_sync_wait(&self) -> Duration {
        let peers = self.peers.lock();
        let statuses = peers.values().filter(|peer| !peer.is_lost).flat_map(|peer| &peer.status);
        let voters = statuses.filter(|status| status.role != Role::Standby);
        Duration::from_millis(voters.map(|status| status.sync_wait_ms).max().unwrap_or(0))
    }

    /// Returns the last status of each peer whose latest status request succeeded.
    pub(crate) fn reachable_statuses(&self) -> BTreeMap<u64, Status> {
        self.peers
            .lock()
            .iter()
            .filter(|(_, known)| known.failing_since.is_none())
            .filter_map(|(peer, known)| Some((*peer, known.status.clone()?)))
            .collect()
    }

    /// Returns the ids of the reachable peers that can store entries and vote. A single failed request does not make a
    /// peer unreachable.
    pub(crate) fn participating_ids(&self) -> BTreeSet<u64> {
        self.responsive_ids(Status::is_participating)
    }

    /// Returns the reachable peers that report that they can reach `node`.
    pub(crate) fn peers_that_reach(&self, node: u64) -> BTreeSet<u64> {
        self.responsive_ids(|status| status.reaches.contains(&node))
    }

    /// Returns the ids of the responsive peers whose last status satisfies `condition`.
    pub(crate) fn responsive_ids(&self, condition: impl Fn(&Status) -> bool) -> BTreeSet<u64> {
        let matches = |peer: &Peer| !peer.is_lost && peer.status.as_ref().is_some_and(&condition);
        self.peers.lock().iter().filter(|(_, peer)| matches(peer)).map(|(id, _)| *id).collect()
    }

    /// Returns true if the last status of `peer` reports that it is stalled.
    pub(crate) fn is_stalled(&self, peer: u64) -> bool {
        let peers = self.peers.lock();
        peers.get(&peer).and_then(|peer| peer.status.as_ref()).is_some_and(|it| it.is_stalled)
    }

    /// Returns a peer that is running, but is too old for this node.
    pub(crate) fn find_too_old(&self) -> Option<TooOld> {
        self.peers.lock().iter().find(|(_, peer)| peer.is_too_old).map(|(id, _)| TooOld(*id))
    }

    /// Returns true if a majority is known to be unreachable.
    pub(crate) fn quorum_is_lost(&self) -> bool {
        self.quorum_lost.load(Ordering::Relaxed)
    }

    /// Returns true if node `id` has stopped replying to status requests.
    pub(crate) fn is_unreachable(&self, id: u64) -> bool {
        self.peers.lock().get(&id).is_some_and(|peer| peer.is_lost)
    }

    /// Returns the clocks of the peers that have replied recently. The readings are advanced by the monotonic time
    /// since the reply, so that a jump of this node's wall clock does not affect them.
    pub(crate) fn clocks(&self) -> Vec<PeerClock> {
        let now = self.clock.monotonic();
        let of = |(id, peer): (&u64, &Peer)| {
            let Status { wall_ms, steady, .. } = peer.status.as_ref()?;
            let age = Some(now.saturating_sub(peer.at)).filter(|age| *age <= CLOCKS_AGE_MAX)?;
            let age_ms = u64::try_from(age.as_millis()).ok()?;
            let steady = SteadyTime { ms: steady.ms.saturating_add(age_ms), ..*steady };
            Some(PeerClock { id: *id, wall_ms: wall_ms.saturating_add(age_ms), steady })
        };
        self.peers.lock().iter().filter_map(of).collect()
    }

    /// A peer that is too old counts as unreachable, so a starting node never joins a majority that needs that peer.
    async fn request_status(&self, link: &Link) -> io::Result<Status> {
        let status = self.status_with_timeout(STATUS_TIMEOUT, link).await?;
        if status.version_max < VERSION_SERVED_MIN {
            return Err(io::Error::other(TooOld(status.id)));
        }
        Ok(status)
    }

    async fn status_with_timeout(&self, limit: Duration, link: &Link) -> io::Result<Status> {
        Ok(timeout(limit, link.call(STATUS, &self.status_request)).await??.0)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;
    use std::sync::atomic::AtomicU64;

    use futures_util::future::BoxFuture;

    use tallykeep_peer::{Connection, Tcp};
    use tallykeep_storage::{Flushed, LogStore};

    use super::*;

    /// A manually advanced wall clock and monotonic clock, in ms.
    #[derive(Default)]
    struct ManualClock {
        wall_ms: AtomicU64,
        monotonic_ms: AtomicU64,
    }

    impl Clock for ManualClock {
        fn wall_ms(&self) -> u64 {
            self.wall_ms.load(Ordering::Relaxed)
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.monotonic_ms.load(Ordering::Relaxed))
        }
    }

    pub(crate) fn status(id: u64, wall_ms: u64) -> Status {
        Status {
            id,
            role: Role::Follower,
            leader: None,
            term: 1,
            last_log: None,
            applied: None,
            ready: true,
            wall_ms,
            steady: SteadyTime::default(),
            disk: Disk::Ample,
            disk_hangs: false,
            sync_wait_ms: 0,
            is_stalled: false,
            reaches: BTreeSet::new(),
            members: BTreeMap::new(),
            reported_addresses: BTreeMap::new(),
            release: "0.6.0".to_owned(),
            took_over: false,
            demands: None,
            snapshot_missing_bytes: None,
            version_max: VERSION_SERVED_MIN,
            standbys: BTreeSet::new(),
            standby_lags_ms: BTreeMap::new(),
            applied_ms: SteadyMs::ZERO,
            join: JoinReport::default(),
            watermark: DurableWatermark::default(),
            memory: PeerRecord::default(),
        }
    }

    /// Creates the `Peers` tracker for node 1 of a three-node cluster. The node's Raft log is
    /// stored in `dir`.
    fn peers(dir: &Path, clock: Arc<ManualClock>, dial: Arc<dyn Dial>) -> Peers {
        let nodes = (1..=3).map(|id| (id, NodeAddress::default())).collect();
        let log = LogStore::open(dir, Flushed::default(), 1 << 20).unwrap();
        let identity = Identity::new("test", 1, None);
        let remembered = PeerWatermarks::open(Arc::new(log), &identity).unwrap();
        Peers::new(
            identity,
            &Members::all_voters(&nodes),
            AddressBook::default(),
            remembered,
            Arc::default(),
            clock,
            dial,
            TaskMonitor::default(),
        )
    }

    /// A network in which no node can be reached. Counts the attempts.
    #[derive(Default)]
    struct UnreachableNetwork(AtomicU64);

    impl Dial for UnreachableNetwork {
        fn dial(&self, _: u64, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_status_requests_share_one_poll_without_marking_peers_unreachable() {
        let clock = Arc::new(ManualClock::default());
        let dialer = Arc::new(UnreachableNetwork::default());
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), clock.clone(), dialer.clone());
        for round in 1..=3 {
            clock.monotonic_ms.fetch_add(10_000, Ordering::Relaxed);
            let replies = join_all((0..1000).map(|_| peers.statuses())).await;
            assert!(replies.iter().all(|statuses| statuses.is_empty()));
            assert_eq!(dialer.0.load(Ordering::Relaxed), 2 * round, "each peer was dialed once");
            tokio::time::sleep(2 * STATUSES_AGE_MAX).await;
        }
        assert!(!peers.quorum_is_lost() && !peers.is_unreachable(2));
    }

    #[tokio::test]
    async fn a_peer_is_marked_unreachable_by_elapsed_time_rather_than_failed_attempts() {
        let clock = Arc::new(ManualClock::default());
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), clock.clone(), Arc::new(UnreachableNetwork::default()));
        for _ in 0..100 {
            peers.refresh_all().await;
        }
        assert!(!peers.quorum_is_lost() && !peers.is_unreachable(2));
        clock.monotonic_ms.store(LOST_AFTER.as_millis() as u64, Ordering::Relaxed);
        peers.refresh_all().await;
        assert!(peers.quorum_is_lost() && peers.is_unreachable(2));
    }

    #[tokio::test]
    async fn the_time_reported_by_a_peer_is_extrapolated_with_the_monotonic_clock_until_too_old() {
        let clock = Arc::new(ManualClock::default());
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), clock.clone(), Arc::new(Tcp));
        peers.record_status(2, &Ok(status(2, 10_000)), Duration::ZERO);
        clock.wall_ms.store(3_600_000, Ordering::Relaxed);
        clock.monotonic_ms.store(700, Ordering::Relaxed);
        assert_eq!(peers.clocks().iter().map(|peer| peer.wall_ms).collect::<Vec<_>>(), [10_700]);
        clock.monotonic_ms.store(60_000, Ordering::Relaxed);
        assert!(peers.clocks().is_empty());
    }
}
