//! The current state: its RocksDB instance, and a write-back cache for the rows that change most often.
//!
//! RocksDB keeps every version of a row until a flush sorts them and discards all but the last. A cell gets a new
//! version with every check that it admits, a reservation gets its last version soon after its first, and a few small
//! tables change with every log entry. So only the newest version of these rows is kept, in memory, and it is written
//! to RocksDB when necessary (*write-back*). Until then the row is *dirty*, as are the [newest entries](super::open_blocks).
//!
//! The state on disk must be the state after some log entry, so RocksDB must not flush while rows are dirty. RocksDB
//! never reaches its own flush limits, and closing it does not flush. Before a flush, or a call that flushes, the
//! caller switches to *write-through* mode. In that mode every write goes to RocksDB with the position of its entry,
//! and the dirty rows are written back in small steps. When none is left, RocksDB contains the complete state after
//! each entry, until the last caller leaves write-through mode.
//!
//! A database that was just opened has lower limits, so it stays in write-through mode until they are raised. That
//! rewrites RocksDB's options once for each table, so it is done only after [`WRITE_THROUGH_COMMITS`] commits.
//!
//! RocksDB may still flush by itself, to recover from a disk error. For that case, a row marks the state as *partial*
//! while rows are dirty. A partial state is rejected when it is opened.

use std::io;
use std::sync::Arc;

use rocksdb::ReadOptions;

use tallykeep_machine::{Effects, Row, Table, Write, keys};

use super::StateOptions;
use super::db::{Batch, Direction, FlushUrgency, StateDb, StatePosition};
use super::open_blocks::{EntryKey, OpenBlocks};
use super::resident::ResidentTable;
use super::terms::{TermsCache, is_terms};
use super::write_back::RowCache;
use crate::bounds::{RESERVATION_CACHE_BYTES, WRITE_BACK_CELLS};

/// The number of commits after which a newly opened database begins to use the write-back caches.
pub(crate) const WRITE_THROUGH_COMMITS: u64 = 256;

/// The state machine's live data: a RocksDB database, plus the write-back caches in front of it.
pub(crate) struct CurrentState {
    db: Arc<StateDb>,
    /// One write-back cache for each table in [`CACHED`], in the same order.
    cached: [RowCache; CACHED.len()],
    /// One in-memory copy for each table in [`RESIDENTS`], in the same order.
    residents: [ResidentTable; RESIDENTS.len()],
    terms: TermsCache,
    open_blocks: OpenBlocks,
    marks: StatePosition,
    /// Whether RocksDB is up to date: it stores the last applied log index, and is not marked as missing cached writes.
    is_marked: bool,
    /// Whether RocksDB contains the marker row which records that some cached writes have not reached it yet.
    is_partial: bool,
    /// Number of callers that currently require write-through mode.
    write_through: usize,
    /// Number of bytes written and number of commits since the memtable size was last checked.
    unchecked: (usize, u32),
    /// Number of commits since the database was opened.
    commits: u64,
    /// Whether a write has failed. RocksDB's contents are then unknown, so they must not be flushed.
    is_broken: bool,
}

/// The tables whose most recently written rows are cached.
const CACHED: [Table; 2] = [Table::Cell, Table::Reservation];

/// The index of a table in [`CACHED`].
fn cache_index(table: Table) -> Option<usize> {
    CACHED.iter().position(|cached| *cached == table)
}

/// The tables that are completely in memory, except for the [rows of terms](super::terms).
const RESIDENTS: [Table; 3] = [Table::Register, Table::Session, Table::Outcome];

/// The index of a table in [`RESIDENTS`].
fn resident_index(table: Table) -> Option<usize> {
    RESIDENTS.iter().position(|resident| *resident == table)
}

/// Returns true if writes to `table` are buffered in memory, so that RocksDB may be out of date.
pub(crate) fn is_write_back(table: Table) -> bool {
    cache_index(table).is_some() || resident_index(table).is_some()
}

