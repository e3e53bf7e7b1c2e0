//! Reads a [feed](tallykeep_machine::audit::feed), extent by extent.
//!
//! A cursor is a position in the replicated state. So it means the same on every node, and with every filter.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use tallykeep_machine::audit::feed::{Expiries, Extent, load_last_extent};
use tallykeep_machine::audit::{EntryReader, store};
use tallykeep_machine::{
    NamespaceId, ObjectRecord, ObjectRef, ObjectState, Shard, Table, View, entry_id, keys, read,
};
use tallykeep_primitives::bounds::{CURSOR_CHARS_MAX, READ_ROWS_FIRST};
use tallykeep_primitives::codec::{self, Format};
use tallykeep_primitives::error::{Code, Error, Result};

use super::reader::{Match, Reader};
use crate::bounds::{FEED_EXTENTS_MAX, QUERY_ROWS_MAX};
use crate::{Filter, Snapshot, inconsistent, opaque};

/// Identifies a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// The namespace of its logs.
    pub namespace: NamespaceId,
    /// The cluster's incarnation. After a restore, the same offsets are assigned to different entries.
    pub incarnation: [u8; 16],
}

/// The position at which a reader resumes a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    feed: Feed,
    /// The next offset to read. All earlier entries were read, filtered out, or had expired before the reader started.
    position: u64,
    /// The number of expiries in the feed ([`Expiries::count`]) when the cursor was created. Used to detect that unread
    /// entries have expired since.
    expiries: u64,
    /// A checksum of the entry just before `position`. Used to detect that the offset now refers to a different entry.
    fingerprint: Option<u32>,
}

tallykeep_primitives::records! { Cursor = Format::new("a cursor of a feed"); }

/// Where a page begins.
#[derive(Clone, Copy, Debug)]
pub enum Start {
    /// At the oldest entry that has not expired.
    Oldest,
    /// After the newest entry.
    Now,
    /// Where an earlier page has ended.
    At(Cursor),
}

/// Receives the entries of a page.
pub trait Sink {
    /// Returns true if the entries of this log should be read.
    fn accepts_log(&self, log: &ObjectRef) -> bool;

    /// Receives an entry's JSON object. Returns false to end the page before this entry.
    fn try_push(&mut self, log: &ObjectRef, text: Bytes) -> bool;
}

impl Cursor {
    /// Parses a cursor that a page has returned.
    ///
    /// # Errors
    /// `bad_cursor`.
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = || opaque::bad_cursor("invalid cursor: use one that the feed returned");
        opaque::from_text(text, CURSOR_CHARS_MAX).ok_or_else(invalid)
    }

    /// Encodes the cursor as hex text for clients.
    pub fn to_text(&self) -> String {
        opaque::to_text(self)
    }

    /// Returns true if the feed has entries after the cursor. Reads one row.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn has_unread_entries(&self, view: &dyn View) -> io::Result<bool> {
        Ok(self.position < end_offset(load_last_extent(view, self.feed.namespace)?))
    }

    /// Checks that resuming `feed` at this cursor skips no entry in the filter's time range.
    fn check_resumable(
        &self,
        view: &dyn View,
        feed: Feed,
        tip: Option<Extent>,
        expiries: &Expiries,
        filter: &Filter,
    ) -> Result<()> {
        if self.feed.namespace != feed.namespace {
            return Err(opaque::bad_cursor("the cursor belongs to another binding"));
        }
        // A cluster that restarts from a disk snapshot keeps its incarnation, and reassigns lost offsets to other
        // entries.
        let found = fingerprint(view, feed.namespace, tip, self.position);
        let fingerprints = self.fingerprint.zip(found.map_err(Error::read_failed)?);
        if self.feed.incarnation != feed.incarnation
            || self.position > end_offset(tip)
            || self.expiries > expiries.count()
            || fingerprints.is_some_and(|(then, now)| then != now)
        {
            let message = "the cursor belongs to another cluster, or is from before a restore or a recovery: start \
                           again without it";
            return Err(Error::new(Code::ForeignCursor, message));
        }
        if expiries.newest_expired_ms(self.expiries, self.position)
            >= Some(filter.start_ms.unwrap_or(0))
        {
            let message = "entries after the cursor have expired before they were read: start again without it";
            return Err(Error::new(Code::CursorExpired, message));
        }
        Ok(())
    }
}

/// The CRC-32 of the id and the time of the entry before `position`, which a redaction does not change. `None` if there is
/// no such entry, or if it has expired.
fn fingerprint(
    view: &dyn View,
    namespace: NamespaceId,
    tip: Option<Extent>,
    position: u64,
) -> io::Result<Option<u32>> {
    let Some(offset) = position.checked_sub(1) else { return Ok(None) };
    let Some(last) = tip else { return Ok(None) };
    let earlier = if offset < last.offset {
        extents_from(view, namespace, offset, 1)?.pop_front()
    } else {
        None
    };
    let extent = earlier.unwrap_or(last);
    if !(extent.offset..extent.next_offset()).contains(&offset) {
        return Ok(None);
    }
    let sequence = extent.sequence + (offset - extent.offset);
    if !store::contains(view, extent.shard, sequence)? {
        return Ok(None);
    }
    let mut entries = EntryReader::new(extent.shard);
    let entry = entries.get(view, sequence)?;
    Ok(Some(crc32fast::hash(&[entry_id(entry.body), &entry.at_ms.to_be_bytes()].concat())))
}

