//! Joining, as a pure state machine: whether this node may vote and follow a leader.
//!
//! Raft is safe only if a node remembers its votes and the entries that it has acknowledged. No disk can tell whether it
//! does: an empty one may be new or replaced, and a complete one may be an old copy. So at every start a node asks its
//! peers first. `docs/internals/protocol.md` has the transitions as a table, and why they are safe.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | [`Join::step`], without I/O, time or randomness |
//! | `gate.rs` | the current [`Join`]: each step is stored before anybody sees it |
//! | `run.rs` | does what [`Join::action`] asks for, and turns the result into an [`Event`] |
//! | `watermark.rs` | what nodes remember of their peers' disks |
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
pub use run::Ended;
pub(crate) use run::run;
pub(crate) use watermark::PeerWatermarks;
pub use watermark::{DurableWatermark, Memory};

/// How many rounds a node waits for a silent peer, if a majority answers.
const ROUNDS_MAX: u8 = 3;

/// How far the data folder of a node has joined its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum JoinState {
    /// It has never voted: it is empty, or was restored from a backup.
    #[default]
    New,
    /// It has lost votes or entries, and has not caught up yet.
    Rejoining,
    /// It is a full member, unless a peer remembers more than is on its disk.
    Member,
}

/// The folder id of each node with which a cluster began, by node id.
pub type Founders = BTreeMap<u64, u128>;

/// What a node stores about joining.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The data folder's random id.
    pub folder: u128,
    /// The id of the backup from which the folder was restored, if it was.
    pub restored: Option<String>,
    pub state: JoinState,
    /// `None` before the node belongs to a cluster.
    pub incarnation: Option<Incarnation>,
    /// Empty unless this folder is one of them.
    pub founders: Founders,
    /// The number of the last start in which the node could vote, see [`DurableWatermark::starts`].
    pub starts: u64,
    /// The greatest start number that the node may have announced. It may have stopped before it could vote, so this
    /// says nothing about its votes and entries.
    pub claimed: u64,
    /// Whether an operator has made this node the only one of its cluster. Its configuration may still list others.
    pub is_alone: bool,
}

impl Record {
    /// Makes this folder one of those with which a cluster begins.
    pub fn begin(&mut self, founders: Founders) {
        // All founders arrive at the same id, and it is as random as their folders' ids.
        let incarnation = founders.values().fold(0, |id, folder| id ^ folder);
        self.incarnation = Some(incarnation.into());
        self.founders = founders;
        self.state = JoinState::Member;
    }
}

/// What a node reports to its peers about joining.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Report {
    /// Its data folder's id.
    pub folder: u128,
    /// The id of the backup from which its data was restored, if it was.
    pub restored: Option<String>,
    /// How far it has joined.
    pub state: JoinState,
    /// The folders with which its cluster began, if its own is one of them.
    pub founders: Founders,
}

/// One process of a node, on its way into the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Join {
    id: u64,
    /// What was on the disk when the process started.
    found: DurableWatermark,
    /// Must be on disk before anything else of this value is acted on.
    pub record: Record,
    /// The start number that this process announces. Peers then refuse processes of this node with a smaller one.
    pub start: Option<u64>,
    pub phase: Phase,
}

/// The states of a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// It has never voted, and finds out whether the cluster is new too.
    Founding {
        /// The folders of all nodes, if all were new in the last round.
        seen: Option<Founders>,
    },
    /// It has data, and asks whether a peer remembers more.
    Returning { rounds: u8 },
    /// It has lost data, and waits for a leader's grant.
    Rejoining {
        /// Whether a leader has answered in the last round.
        is_led: bool,
    },
    /// It follows the leader of the grant, or a later one, without a vote.
    CatchingUp(Grant),
    /// It votes and follows.
    Member,
    /// It takes no further part.
    Ended(End),
}

/// Why a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// A later process runs as this node.
    Superseded,
    /// A later process has run as this node, and is gone. The next start catches up.
    Outdated,
    /// This node was restored from a backup, and the cluster of `peer` did not begin with that.
    OtherCluster { peer: u64 },
}

/// A leader's permission to rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The leader's term.
    pub term: u64,
    /// The last index of the leader's log. Not its commit index: it may still count acknowledgements of the lost disk.
    pub index: u64,
    /// The incarnation of the leader's cluster.
    pub incarnation: Option<Incarnation>,
}

impl Grant {
    /// Whether a node that has applied the entry `index` of `term` has everything that it may have acknowledged, as far
    /// as that was or will be committed.
    pub(crate) fn is_met(&self, term: u64, index: u64) -> bool {
        (term, index) >= (self.term, self.index)
    }
}

/// A peer's answer in a [`Round`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Answer {
    pub report: Report,
    /// What it knows of this node.
    pub memory: Memory,
    /// Whether its list of members is this node's.
    pub has_same_members: bool,
    /// Whether it has another history than this node. Its memory is then about other data, and it is not part of any
    /// majority with this node.
    pub differs: bool,
    pub is_leader: bool,
    pub is_ready: bool,
    /// Whether it follows a leader with this node's id.
    pub follows_this_node: bool,
}

