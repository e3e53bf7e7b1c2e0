//! Model-checks the protocol by which nodes bootstrap and rejoin a cluster. Three nodes run the
//! real [`Join`] state machine on a simplified Raft. [Stateright](https://www.stateright.rs)
//! explores every order of their steps and faults.
//!
//! The model includes these network effects:
//!
//! - When a node polls its peers, any peer may fail to reply.
//! - A bootstrapping node may receive the replies to one poll at different times.
//! - Votes and acknowledgements are counted in a later step than they are sent, so the sender may
//!   lose its disk in between.
//!
//! The model omits membership changes and snapshots. It also omits restores from backups and two
//! processes with the same node id, which `tests.rs` covers.

use std::sync::LazyLock;

use stateright::{Checker, HasDiscoveries, Model, Property};

use super::*;
use crate::types::NodeAddress;

const NODES: [usize; 3] = [0, 1, 2];

static MEMBERS: LazyLock<Members> = LazyLock::new(|| {
    Members::all_voters(&NODES.map(|id| (id as u64, NodeAddress::default())).into())
});

/// The initial state and the bounds of a model-checking run.
#[derive(Clone, Copy, Default)]
struct Scenario {
    /// Whether all data directories are initially empty. Otherwise node 0 leads in term 1.
    is_new: bool,
    /// The fault that may affect one node's disk, at most once.
    fault: DiskFault,
    crashes_max: u8,
    terms_max: u8,
    /// Maximum number of entries in a log.
    entries_max: usize,
    planted: Option<PlantedBug>,
}

#[derive(Clone, Copy, Default)]
enum DiskFault {
    #[default]
    Wiped,
    /// The disk reverts to its initial state, while the peers remember that the node had made more
    /// progress.
    OldCopy,
}

/// Deliberate bugs that the model checker must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum PlantedBug {
    /// A leader permits a rejoin without confirming its leadership with a majority.
    PermitWithoutMajority,
    /// The leader lets a rejoining node vote once it has caught up to the commit index, instead of
    /// the leader's last log index.
    PermitOfCommitIndex,
    /// Peers do not record the faulty node's progress, so they cannot detect that its disk is
    /// stale.
    NoMemory,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    record: JoinRecord,
    term: u8,
    vote: Option<usize>,
    /// The Raft term of each log entry.
    log: Vec<u8>,
    /// The progress that this node has recorded for the node with the faulty disk.
    memory: DurableWatermark,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    disk: Disk,
    join: Join,
    /// The first peer's reply, kept until the rest of the polling round completes.
    early_reply: Option<PeerReply>,
    role: Role,
    committed: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    Candidate {
        has_majority: bool,
    },
    /// `acknowledged` is the length of the longest log that a follower has acknowledged.
    Leader {
        acknowledged: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    nodes: [Node; 3],
    crashes: u8,
    /// The node whose disk has had the fault.
    faulty: Option<usize>,
    /// A bit set of the Raft terms in which a leader was elected.
    terms_with_leader: u8,
    /// The incarnation id (the unique id assigned at bootstrap) of the cluster that has elected a
    /// leader, if any.
    cluster: Option<Incarnation>,
    committed: Vec<u8>,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Crash(usize),
    DiskFault(usize),
    /// A bootstrapping node receives its first peer's reply before the rest of the polling round.
    QueryFirstPeer(usize),
    QueryPeers {
        node: usize,
        replying: [bool; 2],
    },
    RequestPermit {
        node: usize,
        leader: Option<usize>,
    },
    CatchUp(usize),
    Campaign(usize),
    Vote {
        candidate: usize,
        voter: usize,
    },
    Lead(usize),
    Propose(usize),
    /// The leader replicates its log to a follower: all entries if `is_whole` is set, and otherwise
    /// only the committed entries.
    Replicate {
        leader: usize,
        follower: usize,
        is_whole: bool,
    },
    Commit(usize),
}

