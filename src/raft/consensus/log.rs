//! openraft's log storage: encodes entries, votes and log ids for [`LogStorage`], and caches the newest entries.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use tallykeep_primitives::codec::Format;
use tallykeep_storage::{LogStorage, Meta};

use super::read_ahead::ReadAhead;
use crate::bounds::{APPEND_BYTES_MAX, LOG_RECENT_BYTES_MAX};
use crate::records::{ENTRY, LOG_ID, VOTE};
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// The commit index gets an fsync of its own once it has been unchanged for this long.
const COMMITTED_SAVE_DELAY: Duration = Duration::from_millis(20);

/// The longest wait for the disk to which timeouts adapt. A write may arrive during a sync and need the next one, so this
/// allows a second for each.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(2);
/// The disk is reported as hanging if a write waits this long.
const SYNC_HANGS_AFTER: Duration = Duration::from_secs(3);
/// The number of recent waits for the disk that are remembered.
const SYNC_WAITS_KEPT: usize = 3;

/// Returns how long an election, or a new leader's first entry, may be delayed if each write waits `sync_wait` for its disk.
/// The other nodes have to store a vote, its confirmation and an entry, one after the other.
pub(crate) fn compute_disk_delay(sync_wait: Duration) -> Duration {
    3 * sync_wait.min(SYNC_WAIT_MAX)
}

/// Reads and decodes a metadata value of the log, as written by [`write_meta`].
///
/// # Errors
/// If the value cannot be read or decoded.
pub(crate) fn read_meta<T: Serialize + DeserializeOwned>(
    log: &dyn LogStorage,
    meta: Meta,
    format: Format<T>,
) -> io::Result<Option<T>> {
    log.get_meta(meta)?.map(|bytes| format.decode(&bytes)).transpose()
}

/// Writes a metadata value to the log store, and syncs the log.
///
/// # Errors
/// If the value cannot be written.
pub(crate) async fn write_meta<T: Serialize + DeserializeOwned>(
    log: &dyn LogStorage,
    meta: Meta,
    format: Format<T>,
    value: &T,
) -> io::Result<()> {
    let (done, synced) = oneshot::channel();
    let done = Box::new(move |result| {
        // The receiver is gone only if the node is being stopped.
        let _ = done.send(result);
    });
    log.put_meta_synced(meta, &format.encode(value), done)?;
    synced.await.map_err(|_| io::Error::other("the sync thread ended"))?
}

/// A node's Raft log. Clones refer to the same log.
#[derive(Clone)]
pub struct Log {
    store: Arc<dyn LogStorage>,
    recent: Arc<Mutex<EntryCache>>,
    pub(crate) synced: Arc<SyncTracker>,
    /// The prefetcher that is notified of new entries. `None` if no state machine applies the entries.
    read_ahead: Option<Arc<ReadAhead>>,
}

/// Tracks which vote and which entries have been synced to disk.
#[derive(Debug, Default)]
pub(crate) struct SyncTracker {
    marks: Mutex<SyncPositions>,
    /// Notified when the commit index changes.
    committed: Notify,
}

#[derive(Debug, Default)]
struct SyncPositions {
    term: u64,
    last: u64,
    truncations: u64,
    /// The start time of each append that is not synced yet, oldest first.
    unsynced: VecDeque<Instant>,
    /// How long the newest appends and votes have waited for their syncs, newest first.
    waits: [Duration; SYNC_WAITS_KEPT],
    /// Until when the election in which this node has last voted may still be waiting for disks.
    election_ends: Option<Instant>,
    /// The id of the newest committed entry.
    committed: Option<LogId>,
    committed_written: Option<LogId>,
}

impl SyncPositions {
    fn record_wait(&mut self, wait: Duration) {
        self.waits.rotate_right(1);
        self.waits[0] = wait;
    }
}

impl SyncTracker {
    /// Returns how long the most recent writes have waited for the disk, newest first.
    pub(crate) fn recent_waits(&self) -> [Duration; SYNC_WAITS_KEPT] {
        self.marks.lock().waits
    }

    /// Returns how much longer this node must not campaign, because it has stored a vote slowly. Raft's timeouts keep running
    /// while a vote is synced, so on slow disks every election would be interrupted by the next. On a healthy disk, this time
    /// ends long before any timeout.
    pub(crate) fn remaining_election_time(&self) -> Duration {
        let ends = self.marks.lock().election_ends;
        ends.map(|ends| ends.saturating_duration_since(Instant::now())).unwrap_or_default()
    }