/// Reads the rows of a table in [`RESIDENTS`] that are kept in memory.
fn load_resident_rows(db: &StateDb, table: Table) -> io::Result<Vec<Row>> {
    if table != Table::Register {
        return db.scan_uncached(table, (&[], None), usize::MAX);
    }
    let mut rows = db.scan_uncached(table, (&[], Some(keys::TERMS)), usize::MAX)?;
    rows.extend(db.scan_uncached(table, (keys::TERMS_END, None), usize::MAX)?);
    Ok(rows)
}

/// The result of looking up a row in the caches.
pub(crate) enum CacheLookup {
    /// The row's value, or `None` if the row is known not to exist.
    Hit(Option<Vec<u8>>),
    /// The row is not in memory, and must be read from this database.
    Miss(Arc<StateDb>),
}

/// The memtable size is checked after `CHECK_COMMITS` commits, or after 1/`CHECK_DIVISOR` of its limit was written.
const CHECK_COMMITS: u32 = 32;
const CHECK_DIVISOR: usize = 16;

impl CurrentState {
    /// Loads the tables that are kept entirely in memory from `db`, and creates empty caches for the others.
    pub(crate) fn new(db: StateDb, options: &StateOptions) -> io::Result<Self> {
        let marks = db.position(ReadOptions::default())?;
        let mut residents = RESIDENTS.map(|_| ResidentTable::default());
        for (table, resident) in RESIDENTS.into_iter().zip(&mut residents) {
            *resident = ResidentTable::new(load_resident_rows(&db, table)?);
        }
        let cell_cache_bytes = options.limiter_cache_bytes - options.decoded_cache_bytes();
        Ok(Self {
            db: Arc::new(db),
            // In the order of `CACHED`. The reservation cache is small: most reservations are settled soon and rarely
            // read again, and memory outside the CPU caches costs more than a row in RocksDB.
            cached: [cell_cache_bytes, RESERVATION_CACHE_BYTES].map(RowCache::new),
            residents,
            terms: TermsCache::new(options.terms_cache_bytes()),
            open_blocks: OpenBlocks::default(),
            marks,
            is_marked: true,
            is_partial: false,
            write_through: 0,
            unchecked: (0, 0),
            commits: 0,
            is_broken: false,
        })
    }

    pub(crate) fn db(&self) -> &Arc<StateDb> {
        &self.db
    }

    pub(crate) fn open_blocks(&self) -> &OpenBlocks {
        &self.open_blocks
    }

    pub(crate) fn position(&self) -> &StatePosition {
        &self.marks
    }

