//! The supervisor decides how a node reacts to problems with its own health and with that of its cluster.
//!
//! [`Supervisor::step`] turns an [`Observation`] into a [`Verdict`] and [`Action`]s. Apart from logging it is pure, and
//! `run.rs` calls it once per [`TICK`]. Time is counted in these calls, so a pause of the process does not count.
//!
//! | observation | consequence |
//! |---|---|
//! | the leader is *stalled*: its log stands still, although entries wait or it has no lease | no node is ready; it resigns |
//! | the leader is *unreached*: no majority can call it, to forward requests or to read | it resigns |
//! | this node's disk is low while a node with more space could lead, or its data is not trusted | it resigns, and does not campaign |
//! | low disks leave no majority with space | logging is rejected, and on critical disks checks too |
//! | a majority has another history | this node's data is no longer trusted |
//! | a membership change is half done, or a member has moved | the leader updates the membership |
//! | the members have changed | they are stored in a file, as a hint |
//!
//! # Resigning
//!
//! Raft keeps a leader for as long as its heartbeats arrive, and openraft cannot step down. A working leader transfers
//! leadership to a follower. A stalled or unreached leader cannot rely on a transfer, so it goes *silent*: it sends
//! neither heartbeats nor entries, and the other nodes elect a leader as if its machine had failed. openraft still
//! considers it the leader, so it does not campaign in that election, which it would win with its longer log. If no
//! other leader is elected, it continues in the same term.
//!
//! # Invariants
//!
//! Every step asserts these invariants.
//!
//! 1. A node campaigns only if it has joined and its data is trusted.
//! 2. Only a leader is stalled or silent, transfers leadership, or changes the membership.
//! 3. A leader is silent only in its own term, and only while the others may elect a leader and have not done so.
//! 4. A transfer interrupts writes, so it goes only to a ready follower, and never comes from a silent leader.
//! 5. The membership is changed only after the previous change is committed.

mod run;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

use tallykeep_api_types::{Disk, Role};

use crate::consensus::handover::choose_successor;
use crate::membership::members::Members;
use crate::membership::peers::Status;
use crate::types::NodeAddress;

/// Interval between two runs of the supervisor.
const TICK: Duration = Duration::from_millis(100);
/// Number of supervisor steps between attempts to transfer leadership. An attempt can fail because the successor is
/// behind, or has just crashed.
const TRANSFER_TICKS: u32 = 3;
/// Number of supervisor steps between checks of the membership.
const MEMBERSHIP_TICKS: u64 = 10;

/// The supervisor's input: the state of this node and its peers at one moment.
#[derive(Debug)]
struct Observation {
    id: u64,
    /// This node's term, if it is the leader.
    leader_term: Option<u64>,
    /// Whether this node's data directory is new or restored, and belongs to no cluster yet.
    is_new: bool,
    has_joined: bool,
    is_removed: bool,
    /// Whether neither corruption nor divergence has been found in this node's data.
    is_trusted: bool,
    disk: Disk,
    /// Whether a majority has acknowledged this leader recently.
    has_lease: bool,
    /// The last index in this node's log.
    appended: u64,
    /// The last index that this node has synced to disk.
    synced: u64,
    /// The last index that this node has applied.
    applied: u64,
    members: Members,
    is_membership_committed: bool,
    /// The id and new address of a member whose reported address differs from the address in the log.
    moved: Option<(u64, NodeAddress)>,
    /// The statuses of the peers that replied to the latest request.
    peers: BTreeMap<u64, Status>,
    /// The peers that have failed to reply repeatedly.
    lost: BTreeSet<u64>,
    /// Whether so many peers are unresponsive that this node cannot reach a majority.
    is_cut_off: bool,
    /// The peers that report that they can call this node.
    callers: BTreeSet<u64>,
    /// The peers whose applied entries have diverged from this node's.
    differing: BTreeSet<u64>,
}

/// The supervisor's decisions, which the rest of the node follows until the next step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Whether this node may stand for election.
    may_campaign: bool,
    /// Whether logging is rejected, because no majority has its reserve of disk space.
    pub(crate) lacks_space: bool,
    /// Whether checks are rejected too, because no majority has half of its reserve.
    pub(crate) lacks_space_for_checks: bool,
    /// Whether this node is the leader, but cannot commit.
    pub(crate) is_stalled: bool,
    /// The term in which this leader must send neither heartbeats nor entries, so that the other nodes elect a new
    /// leader.
    pub(crate) silent_term: Option<u64>,
}

/// A background action that the supervisor requests. Its result appears in later observations.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Ask this follower to take over.
    TransferLeadership(u64),
    /// Leave the joint membership, in which every decision needs two majorities.
    FinishMembershipChange,
    /// Write a member's new address to the log.
    UpdateAddress(u64, NodeAddress),
    /// Write the file that lists the members, for a restart without the log.
    StoreMembers(BTreeMap<u64, NodeAddress>),
    /// Report that the entries that this node has applied, up to this index, have diverged from the majority's.
    ReportDivergence(u64),
}

