//! The status of each peer, asked for twice a second.
//!
//! A peer is lost when it has not answered for [`LOST_AFTER`], however often it was asked meanwhile. Reports for
//! operators ([`Peers::statuses`]) ask the peers too, and have no effect on what this node does.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use tallykeep_api_types::{Disk, Role};
use tallykeep_peer::{Addresses, Dial, Identity, Link};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_runtime::clock::Clock;
use tallykeep_runtime::essential::Essential;

use super::addresses::AddressBook;
use super::join::{DurableWatermark, Grant, Memory, PeerWatermarks, Report};
use super::members::Members;
use crate::calls::{REJOIN, STATUS};
use crate::clock::{PeerClock, SteadyTime};
use crate::recovery::history::History;
use crate::types::NodeAddress;

/// How often peers are asked for their status.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// How long a peer may take to answer.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for a node that this one has not called before: its name is looked up, and a connection is made.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer is lost when a request fails this long after the first failure. This is less than [`STATUS_INTERVAL`], so
/// that the second failure decides.
const LOST_AFTER: Duration = Duration::from_millis(400);
/// How much the estimate of a round trip may rise with each status, at least.
const ROUND_TRIP_STEP_MIN: Duration = Duration::from_micros(50);
/// The maximum age of a status whose clocks are used.
const CLOCKS_AGE_MAX: Duration = Duration::from_secs(2);
/// The maximum age of the statuses in `/admin/cluster`.
const STATUSES_AGE_MAX: Duration = Duration::from_millis(100);

/// A node's status, as the node reports it. A new field needs a default, for the status of an earlier build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its id.
    pub id: u64,
    /// Its role.
    pub role: Role,
    /// The leader that it follows.
    pub leader: Option<u64>,
    /// Its term.
    pub term: u64,
    /// Index of the last entry in its log.
    pub last_log: Option<u64>,
    /// Index of the last entry that it has applied.
    pub applied: Option<u64>,
    /// Whether it can serve clients.
    pub ready: bool,
    /// Its wall clock, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// Its steady time.
    pub steady: SteadyTime,
    /// How much space its disk has left.
    pub disk: Disk,
    /// Whether its log has been waiting for an fsync for seconds.
    pub disk_hangs: bool,
    /// Whether it leads, and its log has stood still for some time.
    pub is_stalled: bool,
    /// The peers that answer it, and that could vote for it and store its entries.
    pub reaches: BTreeSet<u64>,
    /// The members of the cluster, according to its log.
    pub members: BTreeMap<u64, NodeAddress>,
    /// The addresses that nodes have reported to it.
    pub reported_addresses: BTreeMap<u64, NodeAddress>,
    /// The newest command version that it supports.
    pub version_max: u8,
    /// How far it has joined.
    pub join: Report,
    /// What is durable on its disk.
    pub watermark: DurableWatermark,
    /// What it knows of the requesting node.
    pub memory: Memory,
}

impl Status {
    /// Whether this node is fit to lead: its disk has enough space.
    pub(crate) fn is_fit(&self) -> bool {
        self.disk.has_reserve()
    }

    /// Whether this node votes, if it is a voter, and stores entries.
    pub(crate) fn takes_part(&self) -> bool {
        self.role != Role::Joining && self.disk != Disk::Full
    }
}

/// A link to a peer, and the peer's last status.
#[derive(Debug)]
struct Peer {
    link: Link,
    status: Option<Status>,
    /// When the peer reported `status`, by this node's monotonic clock.
    at: Duration,
    /// Since when all status requests have failed, by the same clock.
    failing_since: Option<Duration>,
    /// Whether they have failed for [`LOST_AFTER`].
    is_lost: bool,
    /// The least time that recent status requests have taken. It falls at once and rises slowly, so load hardly moves it.
    round_trip: Option<Duration>,
}

