//! The feed of a namespace: the entries of all its logs, in commit order.
//!
//! Each entry of a namespace gets the next *offset*. Offsets are stored as [`Extent`]s, so the feed needs new rows only
//! when consecutive entries go to different logs. The ledger has no feed.
//!
//! Invariants:
//! - The last extent is the *tip*, and has one row. Each earlier extent has two rows: one keyed by offset, and one by
//!   sequence number.
//! - An extent's rows are removed with its last entry.
//! - [`Expiries`] accounts for every entry that has expired.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;

use crate::audit::ledger;
use crate::format::{FEED_EXPIRIES_MAX, REMOVE_EXTENTS_MAX};
use crate::object::{NamespaceId, ObjectId, ObjectRef, Shard};
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// A range of entries that are consecutive both in the feed and in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The offset of the first entry.
    pub offset: u64,
    /// The number of entries, including those that have expired.
    pub entries: u64,
    /// The shard's object.
    pub object: ObjectId,
    /// The shard's number.
    pub shard: u64,
    /// The sequence number of the first entry.
    pub sequence: u64,
}

impl Extent {
    /// Returns the offset after the last entry.
    pub fn next_offset(&self) -> u64 {
        self.offset + self.entries
    }

    /// Returns the sequence number after the last entry.
    pub fn next_sequence(&self) -> u64 {
        self.sequence + self.entries
    }

    /// Returns the keys of the extent's two index rows.
    pub(crate) fn index_keys(&self, namespace: NamespaceId) -> [Vec<u8>; 2] {
        [
            keys::extent_by_offset(namespace, self.next_offset()),
            keys::extent_by_sequence(self.shard, self.next_sequence()),
        ]
    }
}

/// Reads the last extent of a namespace's feed, which is empty if its shard has expired. Returns `None` before the
/// namespace's first entry.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_last_extent(view: &dyn View, namespace: NamespaceId) -> io::Result<Option<Extent>> {
    read(view, Table::Index, &keys::last_extent_key(namespace))
}

/// A bounded history of a feed's expiries, used to detect whether a reader has missed entries. Entries do not expire in
/// feed order: imported entries may expire first, and a legal hold may keep one log. So a single offset could not
/// distinguish a new gap from an old one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries {
    /// The recorded removals of expired entries, oldest first. A removal is omitted if a later one has both a higher
    /// offset and a later timestamp.
    furthest: Vec<Expiry>,
}

/// One removal of expired entries, including earlier removals that were merged into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Expiry {
    number: u64,
    /// The highest offset among the removed entries.
    offset: u64,
    /// The time of the newest entry, in ms since the Unix epoch.
    newest_ms: u64,
}

impl Expiries {
    /// Reads the expiries of a namespace.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View, namespace: NamespaceId) -> io::Result<Self> {
        Ok(read(view, Table::Index, &keys::feed_expiries_key(namespace))?.unwrap_or_default())
    }

    /// Returns the number of expiries so far.
    pub fn count(&self) -> u64 {
        self.furthest.last().map_or(0, |expiry| expiry.number)
    }

    /// Returns the newest timestamp, in ms since the Unix epoch, among the entries at or after `offset` that have
    /// expired since [`Self::count`] returned `count`. The result is an upper bound: it may be too late, or `Some`
    /// although no such entry exists.
    pub fn newest_expired_ms(&self, since_count: u64, offset: u64) -> Option<u64> {
        let since = self.furthest.iter().filter(|expiry| expiry.number > since_count);
        since.filter(|expiry| expiry.offset >= offset).map(|expiry| expiry.newest_ms).max()
    }

    fn push(&mut self, offset: u64, newest_ms: u64) {
        let number = self.count() + 1;
        self.furthest.retain(|earlier| earlier.offset > offset || earlier.newest_ms > newest_ms);
        self.furthest.push(Expiry { number, offset, newest_ms });
        if self.furthest.len() > FEED_EXPIRIES_MAX {
            // Merges the two oldest expiries into the later one, keeping the higher offset and the newer time.
            let oldest = self.furthest.remove(0);
            let later = &mut self.furthest[0];
            later.offset = later.offset.max(oldest.offset);
            later.newest_ms = later.newest_ms.max(oldest.newest_ms);
        }
    }
}

