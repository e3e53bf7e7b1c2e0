//! The current state: its RocksDB instance, and a write-back cache for the rows that change most often.
//!
//! RocksDB keeps every version of a row until a flush sorts them and discards all but the last. A cell gets a new
//! version with every check that it admits, a reservation gets its last one soon after the first, and a few small tables
//! get one with every log entry. So only the newest version of these rows is kept, in memory here, and RocksDB gets it
//! when necessary (*write-back*).
//!
//! The state on disk must be the state after one log entry, so RocksDB must not flush while it lacks rows. It never
//! reaches its own flush limits, and closing it does not flush. Before a flush, or a call that flushes, the caller
//! makes the state *whole*. From then on every write goes to RocksDB with the marks of its entry, and the rows that
//! were held back follow piece by piece. When none is left, RocksDB has the state after each entry, until the last
//! caller that needs a whole state is done.
//!
//! RocksDB may still flush by itself, to recover from a disk error. In that case a row marks the state as *partial*. A
//! partial state is refused when it is opened.

use std::io;
use std::sync::Arc;

use rocksdb::ReadOptions;

use tallykeep_machine::{Effects, Row, Table, Write};

use super::db::{Batch, Direction, Due, Marks, StateDb};
use super::resident::Resident;
use super::write_back::Cells;
use crate::bounds::{RESERVATION_CACHE_BYTES, WRITE_BACK_CELLS};

/// See the top of the file.
pub(crate) struct Current {
    db: Arc<StateDb>,
    /// Indexed by [`cached`].
    cached: [Cells; CACHED.len()],
    /// Indexed by [`resident`].
    residents: [Resident; RESIDENTS.len()],
    marks: Marks,
    /// Whether RocksDB has `marks`, and no row that marks the state as partial.
    is_marked: bool,
    /// Whether RocksDB has a row that marks the state as partial.
    is_partial: bool,
    /// The number of callers that need the state whole.
    whole: usize,
    /// Bytes and commits since the last check whether a flush is due.
    unlooked: (usize, u32),
    /// Whether a write has failed. It is then unknown what RocksDB has, so it must not reach the disk.
    is_broken: bool,
}

/// The tables whose last written rows are in memory.
const CACHED: [Table; 2] = [Table::Cell, Table::Reservation];

/// The index of a table in [`CACHED`].
fn cached(table: Table) -> Option<usize> {
    CACHED.iter().position(|cached| *cached == table)
}

/// The tables that are completely in memory.
const RESIDENTS: [Table; 3] = [Table::Register, Table::Session, Table::Answer];

/// The index of a table in [`RESIDENTS`].
fn resident(table: Table) -> Option<usize> {
    RESIDENTS.iter().position(|resident| *resident == table)
}

/// Whether RocksDB may lack rows of `table`.
pub(crate) fn is_write_back(table: Table) -> bool {
    cached(table).is_some() || resident(table).is_some()
}

/// What is known of a row without a read from RocksDB.
pub(crate) enum Known {
    /// Its value, or `None` if there is no such row.
    Row(Option<Vec<u8>>),
    /// The row is not in memory: read it from this instance.
    Ask(Arc<StateDb>),
}

/// The memtables are checked after `LOOK_COMMITS` commits, or after one `LOOK_PART`th of their limit was written.
const LOOK_COMMITS: u32 = 32;
const LOOK_PART: usize = 16;

impl Current {
    /// The state in `db`. At most `limiter_cache_bytes` of cells are in memory.
    pub(crate) fn new(db: StateDb, limiter_cache_bytes: usize) -> io::Result<Self> {
        let marks = db.marks(ReadOptions::default())?;
        let mut residents = RESIDENTS.map(|_| Resident::default());
        for (table, resident) in RESIDENTS.into_iter().zip(&mut residents) {
            *resident = Resident::new(db.next_rows(table, &[], usize::MAX)?);
        }
        Ok(Self {
            db: Arc::new(db),
            // In the order of `CACHED`. Most reservations are settled soon, and then hardly read again. Memory that has
            // left the processor's caches costs more than a row in RocksDB.
            cached: [limiter_cache_bytes, RESERVATION_CACHE_BYTES].map(Cells::new),
            residents,
            marks,
            is_marked: true,
            is_partial: false,
            whole: 0,
            unlooked: (0, 0),
            is_broken: false,
        })
    }

