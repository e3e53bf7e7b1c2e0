//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use tallykeep_primitives::bounds::NAME_BYTES_MAX;

/// A page of `/query`, `/count` or `/feed` ends, with a cursor, once this many index or entry rows were read.
pub const QUERY_ROWS_MAX: usize = 1_000_000;
/// To parse this many bytes of an entry counts as one more row.
pub const PARSED_BYTES_PER_ROW: usize = 256;
/// To search for a time in a log, or for a log in the ledger, counts as this many rows. It reads about 15 entries, each
/// with a seek.
pub const SEARCH_ROWS: usize = 100;
/// A page of `/count` ends, with a cursor, once it has this many groups.
pub const COUNT_GROUPS_MAX: usize = 10_000;
/// A page of `/count` ends, with a cursor, once the values of its groups have this many bytes.
pub const COUNT_BYTES_MAX: usize = 1024 * 1024;
/// A page of `/feed` ends once this many extents, or logs from before the feed, were looked at.
pub const FEED_EXTENTS_MAX: usize = 4096;
/// Logs that the answer to a redaction lists, and that one step of its search looks at.
pub const REDACT_LOGS_MAX: usize = 1000;
/// Entry rows that a query or an export reads at once, within [`READ_BYTES_MAX`].
pub const READ_ROWS_MAX: usize = 2048;
/// Bytes of entries that a query or an export reads at once. A single entry may exceed it.
pub const READ_BYTES_MAX: usize = 1024 * 1024;
/// A page of objects ends, with a cursor, once about this many rows were read: some 20 ms of work.
pub const OBJECT_ROWS_MAX: usize = 20_000;
/// Rows of objects that are read at once.
pub const READ_OBJECTS: usize = 1024;
/// Ways to split an object's name into type and identifier that are tried, one per colon. An IPv6 address after a type
/// has nine.
pub const OBJECT_IDENTIFIERS_MAX: usize = 16;
/// The counts of a limiter with more cells than this are not summed up.
pub const OBJECT_CELLS_MAX: u64 = 10_000;
/// Characters of a cursor of such a list: enough for the longest identifier.
pub const OBJECT_CURSOR_CHARS_MAX: usize = 2 * (NAME_BYTES_MAX + 32);
/// A page of an audit shard's entries ends, with a cursor, once they have this many bytes.
pub const OBJECT_BYTES_SHOWN_MAX: usize = 1024 * 1024;
/// The time from the end of a day of the audit log until it is archived, in ms.
pub const DAY_OVER_MS: u64 = 10 * 60 * 1000;
/// A page of `/usage` ends, with a cursor, once about this many rows were read.
pub const USAGE_ROWS_MAX: usize = 100_000;
/// Entries that are listed for one period: its statement, and its first late corrections.
pub const USAGE_ENTRIES_MAX: usize = 1000;
