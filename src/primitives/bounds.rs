//! The bounds that several crates share. Each crate has its own in its `bounds.rs`.
//!
//! A request that exceeds a bound gets a 4xx that names it. A full queue refuses with 503. Relations between bounds are
//! asserted at compile time.
//!
//! [`REQUESTS_MAX`], [`TIME_MS_MAX`] and [`share`] also decide replicated state: see `machine/format.rs`.

use std::time::Duration;

// --- what a client may send -------------------------------------------------------------------

/// Identifiers, object names, `type`, `action`, `userId`, `ip`: at most this many bytes of UTF-8. In an audit
/// entry a longer one is cut, everywhere else it is refused.
pub const NAME_BYTES_MAX: usize = 512;
/// When a text in an audit entry is cut, this many bytes at its beginning are kept.
pub const CUT_BYTES: usize = 256;
/// An object's name: long enough for `type:identifier`.
pub const OBJECT_NAME_BYTES_MAX: usize = 2 * NAME_BYTES_MAX + 1;
/// `details` of an audit entry, white space outside strings not counted. In longer ones the largest members are
/// cut.
pub const DETAILS_BYTES_MAX: usize = 256 * 1024;
/// The members of an audit entry except `id`, `timestamp` and `altered`. In a longer one, the largest members are cut.
pub const ENTRY_BYTES_MAX: usize = BODY_BYTES_MAX - 16 * 1024;
/// The list of changes to an audit entry, `altered`. Changes that do not fit are only counted.
pub const ALTERED_BYTES_MAX: usize = 1536;
/// Bytes of a request body.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;
/// Nesting of JSON arrays and objects in an audit entry, including the entry itself. Values that are nested deeper are
/// stored as text.
pub const JSON_DEPTH_MAX: usize = 64;
/// Checks in one `/check/batch`, entries in one `/log/batch`.
pub const BATCH_ITEMS_MAX: usize = 1000;
/// `id` of an imported entry: letters, digits, `-` and `_`.
pub const ENTRY_ID_BYTES_MAX: usize = 64;
/// `Idempotency-Key`, without quotes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// `config.requests`: the largest integer that JavaScript holds exactly.
pub const REQUESTS_MAX: u64 = (1 << 53) - 1;
/// `config.windowMs`: at least one millisecond.
pub const WINDOW_MS_MIN: u64 = 1;
/// `config.windowMs`: at most 400 days.
pub const WINDOW_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1000;
/// The shortest window of a metered limit, in ms. Each window writes a statement.
pub const METERED_WINDOW_MS_MIN: u64 = 1000;
/// Alerts of one metered limit.
pub const ALERTS_MAX: usize = 8;
/// The greatest share of a limit for an alert, in percent. Charges can exceed the limit.
pub const ALERT_PERCENT_MAX: u16 = 1000;
/// Limits of one check, and of one policy.
pub const CHECK_LIMITS_MAX: usize = 8;
/// The name of a limit. Answers of checks with several limits contain the names, and some answers are stored.
pub const LIMIT_NAME_BYTES_MAX: usize = 64;
/// Times in requests: the last millisecond of the year 9999.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// Values of one filter. Each is a stream of the index to read.
pub const FILTER_VALUES_MAX: usize = 100;
/// Paths in the filter `details`.
pub const FILTER_PATHS_MAX: usize = 16;

// --- what a client gets -----------------------------------------------------------------------

/// The default `limit` of `/query`.
pub const QUERY_LIMIT_DEFAULT: usize = 100;
/// The greatest `limit` of `/query`.
pub const QUERY_LIMIT_MAX: usize = 10_000;
/// A page of `/query` ends, with a cursor, once its entries hold this many bytes.
pub const QUERY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// `waitMs` of `/feed`. Many proxies give up after a minute.
pub const FEED_WAIT_MS_MAX: u64 = 30_000;
/// Rows in the first read of a query or an export, when their size is still unknown.
pub const READ_ROWS_FIRST: usize = 32;
/// Index rows that a query or an export reads at once from one index.
pub const READ_INDEX_ROWS_MAX: usize = 1024;
/// Characters of a cursor. Those that this build creates have about half as many.
pub const CURSOR_CHARS_MAX: usize = 128;
/// An export or a backup holds a snapshot, so it is aborted if its client has read nothing for this long.
pub const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(60);

