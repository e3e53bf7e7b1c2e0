//! Size, count and time limits of this crate. Limits that are shared with other crates are in
//! [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{
    BODY_BYTES_MAX, KEY_RETENTION_MS_MAX, OBJECT_NAME_BYTES_MAX, QUERY_BYTES_MAX,
};

// --- what a client may send -------------------------------------------------------------------

/// Maximum number of bytes of an oversized body that are read and discarded before the error is sent.
pub(crate) const BODY_BYTES_DISCARDED_MAX: usize = EVENTS_BYTES_MAX;
/// Maximum size of a `/log/batch` body from a log shipper: an array of events, or one event per line. It leaves a
/// margin for Fluent Bit, whose batches are up to 2 MB in its binary format, and grow when converted to JSON.
pub(crate) const EVENTS_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
/// Maximum number of further threads on which one count reads texts.
pub const QUERY_HELPERS_MAX: usize = 7;
/// Maximum number of events in a `/log/batch` request from a log shipper.
pub const EVENTS_MAX: usize = 50_000;
/// Maximum number of steps in a JSON Pointer into an event. Each step parses the rest of the event again.
pub(crate) const POINTER_STEPS_MAX: usize = 8;
/// Maximum number of checks in an atomic (all-or-nothing) batch.
pub(crate) const ATOMIC_CHECKS_MAX: usize = 16;
/// Maximum number of policies that apply to one Envoy request. A request that matches more policies is denied.
pub(crate) const HITS_MAX: usize = 1000;
/// Maximum `ttl` of an `Idempotency-Key`, in seconds.
pub const IDEMPOTENCY_TTL_S_MAX: u64 = KEY_RETENTION_MS_MAX / 1000;
/// How often a node checks whether the token of a streamed response has expired.
pub(crate) const TOKEN_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node looks for tokens that were used for the first time today.
pub(crate) const TOKEN_USE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of a client's `X-Request-Id`, which responses and log lines repeat.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Maximum length of a request's path and query in the admin audit log. Longer ones are truncated.
pub(crate) const RECORDED_TARGET_BYTES_MAX: usize = 2048;

// --- what a client gets -----------------------------------------------------------------------

/// An export reads and sends about this many bytes at a time.
pub const EXPORT_CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of concurrent exports per node. Each keeps a RocksDB snapshot open.
pub const EXPORTS_MAX: usize = 16;
/// Maximum number of chunks of an export or a backup that are queued for its client.
pub const STREAM_QUEUE_MAX: usize = 2;
/// Minimum rate at which a client must read an export or a backup, measured before compression.
pub(crate) const STREAM_BYTES_PER_SECOND_MIN: u32 = 16 * 1024;
/// Maximum number of concurrent backup downloads per node. Each keeps the files of a RocksDB checkpoint on disk.
pub const BACKUPS_MAX: usize = 2;
/// A request body with audit entries that exceeds this size is parsed on a low-priority thread, with limited
/// concurrency.
pub(crate) const BODY_BYTES_SHORT: usize = 32 * 1024;
/// Maximum number of large bodies of audit entries that a node parses concurrently. Others wait.
pub(crate) const LONG_BODIES_MAX: usize = 2;
/// Maximum number of `/query` pages that a node reads concurrently. Others wait.
pub const QUERIES_MAX: usize = 16;
/// Maximum number of `/feed` requests per node that wait for new entries. Others are rejected.
pub(crate) const FEEDS_WAITING_MAX: usize = 512;
/// Minimum time between two reads by a `/feed` request that waits for new entries, however often the replicated state
/// changes.
pub(crate) const FEED_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of requests for the hash of the replicated state that a node serves concurrently. Others wait.
pub const HASHES_MAX: usize = 2;
/// Maximum number of `/metrics` requests that a node serves concurrently. Others wait.
pub(crate) const METRICS_MAX: usize = 4;
/// Timeout for the disk reads of a status request. It is shorter than the timeouts of `tallykeep status` and `/ui`.
pub(crate) const HEALTH_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of requests that wait for a slot in one concurrency budget. Others are rejected.
pub(crate) const WAITERS_MAX: usize = 1024;

// --- what operators inspect -------------------------------------------------------------------

/// The default and the largest `limit` of a list of terms.
pub(crate) const TERMS_LIMIT_MAX: usize = 10_000;
/// The default `limit` of a list of objects, or of one object's contents.
pub(crate) const OBJECTS_LIMIT_DEFAULT: usize = 100;
/// Maximum number of pages of objects or object contents that a node reads concurrently. Others wait.
pub const INSPECTIONS_MAX: usize = 4;
/// Maximum number of concurrent `/admin/tail` clients per node.
pub(crate) const TAILS_MAX: usize = 16;
/// Number of requests that are buffered for `/admin/tail` clients. A client that lags further loses the oldest.
pub(crate) const TAIL_QUEUE_MAX: usize = 4096;
/// Approximate size of a chunk that is sent to an `/admin/tail` client.
pub(crate) const TAIL_CHUNK_BYTES: usize = 16 * 1024;
/// Interval between heartbeats to an `/admin/tail` client while there are no requests.
pub(crate) const TAIL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

// --- clients' connections ---------------------------------------------------------------------

