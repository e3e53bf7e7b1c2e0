//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

/// Rows that are read at once by their keys.
pub const READ_KEYS_MAX: usize = 64;
/// Read-ahead of longer scans.
pub const READ_AHEAD_BYTES: usize = 512 * 1024;
/// The largest memtable of the log. It usually holds what is appended between two purges.
pub const LOG_WRITE_BUFFER_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Limiter cells that are read from the tables at once, to fill the cache after a start.
pub const LOAD_CELLS: usize = 4096;
/// Cached limiter cells that the state's tables lack. A flush has to wait until they are written.
pub const CELLS_DIRTY_MAX: usize = 128 * 1024;
/// The memory for reservations in front of the state's tables: about 400 bytes each.
pub const RESERVATION_CACHE_BYTES: usize = 1024 * 1024;
/// Cells that are written back to the tables, or added to the cache, at a time: about 0.3 ms of work, during which checks wait.
pub const WRITE_BACK_CELLS: usize = 256;
/// Blocks of the log's files in memory.
pub const LOG_CACHE_BYTES: usize = 8 * 1024 * 1024;
/// Jobs that wait for a background thread, usually to free disk space.
pub const BACKGROUND_JOBS_MAX: usize = 64;
/// Copies of untrusted data that a node keeps in its folder. A disk that damages more needs a person.
pub const SET_ASIDE_COPIES_MAX: usize = 3;