/// Returns the first `limit` extents that end after `offset`. The newest extent is stored separately, and is not
/// included.
fn extents_from(
    view: &dyn View,
    namespace: NamespaceId,
    offset: u64,
    limit: usize,
) -> io::Result<VecDeque<Extent>> {
    let key = |offset| keys::extent_by_offset(namespace, offset);
    let rows = view.scan(Table::Index, &key(offset + 1), &key(u64::MAX), limit)?;
    rows.iter().map(|(_, value)| codec::decode_stored(value)).collect()
}

/// Returns the offset that the next committed entry will get.
fn end_offset(tip: Option<Extent>) -> u64 {
    tip.map_or(0, |tip| tip.next_offset())
}

/// Passes to `sink` the entries from `start` onward that match `filter`, which must be ascending. Stops early after
/// [`QUERY_ROWS_MAX`] rows or [`FEED_EXTENTS_MAX`] extents. Returns the cursor for the next page.
///
/// # Errors
/// `bad_cursor`, `foreign_cursor`, `cursor_expired`; `internal` if the store cannot be read or is inconsistent.
pub fn page(
    snapshot: &dyn Snapshot,
    feed: Feed,
    start: Start,
    filter: &Filter,
    sink: &mut dyn Sink,
) -> Result<Cursor> {
    let namespace = feed.namespace;
    let tip = load_last_extent(snapshot, namespace).map_err(Error::read_failed)?;
    let expiries = Expiries::load(snapshot, namespace).map_err(Error::read_failed)?;
    let position = match start {
        Start::Oldest => 0,
        Start::Now => end_offset(tip),
        Start::At(cursor) => cursor
            .check_resumable(snapshot, feed, tip, &expiries, filter)
            .map(|()| cursor.position)?,
    };
    let ahead = VecDeque::new();
    let mut walk = Walk { snapshot, namespace, tip, filter, sink, ahead, rows_read: 0 };
    let position = walk.read_from(position).map_err(Error::read_failed)?;
    let fingerprint =
        fingerprint(snapshot, namespace, tip, position).map_err(Error::read_failed)?;
    Ok(Cursor { feed, position, expiries: expiries.count(), fingerprint })
}

/// The state of reading one page.
struct Walk<'a> {
    snapshot: &'a dyn Snapshot,
    namespace: NamespaceId,
    tip: Option<Extent>,
    filter: &'a Filter,
    sink: &'a mut dyn Sink,
    /// Prefetched extents.
    ahead: VecDeque<Extent>,
    /// The work done so far, measured in rows.
    rows_read: usize,
}

impl Walk<'_> {
    /// Reads one page, starting at the feed offset `position`. Returns the offset at which the next page starts.
    fn read_from(&mut self, mut position: u64) -> io::Result<u64> {
        for _ in 0..FEED_EXTENTS_MAX {
            if position == end_offset(self.tip) || self.rows_read >= QUERY_ROWS_MAX {
                break;
            }
            let is_cut;
            (position, is_cut) = self.read_extent(position)?;
            if is_cut {
                break;
            }
        }
        Ok(position)
    }

    /// Reads the next extent, starting at `offset`. Returns the next offset to read, and whether the page is complete.
    fn read_extent(&mut self, offset: u64) -> io::Result<(u64, bool)> {
        if self.ahead.is_empty() && self.tip.is_some_and(|tip| offset < tip.offset) {
            self.ahead = extents_from(self.snapshot, self.namespace, offset, READ_ROWS_FIRST)?;
        }
        let Some(extent) = self.ahead.pop_front().or(self.tip) else {
            return Ok((end_offset(None), true));
        };
        let log = ObjectRef { namespace: self.namespace, id: extent.object, name: None };
        let first = extent.sequence + offset.saturating_sub(extent.offset);
        let cut = self.read_log(log, extent.shard, first..extent.next_sequence())?;
        let read = cut.map_or(extent.entries, |sequence| sequence - extent.sequence);
        Ok((extent.offset + read, cut.is_some()))
    }

    /// Reads a log's entries in `sequences`. If the page ends early, returns the sequence number at which to resume.
    fn read_log(
        &mut self,
        log: ObjectRef,
        number: u64,
        sequences: Range<u64>,
    ) -> io::Result<Option<u64>> {
        if sequences.is_empty() {
            return Ok(None);
        }
        let (log, shard) = self.load_log(log, number)?;
        if !self.sink.accepts_log(&log) {
            return Ok(None);
        }
        let snapshot = self.snapshot;
        let filter = self.filter;
        let mut reader =
            Reader::with_range(snapshot, &shard, filter, &sequences, &mut self.rows_read)?;
        loop {
            let matches = reader.next(snapshot, filter, usize::MAX, &mut self.rows_read)?;
            let Some(matches) = matches else { return Ok(None) };
            for Match { sequence, text } in matches {
                if !self.sink.try_push(&log, text) {
                    return Ok(Some(sequence));
                }
            }
            if self.rows_read >= QUERY_ROWS_MAX {
                return Ok(Some(reader.boundary().clamp(sequences.start, sequences.end)));
            }
        }
    }

    /// Loads a log's name and its shard, which must have this number.
    fn load_log(&self, log: ObjectRef, number: u64) -> io::Result<(ObjectRef, Shard)> {
        match read(self.snapshot, Table::Object, &keys::object(&log))? {
            Some(ObjectRecord { name, state: ObjectState::Shard(shard), .. })
                if shard.number == number =>
            {
                Ok((ObjectRef { name, ..log }, shard))
            }
            _ => Err(inconsistent(format!("the feed refers to shard {number}, which is missing"))),
        }
    }
}
