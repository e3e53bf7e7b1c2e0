//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{
    BODY_BYTES_MAX, KEY_RETENTION_MS_MAX, OBJECT_NAME_BYTES_MAX, QUERY_BYTES_MAX,
};

// --- what a client may send -------------------------------------------------------------------

/// If a body is too large, up to this many bytes are read and discarded before the request is answered.
pub(crate) const BODY_BYTES_DISCARDED_MAX: usize = EVENTS_BYTES_MAX;
/// Bytes of a `/log/batch` in one of the forms that log shippers send: an array of events, or an event on each line. Fluent
/// Bit cuts its batches at 2 MB of a shorter format.
pub(crate) const EVENTS_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
/// Events in such a request.
pub const EVENTS_MAX: usize = 50_000;
/// The steps of a JSON Pointer to a value in an event. Each step parses the rest of the event again.
pub(crate) const POINTER_STEPS_MAX: usize = 8;
/// Checks that are counted together, all or none.
pub(crate) const ATOMIC_CHECKS_MAX: usize = 16;
/// Policies that apply to one request of Envoy. A request with more is over the limit.
pub(crate) const HITS_MAX: usize = 1000;
/// `ttl` of an `Idempotency-Key`, in s.
pub const IDEMPOTENCY_TTL_S_MAX: u64 = KEY_RETENTION_MS_MAX / 1000;
/// How often a node checks whether the token of a streamed answer has expired.
pub(crate) const TOKEN_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// `X-Request-Id` of a client, which answers and log lines repeat.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Bytes of a request's target in the admin audit log. Longer ones are cut.
pub(crate) const RECORDED_TARGET_BYTES_MAX: usize = 2048;

// --- what a client gets -----------------------------------------------------------------------

/// An export reads and sends about this many bytes at a time.
pub const EXPORT_CHUNK_BYTES: usize = 256 * 1024;
/// Exports that one node streams at once; each holds a RocksDB snapshot.
pub const EXPORTS_MAX: usize = 16;
/// Pieces of an export or a backup that wait for its client.
pub const STREAM_QUEUE_MAX: usize = 2;
/// The bytes that the client reads extend that time, at this rate. They are counted before compression.
pub(crate) const STREAM_BYTES_PER_SECOND_MIN: u32 = 16 * 1024;
/// Backups that one node streams at once; each holds the files of a checkpoint.
pub const BACKUPS_MAX: usize = 2;
/// A longer body with audit entries waits for its turn, and is parsed on a thread that gives way to other requests.
pub(crate) const BODY_BYTES_SHORT: usize = 32 * 1024;
/// Longer bodies with audit entries that one node parses at once; further ones wait.
pub(crate) const LONG_BODIES_MAX: usize = 2;
/// Pages of `/query` that one node reads at once; further ones wait.
pub const QUERIES_MAX: usize = 16;
/// Requests for `/feed` that wait for new entries on one node; further ones are refused.
pub(crate) const FEEDS_WAITING_MAX: usize = 512;
/// The least time between two looks of such a request at its feed, however often the state changes.
pub(crate) const FEED_PAUSE: Duration = Duration::from_millis(50);
/// Hashes of the whole state that one node makes at once; further ones wait.
pub const HASHES_MAX: usize = 2;
/// Requests for `/metrics` that one node answers at once; further ones wait.
pub(crate) const METRICS_MAX: usize = 4;
/// How long the status of a node waits for its disk. Less than `tallykeep status` and `/ui` wait for the node.
pub(crate) const HEALTH_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Requests that wait, for each kind of work above. Further ones are refused.
pub(crate) const TURNS_WAITING_MAX: usize = 1024;

// --- what operators inspect -------------------------------------------------------------------

/// The default and the largest `limit` of a list of exceptions.
pub(crate) const EXCEPTIONS_LIMIT_MAX: usize = 10_000;
/// The default `limit` of a list of objects, or of one object's contents.
pub(crate) const OBJECTS_LIMIT_DEFAULT: usize = 100;
/// Such pages that one node reads at once; further ones wait.
pub const INSPECTIONS_MAX: usize = 4;
/// Clients that may follow the requests of one node at once (`/admin/tail`).
pub(crate) const TAILS_MAX: usize = 16;
/// Requests that are kept for the clients of `/admin/tail`. A client that is further behind loses the oldest.
pub(crate) const TAIL_QUEUE_MAX: usize = 4096;
/// About how many bytes are sent to such a client at once.
pub(crate) const TAIL_PIECE_BYTES: usize = 16 * 1024;
/// How often such a client gets a heartbeat while there are no requests.
pub(crate) const TAIL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

