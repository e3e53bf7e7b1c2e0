//! The bounds that several crates share. Each crate has its own in its `bounds.rs`.
//!
//! A request that exceeds a bound gets a 4xx that names the bound. A full queue rejects requests with 503. Relations
//! between bounds are asserted at compile time.
//!
//! [`REQUESTS_MAX`], [`TIME_MS_MAX`] and [`share`] also decide replicated state: see `machine/format.rs`.

use std::time::Duration;

// --- what a client may send -------------------------------------------------------------------

/// Maximum length of an identifier, `type`, `action`, `userId` or `ip`, in bytes of UTF-8. A longer value is truncated
/// in an audit entry, and rejected everywhere else.
pub const NAME_BYTES_MAX: usize = 512;
/// Number of leading bytes that are kept when a string in an audit entry is truncated.
pub const CUT_BYTES: usize = 256;
/// Maximum length of an object's name: enough for `type:identifier`.
pub const OBJECT_NAME_BYTES_MAX: usize = 2 * NAME_BYTES_MAX + 1;
/// Maximum size of an audit entry's `details`, excluding white space outside strings. Above it, the largest fields are
/// truncated.
pub const DETAILS_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of an audit entry, excluding `id`, `timestamp` and `altered`. Above it, the largest fields are
/// truncated.
pub const ENTRY_BYTES_MAX: usize = BODY_BYTES_MAX - 16 * 1024;
/// Maximum size of `altered`, the list of changes to an audit entry. Changes that do not fit are only counted.
pub const ALTERED_BYTES_MAX: usize = 1536;
/// The size to which an entry is cut if it is written together with a cost.
pub const ATTACHED_ENTRY_BYTES_MAX: usize = 4096;
/// Maximum size of a request body.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;
/// Maximum nesting depth of JSON arrays and objects in an audit entry, including the entry itself. Deeper values are
/// stored as strings.
pub const JSON_DEPTH_MAX: usize = 64;
/// Maximum number of checks in a `/check/batch`, or entries in a `/log/batch`.
pub const BATCH_ITEMS_MAX: usize = 1000;
/// Maximum length of an imported entry's `id`, which consists of letters, digits, `-` and `_`.
pub const ENTRY_ID_BYTES_MAX: usize = 64;
/// Maximum length of an `Idempotency-Key`, without quotes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Maximum `config.requests`: the largest integer that JavaScript represents exactly.
pub const REQUESTS_MAX: u64 = (1 << 53) - 1;
/// Minimum `config.windowMs`: one millisecond.
pub const WINDOW_MS_MIN: u64 = 1;
/// Maximum `config.windowMs`: 400 days.
pub const WINDOW_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1000;
/// The shortest window of a metered limit, in ms. It is bounded because a usage statement is written for each window.
pub const METERED_WINDOW_MS_MIN: u64 = 1000;
/// Maximum number of alerts of one metered limit.
pub const ALERTS_MAX: usize = 8;
/// Maximum alert threshold, in percent of the limit. It is above 100 because charges can exceed the limit.
pub const ALERT_PERCENT_MAX: u16 = 1000;
/// Maximum number of limits in one check or policy.
pub const CHECK_LIMITS_MAX: usize = 8;
/// Maximum length of a limit's name. Responses to checks with several limits contain the names, and some responses are
/// stored.
pub const LIMIT_NAME_BYTES_MAX: usize = 64;
/// Maximum timestamp in a request: the last millisecond of the year 9999.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// Maximum number of values in one filter. Each value needs its own index scan.
pub const FILTER_VALUES_MAX: usize = 100;
/// Maximum number of paths in the filter `details`.
pub const FILTER_PATHS_MAX: usize = 16;

// --- what a client gets -----------------------------------------------------------------------

