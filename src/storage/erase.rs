//! Physically removes overwritten and deleted rows from table files, by compacting their key ranges.
//!
//! A compaction writes a copy of its input, and the newest snapshot keeps the original. So a large erasure is done in
//! *pieces*, each of which is started only if the disk has room for it.

use std::collections::BTreeSet;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, properties};

use crate::rocks;
use crate::space::disk_space;
use crate::traits::{EraseError, KeyRange};

/// How long an erasure waits for readers that can still see the rows to be erased.
const READERS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A live table file, with its first and last key.
struct TableFile {
    name: String,
    level: i32,
    first: Vec<u8>,
    last: Vec<u8>,
    bytes: u64,
}

/// The keys of one compaction. Both ends are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span<'a> {
    first: &'a [u8],
    last: &'a [u8],
}

impl Span<'_> {
    fn overlaps(self, file: &TableFile) -> bool {
        *file.first <= *self.last && *self.first <= *file.last
    }
}

/// Erases `ranges` piece by piece, and removes the finished parts from them. The database must be flushed first.
/// `step_bytes` is its limit for the input of one compaction.
///
/// # Errors
/// [`EraseError::NoSpace`] if the next piece could leave less than `reserve_bytes` free. [`EraseError::Busy`] if the
/// older rows are still being read.
pub(crate) fn erase_in_pieces(
    db: &DB,
    ranges: &mut Vec<KeyRange>,
    reserve_bytes: u64,
    step_bytes: u64,
) -> Result<(), EraseError> {
    ranges.sort_by(|one, other| (one.0 as u8, &one.1).cmp(&(other.0 as u8, &other.1)));
    wait_for_snapshots(db)?;
    while let Some(&(table, ..)) = ranges.first() {
        let files = list_files(db, table.name())?;
        let wanted = ranges.iter().take_while(|range| range.0 == table);
        let wanted: Vec<_> = wanted.map(|(_, first, last)| Span { first, last }).collect();
        let room_bytes = disk_space(db.path())?.free.saturating_sub(reserve_bytes);
        let piece = plan_piece(&files, &wanted, room_bytes, step_bytes);
        check_room(db, reserve_bytes + estimate_bytes(&files, piece, step_bytes))?;
        // After an earlier error, RocksDB refuses writes and compactions alike, but counts no further error.
        rocks::check_writable(db)?;
        compact(db, table.name(), piece)?;
        let next = [piece.last, &[0]].concat();
        ranges.retain(|range| range.0 != table || range.2 >= next);
        for (_, first, _) in ranges.iter_mut().filter(|it| it.0 == table && it.1 < next) {
            first.clone_from(&next);
        }
        // Files that are still being read only leave less room for the next piece.
        let _ = wait_for_removal(db);
    }
    wait_for_removal(db)
}

/// Erases the keys of a small column family from `first` to `last` at once. The database must be flushed first.
///
/// # Errors
/// [`EraseError::Busy`] if the older rows are still being read.
pub(crate) fn erase_at_once(
    db: &DB,
    family: &str,
    first: &[u8],
    last: &[u8],
) -> Result<(), EraseError> {
    wait_for_snapshots(db)?;
    compact(db, family, Span { first, last })?;
    wait_for_removal(db)
}

/// Fails with [`EraseError::NoSpace`] unless the database's disk has `needed_bytes` free.
pub(crate) fn check_room(db: &DB, needed_bytes: u64) -> Result<(), EraseError> {
    match needed_bytes.saturating_sub(disk_space(db.path())?.free) {
        0 => Ok(()),
        missing_bytes => Err(EraseError::NoSpace { missing_bytes }),
    }
}

/// Returns the files of a column family, ordered by level and then by key.
fn list_files(db: &DB, family: &str) -> io::Result<Vec<TableFile>> {
    let mut live = db.live_files().map_err(io::Error::other)?;
    live.retain(|file| file.column_family_name == family);
    let mut files = Vec::from_iter(live.into_iter().map(|file| TableFile {
        name: file.name,
        level: file.level,
        first: file.start_key.unwrap_or_default(),
        last: file.end_key.unwrap_or_default(),
        bytes: file.size as u64,
    }));
    files.sort_by(|one, other| (one.level, &one.first).cmp(&(other.level, &other.first)));
    Ok(files)
}

