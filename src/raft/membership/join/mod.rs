//! The join protocol as a pure state machine, which decides whether this node may vote and follow a leader.
//!
//! Raft is safe only if a node retains its votes and the entries that it has acknowledged. The disk alone cannot prove
//! that: an empty disk may be new or replaced, and a complete disk may be an old copy. So a node queries its peers at
//! every start. `docs/internals/protocol.md` lists the transitions, and explains why they are safe.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | [`Join::step`], without I/O, time or randomness |
//! | `gate.rs` | the current [`Join`]: each step is stored before it becomes visible |
//! | `run.rs` | executes [`Join::next_action`], and turns the result into an [`Event`] |
//! | `watermark.rs` | each node's record of what is on its peers' disks |
//! | `model.rs` | three nodes, in every order of steps and faults, for a model checker |

mod gate;
#[cfg(test)]
mod model;
mod run;
#[cfg(test)]
mod tests;
mod watermark;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tallykeep_peer::Incarnation;

use super::members::Members;

pub(crate) use gate::Gate;
pub use run::JoinExit;
pub(crate) use run::join_cluster;
pub(crate) use watermark::PeerWatermarks;
pub use watermark::{DurableWatermark, PeerRecord};

/// Number of polling rounds for which a joining node waits for an unresponsive peer, provided that a majority replies.
const ROUNDS_MAX: u8 = 3;

/// The persistent state of a node in the join protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum JoinState {
    /// The node has never voted: its data directory is empty, or was restored from a backup.
    #[default]
    New,
    /// The node has lost votes or entries, and has not caught up yet.
    Rejoining,
    /// The node is a full member, unless a peer reports that the node once had newer data than its disk now contains.
    Member,
}

/// The data directory id of each node that bootstrapped a cluster, by node id.
pub type Founders = BTreeMap<u64, u128>;

/// The data that a node stores on disk for the join protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct JoinRecord {
    /// The data directory's random id.
    pub folder: u128,
    /// The id of the backup from which the data directory was restored, if any.
    pub restored: Option<String>,
    pub state: JoinState,
    /// `None` before the node belongs to a cluster.
    pub incarnation: Option<Incarnation>,
    /// The nodes that bootstrapped the cluster. Empty unless this data directory took part in the bootstrap.
    pub founders: Founders,
    /// The node's start counter, as of the last run in which it could vote. The counter increases each time that the
    /// node starts and joins. See [`DurableWatermark::starts`].
    pub starts: u64,
    /// The greatest value of the node's start counter that it may have announced to peers. The node may have stopped
    /// before it could vote, so this value implies nothing about its votes and entries.
    pub claimed: u64,
    /// Whether an operator has made this node the only member of its cluster. Its configuration may still list other
    /// nodes.
    pub is_alone: bool,
    /// The incarnations that `recover` has replaced, oldest first. A joining node copies the leader's list.
    pub replaced: Vec<Incarnation>,
}

impl JoinRecord {
    /// Returns true if this node took over with `recover`, or became the only member of a cluster after its takeover.
    pub fn has_taken_over(&self) -> bool {
        self.is_alone && !self.replaced.is_empty()
    }

    /// Records that this data directory is one of the `founders` of a new cluster.
    pub fn set_founders(&mut self, founders: Founders) {
        // All founders compute the same id, which is as random as their directory ids.
        let incarnation = founders.values().fold(0, |id, dir_id| id ^ dir_id);
        self.incarnation = Some(incarnation.into());
        self.founders = founders;
        self.state = JoinState::Member;
    }
}

/// A node's join state, as reported to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JoinReport {
    /// The id of the node's data directory.
    pub folder: u128,
    /// The id of the backup from which the node's data was restored, if any.
    pub restored: Option<String>,
    /// The node's persistent join state.
    pub state: JoinState,
    /// The nodes that bootstrapped the cluster. Empty unless the reporting node's data directory took part in the
    /// bootstrap.
    pub founders: Founders,
}

