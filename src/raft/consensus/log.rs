//! openraft's log storage: encodes entries, votes and log ids for [`LogStorage`], and caches the newest entries.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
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

/// A commit index that has not changed for this long gets a sync of its own.
const COMMITTED_SAVE_DELAY: Duration = Duration::from_millis(20);

/// An fsync that takes this long is reported as a disk that hangs.
const SYNC_HANGS_AFTER: Duration = Duration::from_secs(2);

/// Reads what [`put_synced`] wrote.
///
/// # Errors
/// If it cannot be read or decoded.
pub(crate) fn get_stored<T: Serialize + DeserializeOwned>(
    log: &dyn LogStorage,
    meta: Meta,
    format: Format<T>,
) -> io::Result<Option<T>> {
    log.get_meta(meta)?.map(|bytes| format.decode(&bytes)).transpose()
}

/// Writes `value` beside the entries, and syncs the log.
///
/// # Errors
/// If it cannot be written.
pub(crate) async fn put_synced<T: Serialize + DeserializeOwned>(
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

/// The log of one node. Clones share it.
#[derive(Clone)]
pub struct Log {
    store: Arc<dyn LogStorage>,
    recent: Arc<Mutex<Recent>>,
    synced: Arc<Synced>,
    /// `None` if nobody applies the entries.
    read_ahead: Option<Arc<ReadAhead>>,
}

/// What has been synced to disk.
#[derive(Debug, Default)]
pub(crate) struct Synced {
    marks: Mutex<Marks>,
    /// Notified when the commit index changes.
    committed: Notify,
}

#[derive(Debug, Default)]
struct Marks {
    term: u64,
    last: u64,
    truncations: u64,
    /// When each append began that is not synced yet, the oldest first.
    unsynced: VecDeque<Instant>,
    /// The newest commit index, and the last one that was written to the log.
    committed: Option<LogId>,
    committed_written: Option<LogId>,
}

impl Synced {
    /// The term of the vote, and the index of the last entry.
    pub(crate) fn get(&self) -> (u64, u64) {
        let marks = self.marks();
        (marks.term, marks.last)
    }

    /// Whether an append has been waiting for its fsync for so long that requests which need this disk would fail.
    pub(crate) fn hangs(&self) -> bool {
        self.marks().unsynced.front().is_some_and(|began| began.elapsed() >= SYNC_HANGS_AFTER)
    }

    /// Adds what was in the log when the node started, once it is synced.
    pub(crate) fn set(&self, term: u64, last: u64) {
        let mut marks = self.marks();
        marks.term = marks.term.max(term);
        marks.last = marks.last.max(last);
    }

    /// Stores the commit index soon after the last append. Until then, each append takes it along. Runs until dropped.
    ///
    /// Raft needs none. But a node that starts applies its log up to it, so that the comparison of histories covers these
    /// entries before a leader can replace them.
    pub(crate) async fn keep_committed(&self, log: &dyn LogStorage) {
        loop {
            self.committed.notified().await;
            let (mut seen, newest) = (None, || self.marks().committed);
            while std::mem::replace(&mut seen, newest()) != seen {
                sleep(COMMITTED_SAVE_DELAY).await;
            }
            if let Some(committed) = self.unwritten_committed() {
                // If the log cannot be written, the node stops by itself.
                let _ = put_synced(log, Meta::Committed, LOG_ID, &committed).await;
            }
        }
    }

    /// The commit index, unless it was returned before.
    fn unwritten_committed(&self) -> Option<LogId> {
        let mut marks = self.marks();
        let committed = marks.committed;
        committed
            .filter(|_| std::mem::replace(&mut marks.committed_written, committed) != committed)
    }

    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The newest entries, without gaps up to the last one.
#[derive(Default)]
struct Recent {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl Recent {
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

    /// The entries of `from..to` within `max_bytes`, at least one; `None` if the first one is not cached.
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
    /// The log in `store`.
    pub fn new(store: Arc<dyn LogStorage>) -> Self {
        let (recent, synced) = Default::default();
        Self { store, recent, synced, read_ahead: None }
    }

    /// This log, which lets `read_ahead` know of new entries.
    pub(crate) fn reading_ahead(self, read_ahead: Arc<ReadAhead>) -> Self {
        Self { read_ahead: Some(read_ahead), ..self }
    }

    /// What has been synced to disk through this log.
    pub(crate) fn synced(&self) -> Arc<Synced> {
        self.synced.clone()
    }

    /// The log's last entry, if the log has the entry `applied` or was purged up to it. Otherwise `applied`.
    ///
    /// # Errors
    /// If it cannot be read.
    pub(crate) async fn last_after(&mut self, applied: Option<LogId>) -> io::Result<Option<LogId>> {
        let LogState { last_purged_log_id, last_log_id } = self.get_log_state().await?;
        let Some(id) = applied.filter(|_| applied != last_purged_log_id) else {
            return Ok(last_log_id);
        };
        let logged = self.read(id.index, id.index + 1, usize::MAX)?;
        Ok(if logged.first().map(RaftEntry::log_id) == applied { last_log_id } else { applied })
    }

    /// Empties the log, unless it has the entry `applied`. The state has the entries up to that one, and entries that do not
    /// follow a committed one can never be committed.
    ///
    /// # Errors
    /// If it cannot be read or written.
    pub(crate) async fn continue_from(&mut self, applied: Option<LogId>) -> io::Result<()> {
        let LogState { last_purged_log_id, last_log_id } = self.get_log_state().await?;
        if self.last_after(applied).await? != last_log_id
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

    fn recent(&self) -> MutexGuard<'_, Recent> {
        // At worst, a panic has left an entry out of the cache. It is then read from the store.
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.recent().read(from, to, max_bytes) {
            return Ok(entries);
        }
        let rows = self.store.read(from..to, max_bytes)?;
        rows.into_iter().map(|(_, bytes)| ENTRY.decode(&bytes)).collect()
    }
}

/// A range of indexes, from inclusive to exclusive.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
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
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = bounds(&range);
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

    /// Entries to apply are read in pieces: after a restart they may be the whole log.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let log = self.clone();
        let pieces = stream::try_unfold(from, move |next| {
            let piece = log.read(next, to, APPEND_BYTES_MAX);
            std::future::ready(piece.map(|piece| {
                let last = piece.last()?.index();
                Some((stream::iter(piece.into_iter().map(Ok)), last + 1))
            }))
        });
        pieces.try_flatten()
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start, end, APPEND_BYTES_MAX)?;
        // The first entry may have been purged since openraft chose the range. openraft sends no entries then.
        let whole = entries.first().is_some_and(|first| first.index() == start);
        Ok(if whole { entries } else { Vec::new() })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        get_stored(&*self.store, Meta::Vote, VOTE)
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let last_purged_log_id: Option<LogId> = get_stored(&*self.store, Meta::Purged, LOG_ID)?;
        let last = self.store.last()?.map(|(_, bytes)| ENTRY.decode(&bytes));
        let last_log_id = last.transpose()?.map(|entry| entry.log_id()).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        put_synced(&*self.store, Meta::Vote, VOTE, vote).await?;
        self.synced.marks().term = vote.leader_id.term;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // An older commit index is valid too: see `Synced::keep_committed`.
        self.synced.marks().committed = committed;
        self.synced.committed.notify_one();
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let newest = self.synced.marks().committed;
        newest.map_or_else(
            || get_stored(&*self.store, Meta::Committed, LOG_ID),
            |newest| Ok(Some(newest)),
        )
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let rows: Vec<(u64, Vec<u8>)> =
            entries.iter().map(|entry| (entry.index(), ENTRY.encode(entry))).collect();
        let sizes: Vec<usize> = rows.iter().map(|(_, bytes)| bytes.len()).collect();
        let (synced, truncations) = (self.synced.clone(), self.synced.marks().truncations);
        let last = entries.last().map_or(0, |last| last.index());
        let done = move |result: io::Result<()>| {
            let mut marks = synced.marks();
            marks.unsynced.pop_front();
            // Entries that were truncated meanwhile do not count.
            if result.is_ok() && marks.truncations == truncations {
                marks.last = marks.last.max(last);
            }
            drop(marks);
            callback.io_completed(result);
        };
        if let Some(committed) = self.synced.unwritten_committed() {
            self.store.put_meta(Meta::Committed, &LOG_ID.encode(&committed))?;
        }
        self.synced.marks().unsynced.push_back(Instant::now());
        self.store.append(rows, Box::new(done))?;
        if let Some(read_ahead) = &self.read_ahead {
            read_ahead.start(&entries);
        }
        let mut recent = self.recent();
        for (entry, bytes) in entries.into_iter().zip(sizes) {
            recent.push(entry, bytes);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.recent().clear();
        let last = last.map(|last| last.index);
        {
            let mut marks = self.synced.marks();
            marks.truncations += 1;
            marks.last = marks.last.min(last.unwrap_or(0));
        }
        self.store.truncate_from(last.map_or(0, |last| last + 1))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.recent().clear();
        self.store.purge_to(log_id.index, &LOG_ID.encode(&log_id))
    }
}