/// The result of asking all peers once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round<'a> {
    /// All nodes that were asked, and the voters by this node's log.
    pub members: &'a Members,
    /// The nodes that this node's configuration lists, and that its peers have named.
    pub listed: &'a Members,
    /// By node id. Silent peers are missing.
    pub answers: &'a BTreeMap<u64, Answer>,
}

/// What happens to a process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    /// The result of [`Action::AskPeers`].
    Answered(Round<'a>),
    /// The result of [`Action::AskLeader`].
    Granted(Option<Grant>),
    /// The result of [`Action::CatchUp`].
    CaughtUp,
    /// A peer has refused this process, because it knows of a later start of this node.
    Refused {
        /// The number of that start.
        start: u64,
        /// Whether that process still runs.
        is_running: bool,
        /// Whether a majority works with this process nonetheless.
        has_majority: bool,
    },
    /// An operator has removed all other nodes.
    LeftAlone,
}

/// What a process does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Ask all peers for their status.
    AskPeers,
    /// Ask the leader for a grant.
    AskLeader,
    /// Wait until the grant [is met](Grant::is_met).
    CatchUp(Grant),
    /// Take part in Raft.
    Serve,
    /// End the process.
    Exit(End),
}

/// What a step has to say to operators: what has changed, or what the node waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Note {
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

/// Why a cluster cannot begin with a peer. Of several reasons, the first is reported: it does not go away by waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mismatch {
    OtherBackup,
    OtherMembers,
    HasLostData,
    Restored,
    NotRestored,
}

