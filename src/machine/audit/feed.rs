//! The feed of a namespace: the entries of all its logs, in the order of commit.
//!
//! Each entry of a namespace gets the next *offset*. Offsets are stored as [`Extent`]s, so the feed needs
//! further rows only when the namespace appends to another log than before. The ledger has no feed.
//!
//! Invariants:
//! - The last extent is the *tip*, and has one row. Each earlier one has two: by its offsets, and by its sequence
//!   numbers.
//! - An extent's rows are removed with its last entry.
//! - [`Expiries`] knows of each entry that has expired.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;

use crate::audit::ledger;
use crate::format::{FEED_EXPIRIES_MAX, REMOVE_EXTENTS_MAX};
use crate::object::{NamespaceId, ObjectId, ObjectRef, Shard};
use crate::table::{Table, View, damaged, read};
use crate::{Transaction, keys};

/// Entries that follow each other both in the feed and in one shard.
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
    /// The offset after the last entry.
    pub fn next_offset(&self) -> u64 {
        self.offset + self.entries
    }

    /// The sequence number after the last entry.
    pub fn next_sequence(&self) -> u64 {
        self.sequence + self.entries
    }

    /// The keys of its rows.
    pub(crate) fn keys(&self, namespace: NamespaceId) -> [Vec<u8>; 2] {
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
pub fn load_tip(view: &dyn View, namespace: NamespaceId) -> io::Result<Option<Extent>> {
    read(view, Table::Index, &keys::feed_tip(namespace))
}

/// How far into a feed entries have expired, and when. Entries do not expire in the order of the feed: an import may go
/// first, and a legal hold may keep one log. So one offset would not tell a new gap from an old one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries {
    /// Each expiry that no later one has passed both in offset and in time, the oldest first.
    furthest: Vec<Expiry>,
}

/// One expiry, and the earlier ones that were merged into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Expiry {
    number: u64,
    /// The offset of the furthest entry.
    offset: u64,
    /// The time of the newest entry, in ms since the Unix epoch.
    newest_ms: u64,
}

impl Expiries {
    /// Reads the expiries of a namespace.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View, namespace: NamespaceId) -> io::Result<Self> {
        Ok(read(view, Table::Index, &keys::feed_expiries(namespace))?.unwrap_or_default())
    }

    /// How many times entries have expired.
    pub fn count(&self) -> u64 {
        self.furthest.last().map_or(0, |expiry| expiry.number)
    }

    /// The time of the newest entry from `offset` on that has expired since [`Self::count`] returned `count`, in ms since
    /// the Unix epoch. It may be too late, or present although there is no such entry, but never the reverse.
    pub fn newest_ms(&self, count: u64, offset: u64) -> Option<u64> {
        let since = self.furthest.iter().filter(|expiry| expiry.number > count);
        since.filter(|expiry| expiry.offset >= offset).map(|expiry| expiry.newest_ms).max()
    }

    fn push(&mut self, offset: u64, newest_ms: u64) {
        let number = self.count() + 1;
        self.furthest.retain(|earlier| earlier.offset > offset || earlier.newest_ms > newest_ms);
        self.furthest.push(Expiry { number, offset, newest_ms });
        if self.furthest.len() > FEED_EXPIRIES_MAX {
            // Merges the oldest two: the further offset and the newer time, as of the later expiry.
            let (oldest, later) = (self.furthest.remove(0), &mut self.furthest[0]);
            later.offset = later.offset.max(oldest.offset);
            later.newest_ms = later.newest_ms.max(oldest.newest_ms);
        }
    }
}

