//! Whether two nodes have applied the same entries, with the same results.
//!
//! Raft assumes it. It is false if a node has voted with an old copy of its disk, so that a log position was filled
//! twice, or if applying an entry is not deterministic. So nodes compare their [`Position`]s twice a second, and:
//!
//! - A node sends Raft's requests only to a peer whose history it has just found to be the same (`network.rs`).
//! - A follower answers a read only if its history has the leader's position (`read.rs`).
//! - A node that differs from a majority stops, and keeps its data (`supervisor/`, `damage.rs`).
//!
//! The machine's hash covers all effects so far, so one position stands for a whole history. A node keeps the hashes of its
//! latest entries. To compare a node that is far behind, the state also has the beginning of each leader's time, like
//! PostgreSQL's timeline history. A comparison costs the same whatever the size of the state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use tallykeep_machine::{Table, View, Write, keys};
use tallykeep_peer::Link;

use crate::calls::COMPARE;
use crate::records::EPOCHS;
use crate::types::LogId;

/// How many of the latest entries' hashes are kept: half a minute at full load.
const HASHES_MAX: usize = 65_536;
/// How many epochs are kept. A node that has missed more than half as many elections cannot be compared. Part of the
/// format: it decides what is in the state.
const EPOCHS_MAX: usize = 1024;
/// How long the result of a comparison counts. Two nodes need longer to start another history.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(2);

/// A run of entries from one leader. It begins with the first entry of a term, and again with its first batch: two
/// histories may have the same term, but the batch's time is in the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Epoch {
    term: u64,
    has_batch: bool,
    /// The index of its first entry.
    index: u64,
    /// The hash after that entry.
    hash: u64,
}

/// An applied entry, which stands for the history up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    index: u64,
    /// The first 8 bytes of the machine's hash after it.
    hash: u64,
    epoch: Epoch,
}

/// The reply to [`COMPARE`], which carries the caller's position. Only the node that is further ahead can
/// judge, so both do.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Compared {
    position: Option<Position>,
    /// Whether the caller's position is not in this node's history.
    differs: bool,
}

/// This node's history, and how its peers' histories compare with it.
#[derive(Debug, Default)]
pub(crate) struct History {
    applied: Mutex<Applied>,
    /// For each peer: when it was last compared, and whether it differed.
    peers: Mutex<BTreeMap<u64, (Instant, bool)>>,
}

#[derive(Debug, Default)]
struct Applied {
    epochs: VecDeque<Epoch>,
    /// The hashes after the entries up to `last`, without gaps.
    hashes: VecDeque<u64>,
    last: u64,
}