impl Join {
    /// A process of node `id` that has just started.
    pub(crate) fn new(id: u64, record: Record, found: DurableWatermark) -> Self {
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
            Phase::CatchingUp(grant) => term >= grant.term,
            _ => false,
        }
    }

    pub(crate) fn report(&self) -> Report {
        let Record { folder, restored, state, founders, .. } = self.record.clone();
        Report { folder, restored, state, founders }
    }

    pub(crate) fn action(&self) -> Action {
        match self.phase {
            Phase::Rejoining { is_led: true } => Action::AskLeader,
            Phase::Founding { .. } | Phase::Returning { .. } | Phase::Rejoining { .. } => {
                Action::AskPeers
            }
            Phase::CatchingUp(grant) => Action::CatchUp(grant),
            Phase::Member => Action::Serve,
            Phase::Ended(end) => Action::Exit(end),
        }
    }

    /// The state after `event`. An event that does not fit the phase changes nothing.
    pub(crate) fn step(&self, event: Event) -> (Self, Option<Note>) {
        let mut next = self.clone();
        let note = match (&self.phase, event) {
            (Phase::Ended(_), _) => None,
            (Phase::Founding { seen }, Event::Answered(round)) => next.found(seen.as_ref(), round),
            (Phase::Returning { rounds }, Event::Answered(round)) => next.resume(*rounds, round),
            (Phase::Rejoining { .. }, Event::Answered(round)) => next.find_leader(round),
            (Phase::Rejoining { .. }, Event::Granted(None)) => {
                next.phase = Phase::Rejoining { is_led: false };
                Some(Note::WaitsForLeader)
            }
            (Phase::Rejoining { is_led: true }, Event::Granted(Some(grant))) => {
                next.record.incarnation = grant.incarnation;
                next.phase = Phase::CatchingUp(grant);
                Some(Note::Admitted)
            }
            (Phase::CatchingUp(_), Event::CaughtUp) => {
                next.open();
                Some(Note::CaughtUp)
            }
            (_, Event::Refused { start, is_running, has_majority }) => {
                next.give_way(start, is_running, has_majority)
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

    /// For a node that has never voted: begins a cluster with all others, or finds that there is one.
    fn found(&mut self, seen: Option<&Founders>, round: Round) -> Option<Note> {
        self.phase = Phase::Founding { seen: None };
        let own = self.report();
        let members = || {
            let reports = round.answers.iter().map(|(peer, answer)| (*peer, &answer.report));
            reports.filter(|(_, report)| report.state == JoinState::Member)
        };
        let names_this_folder = |founders: &&Founders| {
            founders.get(&self.id) == Some(&own.folder)
                && founders.keys().eq(round.members.nodes.keys())
        };
        if let Some(founders) = members().map(|(_, it)| &it.founders).find(names_this_folder) {
            return self.begin(founders.clone());
        }
        if own.restored.is_some()
            && let Some((peer, _)) = members().find(|(_, it)| it.restored != own.restored)
        {
            self.phase = Phase::Ended(End::OtherCluster { peer });
            return None;
        }
        if members().next().is_some() {
            self.lose_data();
            return Some(Note::NoData);
        }
        let reasons = round.answers.iter().filter_map(|(id, it)| Some((mismatch(&own, it)?, *id)));
        if let Some((why, peer)) = reasons.min() {
            return Some(Note::WaitsForPeer { peer, why });
        }
        if round.answers.len() + 1 < round.members.nodes.len() {
            return Some(Note::WaitsForAll);
        }
        let folders = round.answers.iter().map(|(peer, answer)| (*peer, answer.report.folder));
        let founders: Founders = folders.chain([(self.id, own.folder)]).collect();
        // The answers of one round are of different moments. If two rounds agree, all of these folders were new at one
        // moment between them.
        if seen == Some(&founders) {
            return self.begin(founders);
        }
        self.phase = Phase::Founding { seen: Some(founders) };
        None
    }

    fn begin(&mut self, founders: Founders) -> Option<Note> {
        self.record.begin(founders);
        // The folder may be an old copy, from before the cluster began.
        self.phase = Phase::Returning { rounds: 0 };
        Some(Note::Founded)
    }

    /// For a node with data: votes again, or learns that its data is old.
    fn resume(&mut self, rounds: u8, round: Round) -> Option<Note> {
        let same = || round.answers.iter().filter(|(_, answer)| !answer.differs);
        if let Some((peer, _)) = same().find(|(_, answer)| answer.memory.exceeds(&self.found)) {
            self.lose_data();
            return Some(Note::OldData { peer: Some(*peer) });
        }
        if same().any(|(_, answer)| answer.memory.may_run_twice) {
            // If an earlier process still runs, this one may lack what that one has acknowledged.
            return None;
        }
        let rounds = ROUNDS_MAX.min(rounds + 1);
        self.phase = Phase::Returning { rounds };
        let is_present = |node| node == self.id || same().any(|(peer, _)| *peer == node);
        let have_all_had_time =
            rounds == ROUNDS_MAX || round.members.nodes.keys().copied().all(is_present);
        // The members may have changed since this node stopped. A ready leader has a majority of the current ones.
        let is_led = same().any(|(_, answer)| answer.is_leader && answer.is_ready);
        // By its log, this node may need nobody. But that log may be a copy from before others were added.
        let needs_listed =
            round.members.has_quorum(|node| node == self.id) && !self.record.is_alone;
        let has_majority = round.members.has_quorum(is_present)
            && (!needs_listed || round.listed.has_quorum(is_present));
        if !have_all_had_time || !(is_led || has_majority) {
            return Some(Note::WaitsForMajority);
        }
        match self.start {
            // Peers now disconnect any earlier process, and the next round shows whether there was one.
            None => self.claim(round.start_max()),
            Some(_) => self.open(),
        }
        None
    }

    /// For a node that has lost data: looks for a leader to ask.
    fn find_leader(&mut self, round: Round) -> Option<Note> {
        let same = || round.answers.values().filter(|answer| !answer.differs);
        let is_led = same().any(|answer| answer.is_leader);
        // If an earlier process of this node leads, the claim ends it, and the others elect another leader.
        let is_led_by_earlier = same().any(|answer| answer.follows_this_node && answer.is_ready);
        if self.start.is_none() && (is_led || is_led_by_earlier) {
            self.claim(round.start_max());
        }
        self.phase = Phase::Rejoining { is_led };
        (!is_led).then_some(Note::WaitsForLeader)
    }

    /// A peer knows of the later `start`.
    fn give_way(&mut self, start: u64, is_running: bool, has_majority: bool) -> Option<Note> {
        let was_member = self.may_vote();
        if was_member && has_majority && !is_running {
            // The cluster has gone on with this process. It is the peer that has missed something.
            self.claim(start);
            self.open();
            return None;
        }
        self.lose_data();
        if is_running || was_member {
            // Raft cannot forget that it has voted or led, except by a restart.
            self.phase = Phase::Ended(if is_running { End::Superseded } else { End::Outdated });
            return None;
        }
        self.claim(start);
        Some(Note::OldData { peer: None })
    }

    fn lose_data(&mut self) {
        self.record.state = JoinState::Rejoining;
        self.phase = Phase::Rejoining { is_led: false };
    }

    /// Takes a start number above `known`, and above all that this folder has had.
    fn claim(&mut self, known: u64) {
        self.record.claimed = self.record.claimed.max(known).saturating_add(1);
        self.start = Some(self.record.claimed);
    }

    fn open(&mut self) {
        self.record.state = JoinState::Member;
        self.record.starts = self.record.claimed;
        self.phase = Phase::Member;
    }
}

impl Round<'_> {
    /// The greatest start number of this node that a peer knows.
    fn start_max(&self) -> u64 {
        self.answers.values().map(|answer| answer.memory.start).max().unwrap_or(0)
    }
}

/// Why the node with the report `own` cannot begin a cluster with a peer, if there is a reason.
fn mismatch(own: &Report, peer: &Answer) -> Option<Mismatch> {
    match (&own.restored, &peer.report.restored) {
        (None, Some(_)) => Some(Mismatch::Restored),
        (Some(_), None) => Some(Mismatch::NotRestored),
        (Some(own), Some(other)) if own != other => Some(Mismatch::OtherBackup),
        _ if peer.report.state != JoinState::New => Some(Mismatch::HasLostData),
        _ => (!peer.has_same_members).then_some(Mismatch::OtherMembers),
    }
}