// --- clients' connections ---------------------------------------------------------------------

/// A connection whose TLS handshake takes longer than this is closed.
pub(crate) const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed if no complete request head arrives within this time after the handshake.
pub(crate) const CLIENT_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if no further request head arrives within this time. This is longer than most clients keep an
/// idle connection, so that the client closes it.
pub(crate) const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// A connection whose client reads nothing of an answer for this long is closed.
pub(crate) const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of a request's head: its target and headers, as HTTP/1.1 writes them, or as HTTP/2 counts them (RFC 9113,
/// section 6.5.2). hyper also limits HTTP/1.1 to 100 headers. Its buffers have this size too, so this is the memory of
/// a connection.
pub const CLIENT_HEAD_BYTES_MAX: u32 = 32 * 1024;
/// After the node has closed its half of a connection, the client has this long to close the other half. What it still
/// sends is read and discarded.
pub(crate) const CLIENT_LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of an unneeded body that are read within the same time, so that the client sees why its request was refused.
/// More than a batch of entries usually has.
pub(crate) const CLIENT_UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Concurrent requests on one HTTP/2 connection.
pub(crate) const CLIENT_STREAMS_MAX: u32 = 256;
/// HTTP/2 flow control: unread bytes of one request's body.
pub(crate) const CLIENT_WINDOW_BYTES: u32 = 64 * 1024;
/// Memory of all requests in flight: long bodies, long answers until they are sent, and requests over HTTP/2. One
/// client may use half of what the others leave.
pub const CLIENTS_BYTES_MAX: usize = 96 * 1024 * 1024;
/// The least that a memory limit reduces [`CLIENTS_BYTES_MAX`] to.
pub const CLIENTS_BYTES_MIN: usize = 40 * 1024 * 1024;
/// Memory that is counted for a request over HTTP/2, in addition to its head, its body and its answer.
pub const REQUEST_BYTES: usize = 8 * 1024;
/// A body that arrives in one piece of up to this length is not counted.
pub const BODY_BYTES_FREE: usize = 4 * 1024;
/// An answer up to this length is not counted: it fits into the buffers of its connection.
pub const ANSWER_BYTES_FREE: usize = 16 * 1024;
/// On a stop, all connections are still served for this long after the listener was closed, even those without a
/// request yet.
pub(crate) const DRAIN_BUSY: Duration = Duration::from_millis(300);
/// On a stop, requests in flight may take this long after that. Then their connections are closed.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

// --- refused logins ---------------------------------------------------------------------------

/// How long refused logins are collected before they are written to the admin audit log.
pub(crate) const REFUSED_LOGINS_LINGER: Duration = Duration::from_secs(1);
/// The least time between two such writes. Meanwhile refused logins are counted, for one entry per source.
pub(crate) const REFUSED_LOGINS_INTERVAL: Duration = Duration::from_secs(60);
/// Sources with their own entries; all others share one. With the interval, that is at most 17 entries per minute and
/// node, or about 10 MB a day.
pub(crate) const REFUSED_LOGINS_SOURCES_MAX: usize = 16;

// --- the machine ------------------------------------------------------------------------------

/// The default `ttlMs` of a reservation.
pub(crate) const RESERVATION_TTL_MS_DEFAULT: u64 = 60_000;

// --- log lines and spans of requests ----------------------------------------------------------

/// Log lines in one [`REQUEST_LINES_INTERVAL`], for each kind: requests that failed, slow requests, refused
/// administration.
pub(crate) const REQUEST_LINES_MAX: u32 = 100;
/// The interval to which [`REQUEST_LINES_MAX`] applies. The first line of the next one says how many were left out.
pub(crate) const REQUEST_LINES_INTERVAL: Duration = Duration::from_secs(60);

const _: () = assert!(BODY_BYTES_MAX < BODY_BYTES_DISCARDED_MAX);
const _: () = assert!(
    CLIENT_FIRST_REQUEST_TIMEOUT.as_millis() < CLIENT_IDLE_TIMEOUT.as_millis(),
    "a connection's first request must be the more urgent one"
);
const _: () = assert!(
    12 * OBJECT_NAME_BYTES_MAX < CLIENT_HEAD_BYTES_MAX as usize,
    "a head must have room for the longest name, every byte of it escaped, and for headers"
);
const _: () = assert!(
    QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX <= CLIENTS_BYTES_MAX / 4,
    "a client must have room for more than one page"
);
const _: () = assert!(
    QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX <= CLIENTS_BYTES_MIN / 2
        && 2 * EVENTS_BYTES_MAX < CLIENTS_BYTES_MIN / 2,
    "under a memory limit, a client must still have room for the longest page or body"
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