    /// Fails while this node must neither request nor grant a pre-vote. Only the voter knows that its disk is slow, so a
    /// candidate with a fast disk would otherwise abandon the election that it is about to win.
    pub(crate) fn check_election_is_over(&self) -> io::Result<()> {
        match self.remaining_election_time().is_zero() {
            true => Ok(()),
            false => Err(io::Error::other("the previous election may still succeed")),
        }
    }

    /// Returns the term of the synced vote, and the index of the last synced entry.
    pub(crate) fn term_and_index(&self) -> (u64, u64) {
        let marks = self.marks.lock();
        (marks.term, marks.last)
    }

    /// Returns true if an append has waited so long for its fsync that requests that need this disk would fail.
    pub(crate) fn is_fsync_hanging(&self) -> bool {
        self.marks.lock().unsynced.front().is_some_and(|began| began.elapsed() >= SYNC_HANGS_AFTER)
    }

    /// Records the term and last index that were in the log at startup, once they are synced.
    pub(crate) fn set_synced_at_startup(&self, term: u64, last: u64) {
        let mut marks = self.marks.lock();
        marks.term = marks.term.max(term);
        marks.last = marks.last.max(last);
    }

    /// Syncs the commit index shortly after the last append. While appends continue, each append writes it too. Runs
    /// until dropped.
    ///
    /// Raft does not require a stored commit index. But a starting node applies its log up to that index, so that the
    /// check for divergence covers these entries before a leader can replace them.
    pub(crate) async fn persist_committed(&self, log: &dyn LogStorage) {
        loop {
            self.committed.notified().await;
            let mut seen = None;
            let newest = || self.marks.lock().committed;
            while std::mem::replace(&mut seen, newest()) != seen {
                sleep(COMMITTED_SAVE_DELAY).await;
            }
            if let Some(committed) = self.take_unsaved_commit() {
                // If the log cannot be written, the node stops by itself.
                let _ = write_meta(log, Meta::Committed, LOG_ID, &committed.into()).await;
            }
        }
    }

    /// Returns the commit index and marks it as written. Returns `None` if it was already written.
    fn take_unsaved_commit(&self) -> Option<LogId> {
        let mut marks = self.marks.lock();
        let committed = marks.committed?;
        let previous = marks.committed_written.replace(committed);
        if previous == Some(committed) { None } else { Some(committed) }
    }
}

/// A cache of the newest entries, contiguous up to the last entry.
#[derive(Default)]
struct EntryCache {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl EntryCache {
    fn push(&mut self, entry: Entry, bytes: usize) {
        let dense = self.entries.back().is_none_or(|(last, _)| last.index() + 1 == entry.index());
        if !dense {
            self.clear();
        }
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
        while self.bytes > LOG_RECENT_BYTES_MAX && self.entries.len() > 1 {
            if let Some((_, bytes)) = self.entries.pop_front() {
                self.bytes -= bytes;
            }
        }
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }

    /// Returns the entries of `from..to` that fit into `max_bytes`, but at least one. Returns `None` if entry `from` is
    /// not cached.
    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.0.index();
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let count = usize::try_from(to.checked_sub(from)?).ok()?;
        let mut bytes = 0;
        let entries: Vec<Entry> = self
            .entries
            .iter()
            .skip(skip)
            .take(count)
            .enumerate()
            .take_while(|(position, (_, size))| {
                bytes += size;
                *position == 0 || bytes <= max_bytes
            })
            .map(|(_, (entry, _))| entry.clone())
            .collect();
        (!entries.is_empty()).then_some(entries)
    }
}

impl Log {
    /// Creates a Raft log backed by `store`.
    pub fn new(store: Arc<dyn LogStorage>) -> Self {
        let (recent, synced) = Default::default();
        Self { store, recent, synced, read_ahead: None }
    }

    /// Makes the log notify `read_ahead` of new entries.
    pub(crate) fn with_read_ahead(self, read_ahead: Arc<ReadAhead>) -> Self {
        Self { read_ahead: Some(read_ahead), ..self }
    }