/// Returns the next piece of the sorted ranges `wanted`. It covers consecutive files of the deepest level that each
/// have a wanted key: at least one, and more while they fit. So a file is rewritten once, however many ranges it has.
fn plan_piece<'a>(
    files: &'a [TableFile],
    wanted: &[Span<'a>],
    room_bytes: u64,
    step_bytes: u64,
) -> Span<'a> {
    let start = wanted[0].first;
    let deepest = files.last().map(|file| file.level).filter(|level| *level > 0);
    let bottom = files.iter().filter(|file| Some(file.level) == deepest && *start <= *file.last);
    // If the piece includes a file's first key, `compact` can tell from that file whether it has succeeded.
    let first = bottom.clone().next().map_or(start, |file| start.min(&file.first));
    let end = wanted[wanted.len() - 1].last;
    let mut piece = None;
    let mut bytes = 0;
    for (bound, file_bytes) in bottom.map(|file| (&*file.last, file.bytes)).chain([(end, 0)]) {
        let begun = wanted.partition_point(|range| range.first <= bound);
        let longer = Span { first, last: wanted[begun - 1].last.min(bound) };
        bytes += file_bytes;
        let fits =
            || bytes <= step_bytes && estimate_bytes(files, longer, step_bytes) <= room_bytes;
        if piece.is_some_and(|piece| piece == longer || !fits()) {
            break;
        }
        piece = Some(longer);
    }
    piece.expect("the first round always yields a piece")
}

/// Estimates the disk space that the compaction of `piece` takes while a snapshot keeps the old files.
///
/// RocksDB merges each level's files into the files that they overlap in the next level, even outside the piece. It cuts
/// the output so that no file overlaps more than `step_bytes` of the level below. Finally, it rewrites the piece in the
/// last level once more.
fn estimate_bytes(files: &[TableFile], piece: Span<'_>, step_bytes: u64) -> u64 {
    let mut merged = piece;
    let mut total_bytes = 0;
    let mut piece_bytes = 0;
    for level in files.chunk_by(|one, next| one.level == next.level) {
        piece_bytes = level.iter().filter(|file| piece.overlaps(file)).map(|file| file.bytes).sum();
        // The files of level 0 overlap each other, so one of them may draw in all others.
        let is_whole = level[0].level == 0 && piece_bytes > 0;
        let inputs = Vec::from_iter(level.iter().filter(|file| is_whole || merged.overlaps(file)));
        let bytes: u64 = inputs.iter().map(|file| file.bytes).sum();
        total_bytes += if is_whole { bytes } else { bytes.min(piece_bytes + step_bytes) };
        for file in inputs {
            merged =
                Span { first: merged.first.min(&file.first), last: merged.last.max(&file.last) };
        }
    }
    total_bytes + piece_bytes
}

/// Compacts `span` down to the last level. RocksDB's C API discards the status of a manual compaction, so a failure is
/// inferred from the count of errors, and from files that should have been replaced.
fn compact(db: &DB, family: &str, span: Span<'_>) -> io::Result<()> {
    let count_errors =
        || db.property_int_value(properties::BACKGROUND_ERRORS).map_err(io::Error::other);
    let errors = count_errors()?;
    let mut replaced = list_files(db, family)?;
    replaced.retain(|file| (span.first..=span.last).contains(&&*file.first));
    let replaced = BTreeSet::from_iter(replaced.into_iter().map(|file| file.name));
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    db.compact_range_cf_opt(rocks::family(db, family), Some(span.first), Some(span.last), &options);
    if count_errors()? > errors
        || list_files(db, family)?.iter().any(|file| replaced.contains(&file.name))
    {
        let log = db.path().join("LOG");
        return Err(io::Error::other(format!("a compaction has failed: see {}", log.display())));
    }
    Ok(())
}

