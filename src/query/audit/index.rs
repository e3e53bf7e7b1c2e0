//! Skips the blocks that the [block index](tallykeep_machine::audit::index) rules out for a filter.
//!
//! A shard's last segment has no stored index, and a small shard has no other segment. For its blocks, the node caches the
//! same fingerprints in memory. Otherwise a search for one user would read all blocks of every small day.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use tallykeep_machine::audit::{EntryReader, index};
use tallykeep_machine::format::{BLOCK_ENTRIES, SEGMENT_ENTRIES};
use tallykeep_machine::{DerivedKey, Field, Shard};

use super::span::SequenceRange;
use crate::{Filter, Snapshot};

/// Number of segments that are looked up at once: about a million entries.
const LOOKUP_SEGMENTS: u64 = 64;

/// The state of a search in the index of one shard.
pub(crate) struct IndexSearch {
    shard: u64,
    /// The number of redacted entries in the shard.
    redacted: u64,
    /// The first segment that has no index yet.
    unindexed: u64,
    /// The segments that were looked up last.
    segments: Range<u64>,
    /// The blocks of each of `segments` that may contain a match.
    bitmaps: Vec<u64>,
}

impl IndexSearch {
    pub fn new(shard: &Shard) -> Self {
        let unindexed = index::segment_count(shard);
        let Shard { number, redacted, .. } = *shard;
        Self { shard: number, redacted, unindexed, segments: 0..0, bitmaps: Vec::new() }
    }

    /// Removes the next block that may contain a match from the non-empty `span`, with all blocks before it, and
    /// returns its entries. Returns `None` if it has only skipped blocks. Adds the rows read to `rows_read`.
    pub fn next_block(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        span: &mut SequenceRange,
        rows_read: &mut usize,
    ) -> io::Result<Option<Range<u64>>> {
        let order = filter.order;
        let segment = span.head(order, 1).start / SEGMENT_ENTRIES;
        if segment >= self.unindexed || span.len() <= BLOCK_ENTRIES {
            return Ok(Some(span.take(order, BLOCK_ENTRIES)));
        }
        if !self.segments.contains(&segment) {
            let ahead = span.head(order, LOOKUP_SEGMENTS * SEGMENT_ENTRIES);
            let end = ahead.end.div_ceil(SEGMENT_ENTRIES).min(self.unindexed);
            self.segments = ahead.start / SEGMENT_ENTRIES..end;
            self.bitmaps = self.look_up(snapshot, filter, rows_read)?;
        }
        while !span.is_empty()
            && let segment = span.head(order, 1).start / SEGMENT_ENTRIES
            && self.segments.contains(&segment)
        {
            let bitmap = self.bitmaps[(segment - self.segments.start) as usize];
            let next = span.take(order, if bitmap == 0 { SEGMENT_ENTRIES } else { BLOCK_ENTRIES });
            if bitmap >> index::block_number(next.start) & 1 == 1 {
                return Ok(Some(next));
            }
        }
        Ok(None)
    }

    /// Returns false if none of `sequences`, which [`Self::next_block`] has returned, can match. May load them into `entries`.
    pub fn may_match(
        &self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        entries: &mut EntryReader,
        sequences: Range<u64>,
    ) -> io::Result<bool> {
        let mut conditions = list_usable_conditions(filter).peekable();
        if sequences.start / SEGMENT_ENTRIES < self.unindexed || conditions.peek().is_none() {
            return Ok(true);
        }
        let Self { shard, redacted, .. } = *self;
        let key = DerivedKey::Fingerprints { shard, sequences: sequences.clone(), redacted };
        let sorted = snapshot.get_or_derive(key, &mut || {
            entries.load(snapshot, sequences.clone())?;
            let mut fingerprints = Vec::from_iter(index::list_fingerprints(entries));
            fingerprints.sort_unstable();
            Ok(fingerprints.concat())
        })?;
        let (sorted, _) = sorted.as_chunks();
        Ok(conditions.all(|(field, values)| {
            values.iter().any(|value| sorted.binary_search(&index::hash(*field, value)).is_ok())
        }))
    }