fn peers(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

impl Disk {
    fn empty(folder: u128) -> Self {
        Self { record: JoinRecord { folder, ..JoinRecord::default() }, ..Self::default() }
    }

    fn watermark(&self) -> DurableWatermark {
        let term = self.term.into();
        let committed = self.log.len() as u64;
        DurableWatermark { starts: self.record.starts, term, committed }
    }
}

impl Node {
    fn start(id: usize, disk: Disk) -> Self {
        let join = Join::new(id as u64, disk.record.clone(), disk.watermark());
        Self { disk, join, early_reply: None, role: Role::Follower, committed: 0 }
    }

    /// Passes an event to the join state machine, and saves the new `JoinRecord` to the simulated
    /// disk. In a real node, `Gate::step` does this.
    fn step(&mut self, event: Event) {
        (self.join, _) = self.join.step(event);
        self.disk.record = self.join.record.clone();
    }

    fn on_replies(&mut self, replies: &BTreeMap<u64, PeerReply>) {
        self.step(Event::Replied(Round { members: &MEMBERS, listed: &MEMBERS, replies }));
    }

    fn see_term(&mut self, term: u8) {
        if term > self.disk.term {
            self.disk.term = term;
            self.disk.vote = None;
            self.role = Role::Follower;
        }
    }

    fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Returns whether this node would acknowledge a heartbeat of `leader`.
    fn follows(&self, leader: &Node) -> bool {
        let term = leader.disk.term;
        self.reaches(leader) && self.join.may_follow(term.into()) && self.disk.term <= term
    }

    /// Returns whether this node can connect to `other`. It cannot if the two nodes have
    /// bootstrapped different clusters.
    fn reaches(&self, other: &Node) -> bool {
        let own = self.disk.record.incarnation;
        let other = other.disk.record.incarnation;
        own.is_none() || other.is_none() || own == other
    }
}

impl World {
    /// Returns the reply of `peer` to `node`.
    fn reply(&self, node: usize, peer: usize) -> Option<PeerReply> {
        let peer = &self.nodes[peer];
        let watermark =
            if self.faulty == Some(node) { peer.disk.memory } else { DurableWatermark::default() };
        peer.reaches(&self.nodes[node]).then(|| PeerReply {
            report: peer.join.report(),
            memory: PeerRecord { watermark, start: watermark.starts, ..PeerRecord::default() },
            has_same_members: true,
            is_leader: peer.is_leader(),
            is_ready: peer.is_leader(),
            ..PeerReply::default()
        })
    }
}

impl Scenario {
    fn initial_state(&self) -> World {
        let nodes = NODES.map(|id| Node::start(id, Disk::empty(1 << id)));
        let mut world = World {
            nodes,
            crashes: 0,
            faulty: None,
            terms_with_leader: 0,
            cluster: None,
            committed: Vec::new(),
            violation: None,
        };
        if !self.is_new {
            assert!(self.heal(&mut world));
        }
        world
    }

    /// Runs the nodes without faults. Returns whether all of them then vote, and have the leader's log.
    fn heal(&self, world: &mut World) -> bool {
        // Recovery may need more terms and entries than the bounds of the search allow.
        let unbounded = Self { terms_max: 7, entries_max: usize::MAX, ..*self };
        let take = |world: &mut World, step| unbounded.take(world, step).is_some();
        for _ in 0..12 {
            for node in NODES {
                let leader = NODES.into_iter().find(|id| world.nodes[*id].is_leader());
                let query = Step::QueryPeers { node, replying: [true; 2] };
                for step in [query, Step::RequestPermit { node, leader }, Step::CatchUp(node)] {
                    take(world, step);
                }
            }
            let voters = NODES.into_iter().rev().filter(|id| world.nodes[*id].join.may_vote());
            let log = |id: &usize| &world.nodes[*id].disk.log;
            let best = voters.clone().max_by_key(|id| (log(id).last(), log(id).len()));
            let term = NODES.into_iter().map(|id| world.nodes[id].disk.term).max().unwrap_or(0);
            let leads =
                |id: &usize| world.nodes[*id].is_leader() && world.nodes[*id].disk.term == term;
            let leader = match (NODES.into_iter().find(leads), best) {
                (Some(leader), _) => leader,
                (None, Some(candidate)) if voters.count() > 1 => {
                    world.nodes.iter_mut().for_each(|node| node.role = Role::Follower);
                    world.nodes[candidate].see_term(term);
                    take(world, Step::Campaign(candidate));
                    for voter in peers(candidate) {
                        take(world, Step::Vote { candidate, voter });
                    }
                    take(world, Step::Lead(candidate));
                    candidate
                }
                _ => continue,
            };
            for follower in [peers(leader), peers(leader)].concat() {
                take(world, Step::Replicate { leader, follower, is_whole: true });
                take(world, Step::Commit(leader));
            }
            let is_up_to_date =
                |node: &Node| node.join.may_vote() && node.disk.log == world.committed;
            if !world.committed.is_empty() && world.nodes.iter().all(is_up_to_date) {
                return true;
            }
        }
        false
    }

    /// Applies a step. Returns `None`, and changes nothing, if it is not possible.
    fn take(&self, world: &mut World, step: Step) -> Option<()> {
        let nodes = &mut world.nodes;
        let only_if = |condition: bool| condition.then_some(());
        match step {
            Step::Crash(node) => {
                only_if(world.crashes < self.crashes_max)?;
                world.crashes += 1;
                nodes[node] = Node::start(node, nodes[node].disk.clone());
            }
            Step::DiskFault(node) => {
                // Nodes 1 and 2 are initially symmetric, so faults of node 2 need not be explored.
                only_if(world.faulty.is_none() && node < 2)?;
                let disk = match self.fault {
                    DiskFault::Wiped => Disk::empty(1 << NODES.len()),
                    DiskFault::OldCopy => self.initial_state().nodes[node].disk.clone(),
                };
                let previous = nodes[node].disk.watermark();
                if let DiskFault::OldCopy = self.fault {
                    only_if(previous.is_ahead_of(&disk.watermark()))?;
                    if self.planted != Some(PlantedBug::NoMemory) {
                        peers(node).into_iter().for_each(|peer| nodes[peer].disk.memory = previous);
                    }
                }
                world.faulty = Some(node);
                nodes[node] = Node::start(node, disk);
            }
            Step::QueryFirstPeer(node) => {
                let is_founding = matches!(nodes[node].join.phase, Phase::Founding { .. });
                only_if(is_founding && nodes[node].early_reply.is_none())?;
                world.nodes[node].early_reply = Some(world.reply(node, peers(node)[0])?);
            }
            Step::QueryPeers { node, replying } => {
                only_if(nodes[node].join.next_action() == Action::QueryPeers)?;
                let earlier = nodes[node].early_reply.take();
                let responders =
                    peers(node).into_iter().zip(replying).filter(|(_, replies)| *replies);
                let replies =
                    responders.filter_map(|(id, _)| Some((id as u64, world.reply(node, id)?)));
                let mut replies: BTreeMap<u64, PeerReply> = replies.collect();
                replies.extend(earlier.map(|reply| (peers(node)[0] as u64, reply)));
                world.nodes[node].on_replies(&replies);
            }
            Step::RequestPermit { node, leader } => {
                only_if(nodes[node].join.next_action() == Action::RequestPermit)?;
                let permit = leader.and_then(|leader| self.permit_rejoin(nodes, leader));
                nodes[node].step(Event::Permitted(permit.as_ref()));
            }
            Step::CatchUp(node) => {
                let node = &mut nodes[node];
                let Action::CatchUp(permit) = node.join.next_action() else { return None };
                let term = node.disk.log[..node.committed].last()?;
                only_if(permit.is_caught_up((*term).into(), node.committed as u64))?;
                node.step(Event::CaughtUp);
            }
            Step::Campaign(id) => {
                let node = &mut nodes[id];
                only_if(node.join.may_vote() && !node.is_leader())?;
                only_if(node.disk.term < self.terms_max)?;
                node.see_term(node.disk.term + 1);
                node.disk.vote = Some(id);
                node.role = Role::Candidate { has_majority: false };
            }
            Step::Vote { candidate: id, voter } => {
                let [candidate, voter] = nodes.get_disjoint_mut([id, voter]).ok()?;
                only_if(matches!(candidate.role, Role::Candidate { .. }))?;
                only_if(voter.join.may_vote() && voter.reaches(candidate))?;
                voter.see_term(candidate.disk.term);
                let end = |node: &Node| (node.disk.log.last().copied(), node.disk.log.len());
                if (voter.disk.term, voter.disk.vote) == (candidate.disk.term, None)
                    && end(candidate) >= end(voter)
                {
                    voter.disk.vote = Some(id);
                    candidate.role = Role::Candidate { has_majority: true };
                }
            }
            Step::Lead(node) => {
                let node = &mut nodes[node];
                only_if(node.role == Role::Candidate { has_majority: true })?;
                node.role = Role::Leader { acknowledged: 0 };
                let term = node.disk.term;
                let incarnation = node.disk.record.incarnation;
                node.disk.log.push(term);
                if world.cluster.is_some() && world.cluster != incarnation {
                    world.violation = Some(ONE_CLUSTER);
                } else if world.terms_with_leader & 1 << term != 0 {
                    world.violation = Some(ONE_LEADER);
                }
                world.cluster = incarnation;
                world.terms_with_leader |= 1 << term;
            }
            Step::Propose(node) => {
                let node = &mut nodes[node];
                only_if(node.is_leader() && node.disk.log.len() < self.entries_max)?;
                node.disk.log.push(node.disk.term);
            }
            Step::Replicate { leader: id, follower, is_whole } => {
                let [leader, follower] = nodes.get_disjoint_mut([id, follower]).ok()?;
                only_if(leader.is_leader() && follower.follows(leader))?;
                only_if(is_whole || follower.disk.log.len() < leader.committed)?;
                follower.see_term(leader.disk.term);
                follower.disk.vote = Some(id);
                follower.role = Role::Follower;
                let entries = if is_whole { leader.disk.log.len() } else { leader.committed };
                follower.disk.log = leader.disk.log[..entries].to_vec();
                follower.committed = follower.committed.max(leader.committed);
                follower.committed = follower.committed.min(follower.disk.log.len());
                if is_whole {
                    leader.role = Role::Leader { acknowledged: entries };
                }
            }
            Step::Commit(node) => {
                let node = &mut nodes[node];
                let Role::Leader { acknowledged } = node.role else { return None };
                only_if(acknowledged > node.committed)?;
                node.committed = acknowledged;
                let log = &node.disk.log[..acknowledged];
                if log.starts_with(&world.committed) {
                    world.committed = log.to_vec();
                } else if !world.committed.starts_with(log) {
                    world.violation = Some(NOTHING_LOST);
                }
            }
        }
        Some(())
    }

    /// Returns the permission to rejoin that node `id` would issue, or `None` unless it is a leader
    /// with a majority. This models `Inner::permit_rejoin`.
    fn permit_rejoin(&self, nodes: &[Node; 3], id: usize) -> Option<RejoinPermit> {
        let leader = &nodes[id];
        let has_majority = peers(id).into_iter().any(|peer| nodes[peer].follows(leader))
            || self.planted == Some(PlantedBug::PermitWithoutMajority);
        let index = match self.planted {
            Some(PlantedBug::PermitOfCommitIndex) => leader.committed,
            _ => leader.disk.log.len(),
        };
        (leader.is_leader() && has_majority).then(|| RejoinPermit {
            term: leader.disk.term.into(),
            index: index as u64,
            incarnation: leader.disk.record.incarnation,
            replaced: Vec::new(),
        })
    }
}

const ONE_CLUSTER: &str = "only one cluster ever has a leader";
const ONE_LEADER: &str = "a term has one leader";
const NOTHING_LOST: &str = "a committed entry is never replaced";
const HEALS: &str = "without further faults, all nodes vote again and have all entries";
const REJOINS: &str = "the node with the faulty disk becomes the leader";

impl Model for Scenario {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![self.initial_state()]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        for node in NODES {
            steps.extend([Step::Crash(node), Step::DiskFault(node), Step::CatchUp(node)]);
            let replying = [[true, true], [true, false], [false, true], [false, false]];
            steps.extend(replying.map(|replying| Step::QueryPeers { node, replying }));
            steps.push(Step::QueryFirstPeer(node));
            steps.extend(
                [Step::Campaign, Step::Lead, Step::Propose, Step::Commit].map(|it| it(node)),
            );
            for peer in peers(node) {
                steps.push(Step::RequestPermit { node, leader: Some(peer) });
                steps.push(Step::Vote { candidate: node, voter: peer });
                let replicate =
                    |is_whole| Step::Replicate { leader: node, follower: peer, is_whole };
                steps.extend([true, false].map(replicate));
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        self.take(&mut next, step).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_CLUSTER, |_, it: &World| it.violation != Some(ONE_CLUSTER)),
            Property::always(ONE_LEADER, |_, it: &World| it.violation != Some(ONE_LEADER)),
            Property::always(NOTHING_LOST, |_, it: &World| it.violation != Some(NOTHING_LOST)),
            Property::always(HEALS, |scenario: &Self, world: &World| {
                // Losing a disk during bootstrap can leave a node in a separate cluster. That node
                // can never rejoin, so such states are exempt from this property.
                let is_split =
                    |[a, b, c]: &[Node; 3]| !(a.reaches(b) && b.reaches(c) && c.reaches(a));
                let mut healed = world.clone();
                scenario.planted.is_some()
                    || world.nodes.iter().all(|node| node.join.may_vote())
                    || scenario.heal(&mut healed) && healed.violation.is_none()
                    || world.faulty.is_some() && is_split(&healed.nodes)
            }),
            Property::sometimes(REJOINS, |_, world: &World| {
                world.faulty.is_some_and(|node| world.nodes[node].is_leader())
            }),
        ]
    }
}