/// The state that the supervisor keeps between steps.
#[derive(Debug, Default)]
struct Supervisor {
    /// Number of supervisor steps for which a leader may be stalled, or unreachable for a majority, before it resigns.
    patience: u32,
    /// The members that were last stored, or initially the configured members.
    stored_members: BTreeMap<u64, NodeAddress>,
    ticks: u64,
    is_removed: bool,
    tenure: Tenure,
}

/// The supervisor's state for the term in which this node is the leader.
#[derive(Debug, Default)]
struct Tenure {
    /// The term, or `None` while this node is not the leader.
    term: Option<u64>,
    /// The last log index that was both applied and synced at the supervisor's previous step.
    completed: u64,
    stalled: Streak,
    /// Number of consecutive steps in which this leader was stalled or unreachable, while the other nodes could have
    /// elected a new leader.
    replaceable: Streak,
    /// Number of steps since this leader stopped sending heartbeats in order to trigger an election. `None` while it
    /// sends heartbeats.
    silence: Option<Streak>,
    /// Number of consecutive steps in which this leader had corrupt data or too little disk space, while a successor
    /// was available.
    unfit: Streak,
    /// The joint membership (with old and new voters) that the previous membership check found, if any.
    joint: Option<Members>,
}

/// The number of consecutive supervisor steps in which a condition was true.
#[derive(Debug, Default)]
struct Streak(u32);

impl Streak {
    fn record(&mut self, is_true: bool) -> u32 {
        self.0 = if is_true { self.0.saturating_add(1) } else { 0 };
        self.0
    }
}

impl Supervisor {
    /// Runs one step of the supervisor on the `observed` state of the cluster, and returns its decisions.
    fn step(&mut self, observed: &Observation) -> (Verdict, Vec<Action>) {
        self.ticks += 1;
        if self.tenure.term != observed.leader_term {
            self.tenure = Tenure { term: observed.leader_term, ..Tenure::default() };
        }
        if !replace(&mut self.is_removed, observed.is_removed) && observed.is_removed {
            tracing::warn!("this node has been removed from its cluster: it can be stopped");
        }

        let mut actions = Vec::new();
        if observed.is_trusted && observed.has_diverged() {
            actions.push(Action::ReportDivergence(observed.applied));
        }
        if observed.leader_term.is_some() {
            actions.extend(self.tenure.resign_if_needed(observed, self.patience));
        }
        if self.ticks.is_multiple_of(MEMBERSHIP_TICKS) {
            actions.extend(self.tenure.repair_membership(observed));
            if observed.has_joined && self.stored_members != observed.members.nodes {
                self.stored_members.clone_from(&observed.members.nodes);
                actions.push(Action::StoreMembers(observed.members.nodes.clone()));
            }
        }
        let verdict = Verdict {
            may_campaign: observed.has_joined && observed.is_fit_to_lead(),
            lacks_space: observed.quorum_lacks_space(Disk::Low),
            lacks_space_for_checks: observed.quorum_lacks_space(Disk::Critical),
            is_stalled: self.tenure.stalled.0 >= self.patience,
            silent_term: if self.tenure.silence.is_some() { self.tenure.term } else { None },
        };
        assert_invariants(observed, verdict, &actions);
        (verdict, actions)
    }
}

impl Tenure {
    /// Decides whether this leader resigns, and how.
    fn resign_if_needed(&mut self, observed: &Observation, patience: u32) -> Option<Action> {
        if self.silence.is_none() {
            let unreached =
                (!observed.is_reached_by_quorum()).then_some("no majority can connect to it");
            let why = self.detect_stall(observed, patience).or(unreached);
            if self.replaceable.record(why.is_some() && observed.others_may_elect()) >= patience {
                tracing::warn!(why, "stepping down, so that another node can lead");
                self.silence = Some(Streak(0));
                self.replaceable = Streak(0);
            }
        }
        if let Some(silence) = &mut self.silence {
            // The timer is reset while this node is cut off, because the node would only go silent again.
            let is_overdue = silence.record(!observed.is_cut_off) >= 2 * patience;
            // If this leader was replaced, openraft learns it from the reply to the next heartbeat, even if no node can
            // call this node.
            if is_overdue || observed.has_newer_leader() || !observed.others_may_elect() {
                self.silence = None;
            }
            return None;
        }
        // A low disk justifies a transfer only to a peer with more space, but any peer is better than a leader with
        // untrusted data.
        let better = observed
            .peers
            .values()
            .filter(|peer| peer.disk < observed.disk || !observed.is_trusted);
        let successor =
            if observed.is_fit_to_lead() { None } else { choose_successor(better, false) };
        let is_due = self.unfit.record(successor.is_some()) % TRANSFER_TICKS == 1;
        if is_due { successor.map(Action::TransferLeadership) } else { None }
    }