/// Gives the next offset to the entry that is about to be appended to `shard`.
pub(crate) fn append(tx: &mut Transaction, object: &ObjectRef, shard: &Shard) -> io::Result<()> {
    if shard.number == ledger::NUMBER {
        return Ok(());
    }
    let sequence = shard.next_sequence;
    let new = Extent { offset: 0, entries: 0, object: object.id, shard: shard.number, sequence };
    let mut tip = load_tip(&tx.rows, object.namespace)?.unwrap_or(new);
    if tip.shard != shard.number {
        if tip.entries > 0 {
            for key in tip.keys(object.namespace) {
                tx.rows.write(Table::Index, key, &tip);
            }
        }
        tip = Extent { offset: tip.next_offset(), ..new };
    }
    tip.entries += 1;
    tx.rows.write(Table::Index, keys::feed_tip(object.namespace), &tip);
    Ok(())
}

/// Whether a shard has few enough extents to be removed at once. If not, it has more than [`REMOVE_EXTENTS_MAX`] entries.
pub(crate) fn is_removable(view: &dyn View, shard: &Shard) -> io::Result<bool> {
    let all = shard.first_sequence..shard.next_sequence;
    Ok(ending_in(view, shard.number, all, REMOVE_EXTENTS_MAX + 1)?.len() <= REMOVE_EXTENTS_MAX)
}

/// Notes that the entries of a shard with these sequence numbers expire, and removes the extents that end with them.
/// `newest_ms` is the latest of their times.
pub(crate) fn expire(
    tx: &mut Transaction,
    namespace: NamespaceId,
    shard: u64,
    expired: Range<u64>,
    newest_ms: u64,
) -> io::Result<()> {
    if shard == ledger::NUMBER || expired.is_empty() {
        return Ok(());
    }
    let (tip, sequence) = (load_tip(&tx.rows, namespace)?, expired.end - 1);
    let extent = extent_from(&tx.rows, tip, shard, sequence)?
        .filter(|extent| extent.sequence <= sequence)
        .ok_or_else(|| damaged("an audit entry is missing from its feed"))?;
    let offset = extent.offset + (sequence - extent.sequence);
    let mut expiries = Expiries::load(&tx.rows, namespace)?;
    expiries.push(offset, newest_ms);
    tx.rows.write(Table::Index, keys::feed_expiries(namespace), &expiries);
    if tip == Some(extent) && extent.next_sequence() == expired.end {
        let empty = Extent { offset: extent.next_offset(), entries: 0, ..extent };
        tx.rows.write(Table::Index, keys::feed_tip(namespace), &empty);
    }
    for extent in ending_in(&tx.rows, shard, expired, usize::MAX)? {
        for key in extent.keys(namespace) {
            tx.rows.delete(Table::Index, key);
        }
    }
    Ok(())
}

/// The first extent of a shard that has the entry `sequence`, or a later one. `tip` is that of the shard's namespace.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn extent_from(
    view: &dyn View,
    tip: Option<Extent>,
    shard: u64,
    sequence: u64,
) -> io::Result<Option<Extent>> {
    let last = tip.filter(|tip| tip.shard == shard);
    Ok(ending_in(view, shard, sequence..u64::MAX, 1)?.pop().or(last))
}

/// The first `limit` extents of a shard whose last entries have one of these sequence numbers, without the tip's.
fn ending_in(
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
        #[test]
        fn no_expiry_is_forgotten(
            mut expired in prop::collection::vec((0..500u64, 0..500u64), 0..200),
            descends: bool,
            from in 0..500u64,
        ) {
            if descends {
                expired.sort_by(|one, other| other.cmp(one));
            }
            let mut expiries = Expiries::default();
            expired.iter().for_each(|(offset, at_ms)| expiries.push(*offset, *at_ms));
            prop_assert!(expiries.furthest.len() <= FEED_EXPIRIES_MAX);
            for count in 0..=expired.len() {
                let unread = expired[count..].iter().filter(|(offset, _)| *offset >= from);
                let newest_ms = unread.map(|(_, at_ms)| *at_ms).max();
                let told = expiries.newest_ms(count as u64, from);
                prop_assert!(told >= newest_ms);
                let is_merged = expired.len() > FEED_EXPIRIES_MAX;
                prop_assert!(is_merged || told == newest_ms);
            }
        }
    }
}
