//! The bounds of this crate. Shared bounds are in [`tallykeep_primitives::bounds`].

use tallykeep_primitives::bounds::NAME_BYTES_MAX;

/// A page of `/query`, `/count` or `/feed` ends, with a cursor, once its work equals that of reading this many small rows.
pub const QUERY_ROWS_MAX: usize = 1_000_000;
/// A reader returns to its caller after the work of this many rows. It has then read about 512 KiB, plus one block or entry.
pub const STEP_ROWS: usize = 1024;
/// Reading or parsing this many bytes costs as much as reading one row.
pub const BYTES_PER_ROW: usize = 512;
/// Filtering and counting this many entries in a summary costs as much as reading one row.
pub const SUMMARIZED_ENTRIES_PER_ROW: usize = 32;
/// A page of `/count` ends, with a cursor, once it has this many groups.
pub const COUNT_GROUPS_MAX: usize = 100_000;
/// A page of `/count` ends, with a cursor, once the values of its groups have this many bytes.
pub const COUNT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of extents that one page of `/feed` reads.
pub const FEED_EXTENTS_MAX: usize = 4096;
/// Maximum number of logs that a redaction's response lists, and that one step of its search inspects.
pub const REDACT_LOGS_MAX: usize = 1000;

/// A page of objects ends, with a cursor, once about this many rows were read: some 20 ms of work.
pub const OBJECT_ROWS_MAX: usize = 20_000;
/// Number of object rows read per scan.
pub const READ_OBJECTS: usize = 1024;
/// Maximum number of ways in which an object's name is tried as `type:identifier`, one for each colon. A type followed
/// by an IPv6 address needs nine.
pub const OBJECT_IDENTIFIERS_MAX: usize = 16;
/// Maximum number of cells in a limiter for which exact sizes and the alarm time are computed.
pub const OBJECT_CELLS_MAX: u64 = 10_000;
/// Maximum length of a cursor for a list of objects or storage keys: enough for the longest identifier.
pub const OBJECT_CURSOR_CHARS_MAX: usize = 2 * (NAME_BYTES_MAX + 32);
/// A page of an audit shard's entries ends, with a cursor, once they have this many bytes.
pub const OBJECT_BYTES_SHOWN_MAX: usize = 1024 * 1024;
/// The time from the end of a day of the audit log until it is archived, in ms.
pub const DAY_OVER_MS: u64 = 10 * 60 * 1000;
/// A page of `/usage` or `/grants` ends, with a cursor, once about this many accounts or rows of the usage logs were read.
pub const USAGE_ROWS_MAX: usize = 100_000;
/// A page of `/reservations` ends, with a cursor, once its work equals that of reading this many small rows.
pub const RESERVATION_ROWS_MAX: usize = 200_000;
/// Maximum number of entry ids listed for one period: its statement, and its first corrections.
pub const USAGE_ENTRIES_MAX: usize = 1000;
