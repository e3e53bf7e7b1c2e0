//! Verifies that two nodes have applied the same entries, with the same results.
//!
//! Raft assumes that they have. The assumption fails if a node has voted with an old copy of its disk, so that a log
//! position was filled twice, or if applying an entry is not deterministic. So nodes compare their [`Position`]s twice
//! a second, and:
//!
//! - A node sends Raft requests only to a peer whose history has recently matched its own (`consensus/network.rs`).
//! - A follower serves a read only if its history contains the leader's position (`consensus/read.rs`).
//! - A node that differs from a majority stops, and keeps its data (`supervisor/`, `corruption.rs`).
//!
//! The state machine's hash covers all effects so far, so one position identifies a whole history. A node keeps the
//! hashes of its latest entries. For comparisons with a node that is far behind, the state also stores the start of
//! each leader's epoch, like PostgreSQL's timeline history. The cost of a comparison does not depend on the size of the
//! state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use tallykeep_machine::{SteadyMs, Table, View, Write, keys};
use tallykeep_peer::Link;

use crate::calls::COMPARE;
use crate::records::EPOCHS;
use crate::types::LogId;

/// Number of recent entries whose hashes are kept: half a minute at full load.
const HASHES_MAX: usize = 65_536;
/// Number of epochs (runs of entries from one leader) that are kept. Each election adds up to two epochs, so a node
/// that has missed more than half this many elections cannot be checked for divergence. The value is part of the
/// storage format, because the epochs are in the replicated state.
const EPOCHS_MAX: usize = 1024;
/// How long the result of a divergence check stays valid. Two nodes that agreed need longer than this to start applying
/// different entries.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(2);

/// A run of consecutive entries from one leader. A new epoch begins with the first entry of a term, and another with
/// the term's first batch. The second epoch distinguishes two diverged logs that use the same term number, because its
/// hash covers the batch's timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Epoch {
    term: u64,
    has_batch: bool,
    /// The index of the epoch's first entry.
    index: u64,
    /// The state machine's hash after the first entry.
    hash: u64,
}

/// The index of an applied entry, and the state machine's hash after it. The hash identifies all entries up to that
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    index: u64,
    /// The first 8 bytes of the state machine's hash after the entry.
    hash: u64,
    epoch: Epoch,
}

/// The reply to a [`COMPARE`] request, with which two nodes check for divergence. Only the node that has applied more
/// entries can detect divergence, so each node sends its latest index and hash to the other.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CompareReply {
    position: Option<Position>,
    /// Whether the replying node has found that the caller's applied entries diverge from its own.
    differs: bool,
}

/// The hashes of the entries that this node has applied, and the results of comparing them with each peer's hashes.
#[derive(Debug, Default)]
pub(crate) struct History {
    applied: Mutex<LocalHistory>,
    /// For each peer: when it was last checked for divergence, and whether it had diverged.
    peers: Mutex<BTreeMap<u64, (Instant, bool)>>,
}

#[derive(Debug, Default)]
struct LocalHistory {
    epochs: VecDeque<Epoch>,
    /// The state machine's hash after each recent entry. The entries are consecutive, and end at index `last`.
    hashes: VecDeque<u64>,
    last: u64,
    /// The index and the steady time, in ms, of each recent batch. A standby's lag is measured with them.
    batch_times: VecDeque<(u64, SteadyMs)>,
    /// `batch_times` contains every applied batch after this index.
    timed_after: u64,
}

impl LocalHistory {
    fn hash_at(&self, index: u64) -> Option<u64> {
        let back = usize::try_from(self.last.checked_sub(index)?).ok()?;
        self.hashes.iter().nth_back(back).copied()
    }

    fn epoch_at(&self, index: u64) -> Option<Epoch> {
        self.epochs.iter().rev().find(|epoch| epoch.index <= index).copied()
    }

    fn position_at(&self, index: u64) -> Option<Position> {
        Some(Position { index, hash: self.hash_at(index)?, epoch: self.epoch_at(index)? })
    }
}