impl Applied {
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
    /// Continues from a state that is at the entry `applied`, and whose machine has `hash`.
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
        let hashes = applied.map(|_| short(hash)).into_iter().collect();
        *self.applied() = Applied { epochs, hashes, last: applied.map_or(0, |id| id.index) };
        Ok(())
    }

    /// Adds the next entry, after which the machine has `hash`. Returns a write that belongs to its effects, if it begins
    /// an epoch.
    pub(crate) fn extend(&self, id: LogId, is_batch: bool, hash: [u8; 32]) -> Option<Write> {
        let (term, index, hash) = (id.leader_id.term, id.index, short(hash));
        let mut applied = self.applied();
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
        let (key, value) = (keys::EPOCHS.to_vec(), EPOCHS.encode(&applied.epochs));
        Some(Write::Put { table: Table::Register, key, value })
    }

    /// The position of the entry `index`, if it is among the latest ones.
    pub(crate) fn position_at(&self, index: u64) -> Option<Position> {
        self.applied().position_at(index)
    }

    fn position(&self) -> Option<Position> {
        let applied = self.applied();
        applied.position_at(applied.last)
    }

    /// Whether `other` is surely not in this history. A position that this node has not reached yet may be.
    pub(crate) fn contradicts(&self, other: Option<Position>) -> bool {
        let applied = self.applied();
        other.filter(|other| other.index <= applied.last).is_some_and(|other| {
            applied.hash_at(other.index).is_some_and(|hash| hash != other.hash)
                || applied.epoch_at(other.index).is_some_and(|epoch| epoch != other.epoch)
        })
    }

    /// Answers [`COMPARE`].
    pub(crate) fn answer(&self, other: Option<Position>) -> Compared {
        Compared { position: self.position(), differs: self.contradicts(other) }
    }

    /// Compares this history with that of `peer`, and records the result.
    ///
    /// # Errors
    /// If the peer does not answer.
    pub(crate) async fn compare(&self, peer: u64, link: &Link) -> io::Result<()> {
        let asked = Instant::now();
        let Compared { position, differs } = link.call(COMPARE, &self.position()).await?;
        let differs = differs || self.contradicts(position);
        let before = self.peers().insert(peer, (asked, differs));
        if differs && before.is_none_or(|(_, differed)| !differed) {
            let (own, other) = (self.position().map(|it| it.index), position.map(|it| it.index));
            tracing::error!(peer, own, other, "a peer has a different history than this node");
        }
        Ok(())
    }

    /// Whether the history of `peer` differs from this one. `None` if they were not compared lately.
    pub(crate) fn differs_from(&self, peer: u64) -> Option<bool> {
        let (at, differs) = *self.peers().get(&peer)?;
        (at.elapsed() <= COMPARISON_AGE_MAX).then_some(differs)
    }

    /// The peers whose history was recently found to differ from this one.
    pub(crate) fn differing_peers(&self) -> BTreeSet<u64> {
        let compared: Vec<u64> = self.peers().keys().copied().collect();
        compared.into_iter().filter(|peer| self.differs_from(*peer) == Some(true)).collect()
    }

    /// Checks that `peer` has the same history. Compares them first, unless that was done lately.
    ///
    /// # Errors
    /// If it has another one, or does not answer.
    pub(crate) async fn check_same(&self, peer: u64, link: &Link) -> io::Result<()> {
        if self.differs_from(peer).is_none() {
            self.compare(peer, link).await?;
        }
        match self.differs_from(peer) {
            Some(false) => Ok(()),
            Some(true) => Err(io::Error::other("the peer has a different history")),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, (Instant, bool)>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn short(hash: [u8; 32]) -> u64 {
    u64::from_le_bytes(*hash.first_chunk().expect("more than 8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The history of these entries: the term of each, and a batch's hash or 0 for another kind of entry.
    fn history(entries: &[(u64, u8)]) -> History {
        let (history, mut hash) = (History::default(), [0u8; 32]);
        for (index, (term, batch)) in (0..).zip(entries) {
            if *batch != 0 {
                hash[0] = hash[0].wrapping_mul(31).wrapping_add(*batch);
            }
            history.extend(LogId::new_term_index(*term, index), *batch != 0, hash);
        }
        history
    }

    /// The same, after a restart: it has only the last hash.
    fn restarted(entries: &[(u64, u8)]) -> History {
        let history = history(entries);
        history.applied().hashes.drain(..entries.len() - 1);
        history
    }

    fn differ(one: &History, other: &History) -> bool {
        let Compared { position, differs } = other.answer(one.position());
        differs || one.contradicts(position)
    }

    const ENTRIES: [(u64, u8); 8] =
        [(1, 0), (1, 1), (1, 2), (2, 0), (2, 3), (2, 0), (2, 4), (4, 0)];

    #[test]
    fn a_node_that_is_only_behind_has_the_same_history() {
        for whole in [history(&ENTRIES), restarted(&ENTRIES)] {
            for entries in 0..=ENTRIES.len() {
                let behind = history(&ENTRIES[..entries]);
                assert!(!differ(&whole, &behind) && !differ(&behind, &whole), "{entries}");
            }
        }
    }

    #[test]
    fn another_leader_at_the_same_position_is_found_however_long_ago() {
        for (common, other) in [
            // The old leader went on.
            (3, &[(1, 9)][..]),
            (7, &[(2, 9), (2, 9), (2, 9)]),
            // Another term, and the same term a second time.
            (3, &[(3, 0)]),
            (4, &[(2, 9)]),
            (4, &[(2, 9), (2, 0), (2, 4), (4, 0), (4, 1)]),
        ] {
            let (one, other) =
                (restarted(&ENTRIES), restarted(&[&ENTRIES[..common], other].concat()));
            assert!(differ(&one, &other) && differ(&other, &one), "{other:?}");
        }
    }

    #[test]
    fn another_result_of_the_same_entry_is_found() {
        let other = history(&[(1, 0), (1, 1), (1, 9)]);
        assert!(differ(&history(&ENTRIES), &other) && differ(&other, &history(&ENTRIES)));
    }

    #[test]
    fn a_history_is_bounded_and_what_it_has_forgotten_does_not_differ() {
        let entries: Vec<_> = (0..HASHES_MAX as u64 + 9).map(|index| (index / 99, 1)).collect();
        let long = history(&[entries, (9999..11_111).map(|term| (term, 0)).collect()].concat());
        assert_eq!(long.applied().hashes.len(), HASHES_MAX);
        assert_eq!(long.applied().epochs.len(), EPOCHS_MAX);
        assert!(!differ(&long, &history(&[(0, 1)])));
    }
}