/// Waits until no RocksDB snapshot is older than this call, because a compaction keeps what a snapshot can read.
fn wait_for_snapshots(db: &DB) -> Result<(), EraseError> {
    let now = db.latest_sequence_number();
    wait_until(|| {
        let oldest = db.property_int_value("rocksdb.oldest-snapshot-sequence");
        Ok(oldest.map_err(io::Error::other)?.is_none_or(|oldest| oldest == 0 || oldest >= now))
    })
}

/// Waits until the files that compactions have replaced are removed, by their last reader or in the background.
fn wait_for_removal(db: &DB) -> Result<(), EraseError> {
    let mut replaced = rocks::sst_file_names(db.path())?;
    wait_until(|| {
        let live = db.live_files().map_err(io::Error::other)?;
        let live: BTreeSet<_> = live.iter().map(|file| file.name.trim_start_matches('/')).collect();
        let there = rocks::sst_file_names(db.path())?;
        replaced.retain(|name| there.contains(name) && !live.contains(&name[..]));
        Ok(replaced.is_empty())
    })
}

fn wait_until(mut condition: impl FnMut() -> io::Result<bool>) -> Result<(), EraseError> {
    let deadline = Instant::now() + READERS_TIMEOUT;
    while !condition()? {
        if Instant::now() > deadline {
            return Err(EraseError::Busy("older rows are still being read".to_owned()));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(level: i32, first: &str, last: &str, bytes: u64) -> TableFile {
        TableFile { name: String::new(), level, first: first.into(), last: last.into(), bytes }
    }

    fn span<'a>(first: &'a str, last: &'a str) -> Span<'a> {
        Span { first: first.as_bytes(), last: last.as_bytes() }
    }

    /// Four files of 10 bytes in the last level.
    fn bottom() -> Vec<TableFile> {
        ["a", "b", "c", "d"].map(|it| file(6, &format!("{it}0"), &format!("{it}9"), 10)).into()
    }

    #[test]
    fn a_piece_covers_all_ranges_in_adjacent_files_and_ends_before_an_unaffected_file() {
        let wanted = [span("a1", "a2"), span("a5", "a6"), span("b3", "b4"), span("d1", "d2")];
        assert_eq!(plan_piece(&bottom(), &wanted, 1000, 1000), span("a0", "b4"));
        assert_eq!(plan_piece(&bottom(), &wanted[3..], 1000, 1000), span("d0", "d2"));
        assert_eq!(plan_piece(&[], &wanted, 0, 1000), span("a1", "d2"));
    }

    #[test]
    fn a_wide_file_of_level_0_does_not_widen_a_piece() {
        let files = Vec::from_iter([file(0, "a0", "e5", 1)].into_iter().chain(bottom()));
        assert_eq!(plan_piece(&files, &[span("e1", "e2")], 1000, 1000), span("e1", "e2"));
        assert_eq!(plan_piece(&files, &[span("c", "c1")], 1000, 1000), span("c", "c1"));
    }

    #[test]
    fn a_piece_is_limited_by_the_room_and_by_the_step_but_has_at_least_one_file() {
        let wanted = [span("a1", "e")];
        assert_eq!(plan_piece(&bottom(), &wanted, 1000, 1000), span("a0", "e"));
        assert_eq!(plan_piece(&bottom(), &wanted, 59, 1000), span("a0", "b9"));
        assert_eq!(plan_piece(&bottom(), &wanted, 1000, 30), span("a0", "c9"));
        assert_eq!(plan_piece(&bottom(), &wanted, 0, 0), span("a0", "a9"));
    }

    #[test]
    fn the_estimate_includes_the_files_that_a_wide_file_of_a_higher_level_draws_in() {
        let files = Vec::from_iter([file(0, "a5", "c5", 1)].into_iter().chain(bottom()));
        assert_eq!(estimate_bytes(&files, span("a0", "a9"), 1000), 1 + 30 + 10);
        assert_eq!(estimate_bytes(&files, span("a0", "a9"), 5), 1 + 15 + 10);
        assert_eq!(estimate_bytes(&files, span("d0", "d9"), 1000), 10 + 10);
    }
}