/// The default `limit` of `/query`.
pub const QUERY_LIMIT_DEFAULT: usize = 100;
/// Maximum `limit` of `/query`.
pub const QUERY_LIMIT_MAX: usize = 10_000;
/// A page of `/query` ends, with a cursor, once its entries reach this size.
pub const QUERY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum `waitMs` of `/feed`. Many proxies time out after a minute.
pub const FEED_WAIT_MS_MAX: u64 = 30_000;
/// Number of rows in the first read of a query or an export, while the rows' size is still unknown.
pub const READ_ROWS_FIRST: usize = 32;
/// Maximum number of rows that a query or an export reads from one index at a time.
pub const READ_INDEX_ROWS_MAX: usize = 1024;
/// Maximum length of a cursor. The cursors that this build creates are about half as long.
pub const CURSOR_CHARS_MAX: usize = 128;
/// An export or a backup keeps a snapshot open, so it is aborted if its client reads nothing for this long.
pub const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(60);

// --- what operators inspect -------------------------------------------------------------------

/// Maximum `limit` of a list of objects, or of one object's contents.
pub const OBJECTS_LIMIT_MAX: usize = 1000;
/// Maximum number of periods in a page of `/usage`.
pub const USAGE_LIMIT_MAX: usize = 1000;
/// Maximum `limit` of `/admin/activity`.
pub const TOP_LIMIT_MAX: usize = 100;
/// The default `limit` of `/admin/activity`.
pub const TOP_LIMIT_DEFAULT: usize = 20;

// --- clients' connections ---------------------------------------------------------------------

/// Maximum number of open client connections.
pub const CLIENT_CONNECTIONS_MAX: usize = 4096;

// --- proposals --------------------------------------------------------------------------------

/// How long a request may take, queueing and retries included.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

// --- configuration ----------------------------------------------------------------------------

/// Minimum value of the setting `retention`, in ms.
pub const RETENTION_MS_MIN: u64 = 1_000;
/// Maximum value of the setting `retention`, in ms: ten years of 365.25 days.
pub const RETENTION_MS_MAX: u64 = 3_652 * 24 * 60 * 60 * 1000 + 12 * 60 * 60 * 1000;
/// Minimum value of the setting `idempotency.retention`, in ms.
pub const KEY_RETENTION_MS_MIN: u64 = 1_000;
/// The maximum of `idempotency.retention`: 30 days, because stored keys take disk space.
pub const KEY_RETENTION_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
/// Minimum value of the setting `quotas.object_max_bytes`.
pub const OBJECT_MAX_BYTES_MIN: u64 = 64 * 1024;

// --- the machine ------------------------------------------------------------------------------

/// Maximum value of the setting `ledger.interval`, in ms. `tallykeep verify` relies on this bound, which must be less
/// than `DAY_OVER_MS`.
pub const LEDGER_INTERVAL_MS_MAX: u64 = 5 * 60 * 1000;
/// The maximum `ttlMs` of a reservation: a day.
pub const RESERVATION_TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;

// --- the cluster's clock ----------------------------------------------------------------------

/// Clocks agree if they differ by at most this much.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;

// --- between nodes ----------------------------------------------------------------------------

/// Maximum size of a frame between peers, which carries log entries or a chunk of a snapshot.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

// --- on disk ----------------------------------------------------------------------------------

/// Maximum number of files in a snapshot.
pub const SNAPSHOT_FILES_MAX: usize = 64 * 1024;

// --- the command line's client ----------------------------------------------------------------

/// How long the client waits for a connection.
pub const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of the cursor of an import's dry run. The cursor contains an entry's id and a hash, in hexadecimal
/// digits.
pub const IMPORT_CURSOR_CHARS_MAX: usize = 2 * (ENTRY_ID_BYTES_MAX + 80);

/// Returns how many of the `total` units of a shared resource one client may use while other clients use `others`: half
/// of the remainder.
///
/// So a single client may use half, two greedy clients a third each, and the next client still finds free units
/// (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).
pub const fn share(total: u64, others: u64) -> u64 {
    // Rounded up, so that a client can have the only unit of a resource.
    total.saturating_sub(others).div_ceil(2)
}

const _: () = assert!(
    DETAILS_BYTES_MAX + 64 * NAME_BYTES_MAX < ENTRY_BYTES_MAX,
    "an entry must have space for details and four fully escaped names"
);
const _: () = assert!(CUT_BYTES + 128 < NAME_BYTES_MAX, "a shortened name must fit the size limit");
const _: () = assert!(WINDOW_MS_MAX < TIME_MS_MAX && REQUESTS_MAX < u64::MAX / 2);