/// A connection whose TLS handshake takes longer than this is closed.
pub(crate) const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed if no complete request head arrives within this time after the handshake.
pub(crate) const CLIENT_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if no further request head arrives within this time. Most clients have a shorter idle
/// timeout, so normally the client closes the connection first.
pub const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// A connection is closed if its client reads nothing of a response for this long.
pub(crate) const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a request's head: its target and headers, as HTTP/1.1 encodes them, or as HTTP/2 counts them (RFC
/// 9113, section 6.5.2). hyper also limits HTTP/1.1 to 100 headers. hyper's buffers are this size too, so it determines
/// the memory of a connection.
pub const CLIENT_HEAD_BYTES_MAX: u32 = 32 * 1024;
/// After the node has closed its half of a connection, the client has this long to close the other half. What it still
/// sends is read and discarded.
pub(crate) const CLIENT_LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of bytes of a rejected request's body that are read and discarded, so that the client receives the
/// error response. It exceeds the size of a typical batch of entries. [`CLIENT_LINGER_TIMEOUT`] limits the time.
pub(crate) const CLIENT_UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of concurrent requests on one HTTP/2 connection.
pub(crate) const CLIENT_STREAMS_MAX: u32 = 256;
/// The HTTP/2 flow-control window: the maximum number of unread bytes of one request's body.
pub(crate) const CLIENT_WINDOW_BYTES: u32 = 64 * 1024;
/// Memory budget for all requests in flight: large bodies, large responses until they are sent, and HTTP/2 requests.
/// One client may use half of what the others leave free.
pub const CLIENTS_BYTES_MAX: usize = 96 * 1024 * 1024;
/// Lower bound of the memory budget for requests. A node with a memory limit uses less than [`CLIENTS_BYTES_MAX`], but
/// at least this much.
pub const CLIENTS_BYTES_MIN: usize = 40 * 1024 * 1024;
/// Memory overhead that is charged for an HTTP/2 request, in addition to its head, its body and its response.
pub const REQUEST_BYTES: usize = 8 * 1024;
/// A body that arrives in one chunk of up to this size is not charged to the memory budget.
pub const BODY_BYTES_FREE: usize = 4 * 1024;
/// A response of up to this size is not charged to the memory budget: it fits into its connection's buffers.
pub const RESPONSE_BYTES_FREE: usize = 16 * 1024;
/// The default and minimum `drain_timeout`. During shutdown, connections are still served for this long after the
/// listener is closed, even those without a request yet.
pub const DRAIN_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// During shutdown, requests in flight get this long to finish after the drain. Then their connections are closed.
pub(crate) const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

// --- rejected logins --------------------------------------------------------------------------

/// How long requests with a rejected token are counted before they are written to the admin audit log.
pub(crate) const REJECTED_LOGINS_LINGER: Duration = Duration::from_secs(1);
/// Minimum time between two writes of rejected tokens to the admin audit log. In between, the rejections are aggregated
/// into one entry per token and source address.
pub(crate) const REJECTED_LOGINS_INTERVAL: Duration = Duration::from_secs(60);
/// While this many entries are waiting, further source addresses without a known token share one entry. Strangers thus
/// cause at most 18 entries per node and minute, with one for wrong operators' tokens, or about 10 MB a day.
pub(crate) const REJECTED_LOGINS_SOURCES_MAX: usize = 16;
/// Maximum number of entries about rejected logins that a node writes per minute, about 40 MB a day. The others wait.
/// While this many are waiting, the further source addresses of a known token share one entry.
pub(crate) const REJECTED_LOGINS_ENTRIES_MAX: usize = 64;

// --- the machine ------------------------------------------------------------------------------

/// The default `ttlMs` of a reservation.
pub(crate) const RESERVATION_TTL_MS_DEFAULT: u64 = 60_000;

// --- log lines and spans of requests ----------------------------------------------------------

/// Maximum number of log lines per [`REQUEST_LINES_INTERVAL`] for each kind: failed requests, slow requests, and
/// rejected admin requests.
pub(crate) const REQUEST_LINES_MAX: u32 = 100;
/// The interval to which [`REQUEST_LINES_MAX`] applies. The first line of the next interval reports how many lines were
/// suppressed.
pub(crate) const REQUEST_LINES_INTERVAL: Duration = Duration::from_secs(60);

const _: () = assert!(BODY_BYTES_MAX < BODY_BYTES_DISCARDED_MAX);
const _: () = assert!(
    CLIENT_FIRST_REQUEST_TIMEOUT.as_millis() < CLIENT_IDLE_TIMEOUT.as_millis(),
    "a connection's first request must be the more urgent one"
);
const _: () = assert!(
    12 * OBJECT_NAME_BYTES_MAX < CLIENT_HEAD_BYTES_MAX as usize,
    "a head must have space for the longest name, every byte of it escaped, and for headers"
);
const _: () = assert!(
    QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX <= CLIENTS_BYTES_MAX / 4,
    "a client must have budget for more than one page"
);
const _: () = assert!(
    QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX <= CLIENTS_BYTES_MIN / 2
        && 2 * EVENTS_BYTES_MAX < CLIENTS_BYTES_MIN / 2,
    "under a memory limit, a client must still have budget for the longest page or body"
);
const _: () = assert!(
    LONG_BODIES_MAX
        + QUERIES_MAX
        + INSPECTIONS_MAX
        + HASHES_MAX
        + METRICS_MAX
        + EXPORTS_MAX
        + BACKUPS_MAX
        < 256,
    "the runtime's 512 threads for work that blocks must suffice for more than clients' work"
);
/// After this time, a redaction stops searching the archive, and returns a cursor.
pub(crate) const ARCHIVE_SEARCH_TIME_MAX: Duration = Duration::from_secs(60);

/// How long `/admin/denials` and `/admin/activity` wait for another node.
pub(crate) const DENIALS_TIMEOUT: Duration = Duration::from_secs(1);
