//! The supervisor decides what a node does about its own health and that of its cluster.
//!
//! [`Supervisor::step`] turns an [`Observation`] into a [`Verdict`] and [`Action`]s. Apart from logging it is pure, and
//! `run.rs` calls it once per [`TICK`]. Time is counted in these calls, so a pause of the process does not count.
//!
//! | observation | consequence |
//! |---|---|
//! | the leader is *stalled*: its log stands still, although entries wait or it has no lease | no node is ready; it resigns |
//! | the leader is *unreached*: no majority can call it, to forward requests or to read | it resigns |
//! | this node's disk is low while another node could lead, or its data is not trusted | it resigns, and does not campaign |
//! | low disks leave no majority with space | clients' writes are rejected |
//! | a majority has another history | this node's data is no longer trusted |
//! | a membership change is half done, or a member has moved | the leader updates the membership |
//! | the members have changed | they are stored in a file, as a hint |
//!
//! # Resigning
//!
//! Raft keeps a leader for as long as its heartbeats arrive, and openraft cannot step down. A leader that still works
//! transfers leadership to a follower. One that is stalled or unreached cannot rely on that, so it falls *silent*: it
//! sends neither heartbeats nor entries, and the others elect a leader as if its machine were gone. openraft still takes
//! it for the leader, so it does not stand in that election, which it would win with its longer log. If the others elect
//! nobody, it continues in the same term.
//!
//! # Invariants
//!
//! Every step asserts them.
//!
//! 1. A node campaigns only if it has joined and its data is trusted.
//! 2. Only a leader is stalled or silent, transfers leadership, or changes the membership.
//! 3. A leader is silent only in its own term, and only while the others may elect a leader and have not done so.
//! 4. A transfer cannot be taken back, so it goes only to a ready follower, and never comes from a silent leader.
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

/// The time between two steps.
const TICK: Duration = Duration::from_millis(100);
/// The ticks between two attempts to transfer leadership. The successor may be behind, or may just have failed.
const TRANSFER_TICKS: u32 = 3;
/// The ticks between two checks of the membership.
const MEMBERSHIP_TICKS: u64 = 10;

/// What a node knows at one moment.
#[derive(Debug)]
struct Observation {
    id: u64,
    /// This node's term, if it is the leader.
    leader_term: Option<u64>,
    /// Whether its data folder is new or restored, and belongs to no cluster yet.
    is_new: bool,
    has_joined: bool,
    is_removed: bool,
    /// Whether neither corruption nor divergence has been found in its data.
    is_trusted: bool,
    disk: Disk,
    /// Whether a majority has acknowledged this leader recently.
    has_lease: bool,
    /// The last index in its log.
    appended: u64,
    /// The last index on its disk.
    synced: u64,
    /// The last index that it has applied.
    applied: u64,
    members: Members,
    is_membership_committed: bool,
    /// A member that reports another address than the log contains, with that address.
    moved: Option<(u64, NodeAddress)>,
    /// The statuses of the peers that replied to the latest request.
    peers: BTreeMap<u64, Status>,
    /// The peers that have failed to reply repeatedly.
    lost: BTreeSet<u64>,
    /// Whether they leave no majority.
    is_cut_off: bool,
    /// The peers that report that they can call this node.
    callers: BTreeSet<u64>,
    /// The peers whose history differs from this node's.
    differing: BTreeSet<u64>,
}

/// What the rest of the node goes by until the next step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Whether this node may stand for election.
    may_campaign: bool,
    /// Whether clients' writes are rejected, because no majority has disk space.
    pub(crate) lacks_space: bool,
    /// Whether this node is the leader, but cannot commit.
    pub(crate) is_stalled: bool,
    /// The term in which this node must send neither heartbeats nor entries.
    pub(crate) silent_term: Option<u64>,
}

/// Something to do in the background. Its result shows in later observations.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Ask this follower to take over.
    TransferLeadership(u64),
    /// Leave the joint membership, in which every decision needs two majorities.
    FinishMembershipChange,
    /// Write a member's new address to the log.
    UpdateAddress(u64, NodeAddress),
    /// Write the file that names the members, for a restart without the log.
    StoreMembers(BTreeMap<u64, NodeAddress>),
    /// Report that this node's history, up to this index, is not that of the majority.
    ReportDivergence(u64),
}

/// What the supervisor remembers between steps.
#[derive(Debug, Default)]
struct Supervisor {
    /// For how many ticks a leader may be stalled or unreached.
    patience: u32,
    /// The members that were last stored, or else those of the configuration.
    stored_members: BTreeMap<u64, NodeAddress>,
    ticks: u64,
    is_removed: bool,
    tenure: Tenure,
}