/// The join state machine of one process of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Join {
    id: u64,
    /// A summary of the data that was on disk when the process started: the start counter, term and commit index.
    found: DurableWatermark,
    /// The persistent part of the join state. It must be written to disk before the node acts on any other field.
    pub record: JoinRecord,
    /// The value of the node's start counter that this process announces. Peers then reject any process with the same
    /// node id and a smaller value.
    pub start: Option<u64>,
    pub phase: Phase,
}

/// The phase of a process in the join protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// The node has never voted, and is determining whether the cluster is new too.
    Founding {
        /// The data directory id of every node, if all nodes reported in the last poll that they are new.
        seen: Option<Founders>,
    },
    /// The node has data, and is checking with its peers whether that data is outdated.
    Returning { rounds: u8 },
    /// The node has lost data, and is waiting for a leader's permission to rejoin.
    Rejoining {
        /// Whether a leader replied when the peers were last polled.
        is_led: bool,
    },
    /// The node replicates from the leader that permitted it to rejoin, or from a later leader, but does not vote.
    CatchingUp(RejoinPermit),
    /// The node votes and follows.
    Member,
    /// The process no longer participates, and must exit.
    Ended(ExitReason),
}

/// The reason why a process must exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ExitReason {
    /// A newer process is running with this node's id.
    Superseded,
    /// A newer process has run with this node's id, and has exited. This node catches up at its next start.
    Outdated,
    /// This node was restored from a backup, and the cluster of `peer` did not start from that backup.
    OtherCluster { peer: u64 },
}

/// A leader's permission to rejoin.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RejoinPermit {
    /// The leader's term.
    pub term: u64,
    /// The last index of the leader's log, which the node must reach before it votes. The commit index would not
    /// suffice, because the leader may still count acknowledgements that the node sent before it lost its data.
    pub index: u64,
    /// The incarnation of the leader's cluster.
    pub incarnation: Option<Incarnation>,
    /// The incarnations that the leader's cluster has replaced.
    pub replaced: Vec<Incarnation>,
}

impl RejoinPermit {
    /// Returns true if a rejoining node has caught up after applying entry `index` of `term`. The node then stores
    /// every entry that it may have acknowledged before its data loss, and that was or will be committed.
    pub(crate) fn is_caught_up(&self, term: u64, index: u64) -> bool {
        (term, index) >= (self.term, self.index)
    }
}

/// A peer's reply in a [`Round`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PeerReply {
    pub report: JoinReport,
    /// What the peer remembers about this node's disk and processes.
    pub memory: PeerRecord,
    /// Whether the peer has the same list of members as this node.
    pub has_same_members: bool,
    /// Whether the peer's applied entries have diverged from this node's. If so, the peer's record of this node is
    /// ignored, and the peer does not count towards a majority.
    pub differs: bool,
    pub is_leader: bool,
    pub is_ready: bool,
    /// Whether the peer follows a leader with this node's id.
    pub follows_this_node: bool,
}

/// The result of one status request to every peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round<'a> {
    /// All nodes that were queried, and the voters according to this node's log.
    pub members: &'a Members,
    /// The nodes that this node's configuration lists, or that its peers have reported.
    pub listed: &'a Members,
    /// The replies by node id. Peers that did not reply are missing.
    pub replies: &'a BTreeMap<u64, PeerReply>,
}

/// An input to the join state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    /// The result of [`Action::QueryPeers`].
    Replied(Round<'a>),
    /// The result of [`Action::RequestPermit`].
    Permitted(Option<&'a RejoinPermit>),
    /// The result of [`Action::CatchUp`].
    CaughtUp,
    /// A peer has rejected this process, because it has seen a newer process with the same node id.
    Rejected {
        /// The value of the node's start counter that the newer process announced.
        start: u64,
        /// Whether the later process is still running.
        is_running: bool,
        /// Whether this process can still complete a read with a majority, despite the rejection.
        has_majority: bool,
    },
    /// An operator has removed all other nodes.
    LeftAlone,
}

/// The next action that the join state machine requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Request the status of all peers.
    QueryPeers,
    /// Request the leader's permission to rejoin.
    RequestPermit,
    /// Wait until this node has [caught up](RejoinPermit::is_caught_up) with the log of the leader that permitted it to
    /// rejoin.
    CatchUp(RejoinPermit),
    /// Take part in Raft.
    Serve,
    /// End the process.
    Exit(ExitReason),
}