impl History {
    /// Resets the history to that of `state`, whose last entry is `applied` and whose state machine has `hash`.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub(crate) fn load(
        &self,
        state: &dyn View,
        applied: Option<LogId>,
        hash: [u8; 32],
    ) -> io::Result<()> {
        let epochs = tallykeep_machine::read_as(&EPOCHS, state, Table::Register, keys::EPOCHS)?
            .unwrap_or_default();
        let hashes = applied.map(|_| truncate_hash(hash)).into_iter().collect();
        let last = applied.map_or(0, |id| id.index);
        *self.applied.lock() =
            LocalHistory { epochs, hashes, last, batch_times: VecDeque::new(), timed_after: last };
        Ok(())
    }

    /// Adds the next entry, after which the state machine has `hash`. If the entry starts an epoch, returns a write
    /// that must be committed with the entry's effects.
    pub(crate) fn record_entry(&self, id: LogId, is_batch: bool, hash: [u8; 32]) -> Option<Write> {
        let term = id.leader_id.term;
        let index = id.index;
        let hash = truncate_hash(hash);
        let mut applied = self.applied.lock();
        if applied.hashes.len() == HASHES_MAX {
            applied.hashes.pop_front();
        }
        applied.hashes.push_back(hash);
        applied.last = index;
        let current = applied.epochs.back();
        if current.is_some_and(|epoch| epoch.term == term && (epoch.has_batch || !is_batch)) {
            return None;
        }
        if applied.epochs.len() == EPOCHS_MAX {
            applied.epochs.pop_front();
        }
        applied.epochs.push_back(Epoch { term, has_batch: is_batch, index, hash });
        let key = keys::EPOCHS.to_vec();
        let value = EPOCHS.encode(&applied.epochs);
        Some(Write::Put { table: Table::Register, key, value })
    }

    /// Records the steady time, in ms, of the batch in entry `index`, which was just applied.
    pub(crate) fn record_batch_time(&self, index: u64, steady_ms: SteadyMs) {
        let mut applied = self.applied.lock();
        if applied.batch_times.len() == HASHES_MAX
            && let Some((oldest, _)) = applied.batch_times.pop_front()
        {
            applied.timed_after = oldest;
        }
        applied.batch_times.push_back((index, steady_ms));
    }

    /// Returns the age, in ms, of the first applied batch after entry `index`, or 0 if there is no such batch. Returns
    /// `None` if that batch is not among the recent ones.
    pub(crate) fn age_of_next_batch_ms(&self, index: u64, steady_ms: SteadyMs) -> Option<u64> {
        let applied = self.applied.lock();
        if index < applied.timed_after {
            return None;
        }
        let next = applied.batch_times.partition_point(|(batch, _)| *batch <= index);
        Some(
            applied
                .batch_times
                .get(next)
                .map_or(0, |(_, at_ms)| steady_ms.duration_since_ms(*at_ms)),
        )
    }

    /// Returns the hash and epoch of entry `index`, if it is among the recently applied entries.
    pub(crate) fn position_at(&self, index: u64) -> Option<Position> {
        self.applied.lock().position_at(index)
    }

    fn last_position(&self) -> Option<Position> {
        let applied = self.applied.lock();
        applied.position_at(applied.last)
    }

    /// Returns true if this node applied a different entry, or got a different result, at the index of `other`. Returns
    /// false if this node has not reached that index yet.
    pub(crate) fn contradicts(&self, other: Option<Position>) -> bool {
        let applied = self.applied.lock();
        other.filter(|other| other.index <= applied.last).is_some_and(|other| {
            applied.hash_at(other.index).is_some_and(|hash| hash != other.hash)
                || applied.epoch_at(other.index).is_some_and(|epoch| epoch != other.epoch)
        })
    }

    /// Checks a peer's latest index and hash for divergence, and replies with the result and this node's latest index
    /// and hash.
    pub(crate) fn handle_compare(&self, other: Option<Position>) -> CompareReply {
        CompareReply { position: self.last_position(), differs: self.contradicts(other) }
    }

    /// Checks whether the entries that `peer` has applied diverge from this node's, and records the result.
    ///
    /// # Errors
    /// If the peer does not reply.
    pub(crate) async fn compare(&self, peer: u64, link: &Link) -> io::Result<()> {
        let asked = Instant::now();
        let CompareReply { position, differs } = link.call(COMPARE, &self.last_position()).await?;
        let differs = differs || self.contradicts(position);
        let before = self.peers.lock().insert(peer, (asked, differs));
        if differs && before.is_none_or(|(_, differed)| !differed) {
            let own = self.last_position().map(|it| it.index);
            let other = position.map(|it| it.index);
            tracing::error!(peer, own, other, "a peer has a different history than this node");
        }
        Ok(())
    }

    /// Returns whether `peer` has diverged from this node, or `None` if there was no recent check.
    pub(crate) fn differs_from(&self, peer: u64) -> Option<bool> {
        let (at, differs) = *self.peers.lock().get(&peer)?;
        (at.elapsed() <= COMPARISON_AGE_MAX).then_some(differs)
    }

    /// Returns the peers whose applied entries were recently found to diverge from this node's.
    pub(crate) fn differing_peers(&self) -> BTreeSet<u64> {
        let compared: Vec<u64> = self.peers.lock().keys().copied().collect();
        compared.into_iter().filter(|peer| self.differs_from(*peer) == Some(true)).collect()
    }

    /// Checks that the entries that `peer` has applied do not diverge from this node's. Contacts the peer only if there
    /// is no recent result.
    ///
    /// # Errors
    /// If the peer has a different history, or does not reply.
    pub(crate) async fn check_not_diverged(&self, peer: u64, link: &Link) -> io::Result<()> {
        if self.differs_from(peer).is_none() {
            self.compare(peer, link).await?;
        }
        match self.differs_from(peer) {
            Some(false) => Ok(()),
            Some(true) => Err(io::Error::other("the peer has a different history")),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

fn truncate_hash(hash: [u8; 32]) -> u64 {
    u64::from_le_bytes(*hash.first_chunk().expect("more than 8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a history from `(term, batch hash)` pairs. A hash of 0 denotes an entry that is not a batch.
    fn history(entries: &[(u64, u8)]) -> History {
        let history = History::default();
        let mut hash = [0u8; 32];
        for (index, (term, batch)) in (0..).zip(entries) {
            if *batch != 0 {
                hash[0] = hash[0].wrapping_mul(31).wrapping_add(*batch);
            }
            history.record_entry(LogId::new_term_index(*term, index), *batch != 0, hash);
        }
        history
    }

    /// Builds the history of a node that has applied these entries and then restarted. Such a node
    /// remembers only the hash of the last entry.
    fn restarted(entries: &[(u64, u8)]) -> History {
        let history = history(entries);
        history.applied.lock().hashes.drain(..entries.len() - 1);
        history
    }

    fn differ(one: &History, other: &History) -> bool {
        let CompareReply { position, differs } = other.handle_compare(one.last_position());
        differs || one.contradicts(position)
    }

    const ENTRIES: [(u64, u8); 8] =
        [(1, 0), (1, 1), (1, 2), (2, 0), (2, 3), (2, 0), (2, 4), (4, 0)];

    #[test]
    fn a_lagging_node_is_not_reported_as_diverged() {
        for whole in [history(&ENTRIES), restarted(&ENTRIES)] {
            for entries in 0..=ENTRIES.len() {
                let behind = history(&ENTRIES[..entries]);
                assert!(!differ(&whole, &behind) && !differ(&behind, &whole), "{entries}");
            }
        }
    }

    #[test]
    fn histories_with_different_leaders_at_one_index_are_reported_as_diverged() {
        for (common, other) in [
            // The old leader continued to append entries.
            (3, &[(1, 9)][..]),
            (7, &[(2, 9), (2, 9), (2, 9)]),
            // The history continues in a different Raft term, or reuses a term for different
            // entries.
            (3, &[(3, 0)]),
            (4, &[(2, 9)]),
            (4, &[(2, 9), (2, 0), (2, 4), (4, 0), (4, 1)]),
        ] {
            let one = restarted(&ENTRIES);
            let other = restarted(&[&ENTRIES[..common], other].concat());
            assert!(differ(&one, &other) && differ(&other, &one), "{other:?}");
        }
    }

    #[test]
    fn histories_with_different_hashes_for_one_entry_are_reported_as_diverged() {
        let other = history(&[(1, 0), (1, 1), (1, 9)]);
        assert!(differ(&history(&ENTRIES), &other) && differ(&other, &history(&ENTRIES)));
    }

    #[test]
    fn entries_evicted_from_the_bounded_history_do_not_count_as_divergence() {
        let entries: Vec<_> = (0..HASHES_MAX as u64 + 9).map(|index| (index / 99, 1)).collect();
        let long = history(&[entries, (9999..11_111).map(|term| (term, 0)).collect()].concat());
        assert_eq!(long.applied.lock().hashes.len(), HASHES_MAX);
        assert_eq!(long.applied.lock().epochs.len(), EPOCHS_MAX);
        assert!(!differ(&long, &history(&[(0, 1)])));
    }
}