/// What it remembers of the term in which this node leads.
#[derive(Debug, Default)]
struct Tenure {
    /// `None` while this node does not lead.
    term: Option<u64>,
    /// The last index that was both applied and synced at the previous step.
    completed: u64,
    stalled: Streak,
    /// How long it has been stalled or unreached, while the others may elect a leader.
    replaceable: Streak,
    /// While it is silent: how long the others have had for an election.
    silence: Option<Streak>,
    /// How long it has been unfit to lead, while it has a successor.
    unfit: Streak,
    /// The joint membership that the previous check found.
    joint: Option<Members>,
}

/// The number of consecutive ticks at which a condition was true.
#[derive(Debug, Default)]
struct Streak(u32);

impl Streak {
    fn record(&mut self, is_true: bool) -> u32 {
        self.0 = if is_true { self.0.saturating_add(1) } else { 0 };
        self.0
    }
}

impl Supervisor {
    /// Advances by one tick.
    fn step(&mut self, seen: &Observation) -> (Verdict, Vec<Action>) {
        self.ticks += 1;
        if self.tenure.term != seen.leader_term {
            self.tenure = Tenure { term: seen.leader_term, ..Tenure::default() };
        }
        if !replace(&mut self.is_removed, seen.is_removed) && seen.is_removed {
            tracing::warn!("this node has been removed from its cluster: it can be stopped");
        }

        let mut actions = Vec::new();
        if seen.is_trusted && seen.has_diverged() {
            actions.push(Action::ReportDivergence(seen.applied));
        }
        if seen.leader_term.is_some() {
            actions.extend(self.tenure.resign_if_needed(seen, self.patience));
        }
        if self.ticks.is_multiple_of(MEMBERSHIP_TICKS) {
            actions.extend(self.tenure.repair_membership(seen));
            if seen.has_joined && self.stored_members != seen.members.nodes {
                self.stored_members.clone_from(&seen.members.nodes);
                actions.push(Action::StoreMembers(seen.members.nodes.clone()));
            }
        }
        let verdict = Verdict {
            may_campaign: seen.has_joined && seen.is_fit_to_lead(),
            lacks_space: seen.lacks_space(),
            is_stalled: self.tenure.stalled.0 >= self.patience,
            silent_term: self.tenure.term.filter(|_| self.tenure.silence.is_some()),
        };
        assert_invariants(seen, verdict, &actions);
        (verdict, actions)
    }
}

impl Tenure {
    /// Decides whether this leader resigns, and how.
    fn resign_if_needed(&mut self, seen: &Observation, patience: u32) -> Option<Action> {
        if self.silence.is_none() {
            let unreached = (!seen.is_reached()).then_some("no majority can connect to it");
            let why = self.track_progress(seen, patience).or(unreached);
            if self.replaceable.record(why.is_some() && seen.others_may_elect()) >= patience {
                tracing::warn!(why, "stepping down, so that another node can lead");
                (self.silence, self.replaceable) = (Some(Streak(0)), Streak(0));
            }
        }
        if let Some(silence) = &mut self.silence {
            // No time passes while this node is cut off: it would only fall silent again.
            let is_overdue = silence.record(!seen.is_cut_off) >= 2 * patience;
            // If it was replaced, the reply to its next heartbeat tells openraft so, even if no node can call it.
            if is_overdue || seen.is_replaced() || !seen.others_may_elect() {
                self.silence = None;
            }
            return None;
        }
        // A low disk is no reason to burden another low disk, but any node is better than one with untrusted data.
        let better = seen.peers.values().filter(|peer| peer.is_fit() || !seen.is_trusted);
        let successor = choose_successor(better, false).filter(|_| !seen.is_fit_to_lead());
        let is_due = self.unfit.record(successor.is_some()) % TRANSFER_TICKS == 1;
        successor.filter(|_| is_due).map(Action::TransferLeadership)
    }