/// A message for the operator's log: what a step has changed, or what the node is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Notice {
    Founded,
    NoData,
    OldData { peer: Option<u64> },
    Admitted,
    CaughtUp,
    WaitsForAll,
    WaitsForPeer { peer: u64, why: Mismatch },
    WaitsForMajority,
    WaitsForLeader,
}

/// The reason why a cluster cannot be bootstrapped with a peer. If several reasons apply, the first variant is
/// reported, because that problem does not go away by waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mismatch {
    OtherBackup,
    OtherMembers,
    HasLostData,
    Restored,
    NotRestored,
}

impl Join {
    /// Creates the initial join state for a process of node `id`. `found` summarizes the data on the node's disk at
    /// startup.
    pub(crate) fn new(id: u64, record: JoinRecord, found: DurableWatermark) -> Self {
        let phase = match record.state {
            JoinState::New => Phase::Founding { seen: None },
            JoinState::Rejoining => Phase::Rejoining { is_led: false },
            JoinState::Member => Phase::Returning { rounds: 0 },
        };
        Self { id, found, record, start: None, phase }
    }

    /// Whether the process may vote, and stand for election.
    pub(crate) fn may_vote(&self) -> bool {
        self.phase == Phase::Member
    }

    /// Whether the process may accept entries or a snapshot from the leader of `term`.
    pub(crate) fn may_follow(&self, term: u64) -> bool {
        match self.phase {
            Phase::Member => true,
            Phase::CatchingUp(ref permit) => term >= permit.term,
            _ => false,
        }
    }

    pub(crate) fn report(&self) -> JoinReport {
        let JoinRecord { folder, restored, state, founders, .. } = self.record.clone();
        JoinReport { folder, restored, state, founders }
    }

    pub(crate) fn next_action(&self) -> Action {
        match self.phase {
            Phase::Rejoining { is_led: true } => Action::RequestPermit,
            Phase::Founding { .. } | Phase::Returning { .. } | Phase::Rejoining { .. } => {
                Action::QueryPeers
            }
            Phase::CatchingUp(ref permit) => Action::CatchUp(permit.clone()),
            Phase::Member => Action::Serve,
            Phase::Ended(end) => Action::Exit(end),
        }
    }

    /// Returns the state after `event`, and an optional log message. An event that does not fit the phase changes
    /// nothing.
    pub(crate) fn step(&self, event: Event) -> (Self, Option<Notice>) {
        let mut next = self.clone();
        let note = match (&self.phase, event) {
            (Phase::Ended(_), _) => None,
            (Phase::Founding { seen }, Event::Replied(round)) => {
                next.bootstrap(seen.as_ref(), round)
            }
            (Phase::Returning { rounds }, Event::Replied(round)) => {
                next.resume_if_up_to_date(*rounds, round)
            }
            (Phase::Rejoining { .. }, Event::Replied(round)) => next.find_leader(round),
            (Phase::Rejoining { .. }, Event::Permitted(None)) => {
                next.phase = Phase::Rejoining { is_led: false };
                Some(Notice::WaitsForLeader)
            }
            (Phase::Rejoining { is_led: true }, Event::Permitted(Some(permit))) => {
                next.record.incarnation = permit.incarnation;
                next.record.replaced.clone_from(&permit.replaced);
                next.phase = Phase::CatchingUp(permit.clone());
                Some(Notice::Admitted)
            }
            (Phase::CatchingUp(_), Event::CaughtUp) => {
                next.become_voter();
                Some(Notice::CaughtUp)
            }
            (_, Event::Rejected { start, is_running, has_majority }) => {
                next.on_superseded(start, is_running, has_majority)
            }
            (_, Event::LeftAlone) => {
                next.record.is_alone = true;
                None
            }
            _ => None,
        };
        assert!(
            next.start <= Some(next.record.claimed),
            "a start must be stored before it is announced"
        );
        assert!(
            !next.may_vote() || next.start == Some(next.record.starts),
            "a voter must have stored its current start"
        );
        (next, note)
    }