    pub(crate) fn db(&self) -> &Arc<StateDb> {
        &self.db
    }

    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Replaces the state by `other`, and returns the old one.
    pub(crate) fn replace(&mut self, other: Self) -> Self {
        let old = std::mem::replace(self, other);
        // Callers that need the state whole still do. All of the new state is in RocksDB.
        self.whole = old.whole;
        old
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Known {
        if let Some(place) = resident(table) {
            return Known::Row(self.residents[place].get(key));
        }
        match cached(table).and_then(|place| self.cached[place].get(key)) {
            Some(row) => Known::Row(row),
            None => Known::Ask(self.db.clone()),
        }
    }

    /// The cached row of a cell. `None` if it is not cached, and RocksDB has its newest version.
    pub(crate) fn cell(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.cached[0].get(key)
    }

    /// Whether a cell is cached.
    pub(crate) fn has_cell(&self, key: &[u8]) -> bool {
        self.cached[0].has(key)
    }

    /// The memory that cells take.
    pub(crate) fn cells_bytes(&self) -> usize {
        self.cached[0].bytes()
    }

    /// How many times cells were forgotten.
    pub(crate) fn cell_evictions(&self) -> u64 {
        self.cached[0].forgotten()
    }

    /// Caches cells that were read from RocksDB, except those of which there is a newer version. `forgotten` is
    /// [`Self::cell_evictions`] before the read. Returns false once cells have been forgotten since, also by this call:
    /// they may have been newer than the rest of `rows`, which is not cached.
    pub(crate) fn add_cells(
        &mut self,
        forgotten: u64,
        rows: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> io::Result<bool> {
        self.unbroken(|current| {
            let mut batch = current.db.batch();
            let cells = &mut current.cached[0];
            for (key, row) in rows {
                if cells.forgotten() != forgotten {
                    break;
                }
                if !cells.has(&key) {
                    cells.put(key, row, false, &mut row_of(Table::Cell, &mut batch));
                }
            }
            current.unlooked.0 += batch.bytes();
            batch.write()?;
            Ok(cells.forgotten() == forgotten)
        })
    }

    /// The rows of a range, if RocksDB may lack some of them.
    pub(crate) fn scan(
        &self,
        table: Table,
        (from, to): (&[u8], &[u8]),
        limit: usize,
    ) -> io::Result<Option<Vec<Row>>> {
        if let Some(place) = resident(table) {
            return Ok(Some(self.residents[place].scan(from, to, limit)));
        }
        let Some(place) = cached(table) else { return Ok(None) };
        let cells = &self.cached[place];
        let held = cells.within(from, to).into_iter();
        let held = held.filter_map(|(key, value)| Some((key.to_vec(), value.clone()?)));
        let mut rows: Vec<_> = held.take(limit).collect();
        // RocksDB does not change meanwhile: only methods with `&mut self` write to it.
        let (mut stored, range) = (0, (from, Some(to)));
        self.db.each(
            table,
            range,
            Direction::Ascending,
            ReadOptions::default(),
            |key, value| {
                if stored < limit && !cells.has(key) {
                    rows.push((key.to_vec(), value.to_vec()));
                    stored += 1;
                }
                stored < limit
            },
        )?;
        rows.sort_unstable();
        rows.truncate(limit);
        Ok(Some(rows))
    }

    /// Applies `effects` to the state, whose position is then `marks`. After an error the state is broken.
    pub(crate) fn commit(&mut self, effects: Effects, marks: Marks) -> io::Result<()> {
        self.unbroken(|current| {
            current.marks = marks;
            let is_dirty = current.whole == 0;
            let mut batch = current.db.batch();
            for write in effects.writes {
                let (table, key, value) = match write {
                    Write::Put { table, key, value } => (table, key, Some(value)),
                    Write::Delete { table, key } => (table, key, None),
                    Write::DeleteRange { table, .. } if is_write_back(table) => {
                        let message = "range deletes are not supported in write-back tables";
                        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
                    }
                    Write::DeleteRange { table, from, to } => {
                        batch.remove_range(table, &from, &to);
                        continue;
                    }
                };
                if let Some(place) = resident(table) {
                    current.residents[place].put(key, value);
                } else if let Some(place) = cached(table) {
                    let through = (!is_dirty).then(|| (key.clone(), value.clone()));
                    current.cached[place].put(key, value, is_dirty, &mut row_of(table, &mut batch));
                    // Set after the write-back, which may have written the previous version of this row.
                    if let Some((key, value)) = through {
                        batch.set(table, &key, value.as_deref());
                    }
                } else {
                    batch.set(table, &key, value.as_deref());
                }
            }
            if is_dirty {
                current.is_marked = false;
                if !std::mem::replace(&mut current.is_partial, true) {
                    batch.mark_partial(true);
                }
            } else if current.is_partial {
                // The rows that are held back follow, and the marks with the last of them.
                current.is_marked = false;
            } else {
                write_back(&mut current.residents, &mut batch);
                batch.mark(&current.marks);
                current.is_marked = true;
            }
            current.unlooked.0 += batch.bytes();
            current.unlooked.1 += 1;
            batch.write()
        })
    }

    /// When a flush is due, if the memtables may take `write_buffer_bytes`. Checks them only from time to time.
    pub(crate) fn due(&mut self, write_buffer_bytes: usize) -> io::Result<Due> {
        let (bytes, commits) = self.unlooked;
        if commits < LOOK_COMMITS && bytes < write_buffer_bytes / LOOK_PART {
            return Ok(Due::Later);
        }
        self.unlooked = (0, 0);
        self.db.due(write_buffer_bytes)
    }

    /// From now on, every write goes to RocksDB. [`Self::write_back`] writes the rows that were held back.
    pub(crate) fn begin_write_through(&mut self) {
        self.whole += 1;
    }

    /// The opposite of [`Self::begin_write_through`].
    pub(crate) fn end_write_through(&mut self) {
        self.whole -= 1;
    }

    /// Writes some of the rows that were held back. Returns `false` once the state is whole.
    pub(crate) fn write_back(&mut self) -> io::Result<bool> {
        self.unbroken(|current| {
            let Self { db, cached, residents, marks, is_marked, is_partial, unlooked, .. } =
                current;
            let mut batch = db.batch();
            let mut more = false;
            for (table, rows) in CACHED.into_iter().zip(cached) {
                more |= rows.write_back(WRITE_BACK_CELLS, &mut row_of(table, &mut batch));
            }
            if !more && !*is_marked {
                write_back(residents, &mut batch);
                batch.mark(marks);
                if *is_partial {
                    batch.mark_partial(false);
                }
            }
            unlooked.0 += batch.bytes();
            batch.write()?;
            if !more {
                (*is_marked, *is_partial) = (true, false);
            }
            Ok(more)
        })
    }

    /// Runs `write`, unless an earlier write has failed.
    fn unbroken<T>(&mut self, write: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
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

/// Adds rows that are written back to `batch`.
fn row_of(table: Table, batch: &mut Batch<'_>) -> impl FnMut(&[u8], Option<&[u8]>) {
    move |key, value| batch.set(table, key, value)
}

fn write_back(residents: &mut [Resident], batch: &mut Batch<'_>) {
    for (table, resident) in RESIDENTS.into_iter().zip(residents) {
        resident.write_back(&mut row_of(table, batch));
    }
}