    /// Returns the id of the log's last entry, if the log contains the entry `applied` or was purged up to that entry.
    /// Otherwise the log does not continue the state machine's entries, and `applied` is returned.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub(crate) async fn last_valid_id(
        &mut self,
        applied: Option<LogId>,
    ) -> io::Result<Option<LogId>> {
        let LogState { last_purged_log_id, last_log_id } = self.get_log_state().await?;
        if applied == last_purged_log_id {
            return Ok(last_log_id);
        }
        let Some(id) = applied else {
            return Ok(last_log_id);
        };
        let logged = self.read(id.index, id.index + 1, usize::MAX)?;
        Ok(if logged.first().map(RaftEntry::log_id) == applied { last_log_id } else { applied })
    }

    /// Empties the log and restarts it after the entry `applied`, unless the log contains that entry. Nothing is lost:
    /// earlier entries are already applied, and later entries can never be committed, because they do not follow
    /// `applied`.
    ///
    /// # Errors
    /// If the log cannot be read or written.
    pub(crate) async fn reset_unless_contains(&mut self, applied: Option<LogId>) -> io::Result<()> {
        let LogState { last_purged_log_id, last_log_id } = self.get_log_state().await?;
        if self.last_valid_id(applied).await? != last_log_id
            && let Some(applied) = applied
        {
            tracing::info!(
                applied = applied.index,
                "the log is behind the state: resetting the log"
            );
            self.truncate_after(last_purged_log_id).await?;
            self.purge(applied).await?;
        }
        Ok(())
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.recent.lock().read(from, to, max_bytes) {
            return Ok(entries);
        }
        let rows = self.store.read(from..to, max_bytes)?;
        rows.into_iter().map(|(_, bytes)| ENTRY.decode(&bytes).map(Into::into)).collect()
    }
}

/// Converts a range of indexes to an inclusive start and an exclusive end.
fn to_half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = to_half_open(&range);
        let mut entries: Vec<Entry> = Vec::new();
        // The cache or the store may return only a part.
        loop {
            let next = entries.last().map_or(from, |last| last.index() + 1);
            let more = self.read(next, to, usize::MAX)?;
            if more.is_empty() {
                return Ok(entries);
            }
            entries.extend(more);
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, APPEND_BYTES_MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(read_meta(&*self.store, Meta::Vote, VOTE)?.map(Into::into))
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = read_meta(&*self.store, Meta::Purged, LOG_ID)?.map(Into::into);
        let last = self.store.last()?.map(|(_, bytes)| ENTRY.decode(&bytes));
        let last_log_id = last.transpose()?.map(|entry| entry.id.into()).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let began = Instant::now();
        write_meta(&*self.store, Meta::Vote, VOTE, &(*vote).into()).await?;
        let mut marks = self.synced.marks.lock();
        marks.term = vote.leader_id.term;
        marks.record_wait(began.elapsed());
        marks.election_ends = Some(Instant::now() + compute_disk_delay(began.elapsed()));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // An older commit index is valid too: see `SyncTracker::persist_committed`.
        self.synced.marks.lock().committed = committed;
        self.synced.committed.notify_one();
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let newest = self.synced.marks.lock().committed;
        let stored = || Ok(read_meta(&*self.store, Meta::Committed, LOG_ID)?.map(Into::into));
        newest.map_or_else(stored, |newest| Ok(Some(newest)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let rows: Vec<(u64, Vec<u8>)> =
            entries.iter().map(|entry| (entry.index(), ENTRY.encode(&entry.into()))).collect();
        let sizes: Vec<usize> = rows.iter().map(|(_, bytes)| bytes.len()).collect();
        let synced = self.synced.clone();
        let truncations = self.synced.marks.lock().truncations;
        let last = entries.last().map_or(0, |last| last.index());
        let done = move |result: io::Result<()>| {
            let mut marks = synced.marks.lock();
            if let Some(began) = marks.unsynced.pop_front() {
                marks.record_wait(began.elapsed());
            }
            // Entries that were truncated meanwhile do not count.
            if result.is_ok() && marks.truncations == truncations {
                marks.last = marks.last.max(last);
            }
            drop(marks);
            callback.io_completed(result);
        };
        if let Some(committed) = self.synced.take_unsaved_commit() {
            self.store.put_meta(Meta::Committed, &LOG_ID.encode(&committed.into()))?;
        }
        self.synced.marks.lock().unsynced.push_back(Instant::now());
        self.store.append(rows, Box::new(done))?;
        if let Some(read_ahead) = &self.read_ahead {
            read_ahead.start_prefetch(&entries);
        }
        let mut recent = self.recent.lock();
        for (entry, bytes) in entries.into_iter().zip(sizes) {
            recent.push(entry, bytes);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.recent.lock().clear();
        let last = last.map(|last| last.index);
        {
            let mut marks = self.synced.marks.lock();
            marks.truncations += 1;
            marks.last = marks.last.min(last.unwrap_or(0));
        }
        self.store.truncate_from(last.map_or(0, |last| last + 1))
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.recent.lock().clear();
        self.store.purge_to(log_id.index, &LOG_ID.encode(&log_id.into()))
    }
}