/// Visits every state of the scenario.
fn check(scenario: Scenario) {
    let checker = scenario.checker().spawn_dfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

fn running() -> Scenario {
    Scenario { terms_max: 3, entries_max: 2, ..Scenario::default() }
}

#[test]
fn rejoining_with_a_wiped_disk_preserves_raft_safety() {
    check(running());
    check(Scenario { crashes_max: 1, terms_max: 2, ..running() });
}

#[test]
fn rejoining_with_a_stale_disk_preserves_raft_safety() {
    let old = Scenario { fault: DiskFault::OldCopy, ..running() };
    check(old);
    check(Scenario { crashes_max: 1, terms_max: 2, ..old });
}

#[test]
fn losing_a_disk_during_bootstrap_preserves_raft_safety() {
    check(Scenario {
        is_new: true,
        crashes_max: 1,
        terms_max: 1,
        entries_max: 1,
        ..Scenario::default()
    });
}

#[test]
fn the_model_checker_finds_planted_join_bugs() {
    for (planted, fault) in [
        (PlantedBug::PermitWithoutMajority, DiskFault::Wiped),
        (PlantedBug::PermitOfCommitIndex, DiskFault::Wiped),
        (PlantedBug::NoMemory, DiskFault::OldCopy),
    ] {
        let scenario = Scenario { planted: Some(planted), fault, ..running() };
        let found = HasDiscoveries::AnyOf([ONE_LEADER, NOTHING_LOST].into());
        let checker = scenario.checker().finish_when(found).spawn_bfs().join();
        assert!(
            checker.discovery(ONE_LEADER).or(checker.discovery(NOTHING_LOST)).is_some(),
            "{planted:?}"
        );
    }
}