// --- what operators inspect -------------------------------------------------------------------

/// The greatest `limit` of these.
pub const OBJECTS_LIMIT_MAX: usize = 1000;
/// Periods in a page of `/usage`.
pub const USAGE_LIMIT_MAX: usize = 1000;
/// The greatest `limit` of a list of these limiters.
pub const TOP_LIMIT_MAX: usize = 100;
/// The default `limit` of a list of these limiters.
pub const TOP_LIMIT_DEFAULT: usize = 20;

// --- clients' connections ---------------------------------------------------------------------

/// Open connections of clients.
pub const CLIENT_CONNECTIONS_MAX: usize = 4096;

// --- proposals --------------------------------------------------------------------------------

/// How long a request may take, queueing and retries included.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

// --- configuration ----------------------------------------------------------------------------

/// The minimum of `retention`.
pub const RETENTION_MS_MIN: u64 = 1_000;
/// The maximum of `retention`: ten years of 365.25 days.
pub const RETENTION_MS_MAX: u64 = 3_652 * 24 * 60 * 60 * 1000 + 12 * 60 * 60 * 1000;
/// The minimum of `idempotency.retention`.
pub const KEY_RETENTION_MS_MIN: u64 = 1_000;
/// The maximum of `idempotency.retention`: 30 days, because stored keys take disk space.
pub const KEY_RETENTION_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
/// The minimum of `quotas.object_bytes_max`.
pub const OBJECT_BYTES_MAX_MIN: u64 = 64 * 1024;

// --- the machine ------------------------------------------------------------------------------

/// The maximum of `ledger.interval`. `verify` relies on it, and it is shorter than `DAY_OVER_MS`.
pub const LEDGER_INTERVAL_MS_MAX: u64 = 5 * 60 * 1000;
/// The maximum `ttlMs` of a reservation: a day.
pub const RESERVATION_TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;

// --- the cluster's clock ----------------------------------------------------------------------

/// Clocks agree if they differ by at most this much.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;

// --- between nodes ----------------------------------------------------------------------------

/// One frame between peers: a log entry, or many, or a piece of a snapshot.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

// --- on disk ----------------------------------------------------------------------------------

/// Files of a snapshot.
pub const SNAPSHOT_FILES_MAX: usize = 64 * 1024;

// --- the command line's client ----------------------------------------------------------------

/// How long the client waits for a connection.
pub const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest cursor of a dry run, in characters. It has an entry's id and a hash, in hexadecimal digits.
pub const IMPORT_CURSOR_CHARS_MAX: usize = 2 * (ENTRY_ID_BYTES_MAX + 80);

/// How many of `all` units of a shared resource one client may hold while other clients hold `others`: half of the
/// rest.
///
/// So a single client may hold half, and two greedy ones a third each, and the next client still finds some (Choudhury
/// and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).
pub const fn share(all: u64, others: u64) -> u64 {
    // Rounded up, so that a client can have the only unit of a resource.
    all.saturating_sub(others).div_ceil(2)
}

const _: () = assert!(
    DETAILS_BYTES_MAX + 64 * NAME_BYTES_MAX < ENTRY_BYTES_MAX,
    "an entry must have room for details and four fully escaped names"
);
const _: () = assert!(CUT_BYTES + 128 < NAME_BYTES_MAX, "a shortened name must fit the size limit");
const _: () = assert!(WINDOW_MS_MAX < TIME_MS_MAX && REQUESTS_MAX < u64::MAX / 2);