/// The other nodes, with a link to each for everything but entries and snapshots. The requests for their statuses keep
/// these links connected.
pub(crate) struct Peers {
    identity: Identity,
    /// Where this node listens. Sent with each request for a status.
    own: NodeAddress,
    addresses: AddressBook,
    /// What this node remembers of each peer's disk.
    remembered: PeerWatermarks,
    pub(crate) history: Arc<History>,
    peers: Mutex<BTreeMap<u64, Peer>>,
    members: Mutex<Members>,
    /// Read by every request.
    quorum_lost: AtomicBool,
    clock: Arc<dyn Clock>,
    dial: Arc<dyn Dial>,
    essential: Essential,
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
        essential: Essential,
    ) -> Self {
        let peers = Self {
            own: members.nodes.get(&identity.id()).cloned().unwrap_or_default(),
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

    /// Asks the node at the address `node`, which should have the id `id`, for its status.
    ///
    /// # Errors
    /// If it does not answer in time, or in an unknown format.
    pub(crate) async fn status_at(&self, id: u64, node: &NodeAddress) -> io::Result<Status> {
        let address = node.peer.clone();
        let there: Addresses = Arc::new(move || vec![address.clone()]);
        self.status_within(FIRST_STATUS_TIMEOUT, &self.link_to(id, there)).await
    }

    /// Asks a peer for its current status; `None` if the peer does not answer.
    pub(crate) async fn ask_status(&self, peer: u64) -> Option<Status> {
        self.status_of(&self.link(peer)?).await.ok()
    }

    /// Another link to member `id`, for what must not delay other requests.
    pub(crate) fn new_link(&self, id: u64, node: &NodeAddress, reply_timeout: Duration) -> Link {
        let (dial, identity) = (self.dial.clone(), self.identity.clone());
        Link::new(dial, identity, id, self.addresses.of(id, node), reply_timeout, &self.essential)
    }

    fn link_to(&self, id: u64, addresses: Addresses) -> Link {
        let (dial, identity) = (self.dial.clone(), self.identity.clone());
        Link::new(dial, identity, id, addresses, STATUS_TIMEOUT * 4, &self.essential)
    }

    /// Keeps a link to each of `members`, and to no other node.
    pub(crate) fn set_members(&self, members: &Members) {
        self.addresses.set_logged(&members.nodes);
        let mut peers = self.peers();
        peers.retain(|id, _| members.nodes.contains_key(id));
        for (id, node) in members.nodes.iter().filter(|(id, _)| **id != self.identity.id()) {
            peers.entry(*id).or_insert_with(|| Peer {
                link: self.link_to(*id, self.addresses.of(*id, node)),
                status: None,
                at: Duration::ZERO,
                failing_since: None,
                is_lost: false,
                round_trip: None,
            });
        }
        *self.members.lock().unwrap_or_else(PoisonError::into_inner) = members.clone();
    }

    /// Asks all peers for their status every [`STATUS_INTERVAL`], for ever. `members` returns the current members.
    pub(crate) async fn watch(&self, members: impl Fn() -> Members) {
        tokio::join!(self.poll(members), self.remembered.keep());
    }

    async fn poll(&self, members: impl Fn() -> Members) {
        let mut ticks = tokio::time::interval(STATUS_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.set_members(&members());
            self.ask_all().await;
        }
    }

    /// Asks every peer for its status, now, compares their histories, and records the answers.
    pub(crate) async fn ask_all(&self) -> Vec<Option<Status>> {
        let answers = join_all(self.links().into_keys().map(|peer| self.refresh(peer))).await;
        let said = answers.iter().flatten().map(|status| (status.id, status.watermark)).collect();
        self.remembered.add(&said);
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let lost = !members.has_quorum(|id| !self.is_lost(id));
        self.quorum_lost.store(lost, Ordering::Relaxed);
        answers
    }

    /// Asks `peer` for its status, compares their histories, and records the answer.
    pub(crate) async fn refresh(&self, peer: u64) -> Option<Status> {
        let (link, sent) = (self.link(peer)?, self.clock.monotonic());
        let compared = timeout(STATUS_TIMEOUT, self.history.compare(peer, &link));
        let status = self.status_of(&link).inspect_ok(|_| self.record_round_trip(peer, sent));
        let (answer, compared) = tokio::join!(status, compared);
        let compared = compared.map_err(io::Error::from).flatten();
        let answer = answer.and_then(|status| compared.map(|()| status));
        self.record(peer, &answer, sent);
        answer.ok()
    }

    fn record_round_trip(&self, peer: u64, sent: Duration) {
        let took = self.clock.monotonic().saturating_sub(sent);
        if let Some(Peer { round_trip, .. }) = self.peers().get_mut(&peer) {
            let risen = |old: Duration| old + (old / 8).max(ROUND_TRIP_STEP_MIN);
            *round_trip = Some(round_trip.map_or(took, risen).min(took));
        }
    }

    /// See [`crate::Node::round_trip`].
    pub(crate) fn round_trip(&self) -> Duration {
        let peers = self.peers();
        let answering = peers.values().filter(|peer| !peer.is_lost);
        answering.filter_map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// Records the answer, or failure, of a peer that was asked at `sent`, by this node's monotonic clock.
    fn record(&self, peer: u64, answer: &io::Result<Status>, sent: Duration) {
        let now = self.clock.monotonic();
        let mut peers = self.peers();
        // The peer may have been removed meanwhile.
        let Some(known) = peers.get_mut(&peer) else { return };
        match answer {
            Ok(status) => {
                if known.is_lost {
                    tracing::info!(peer, "a peer answers again");
                }
                self.addresses.add_forwarded(&status.reported_addresses);
                (known.status, known.at) = (Some(status.clone()), (sent + now) / 2);
                (known.failing_since, known.is_lost) = (None, false);
            }
            Err(error) => {
                let since = *known.failing_since.get_or_insert(now);
                if !known.is_lost && now.saturating_sub(since) >= LOST_AFTER {
                    tracing::warn!(peer, %error, "a peer does not answer");
                    known.is_lost = true;
                }
            }
        }
    }

    /// The statuses of all peers that answer, for reports to operators. Concurrent callers share the answers, and
    /// nothing that this node does depends on them.
    pub(crate) async fn statuses(&self) -> Arc<[Status]> {
        let mut latest = self.latest.lock().await;
        if let Some((at, statuses)) = &*latest
            && at.elapsed() <= STATUSES_AGE_MAX
        {
            return statuses.clone();
        }
        let statuses: Arc<[Status]> = self.ask_statuses().await.into();
        *latest = Some((Instant::now(), statuses.clone()));
        statuses
    }

    /// The statuses of all peers that answer, as they are now.
    pub(crate) async fn ask_statuses(&self) -> Vec<Status> {
        let links = self.links();
        let answers = join_all(links.values().map(|link| self.status_of(link))).await;
        answers.into_iter().flatten().collect()
    }

    /// What this node remembers of `peer`.
    pub(crate) fn remembered(&self, peer: u64) -> Option<DurableWatermark> {
        self.remembered.of(peer)
    }

    /// Asks every peer for permission to rejoin, and returns the grant of the latest term.
    pub(crate) async fn ask_to_rejoin(&self, version_max: u8) -> Option<Grant> {
        let links = self.links();
        let calls =
            links.values().map(|link| timeout(REQUEST_TIMEOUT, link.call(REJOIN, &version_max)));
        let grants = join_all(calls).await.into_iter().filter_map(|reply| reply.ok()?.ok()?);
        grants.max_by_key(|grant| grant.term)
    }

    /// The term in the last status of `peer`, however old.
    pub(crate) fn last_term_of(&self, peer: u64) -> Option<u64> {
        Some(self.peers().get(&peer)?.status.as_ref()?.term)
    }

    /// Whether the peer's machine refuses connections at all of the peer's addresses, because no process listens there.
    pub(crate) async fn refuses(&self, peer: u64) -> bool {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let node = members.nodes.get(&peer).cloned().unwrap_or_default();
        for address in (self.addresses.of(peer, &node))() {
            let dialled = timeout(STATUS_TIMEOUT, self.dial.dial(peer, &address)).await;
            let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            if !dialled.is_ok_and(|dialled| dialled.err().is_some_and(refused)) {
                return false;
            }
        }
        true
    }

    pub(crate) fn link(&self, peer: u64) -> Option<Link> {
        self.peers().get(&peer).map(|peer| peer.link.clone())
    }

    fn links(&self) -> BTreeMap<u64, Link> {
        self.peers().iter().map(|(id, peer)| (*id, peer.link.clone())).collect()
    }

    /// The last status of each peer that still answers.
    pub(crate) fn reachable(&self) -> BTreeMap<u64, Status> {
        self.peers()
            .iter()
            .filter(|(_, known)| known.failing_since.is_none())
            .filter_map(|(peer, known)| Some((*peer, known.status.clone()?)))
            .collect()
    }

    /// See [`Status::reaches`]. A single request that fails does not count.
    pub(crate) fn reached(&self) -> BTreeSet<u64> {
        let takes_part = |peer: &Peer| peer.status.as_ref().is_some_and(Status::takes_part);
        let peers = self.peers();
        let reached = peers.iter().filter(|(_, peer)| !peer.is_lost && takes_part(peer));
        reached.map(|(id, _)| *id).collect()
    }

    /// The peers that answer, and report that `node` answers them.
    pub(crate) fn reaching(&self, node: u64) -> BTreeSet<u64> {
        let reaches =
            |peer: &Peer| peer.status.as_ref().is_some_and(|it| it.reaches.contains(&node));
        let peers = self.peers();
        let reaching = peers.iter().filter(|(_, peer)| !peer.is_lost && reaches(peer));
        reaching.map(|(id, _)| *id).collect()
    }

    /// Whether the last status of `peer` says that it is stalled.
    pub(crate) fn is_stalled(&self, peer: u64) -> bool {
        let peers = self.peers();
        peers.get(&peer).and_then(|peer| peer.status.as_ref()).is_some_and(|it| it.is_stalled)
    }

    /// Whether this node knows that it cannot reach a majority.
    pub(crate) fn quorum_is_lost(&self) -> bool {
        self.quorum_lost.load(Ordering::Relaxed)
    }

    /// Whether a node does not answer any more.
    pub(crate) fn is_lost(&self, id: u64) -> bool {
        self.peers().get(&id).is_some_and(|peer| peer.is_lost)
    }

    /// Whether a leader of `term` or a later term does not list this node as a member. A removed node often does not
    /// receive the entry that removes it.
    pub(crate) fn is_removed(&self, term: u64) -> bool {
        self.reachable().values().any(|status| {
            status.role == Role::Leader
                && status.term >= term
                && !status.members.contains_key(&self.identity.id())
        })
    }

    /// The clocks of the peers that have answered lately. Adds the monotonic time since, so that a jump of this node's
    /// wall clock has no effect on them.
    pub(crate) fn clocks(&self) -> Vec<PeerClock> {
        let now = self.clock.monotonic();
        let of = |(id, peer): (&u64, &Peer)| {
            let Status { wall_ms, steady, .. } = peer.status.as_ref()?;
            let age = Some(now.saturating_sub(peer.at)).filter(|age| *age <= CLOCKS_AGE_MAX)?;
            let age_ms = u64::try_from(age.as_millis()).ok()?;
            let steady = SteadyTime { ms: steady.ms.saturating_add(age_ms), ..*steady };
            Some(PeerClock { id: *id, wall_ms: wall_ms.saturating_add(age_ms), steady })
        };
        self.peers().iter().filter_map(of).collect()
    }

    async fn status_of(&self, link: &Link) -> io::Result<Status> {
        self.status_within(STATUS_TIMEOUT, link).await
    }

    async fn status_within(&self, limit: Duration, link: &Link) -> io::Result<Status> {
        Ok(timeout(limit, link.call(STATUS, &self.own)).await??.0)
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, Peer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Both clocks, in ms.
    #[derive(Default)]
    struct Hands {
        wall_ms: AtomicU64,
        monotonic_ms: AtomicU64,
    }

    impl Clock for Hands {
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
            is_stalled: false,
            reaches: BTreeSet::new(),
            members: BTreeMap::new(),
            reported_addresses: BTreeMap::new(),
            version_max: tallykeep_machine::VERSION_MIN,
            join: Report::default(),
            watermark: DurableWatermark::default(),
            memory: Memory::default(),
        }
    }

    /// The peers of node 1 in a cluster of three. Its log is in `dir`.
    fn peers(dir: &Path, clock: Arc<Hands>, dial: Arc<dyn Dial>) -> Peers {
        let nodes = (1..=3).map(|id| (id, NodeAddress::default())).collect();
        let log = LogStore::open(dir, Flushed::default(), 1 << 20).unwrap();
        let identity = Identity::new("test", 1, None);
        let remembered = PeerWatermarks::open(Arc::new(log), &identity).unwrap();
        Peers::new(
            identity,
            &Members::all(&nodes),
            AddressBook::default(),
            remembered,
            Arc::default(),
            clock,
            dial,
            Essential::default(),
        )
    }

    /// A network in which no node can be reached. Counts the attempts.
    #[derive(Default)]
    struct Nobody(AtomicU64);

    impl Dial for Nobody {
        fn dial(&self, _: u64, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reports_share_the_answers_and_have_no_effect() {
        let (hands, nobody) = (Arc::new(Hands::default()), Arc::new(Nobody::default()));
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), hands.clone(), nobody.clone());
        for round in 1..=3 {
            hands.monotonic_ms.fetch_add(10_000, Ordering::Relaxed);
            let answers = join_all((0..1000).map(|_| peers.statuses())).await;
            assert!(answers.iter().all(|statuses| statuses.is_empty()));
            assert_eq!(nobody.0.load(Ordering::Relaxed), 2 * round, "each peer was asked once");
            tokio::time::sleep(2 * STATUSES_AGE_MAX).await;
        }
        assert!(!peers.quorum_is_lost() && !peers.is_lost(2));
    }

    #[tokio::test]
    async fn a_peer_is_lost_after_a_time_however_often_it_is_asked() {
        let hands = Arc::new(Hands::default());
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), hands.clone(), Arc::new(Nobody::default()));
        for _ in 0..100 {
            peers.ask_all().await;
        }
        assert!(!peers.quorum_is_lost() && !peers.is_lost(2));
        hands.monotonic_ms.store(LOST_AFTER.as_millis() as u64, Ordering::Relaxed);
        peers.ask_all().await;
        assert!(peers.quorum_is_lost() && peers.is_lost(2));
    }

    #[tokio::test]
    async fn a_peers_clock_goes_on_by_the_monotonic_one_for_a_short_time() {
        let hands = Arc::new(Hands::default());
        let dir = tempfile::tempdir().unwrap();
        let peers = peers(dir.path(), hands.clone(), Arc::new(Tcp));
        peers.record(2, &Ok(status(2, 10_000)), Duration::ZERO);
        hands.wall_ms.store(3_600_000, Ordering::Relaxed);
        hands.monotonic_ms.store(700, Ordering::Relaxed);
        assert_eq!(peers.clocks().iter().map(|peer| peer.wall_ms).collect::<Vec<_>>(), [10_700]);
        hands.monotonic_ms.store(60_000, Ordering::Relaxed);
        assert!(peers.clocks().is_empty());
    }
}