    /// Handles the peers' status replies on a node that has never voted. Either bootstraps a cluster with all other
    /// nodes, or discovers an existing cluster.
    fn bootstrap(&mut self, previous: Option<&Founders>, round: Round) -> Option<Notice> {
        self.phase = Phase::Founding { seen: None };
        let own = self.report();
        let members = || {
            let reports = round.replies.iter().map(|(peer, reply)| (*peer, &reply.report));
            reports.filter(|(_, report)| report.state == JoinState::Member)
        };
        let names_this_dir = |founders: &&Founders| {
            founders.get(&self.id) == Some(&own.folder)
                && founders.keys().eq(round.members.nodes.keys())
        };
        if let Some(founders) = members().map(|(_, it)| &it.founders).find(names_this_dir) {
            return self.become_founder(founders.clone());
        }
        if own.restored.is_some()
            && let Some((peer, _)) = members().find(|(_, it)| it.restored != own.restored)
        {
            self.phase = Phase::Ended(ExitReason::OtherCluster { peer });
            return None;
        }
        if members().next().is_some() {
            self.mark_data_lost();
            return Some(Notice::NoData);
        }
        let reasons =
            round.replies.iter().filter_map(|(id, it)| Some((find_mismatch(&own, it)?, *id)));
        if let Some((why, peer)) = reasons.min() {
            return Some(Notice::WaitsForPeer { peer, why });
        }
        if round.replies.len() + 1 < round.members.nodes.len() {
            return Some(Notice::WaitsForAll);
        }
        let dir_ids = round.replies.iter().map(|(peer, reply)| (*peer, reply.report.folder));
        let founders: Founders = dir_ids.chain([(self.id, own.folder)]).collect();
        // The replies of one round date from different moments. If two rounds agree, all of these data directories were
        // new at one moment between the rounds.
        if previous == Some(&founders) {
            return self.become_founder(founders);
        }
        self.phase = Phase::Founding { seen: Some(founders) };
        None
    }

    fn become_founder(&mut self, founders: Founders) -> Option<Notice> {
        self.record.set_founders(founders);
        // The data directory may be an old copy, from before the cluster was bootstrapped.
        self.phase = Phase::Returning { rounds: 0 };
        Some(Notice::Founded)
    }

    /// Handles the peers' status replies on a node that has data. The node either resumes voting, or learns that its
    /// data is outdated.
    fn resume_if_up_to_date(&mut self, rounds: u8, round: Round) -> Option<Notice> {
        let same = || round.replies.iter().filter(|(_, reply)| !reply.differs);
        if let Some((peer, _)) = same().find(|(_, reply)| reply.memory.is_ahead_of(&self.found)) {
            self.mark_data_lost();
            return Some(Notice::OldData { peer: Some(*peer) });
        }
        if same().any(|(_, reply)| reply.memory.may_run_twice) {
            // If an earlier process is still running, this process may lack entries that the earlier process has
            // acknowledged.
            return None;
        }
        let rounds = ROUNDS_MAX.min(rounds + 1);
        self.phase = Phase::Returning { rounds };
        let is_present = |node| node == self.id || same().any(|(peer, _)| *peer == node);
        let have_all_had_time =
            rounds == ROUNDS_MAX || round.members.nodes.keys().copied().all(is_present);
        // The members may have changed since this node stopped. A ready leader has a majority of the current ones.
        let is_led = same().any(|(_, reply)| reply.is_leader && reply.is_ready);
        // According to its log, this node may be a majority by itself. But the log may be a copy from before other
        // nodes were added.
        let needs_listed =
            round.members.has_quorum(|node| node == self.id) && !self.record.is_alone;
        let has_majority = round.members.has_quorum(is_present)
            && (!needs_listed || round.listed.has_quorum(is_present));
        if !have_all_had_time || !(is_led || has_majority) {
            return Some(Notice::WaitsForMajority);
        }
        match self.start {
            // Peers now disconnect any earlier process, and the next round shows whether there was one.
            None => self.bump_start_count(round.max_start_count()),
            Some(_) => self.become_voter(),
        }
        None
    }