    /// Replaces the state by `other`, and returns the old one.
    pub(crate) fn replace(&mut self, other: Self) -> Self {
        let old = std::mem::replace(self, other);
        // Write-through mode carries over. The new state has no dirty rows.
        self.write_through = old.write_through;
        old
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> io::Result<CacheLookup> {
        if is_terms(table, key) {
            return self.terms.get(&self.db, key).map(CacheLookup::Hit);
        }
        if let Some(slot) = resident_index(table) {
            return Ok(CacheLookup::Hit(self.residents[slot].get(key)));
        }
        let cached = match table {
            Table::Entry => self.open_blocks.get(key).map(Some),
            _ => cache_index(table).and_then(|slot| self.cached[slot].get(key)),
        };
        match cached {
            Some(row) => Ok(CacheLookup::Hit(row)),
            None => Ok(CacheLookup::Miss(self.db.clone())),
        }
    }

    /// Returns the cached row of a cell, or `None` on a cache miss, in which case RocksDB contains the newest version.
    pub(crate) fn cached_cell(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.cached[0].get(key)
    }

    /// Whether a cell is cached.
    pub(crate) fn is_cell_cached(&self, key: &[u8]) -> bool {
        self.cached[0].contains(key)
    }

    /// Returns the size of the cell cache, in bytes.
    pub(crate) fn cell_cache_bytes(&self) -> usize {
        self.cached[0].size_bytes()
    }

    /// Returns the number of times that cells were evicted from the cache.
    pub(crate) fn cell_evictions(&self) -> u64 {
        self.cached[0].evictions()
    }

    /// Caches cells that were read from RocksDB, skipping those that are already cached. `evictions_before` is the
    /// value of [`Self::cell_evictions`] before the read. If any eviction has happened since the read, stops and
    /// returns false, because the remaining `rows` may be outdated.
    pub(crate) fn cache_cells(
        &mut self,
        evictions_before: u64,
        rows: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> io::Result<bool> {
        self.write_unless_failed(|current| {
            let mut batch = current.db.new_batch();
            let cells = &mut current.cached[0];
            for (key, row) in rows {
                if cells.evictions() != evictions_before {
                    break;
                }
                if !cells.contains(&key) {
                    cells.put(key, row, false, &mut batch_sink(Table::Cell, &mut batch));
                }
            }
            current.unchecked.0 += batch.size_bytes();
            batch.write()?;
            Ok(cells.evictions() == evictions_before)
        })
    }

    /// Returns up to `limit` rows of a range, including dirty rows but excluding terms. Returns `None` if `table` is
    /// not a write-back table.
    pub(crate) fn scan(
        &self,
        table: Table,
        (from, to): (&[u8], &[u8]),
        limit: usize,
    ) -> io::Result<Option<Vec<Row>>> {
        if let Some(slot) = resident_index(table) {
            return Ok(Some(self.residents[slot].scan(from, to, limit)));
        }
        let Some(slot) = cache_index(table) else { return Ok(None) };
        let cells = &self.cached[slot];
        let held = cells.range(from, to).into_iter();
        let held = held.filter_map(|(key, value)| Some((key.to_vec(), value.clone()?)));
        let mut rows: Vec<_> = held.take(limit).collect();
        // RocksDB does not change meanwhile: only methods with `&mut self` write to it.
        let mut stored = 0;
        let range = (from, Some(to));
        let visit = |key: &[u8], value: &[u8]| {
            if stored < limit && !cells.contains(key) {
                rows.push((key.to_vec(), value.to_vec()));
                stored += 1;
            }
            stored < limit
        };
        self.db.for_each_row(table, range, Direction::Ascending, ReadOptions::default(), visit)?;
        rows.sort_unstable();
        rows.truncate(limit);
        Ok(Some(rows))
    }

    /// Applies `effects`, and records `position` as the last applied Raft log entry. After an error, the position is
    /// unchanged, and all later writes fail.
    pub(crate) fn commit(&mut self, effects: Effects, position: StatePosition) -> io::Result<()> {
        self.write_unless_failed(|current| {
            let is_dirty = current.write_through == 0 && !current.db.may_flush_itself();
            let mut batch = current.db.new_batch();
            for write in effects.writes {
                let (table, key, value) = match write {
                    Write::Insert { table: Table::Entry, key, value }
                        if is_dirty && let Ok(key) = EntryKey::try_from(&key[..]) =>
                    {
                        let sink = &mut batch_sink(Table::Entry, &mut batch);
                        current.open_blocks.insert(key, value, sink);
                        continue;
                    }
                    Write::Put { table, key, value } | Write::Insert { table, key, value } => {
                        (table, key, Some(value))
                    }
                    Write::Delete { table, key } => (table, key, None),
                    Write::DeleteRange { table, .. } if is_write_back(table) => {
                        let message = "range deletes are not supported in write-back tables";
                        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
                    }
                    Write::DeleteRange { table, from, to } => {
                        if table == Table::Entry {
                            current.open_blocks.remove_range(&from, &to);
                        }
                        batch.remove_range(table, &from, &to);
                        continue;
                    }
                };
                if is_terms(table, &key) {
                    current.terms.set(&mut batch, key, value);
                } else if let Some(slot) = resident_index(table) {
                    current.residents[slot].put(key, value);
                } else if let Some(slot) = cache_index(table) {
                    let through = (!is_dirty).then(|| (key.clone(), value.clone()));
                    let cache = &mut current.cached[slot];
                    cache.put(key, value, is_dirty, &mut batch_sink(table, &mut batch));
                    // Set after the write-back, which may have written the previous version of this row.
                    if let Some((key, value)) = through {
                        batch.set(table, &key, value.as_deref());
                    }
                } else {
                    let was_held = table == Table::Entry && current.open_blocks.remove(&key);
                    if value.is_some() || !was_held {
                        batch.set(table, &key, value.as_deref());
                    }
                }
            }
            if is_dirty {
                current.is_marked = false;
                if !std::mem::replace(&mut current.is_partial, true) {
                    batch.set_partial_marker(true);
                }
            } else if current.is_partial {
                // The dirty rows are still being written back, and the position is written with the last of them.
                current.is_marked = false;
            } else {
                write_back_resident_tables(&mut current.residents, &mut batch);
                batch.set_position(&position);
                current.is_marked = true;
            }
            current.unchecked.0 += batch.size_bytes();
            current.unchecked.1 += 1;
            batch.write()?;
            current.marks = position;
            current.commits += 1;
            Ok(())
        })
    }

    /// Returns true if it is time to try [`StateDb::disable_own_flushes`].
    pub(crate) fn is_write_back_due(&self) -> bool {
        self.commits.is_multiple_of(WRITE_THROUGH_COMMITS) && self.db.may_flush_itself()
    }

    /// Returns how urgently a flush is needed, given the memtable limit `write_buffer_bytes`. Queries RocksDB only
    /// periodically.
    pub(crate) fn flush_urgency(&mut self, write_buffer_bytes: usize) -> io::Result<FlushUrgency> {
        let (bytes, commits) = self.unchecked;
        if commits < CHECK_COMMITS && bytes < write_buffer_bytes / CHECK_DIVISOR {
            return Ok(FlushUrgency::Later);
        }
        self.unchecked = (0, 0);
        self.db.flush_urgency(write_buffer_bytes)
    }

    /// Enters write-through mode, in which every write goes to RocksDB. Call [`Self::write_back_step`] to write the
    /// existing dirty rows.
    pub(crate) fn begin_write_through(&mut self) {
        self.write_through += 1;
    }

    /// Undoes one call to [`Self::begin_write_through`].
    pub(crate) fn end_write_through(&mut self) {
        self.write_through -= 1;
    }

    /// Writes one batch of dirty rows to RocksDB. Returns false once no dirty rows are left.
    pub(crate) fn write_back_step(&mut self) -> io::Result<bool> {
        self.write_unless_failed(|current| {
            let Self {
                db,
                cached,
                residents,
                open_blocks,
                marks,
                is_marked,
                is_partial,
                unchecked,
                ..
            } = current;
            let mut batch = db.new_batch();
            let mut more =
                open_blocks.write_back(WRITE_BACK_CELLS, &mut batch_sink(Table::Entry, &mut batch));
            for (table, rows) in CACHED.into_iter().zip(cached) {
                more |= rows.write_back(WRITE_BACK_CELLS, &mut batch_sink(table, &mut batch));
            }
            if !more && !*is_marked {
                write_back_resident_tables(residents, &mut batch);
                batch.set_position(marks);
                if *is_partial {
                    batch.set_partial_marker(false);
                }
            }
            unchecked.0 += batch.size_bytes();
            batch.write()?;
            if !more {
                *is_marked = true;
                *is_partial = false;
            }
            Ok(more)
        })
    }

    /// Runs `write`, unless an earlier write has failed.
    fn write_unless_failed<T>(
        &mut self,
        write: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.is_broken {
            return Err(io::Error::other("an earlier write to the state failed"));
        }
        // Stays true if `write` fails or panics.
        self.is_broken = true;
        let written = write(self)?;
        self.is_broken = false;
        Ok(written)
    }
}

/// Returns a sink that adds the written-back rows of `table` to `batch`.
fn batch_sink(table: Table, batch: &mut Batch<'_>) -> impl FnMut(&[u8], Option<&[u8]>) {
    move |key, value| batch.set(table, key, value)
}

fn write_back_resident_tables(residents: &mut [ResidentTable], batch: &mut Batch<'_>) {
    for (table, resident) in RESIDENTS.into_iter().zip(residents) {
        resident.write_back(&mut batch_sink(table, batch));
    }
}