    /// Returns the blocks of each of `segments` that are listed for every field, under any of its accepted values.
    fn look_up(
        &self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        rows_read: &mut usize,
    ) -> io::Result<Vec<u64>> {
        let mut all = vec![u64::MAX; self.segments.clone().count()];
        for (&field, values) in list_usable_conditions(filter) {
            let mut any = vec![0; all.len()];
            for value in values {
                let segments = self.segments.clone();
                let found = index::find_blocks(snapshot, self.shard, segments, field, value)?;
                *rows_read += found.len();
                any.iter_mut().zip(found).for_each(|(any, found)| *any |= found);
            }
            all.iter_mut().zip(any).for_each(|(all, any)| *all &= any);
            if all.iter().all(|bitmap| *bitmap == 0) {
                break;
            }
        }
        Ok(all)
    }
}

/// Returns the fields that the index may be searched for, with their accepted values.
fn list_usable_conditions(filter: &Filter) -> impl Iterator<Item = (&Field, &BTreeSet<String>)> {
    // The index lists whole values, so it would miss the blocks that match only a prefix.
    filter.texts.iter().filter(|(field, _)| {
        !filter.prefixes.contains_key(field) && (!filter.is_confined || **field == Field::Tenant)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex};

    use tallykeep_machine::{Row, Table, View};

    use super::super::log::{Log, NAMESPACE};
    use super::*;
    use crate::Scope;

    /// A log with a cache. It counts the reads of entries and summaries.
    #[derive(Default)]
    struct CachedLog {
        log: Log,
        cache: Mutex<Vec<(DerivedKey, Arc<[u8]>)>>,
        reads: AtomicUsize,
    }

    impl CachedLog {
        fn count_read(&self, table: Table) {
            let is_counted = [Table::Entry, Table::Summary].contains(&table);
            self.reads.fetch_add(is_counted.into(), Ordering::Relaxed);
        }

        /// Returns the number of a user's entries, and the number of reads that found them.
        fn search(&self, user: &str) -> (usize, usize) {
            let filter = Filter::default().with(Field::UserId, user);
            let page =
                crate::page(self, &Scope::Namespace(NAMESPACE), &filter, 100, None, &mut |_| true);
            (page.unwrap().entries.len(), self.reads.swap(0, Ordering::Relaxed))
        }
    }

    impl View for CachedLog {
        fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.count_read(table);
            self.log.rows.get(table, key)
        }

        fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
            self.count_read(table);
            self.log.rows.scan(table, from, to, limit)
        }
    }

    impl Snapshot for CachedLog {
        fn scan_back(
            &self,
            table: Table,
            from: &[u8],
            to: &[u8],
            limit: usize,
        ) -> io::Result<Vec<Row>> {
            self.log.rows.scan_back(table, from, to, limit)
        }

        fn get_or_derive(
            &self,
            key: DerivedKey,
            derive: &mut dyn FnMut() -> io::Result<Vec<u8>>,
        ) -> io::Result<Arc<[u8]>> {
            let mut cache = self.cache.lock().unwrap();
            if let Some((_, value)) = cache.iter().find(|(cached, _)| *cached == key) {
                return Ok(value.clone());
            }
            let value = Arc::<[u8]>::from(derive()?);
            cache.push((key, value.clone()));
            Ok(value)
        }
    }

    #[test]
    fn a_search_of_small_days_reads_only_the_blocks_that_have_the_user_or_have_grown() {
        let mut cached = CachedLog::default();
        let append =
            |log: &mut Log, day, user| log.append(day, 1, [Some("t"), Some("a"), Some(user), None]);
        for day in 0..20 {
            for number in 0..BLOCK_ENTRIES + 10 {
                append(
                    &mut cached.log,
                    day,
                    if (day, number) == (7, 3) { "rare" } else { "common" },
                );
            }
        }
        // An unpacked block takes two reads, because its summary is looked for first.
        assert_eq!(cached.search("absent"), (0, 20 * 3));
        assert_eq!(cached.search("rare"), (1, 1));
        append(&mut cached.log, 12, "rare");
        assert_eq!(cached.search("rare"), (2, 3));
    }
}