    /// Handles the peers' status replies on a node that has lost data. Looks for a leader that can permit the node to
    /// rejoin.
    fn find_leader(&mut self, round: Round) -> Option<Notice> {
        let same = || round.replies.values().filter(|reply| !reply.differs);
        let is_led = same().any(|reply| reply.is_leader);
        // If an earlier process of this node is the leader, the new start number makes it exit, and the other nodes
        // elect a new leader.
        let is_led_by_earlier = same().any(|reply| reply.follows_this_node && reply.is_ready);
        if self.start.is_none() && (is_led || is_led_by_earlier) {
            self.bump_start_count(round.max_start_count());
        }
        self.phase = Phase::Rejoining { is_led };
        (!is_led).then_some(Notice::WaitsForLeader)
    }

    /// Handles a rejection by a peer that has seen a newer process with this node's id. `start` is the start counter
    /// that the newer process announced.
    fn on_superseded(
        &mut self,
        start: u64,
        is_running: bool,
        has_majority: bool,
    ) -> Option<Notice> {
        let was_member = self.may_vote();
        if was_member && has_majority && !is_running {
            // The cluster has continued with this process, so the peer is outdated.
            self.bump_start_count(start);
            self.become_voter();
            return None;
        }
        self.mark_data_lost();
        if is_running || was_member {
            // Only a restart clears Raft's in-memory state of having voted or led.
            self.phase = Phase::Ended(if is_running {
                ExitReason::Superseded
            } else {
                ExitReason::Outdated
            });
            return None;
        }
        self.bump_start_count(start);
        Some(Notice::OldData { peer: None })
    }

    fn mark_data_lost(&mut self) {
        self.record.state = JoinState::Rejoining;
        self.phase = Phase::Rejoining { is_led: false };
    }

    /// Sets the start counter that this process announces to its peers. The new value exceeds `known_max`, and every
    /// value that this data directory has used.
    fn bump_start_count(&mut self, known_max: u64) {
        self.record.claimed = self.record.claimed.max(known_max).saturating_add(1);
        self.start = Some(self.record.claimed);
    }

    fn become_voter(&mut self) {
        self.record.state = JoinState::Member;
        self.record.starts = self.record.claimed;
        self.phase = Phase::Member;
    }
}

impl Round<'_> {
    /// Returns the greatest value of this node's start counter that any peer has seen.
    fn max_start_count(&self) -> u64 {
        self.replies.values().map(|reply| reply.memory.start).max().unwrap_or(0)
    }
}

/// Returns the reason, if any, why the node with the report `own` cannot bootstrap a cluster with `peer`.
fn find_mismatch(own: &JoinReport, peer: &PeerReply) -> Option<Mismatch> {
    match (&own.restored, &peer.report.restored) {
        (None, Some(_)) => Some(Mismatch::Restored),
        (Some(_), None) => Some(Mismatch::NotRestored),
        (Some(own), Some(other)) if own != other => Some(Mismatch::OtherBackup),
        _ if peer.report.state != JoinState::New => Some(Mismatch::HasLostData),
        _ => (!peer.has_same_members).then_some(Mismatch::OtherMembers),
    }
}