    /// Updates the stall counter, and returns the reason why this leader is blocked. Returns `None` if the leader has
    /// applied and synced an entry since the previous step, so that a slow cluster does not count as stalled.
    fn detect_stall(&mut self, observed: &Observation, patience: u32) -> Option<&'static str> {
        let completed = observed.applied.min(observed.synced);
        let has_progressed = replace(&mut self.completed, completed) != completed;
        let why = if has_progressed { None } else { observed.stall_reason() };
        match (self.stalled.0 >= patience, self.stalled.record(why.is_some()) >= patience) {
            (false, true) => tracing::warn!(why, "this node is the leader, but cannot commit"),
            (true, false) => tracing::info!("this node can commit again"),
            _ => {}
        }
        why
    }

    /// Returns the membership change that the leader has to make automatically, if any.
    fn repair_membership(&mut self, observed: &Observation) -> Option<Action> {
        let previous = self.joint.take();
        if self.term.is_none() || !observed.is_membership_committed {
            return None;
        }
        if !observed.members.is_joint() {
            return observed.moved.clone().map(|(id, address)| Action::UpdateAddress(id, address));
        }
        // A change that is seen for the first time may still be in progress.
        self.joint = Some(observed.members.clone());
        (previous == self.joint).then_some(Action::FinishMembershipChange)
    }
}

impl Observation {
    /// Returns a description of what this leader is waiting for, if anything.
    fn stall_reason(&self) -> Option<&'static str> {
        if self.synced < self.appended {
            Some("its disk does not sync")
        } else if !self.has_lease {
            Some(
                "no majority acknowledges its heartbeats within raft.election_max_ms: the others are down, slow or \
                 far away",
            )
        } else if self.applied < self.appended {
            Some(
                "its heartbeats are acknowledged, but its entries are not committed and applied: large packets may be \
                 lost, or a disk hangs",
            )
        } else {
            None
        }
    }

    /// Whether a majority of the voters, counting this node, can connect to this node.
    fn is_reached_by_quorum(&self) -> bool {
        self.members.has_quorum(|id| id == self.id || self.callers.contains(&id))
    }

    /// Returns true if another voter can reach a majority without this node, or if too few peers reply to rule that
    /// out.
    fn others_may_elect(&self) -> bool {
        let may_win = |peer: &Status| {
            let would_vote = |id| id != self.id && (id == peer.id || peer.reaches.contains(&id));
            peer.is_participating()
                && self.members.is_voter(peer.id)
                && self.members.has_quorum(would_vote)
        };
        let is_informed =
            self.members.has_quorum(|id| id == self.id || self.peers.contains_key(&id));
        !is_informed || self.peers.values().any(may_win)
    }

    /// Returns true if a peer is the leader of a later term than this leader's.
    fn has_newer_leader(&self) -> bool {
        let mut leaders = self.peers.values().filter(|peer| peer.role == Role::Leader);
        leaders.any(|peer| Some(peer.term) > self.leader_term)
    }

    /// Whether this node should remain the leader: its data is intact, and either it has enough disk space or no peer
    /// with more space could replace it.
    fn is_fit_to_lead(&self) -> bool {
        let could_lead = |peer: &Status| {
            peer.disk < self.disk
                && peer.ready
                && matches!(peer.role, Role::Follower | Role::Leader)
        };
        self.is_trusted && (self.disk.has_enough_space() || !self.peers.values().any(could_lead))
    }

    /// Returns true if the reachable voters whose disks have not reached `level` are not a majority. Returns false if no
    /// voter has reached it, because the cause is then not disk space.
    fn quorum_lacks_space(&self, level: Disk) -> bool {
        let is_low = |id| match self.peers.get(&id) {
            Some(peer) => peer.disk >= level,
            None => id == self.id && self.disk >= level,
        };
        self.members.voters.iter().flatten().any(|id| is_low(*id))
            && !self.members.has_quorum(|id| !is_low(id) && !self.lost.contains(&id))
    }

    /// Returns true if this node's applied entries have diverged from those of a majority.
    fn has_diverged(&self) -> bool {
        let differ = |members: &Members| members.has_quorum(|id| self.differing.contains(&id));
        // Until this node has joined, its list of members may be from before others were added.
        let outvotes = |peer: &Status| {
            peer.ready && differ(&Members::with_standbys(&peer.members, &peer.standbys))
        };
        let is_left_out = !self.has_joined && self.peers.values().any(outvotes);
        // A restored node that encounters another cluster exits by itself, with an explanation.
        !self.is_new && (differ(&self.members) || is_left_out)
    }
}

/// Asserts the invariants in the module's documentation.
fn assert_invariants(observed: &Observation, verdict: Verdict, actions: &[Action]) {
    let is_leader = observed.leader_term.is_some();
    assert!(!verdict.may_campaign || (observed.has_joined && observed.is_trusted));
    assert!(!verdict.is_stalled || is_leader);
    if verdict.silent_term.is_some() {
        assert_eq!(verdict.silent_term, observed.leader_term);
        assert!(observed.others_may_elect() && !observed.has_newer_leader());
    }
    for action in actions {
        match action {
            Action::TransferLeadership(to) => {
                assert!(is_leader && verdict.silent_term.is_none());
                assert!(observed.peers[to].role == Role::Follower && observed.peers[to].ready);
            }
            Action::FinishMembershipChange | Action::UpdateAddress(..) => {
                assert!(is_leader && observed.is_membership_committed);
            }
            Action::StoreMembers(_) | Action::ReportDivergence(_) => {}
        }
    }
}