/// Assigns the next feed offset to the entry that is about to be appended to `shard`.
pub(crate) fn assign_offset(
    tx: &mut Transaction,
    object: &ObjectRef,
    shard: &Shard,
) -> io::Result<()> {
    if shard.number == ledger::NUMBER {
        return Ok(());
    }
    let sequence = shard.next_sequence;
    let new = Extent { offset: 0, entries: 0, object: object.id, shard: shard.number, sequence };
    let mut tip = load_last_extent(&tx.rows, object.namespace)?.unwrap_or(new);
    if tip.shard != shard.number {
        if tip.entries > 0 {
            for key in tip.index_keys(object.namespace) {
                tx.rows.write(Table::Index, key, &tip);
            }
        }
        tip = Extent { offset: tip.next_offset(), ..new };
    }
    tip.entries += 1;
    tx.rows.write(Table::Index, keys::last_extent_key(object.namespace), &tip);
    Ok(())
}

/// Returns true if a shard has few enough extents to be removed in one step. A shard for which this is false always has
/// more than [`REMOVE_EXTENTS_MAX`] entries.
pub(crate) fn can_remove_shard(view: &dyn View, shard: &Shard) -> io::Result<bool> {
    let all = shard.first_sequence..shard.next_sequence;
    Ok(scan_extents(view, shard.number, all, REMOVE_EXTENTS_MAX + 1)?.len() <= REMOVE_EXTENTS_MAX)
}

/// Records that a shard's entries with the sequence numbers `expired` have expired, and removes the extents that end in
/// that range. `newest_ms` is the latest timestamp among those entries.
pub(crate) fn record_expiry(
    tx: &mut Transaction,
    namespace: NamespaceId,
    shard: u64,
    expired: Range<u64>,
    newest_ms: u64,
) -> io::Result<()> {
    if shard == ledger::NUMBER || expired.is_empty() {
        return Ok(());
    }
    let tip = load_last_extent(&tx.rows, namespace)?;
    let sequence = expired.end - 1;
    let extent = find_extent(&tx.rows, tip, shard, sequence)?
        .filter(|extent| extent.sequence <= sequence)
        .ok_or_else(|| corrupt("an audit entry is missing from its feed"))?;
    let offset = extent.offset + (sequence - extent.sequence);
    let mut expiries = Expiries::load(&tx.rows, namespace)?;
    expiries.push(offset, newest_ms);
    tx.rows.write(Table::Index, keys::feed_expiries_key(namespace), &expiries);
    if tip == Some(extent) && extent.next_sequence() == expired.end {
        let empty = Extent { offset: extent.next_offset(), entries: 0, ..extent };
        tx.rows.write(Table::Index, keys::last_extent_key(namespace), &empty);
    }
    for extent in scan_extents(&tx.rows, shard, expired, usize::MAX)? {
        for key in extent.index_keys(namespace) {
            tx.rows.delete(Table::Index, key);
        }
    }
    Ok(())
}

/// Returns the shard's first extent that contains the entry `sequence` or a later entry. `tip` is the last extent of
/// the namespace's feed.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find_extent(
    view: &dyn View,
    tip: Option<Extent>,
    shard: u64,
    sequence: u64,
) -> io::Result<Option<Extent>> {
    let last = tip.filter(|tip| tip.shard == shard);
    Ok(scan_extents(view, shard, sequence..u64::MAX, 1)?.pop().or(last))
}

/// Returns the first `limit` extents of a shard whose last entry is in `sequences`. The feed's last extent is stored
/// separately, and is not included.
fn scan_extents(
    view: &dyn View,
    shard: u64,
    sequences: Range<u64>,
    limit: usize,
) -> io::Result<Vec<Extent>> {
    let key = |last: u64| keys::extent_by_sequence(shard, last.saturating_add(1));
    let rows = view.scan(Table::Index, &key(sequences.start), &key(sequences.end), limit)?;
    rows.iter().map(|(_, value)| codec::decode_stored(value)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeded::config())]

        #[test]
        fn the_gap_reported_to_a_feed_reader_covers_every_entry_that_expired_before_it_was_read(
            mut expired in prop::collection::vec((0..500u64, 0..500u64), 0..200),
            is_descending: bool,
            from in 0..500u64,
        ) {
            if is_descending {
                expired.sort_by(|one, other| other.cmp(one));
            }
            let mut expiries = Expiries::default();
            expired.iter().for_each(|(offset, at_ms)| expiries.push(*offset, *at_ms));
            prop_assert!(expiries.furthest.len() <= FEED_EXPIRIES_MAX);
            for count in 0..=expired.len() {
                let unread = expired[count..].iter().filter(|(offset, _)| *offset >= from);
                let newest_ms = unread.map(|(_, at_ms)| *at_ms).max();
                let reported = expiries.newest_expired_ms(count as u64, from);
                prop_assert!(reported >= newest_ms);
                let is_merged = expired.len() > FEED_EXPIRIES_MAX;
                prop_assert!(is_merged || reported == newest_ms);
            }
        }
    }
}
