//! This crate's limits. Limits that several crates share are in [`tallykeep_primitives::bounds`].

/// Maximum number of keys in one RocksDB multi-get.
pub const READ_KEYS_MAX: usize = 64;
/// Read-ahead size for long scans.
pub const READ_AHEAD_BYTES: usize = 512 * 1024;
/// Maximum size of the log's memtable, which usually contains all entries appended between two purges.
pub const LOG_WRITE_BUFFER_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Number of limiter cells per read while the cache is warmed up after a start.
pub const LOAD_CELLS: usize = 4096;
/// Maximum number of cached limiter cells that are not yet written to RocksDB. A flush must wait until they are
/// written.
pub const CELLS_DIRTY_MAX: usize = 128 * 1024;
/// Size of the write-back cache for reservations, which take about 400 bytes each.
pub const RESERVATION_CACHE_BYTES: usize = 1024 * 1024;
/// Maximum number of audit entries that wait in memory for their blocks to fill: those of at least 8 busy logs.
pub const OPEN_ENTRIES_MAX: usize = 2048;
/// Number of limiter cells that are written from the cache to RocksDB, or added to the cache, in one step. A step takes
/// about 0.3 ms, and blocks rate limit checks.
pub const WRITE_BACK_CELLS: usize = 256;
/// Size of the log's block cache.
pub const LOG_CACHE_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of jobs queued for a background thread. Most jobs free disk space.
pub const BACKGROUND_JOBS_MAX: usize = 64;
/// Maximum number of quarantined copies in a data directory. If a disk corrupts data more often, an operator must
/// intervene.
pub const QUARANTINE_COPIES_MAX: usize = 3;