    /// Returns what this leader waits for, unless it has completed an entry since the previous step. So a cluster that
    /// is only slow is not stalled.
    fn track_progress(&mut self, seen: &Observation, patience: u32) -> Option<&'static str> {
        let completed = seen.applied.min(seen.synced);
        let has_progressed = replace(&mut self.completed, completed) != completed;
        let why = seen.obstacle().filter(|_| !has_progressed);
        match (self.stalled.0 >= patience, self.stalled.record(why.is_some()) >= patience) {
            (false, true) => tracing::warn!(why, "this node is the leader, but cannot commit"),
            (true, false) => tracing::info!("this node can commit again"),
            _ => {}
        }
        why
    }

    /// Returns the membership change that this node has to make by itself, if any.
    fn repair_membership(&mut self, seen: &Observation) -> Option<Action> {
        let previous = self.joint.take();
        if self.term.is_none() || !seen.is_membership_committed {
            return None;
        }
        if !seen.members.is_joint() {
            return seen.moved.clone().map(|(id, address)| Action::UpdateAddress(id, address));
        }
        // A change that is seen for the first time may still be in progress.
        self.joint = Some(seen.members.clone());
        (previous == self.joint).then_some(Action::FinishMembershipChange)
    }
}

impl Observation {
    /// What this leader waits for, if anything.
    fn obstacle(&self) -> Option<&'static str> {
        if self.synced < self.appended {
            Some("its disk does not sync")
        } else if !self.has_lease {
            Some(
                "no majority acknowledges its heartbeats within four fifths of raft.election_min_ms: the others are \
                 down, slow or far away",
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

    /// Whether a majority, including this node, can call this node.
    fn is_reached(&self) -> bool {
        self.members.has_quorum(|id| id == self.id || self.callers.contains(&id))
    }

    /// Whether another voter reaches a majority without this node, or too few peers reply to rule that out.
    fn others_may_elect(&self) -> bool {
        let may_win = |peer: &Status| {
            let would_vote = |id| id != self.id && (id == peer.id || peer.reaches.contains(&id));
            peer.takes_part()
                && self.members.is_voter(peer.id)
                && self.members.has_quorum(would_vote)
        };
        let is_informed =
            self.members.has_quorum(|id| id == self.id || self.peers.contains_key(&id));
        !is_informed || self.peers.values().any(may_win)
    }

    /// Whether a peer leads in a later term than this leader.
    fn is_replaced(&self) -> bool {
        self.peers
            .values()
            .any(|peer| peer.role == Role::Leader && Some(peer.term) > self.leader_term)
    }

    /// Whether this node's data is trusted, and it has disk space or no peer could lead in its place.
    fn is_fit_to_lead(&self) -> bool {
        let could_lead = |peer: &Status| {
            peer.is_fit() && peer.ready && matches!(peer.role, Role::Follower | Role::Leader)
        };
        self.is_trusted && (self.disk.has_reserve() || !self.peers.values().any(could_lead))
    }

    /// Whether low disks, together with lost nodes, leave no majority that could store more. False if no voter's disk is
    /// low, because then the cause is not disk space.
    fn lacks_space(&self) -> bool {
        let is_low = |id| match self.peers.get(&id) {
            Some(peer) => !peer.disk.has_reserve(),
            None => id == self.id && !self.disk.has_reserve(),
        };
        self.members.voters.iter().flatten().any(|id| is_low(*id))
            && !self.members.has_quorum(|id| !is_low(id) && !self.lost.contains(&id))
    }

    /// Whether a majority has another history than this node.
    fn has_diverged(&self) -> bool {
        let differ = |members: &Members| members.has_quorum(|id| self.differing.contains(&id));
        // Until this node has joined, its list of members may be from before others were added.
        let outvotes = |peer: &Status| peer.ready && differ(&Members::all(&peer.members));
        let is_left_out = !self.has_joined && self.peers.values().any(outvotes);
        // A restored node that meets another cluster stops by itself, and says why.
        !self.is_new && (differ(&self.members) || is_left_out)
    }
}

/// Asserts the invariants in the module's documentation.
fn assert_invariants(seen: &Observation, verdict: Verdict, actions: &[Action]) {
    let is_leader = seen.leader_term.is_some();
    assert!(!verdict.may_campaign || (seen.has_joined && seen.is_trusted));
    assert!(!verdict.is_stalled || is_leader);
    if verdict.silent_term.is_some() {
        assert_eq!(verdict.silent_term, seen.leader_term);
        assert!(seen.others_may_elect() && !seen.is_replaced());
    }
    for action in actions {
        match action {
            Action::TransferLeadership(to) => {
                assert!(is_leader && verdict.silent_term.is_none());
                assert!(seen.peers[to].role == Role::Follower && seen.peers[to].ready);
            }
            Action::FinishMembershipChange | Action::UpdateAddress(..) => {
                assert!(is_leader && seen.is_membership_committed);
            }
            Action::StoreMembers(_) | Action::ReportDivergence(_) => {}
        }
    }
}
