//! The system's bounds: on what clients send and get, on queues, connections, memory and disk, and on settings.
//!
//! A request that exceeds a client's bound gets a 4xx that names it. A full queue refuses with 503. Relations between
//! bounds are asserted at compile time, at the end of the file.
//!
//! Not here are timeouts and intervals that a single module needs, such as how often it polls or retries. They are
//! constants at the top of that module.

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
/// If a body is too large, up to this many bytes are read and discarded before the request is answered.
pub const BODY_BYTES_DISCARDED_MAX: usize = EVENTS_BYTES_MAX;
/// Nesting of JSON arrays and objects in an audit entry, including the entry itself. Values that are nested deeper are
/// stored as text.
pub const JSON_DEPTH_MAX: usize = 64;
/// Checks in one `/check/batch`, entries in one `/log/batch`.
pub const BATCH_ITEMS_MAX: usize = 1000;
/// Bytes of a `/log/batch` in one of the forms that log shippers send: an array of events, or an event on each line. Fluent
/// Bit cuts its batches at 2 MB of a shorter format.
pub const EVENTS_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
/// Events in such a request.
pub const EVENTS_MAX: usize = 50_000;
/// The steps of a JSON Pointer to a value in an event. Each step parses the rest of the event again.
pub const POINTER_STEPS_MAX: usize = 8;
/// Checks that are counted together, all or none.
pub const ATOMIC_CHECKS_MAX: usize = 16;
/// Policies that apply to one request of Envoy. A request with more is over the limit.
pub const HITS_MAX: usize = 1000;
/// `id` of an imported entry: letters, digits, `-` and `_`.
pub const ENTRY_ID_BYTES_MAX: usize = 64;
/// `Idempotency-Key`, without quotes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// `ttl` of an `Idempotency-Key`, in s.
pub const IDEMPOTENCY_TTL_S_MAX: u64 = KEY_RETENTION_MS_MAX / 1000;
/// `config.requests`: the largest integer that JavaScript holds exactly.
pub const REQUESTS_MAX: u64 = (1 << 53) - 1;
/// `config.windowMs`: at least one millisecond.
pub const WINDOW_MS_MIN: u64 = 1;
/// `config.windowMs`: at most 400 days.
pub const WINDOW_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1000;
/// Limits of one check, and of one policy.
pub const CHECK_LIMITS_MAX: usize = 8;
/// The name of a limit. Answers of checks with several limits contain the names, and some answers are stored.
pub const LIMIT_NAME_BYTES_MAX: usize = 64;
/// Times in requests: the last millisecond of the year 9999.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Bindings, and prefixes of objects' names, to which one API token may be restricted.
pub const TOKEN_PLACES_MAX: usize = 16;
/// Length of an API token. Those that this build creates have at most 84 bytes.
pub const TOKEN_BYTES_MAX: usize = 128;
/// Maximum lifetime of an expiring API token: ten years.
pub const TOKEN_TTL_MS_MAX: u64 = RETENTION_MS_MAX;
/// How often a node checks whether the token of a streamed answer has expired.
pub const TOKEN_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// `X-Request-Id` of a client, which answers and log lines repeat.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// The greatest rate limit of an API token, in requests per second.
pub const TOKEN_REQUESTS_PER_SECOND_MAX: u32 = 1_000_000;
/// Bytes of a request's target in the admin audit log. Longer ones are cut.
pub const RECORDED_TARGET_BYTES_MAX: usize = 2048;

// --- what a client gets -----------------------------------------------------------------------

/// The default `limit` of `/query`.
pub const QUERY_LIMIT_DEFAULT: usize = 100;
/// The greatest `limit` of `/query`.
pub const QUERY_LIMIT_MAX: usize = 10_000;
/// A page of `/query` ends, with a cursor, once its entries hold this many bytes.
pub const QUERY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A page of `/query` ends, with a cursor, once this many index or entry rows were read.
pub const QUERY_ROWS_MAX: usize = 1_000_000;
/// Entries that one command redacts. Checks wait while it is applied.
pub const REDACT_ENTRIES_MAX: usize = 100;
/// A command that redacts reads no further entry after this many bytes.
pub const REDACT_BYTES_MAX: usize = 1024 * 1024;
/// Logs that the answer to a redaction lists, and that one step of its search looks at.
pub const REDACT_LOGS_MAX: usize = 1000;
/// Rows in the first read of a query or an export, when their size is still unknown.
pub const READ_ROWS_FIRST: usize = 32;
/// Entry rows that a query or an export reads at once, within [`READ_BYTES_MAX`].
pub const READ_ROWS_MAX: usize = 2048;
/// Rows that are read at once by their keys.
pub const READ_KEYS_MAX: usize = 64;
/// Index rows that a query or an export reads at once from one index.
pub const READ_INDEX_ROWS_MAX: usize = 1024;
/// Read-ahead of longer scans.
pub const READ_AHEAD_BYTES: usize = 512 * 1024;
/// Characters of a cursor. Those that this build creates have about half as many.
pub const CURSOR_CHARS_MAX: usize = 128;
/// Bytes of entries that a query or an export reads at once. A single entry may exceed it.
pub const READ_BYTES_MAX: usize = 1024 * 1024;
/// An export reads and sends about this many bytes at a time.
pub const EXPORT_CHUNK_BYTES: usize = 256 * 1024;
/// Audit shards whose newest signed checkpoint a node remembers.
pub const SIGNED_SHARDS_CACHED_MAX: usize = 1024;
/// Proposed keys of the audit log that a node stores, until one of them is accepted.
pub const LOG_KEYS_MAX: usize = 64;
/// Outside witnesses in a node's file.
pub const WITNESSES_MAX: usize = 8;
/// Witnesses whose last note the state has. While the nodes' files are changed, old and new ones have room.
pub const WITNESS_NOTES_MAX: usize = 2 * WITNESSES_MAX;
/// The answer of a witness: a few cosignatures, which may be of post-quantum keys.
pub const WITNESS_ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Exports that one node streams at once; each holds a RocksDB snapshot.
pub const EXPORTS_MAX: usize = 16;
/// Pieces of an export or a backup that wait for its client.
pub const STREAM_QUEUE_MAX: usize = 2;
/// An export or a backup holds a snapshot, so it is aborted if its client has read nothing for this long.
pub const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The bytes that the client reads extend that time, at this rate. They are counted before compression.
pub const STREAM_BYTES_PER_SECOND_MIN: u32 = 16 * 1024;
/// Backups that one node streams at once; each holds the files of a checkpoint.
pub const BACKUPS_MAX: usize = 2;
/// Bytes of a backup that are read and written at a time.
pub const BACKUP_PIECE_BYTES: usize = 256 * 1024;
/// `backup.json` in a backup, which lists its files.
pub const BACKUP_CONTENTS_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// A longer body with audit entries waits for its turn, and is parsed on a thread that gives way to other requests.
pub const BODY_BYTES_SHORT: usize = 32 * 1024;
/// Longer bodies with audit entries that one node parses at once; further ones wait.
pub const LONG_BODIES_MAX: usize = 2;
/// Pages of `/query` that one node reads at once; further ones wait.
pub const QUERIES_MAX: usize = 16;
/// Hashes of the whole state that one node makes at once; further ones wait.
pub const HASHES_MAX: usize = 2;
/// Requests for `/metrics` that one node answers at once; further ones wait.
pub const METRICS_MAX: usize = 4;
/// Requests that wait, for each kind of work above. Further ones are refused.
pub const TURNS_WAITING_MAX: usize = 1024;

// --- what operators inspect -------------------------------------------------------------------

/// The default `limit` of a list of objects, or of one object's contents.
pub const OBJECTS_LIMIT_DEFAULT: usize = 100;

/// The greatest `limit` of these.
pub const OBJECTS_LIMIT_MAX: usize = 1000;

/// A page of objects ends, with a cursor, once about this many rows were read: some 20 ms of work.
pub const OBJECT_ROWS_MAX: usize = 20_000;

/// Rows of objects that are read at once.
pub const READ_OBJECTS: usize = 1024;

/// Ways to split an object's name into type and identifier that are tried, one per colon. An IPv6 address after a type
/// has nine.
pub const OBJECT_IDENTIFIERS_MAX: usize = 16;

/// The counts of a limiter with more cells than this are not summed up.
pub const OBJECT_CELLS_MAX: u64 = 10_000;

/// Objects of a binding that are counted where bindings are listed.
pub const OBJECTS_COUNTED_MAX: usize = 10_000;

/// Characters of a cursor of such a list: enough for the longest identifier.
pub const OBJECT_CURSOR_CHARS_MAX: usize = 2 * (NAME_BYTES_MAX + 32);

/// A page of an audit shard's entries ends, with a cursor, once they have this many bytes.
pub const OBJECT_BYTES_SHOWN_MAX: usize = 1024 * 1024;

/// Such pages that one node reads at once; further ones wait.
pub const INSPECTIONS_MAX: usize = 4;

/// Limiters whose refusals a node counts, for `objects top`.
pub const TOP_LIMITERS: usize = 2048;

/// The greatest `limit` of a list of these limiters.
pub const TOP_LIMIT_MAX: usize = 100;

/// The default `limit` of a list of these limiters.
pub const TOP_LIMIT_DEFAULT: usize = 20;

/// Objects near their quotas that a node keeps in memory.
pub const QUOTA_WARNINGS_MAX: usize = 1024;

/// How long an object near its quota is reported after it was last written.
pub const QUOTA_WARNING_MS: u64 = 60 * 60 * 1000;

/// Clients that may follow the requests of one node at once (`/admin/tail`).
pub const TAILS_MAX: usize = 16;

/// Requests that are kept for the clients of `/admin/tail`. A client that is further behind loses the oldest.
pub const TAIL_QUEUE_MAX: usize = 4096;

/// About how many bytes are sent to such a client at once.
pub const TAIL_PIECE_BYTES: usize = 16 * 1024;

/// How often such a client gets a heartbeat while there are no requests.
pub const TAIL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A line of `/admin/tail`: long enough for the longest names with every byte escaped.
pub const TAIL_LINE_BYTES_MAX: usize = 32 * 1024;

/// How soon `tallykeep tail` reconnects to a node.
pub const TAIL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The period over which refusals are counted. The refusals of the previous period are added.
pub const TOP_PERIOD_MS: u64 = 5 * 60 * 1000;

// --- clients' connections ---------------------------------------------------------------------

/// Connections that wait to be accepted. The system may have a lower bound (`net.core.somaxconn`).
pub const LISTEN_BACKLOG: u32 = 4096;
/// Open connections of clients.
pub const CLIENT_CONNECTIONS_MAX: usize = 4096;
/// File descriptors that clients' connections leave for the database's files and for peers.
pub const DESCRIPTORS_RESERVED: usize = 1024;
/// A connection whose TLS handshake takes longer than this is closed.
pub const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed if no complete request head arrives within this time after the handshake.
pub const CLIENT_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if no further request head arrives within this time. This is longer than most clients keep an
/// idle connection, so that the client closes it.
pub const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// A connection whose client reads nothing of an answer for this long is closed.
pub const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of a request's head: its target and headers, as HTTP/1.1 writes them, or as HTTP/2 counts them (RFC 9113,
/// section 6.5.2). hyper also limits HTTP/1.1 to 100 headers. Its buffers have this size too, so this is the memory of
/// a connection.
pub const CLIENT_HEAD_BYTES_MAX: u32 = 32 * 1024;
/// After the node has closed its half of a connection, the client has this long to close the other half. What it still
/// sends is read and discarded.
pub const CLIENT_LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of an unneeded body that are read within the same time, so that the client sees why its request was refused.
/// More than a batch of entries usually has.
pub const CLIENT_UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Concurrent requests on one HTTP/2 connection.
pub const CLIENT_STREAMS_MAX: u32 = 256;
/// HTTP/2 flow control: unread bytes of one request's body.
pub const CLIENT_WINDOW_BYTES: u32 = 64 * 1024;
/// Memory of all requests in flight: long bodies, long answers until they are sent, and requests over HTTP/2. One
/// client may use half of what the others leave.
pub const CLIENTS_BYTES_MAX: usize = 96 * 1024 * 1024;
/// Memory that is counted for a request over HTTP/2, in addition to its head, its body and its answer.
pub const REQUEST_BYTES: usize = 8 * 1024;
/// A body that arrives in one piece of up to this length is not counted.
pub const BODY_BYTES_FREE: usize = 4 * 1024;
/// An answer up to this length is not counted: it fits into the buffers of its connection.
pub const ANSWER_BYTES_FREE: usize = 16 * 1024;
/// On a stop, all connections are still served for this long after the listener was closed, even those without a
/// request yet.
pub const DRAIN_BUSY: Duration = Duration::from_millis(300);
/// On a stop, requests in flight may take this long after that. Then their connections are closed.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

// --- refused logins ---------------------------------------------------------------------------

/// How long refused logins are collected before they are written to the admin audit log.
pub const REFUSED_LOGINS_LINGER: Duration = Duration::from_secs(1);
/// The least time between two such writes. Meanwhile refused logins are counted, for one entry per source.
pub const REFUSED_LOGINS_INTERVAL: Duration = Duration::from_secs(60);
/// Sources with their own entries; all others share one. With the interval, that is at most 17 entries per minute and
/// node, or about 10 MB a day.
pub const REFUSED_LOGINS_SOURCES_MAX: usize = 16;

// --- proposals --------------------------------------------------------------------------------

/// How long a request may take, queueing and retries included.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pipeline answers this much earlier, so that the client gets a definite error instead of a timeout.
pub const ANSWER_MARGIN: Duration = Duration::from_millis(250);
/// Commands that wait on a node to be sent to the leader.
pub const PROPOSAL_QUEUE_MAX: usize = 16 * 1024;
/// Bytes of commands that wait on a node to be sent to the leader.
pub const PROPOSAL_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Reads, including refused checks, that wait on a node for a round trip to the leader.
pub const READS_WAITING_MAX: usize = 16 * 1024;
/// Entries in the cache of refused checks, 8 bytes each.
pub const REFUSALS_REMEMBERED: usize = 256 * 1024;
/// Operations in one group.
pub const GROUP_COMMANDS_MAX: usize = 1024;
/// Bytes of commands in one group; a single command may exceed it.
pub const GROUP_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Bytes of a forwarded group: more than any node sends.
pub const FORWARD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes of a command: so many that the largest group can be forwarded, with what its size leaves out of each command.
pub const COMMAND_BYTES_MAX: usize =
    FORWARD_BYTES_MAX - GROUP_BYTES_MAX - GROUP_COMMANDS_MAX * 2 * OBJECT_NAME_BYTES_MAX;
/// Groups of a node, and batches of the leader, that are in flight if the nodes are far apart.
pub const IN_FLIGHT_MAX: u8 = 24;
/// Groups that wait on the leader to be proposed.
pub const LEADER_QUEUE_MAX: usize = 1024;
/// Groups in one log entry.
pub const BATCH_GROUPS_MAX: usize = 64;
/// A log entry with this many bytes of commands gets no further group.
pub const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How long the leader waits for further groups of the nodes that had groups in the previous log entry.
pub const GATHER_TIMEOUT: Duration = Duration::from_millis(1);

// --- configuration ----------------------------------------------------------------------------

/// The minimum of `retention`.
pub const RETENTION_MS_MIN: u64 = 1_000;
/// The maximum of `retention`: ten years of 365.25 days.
pub const RETENTION_MS_MAX: u64 = 3_652 * 24 * 60 * 60 * 1000 + 12 * 60 * 60 * 1000;
/// The minimum of `idempotency.retention`.
pub const KEY_RETENTION_MS_MIN: u64 = 1_000;
/// The maximum of `idempotency.retention`: 30 days, because stored keys take disk space.
pub const KEY_RETENTION_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
/// The default `quotas.object_bytes_max` of limiters, from the original's "Storage Limits". A day of the audit log is
/// one object, and has no such limit: it may grow until the disk is nearly full.
pub const OBJECT_BYTES_MAX_DEFAULT: u64 = 128 * 1024 * 1024;
/// The minimum of `quotas.object_bytes_max`.
pub const OBJECT_BYTES_MAX_MIN: u64 = 64 * 1024;
/// The minimum of `snapshot_log_bytes`, so that a node does not make snapshots all the time.
pub const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 * 1024;
/// While a follower catches up, the log may grow to this size, or to `snapshot_log_bytes` if that is more.
pub const LOG_KEPT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// The minimum of each memory in `[storage]`.
pub const STORAGE_BYTES_MIN: usize = 1024 * 1024;

// --- the machine ------------------------------------------------------------------------------

/// A session is removed if it was not used for this long, by the cluster's clock.
pub const SESSION_TTL_MS: u64 = 60 * 60 * 1000;
/// Groups of one session whose outcomes are remembered for a retry.
pub const SESSION_ANSWERS_MAX: usize = 64;
/// If a tick leaves work, the next one does twice as much. This is the maximum of doublings: about 30 ms of work.
pub const TICK_DOUBLINGS_MAX: u32 = 4;
/// Limiter windows that a tick ends, without doublings: about 2 ms of work, during which checks wait.
pub const TICK_WINDOWS_MAX: usize = 256;
/// Audit entries that a tick removes one by one, without doublings.
pub const TICK_ENTRIES_MAX: usize = 256;
/// Audit entries that a tick reads at a time, until it finds one that is not due.
pub const TICK_READ_ENTRIES: usize = 16;
/// Archived audit entries that one command removes one by one: as many as the longest tick.
pub const EXPIRE_ENTRIES_MAX: u64 = (TICK_ENTRIES_MAX as u64) << TICK_DOUBLINGS_MAX;
/// Audit shards that one tick checks.
pub const TICK_SHARDS_MAX: usize = 32;
/// Limits under which one identifier can have counts at a time.
pub const COUNTS_MAX: usize = 32;
/// Exceptions that can lie over each other for one identifier.
pub const EXCEPTION_LAYERS_MAX: usize = 8;
/// Idempotency keys that a tick removes, without doublings.
pub const TICK_KEYS_MAX: usize = 256;
/// The default retention of idempotency keys: one day.
pub const KEY_RETENTION_MS_DEFAULT: u64 = 24 * 60 * 60 * 1000;
/// The default number of stored answers for idempotency keys: about 150 bytes of disk each.
pub const KEY_ANSWERS_MAX_DEFAULT: u64 = 20_000_000;
/// Policies of all bindings together. All nodes must agree on it, so a change needs a new command version.
pub const POLICIES_MAX: u64 = 1000;
/// Exceptions of all policies together. All nodes must agree on it, so a change needs a new command version.
pub const EXCEPTIONS_MAX: u64 = 10_000;
/// Legal holds in force at once. All nodes must agree on it, so a change needs a new command version.
pub const LEGAL_HOLDS_MAX: usize = 100;
/// How often a due shard is looked at while a legal hold keeps it, in ms. All
/// nodes must agree on it, so a change needs a new command version.
pub const KEPT_INTERVAL_MS: u64 = 60 * 60 * 1000;
/// Heads of audit logs that one command records in the ledger. All nodes must agree on it.
pub const HEADS_MAX: usize = 64;
/// The default `ledger.interval`.
pub const LEDGER_INTERVAL_MS_DEFAULT: u64 = 60 * 1000;
/// The minimum of `ledger.interval`.
pub const LEDGER_INTERVAL_MS_MIN: u64 = 1000;
/// The maximum of `ledger.interval`. `verify` relies on it, and it is shorter than [`DAY_OVER_MS`].
pub const LEDGER_INTERVAL_MS_MAX: u64 = 5 * 60 * 1000;
/// The time from the end of a day of the audit log until it is archived, in ms.
pub const DAY_OVER_MS: u64 = 10 * 60 * 1000;
/// Reservations that are not settled: about 300 bytes of disk each. All nodes must agree on it, so a change needs a new
/// command version.
pub const RESERVATIONS_MAX: u64 = 1_000_000;
/// The same with the settled ones, which are kept for retries: about 60 bytes each. So for long, a cluster can settle
/// 27,000 reservations a second with the default `ttlMs`, and 16,000 if it is five minutes.
pub const RESERVATIONS_STORED_MAX: u64 = 10_000_000;
/// How long a reservation is kept after it was settled or has expired. A client can repeat its commit for so long. All
/// nodes must agree on it, so a change needs a new command version.
pub const RESERVATION_KEPT_MS: u64 = 5 * 60 * 1000;
/// How late a tick may find that a reservation has expired, for the reservation to be removed without an alarm row. All
/// nodes must agree on it, so a change needs a new command version.
pub const RESERVATION_LATE_MS: u64 = 10 * 1000;
/// The default `ttlMs` of a reservation.
pub const RESERVATION_TTL_MS_DEFAULT: u64 = 60_000;
/// The maximum `ttlMs` of a reservation: a day.
pub const RESERVATION_TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Reservations that a tick expires or removes, without doublings.
pub const TICK_RESERVATIONS_MAX: usize = 256;
/// API tokens. All nodes must agree on it, so a change needs a new command version.
pub const TOKENS_MAX: u64 = 1000;
/// The default retention of audit entries: 30 days.
pub const RETENTION_MS_DEFAULT: u64 = 30 * 24 * 60 * 60 * 1000;

// --- the cluster's clock ----------------------------------------------------------------------

/// Clocks agree if they differ by at most this much.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;
/// The greatest difference between the cluster's clock and the wall clocks that is removed without an operator, and the
/// longest gap that needs no confirmation. All nodes must agree on it, so a change needs a new command version.
pub const CLOCK_ERROR_MS_MAX: u64 = 15 * 60 * 1000;
/// A wall clock that shows an earlier date than this, 2023-01-01, was never set. All nodes must agree on it.
pub const CLOCK_SET_SINCE_MS: u64 = 1_672_531_200_000;

// --- between nodes ----------------------------------------------------------------------------

/// One frame between peers: a log entry, or many, or a piece of a snapshot.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The first frame of each side of a connection, while the other side is still unknown. Long enough for a refusal with
/// the names of two clusters, with every byte escaped.
pub const GREETING_BYTES_MAX: usize = 16 * 1024;
/// Entries' bytes that one append carries to a follower, if more than one entry.
pub const APPEND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Appends in flight to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// A new commit index is sent to a follower with the next entries, or after this long without any.
pub const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(5);
/// Requests that wait on one link to a peer.
pub const LINK_QUEUE_MAX: usize = 1024;
/// Open connections of peers.
pub const PEER_CONNECTIONS_MAX: usize = 256;
/// Host names whose addresses a node remembers. Each may have a thread that waits for a name server.
pub const HOST_NAMES_MAX: usize = 64;
/// Requests of one such connection that are handled concurrently.
pub const PEER_REQUESTS_MAX: usize = 256;
/// The least time between two log lines about refused connections between nodes.
pub const PEER_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes of a snapshot's file in one request.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
/// Nodes of a cluster. Each further one makes the majority larger, and so writes slower.
pub const NODES_MAX: usize = 7;

// --- log lines and spans of requests ----------------------------------------------------------

/// Log lines in one [`REQUEST_LINES_INTERVAL`], for each kind: requests that failed, slow requests, refused
/// administration.
pub const REQUEST_LINES_MAX: u32 = 100;
/// The interval to which [`REQUEST_LINES_MAX`] applies. The first line of the next one says how many were left out.
pub const REQUEST_LINES_INTERVAL: Duration = Duration::from_secs(60);
/// The default `telemetry.slow_request`.
pub const SLOW_REQUEST_MS_DEFAULT: u64 = 1_000;
/// The minimum of `telemetry.slow_request`.
pub const SLOW_REQUEST_MS_MIN: u64 = 1;
/// The maximum of `telemetry.slow_request`.
pub const SLOW_REQUEST_MS_MAX: u64 = 10 * 60 * 1000;
/// Child spans of one request.
pub const SPAN_CHILDREN_MAX: usize = 16;
/// Requests whose spans wait to be exported.
pub const SPANS_QUEUE_MAX: usize = 2048;
/// Requests whose spans are exported in one batch.
pub const SPANS_BATCH_MAX: usize = 512;
/// How long a batch of spans that is not full waits for more.
pub const SPANS_LINGER: Duration = Duration::from_secs(1);
/// How long the collector may take to answer.
pub const SPANS_EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the export of a batch is retried.
pub const SPANS_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The backoff before the first retry. It doubles with each further retry.
pub const SPANS_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The maximum backoff.
pub const SPANS_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The longest `Retry-After` of the collector that is honoured.
pub const SPANS_RETRY_AFTER_MAX: Duration = Duration::from_secs(5 * 60);
/// The least time between two log lines that spans cannot be sent to the collector.
pub const SPANS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Characters of the reason in such a line.
pub const SPANS_REASON_CHARS_MAX: usize = 200;
/// Bytes of the collector's answer.
pub const SPANS_REPLY_BYTES_MAX: usize = 64 * 1024;
/// How long a stopping node waits until its last spans are exported.
pub const SPANS_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

// --- certificates -----------------------------------------------------------------------------

/// Bytes of a PEM file.
pub const PEM_BYTES_MAX: u64 = 1024 * 1024;
/// How often a node checks whether its certificate files have changed.
pub const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node warns that a certificate expires soon: every day.
pub const CERTIFICATE_WARN_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// The default lifetime of a new node certificate, in days.
pub const CERTIFICATE_DAYS_DEFAULT: u32 = 365;
/// The lifetime of a new CA, in days.
pub const CA_DAYS: u32 = 3652;

// --- in memory --------------------------------------------------------------------------------

/// The memory of a node with default settings, whatever its clients do. An assertion at the end of this file adds up
/// the bounds, and `tests/cluster/greedy.rs` measures a node.
pub const MEMORY_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The default `storage.block_cache_bytes`.
pub const BLOCK_CACHE_BYTES_DEFAULT: usize = 256 * 1024 * 1024;
/// The default `storage.write_buffer_bytes`.
pub const WRITE_BUFFER_BYTES_DEFAULT: usize = 128 * 1024 * 1024;
/// The default `storage.limiter_cache_bytes`.
pub const LIMITER_CACHE_BYTES_DEFAULT: usize = 64 * 1024 * 1024;
/// The part of [`MEMORY_BYTES_MAX`] for the program itself, the log's memtable and cache, and requests between nodes.
pub const MEMORY_BYTES_REST: usize = 128 * 1024 * 1024;

// --- on disk ----------------------------------------------------------------------------------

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
/// The newest entries of the log in memory: enough for followers that keep up, and for apply.
pub const LOG_RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Blocks of the log's files in memory.
pub const LOG_CACHE_BYTES: usize = 8 * 1024 * 1024;
/// Jobs that wait for a background thread, usually to free disk space.
pub const BACKGROUND_JOBS_MAX: usize = 64;
/// Files of a snapshot.
pub const SNAPSHOT_FILES_MAX: usize = 64 * 1024;
/// Copies of untrusted data that a node keeps in its folder. A disk that damages more needs a person.
pub const SET_ASIDE_COPIES_MAX: usize = 3;

// --- the command line's client ----------------------------------------------------------------

/// How long the client waits for a connection.
pub const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the client waits for an answer: longer than a node takes to give up.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How soon the client retries after all endpoints have failed, and how often it polls for a condition.
pub const CLIENT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The greatest `--timeout` of a command.
pub const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The default `--timeout` of a command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// After a command has timed out, its request can be retried with the same idempotency key for this long.
pub const COMMAND_KEY_MARGIN: Duration = Duration::from_secs(600);
/// Entries that `tallykeep query` requests at once.
pub const COMMAND_PAGE_ENTRIES: u64 = 1000;
/// Width of a table's cell in the terminal. Longer ones are cut.
pub const COMMAND_CELL_COLUMNS: usize = 60;
/// A line that `tallykeep log --batch` reads. If it is too long for a request, its largest members are cut.
pub const LOG_LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long `tallykeep log --batch` waits for further lines for the same request.
pub const LOG_BATCH_LINGER: Duration = Duration::from_millis(200);
/// How long `tallykeep replay` retries one request.
pub const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent requests of `tallykeep replay`.
pub const REPLAY_CONCURRENCY_MAX: usize = 4096;
/// How long `tallykeep import` retries one request.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// An entry that `tallykeep import` sends, as JSON.
pub const IMPORT_ROW_BYTES_MAX: usize = BODY_BYTES_MAX - 1024;
/// Bytes of entries in one request of `tallykeep import`. A single entry may exceed it.
pub const IMPORT_BATCH_BYTES: usize = 512 * 1024;
/// The longest cursor of a dry run, in characters. It has an entry's id and a hash, in hexadecimal digits.
pub const IMPORT_CURSOR_CHARS_MAX: usize = 2 * (ENTRY_ID_BYTES_MAX + 80);
/// Bytes of entries that `tallykeep import` sorts in memory. More are sorted in temporary files of this size.
pub const IMPORT_SORT_BYTES: usize = 64 * 1024 * 1024;
/// Sorted files that `tallykeep import` merges at once.
pub const IMPORT_RUNS_MAX: usize = 64;
/// Connections of `tallykeep bench`: no more than one node accepts.
pub const BENCH_CONNECTIONS_MAX: usize = CLIENT_CONNECTIONS_MAX;
/// Requests per second in the open loop of `tallykeep bench`.
pub const BENCH_RATE_MAX: u64 = 1_000_000;
/// Requests of one run of `tallykeep bench`.
pub const BENCH_REQUESTS_MAX: u64 = 1_000_000_000_000;
/// How long a run of `tallykeep bench`, or its warm-up, may last.
pub const BENCH_DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How often the open loop checks for due requests.
pub const BENCH_TICK: Duration = Duration::from_micros(200);
/// After its end, the open loop may still send requests that were due before, for this long.
pub const BENCH_GRACE: Duration = Duration::from_millis(100);
/// How long a connection of `tallykeep bench` tries to reconnect to its node.
pub const BENCH_RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Identifiers that `tallykeep bench` uses.
pub const BENCH_KEYS_MAX: u64 = 1_000_000_000;
/// Identifiers whose answers `tallykeep bench` verifies: about 60 bytes each.
pub const BENCH_KEYS_TRACKED_MAX: u64 = 16 * 1024 * 1024;
/// Ids of entries in each of the two generations that `tallykeep bench` keeps.
pub const BENCH_IDS_MAX: usize = 2 * 1024 * 1024;
/// Types of the entries of `tallykeep bench`.
pub const BENCH_TYPES_MAX: i64 = 10_000;
/// Days of the entries of `tallykeep bench`.
pub const BENCH_DAYS_MAX: i64 = 400;
/// Bytes of an answer that `tallykeep bench` reads. A page of `/query` may exceed its own limit by one entry.
pub const BENCH_ANSWER_BYTES_MAX: usize = QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX;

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
    "an entry must have room for what is not cut in it: details, and four names, every byte of them escaped"
);
const _: () = assert!(
    ENTRY_BYTES_MAX + ALTERED_BYTES_MAX + 1024 < IMPORT_ROW_BYTES_MAX,
    "every entry that was exported can be imported"
);
const _: () = assert!(CUT_BYTES + 128 < NAME_BYTES_MAX, "a name that was cut is short enough");
const _: () = assert!(
    BATCH_BYTES_MAX + FORWARD_BYTES_MAX < FRAME_BYTES_MAX,
    "the largest log entry must fit into a frame"
);
const _: () = assert!(
    // They may need more than twice the bytes of their body because of escapes, and a list of changes for each entry.
    9 * BODY_BYTES_MAX / 4 + BATCH_ITEMS_MAX * ALTERED_BYTES_MAX < COMMAND_BYTES_MAX,
    "a batch of entries must fit into a command, unless a mapping makes them longer"
);
const _: () = assert!(
    APPEND_BYTES_MAX + BATCH_BYTES_MAX + FORWARD_BYTES_MAX < FRAME_BYTES_MAX,
    "an append with one entry more than its budget must fit into a frame"
);
const _: () = assert!(
    2 * IN_FLIGHT_MAX as usize <= SESSION_ANSWERS_MAX,
    "a session keeps the outcomes of the groups in flight, and of those that are not confirmed yet"
);
const _: () = assert!(
    BATCH_ITEMS_MAX <= GROUP_COMMANDS_MAX,
    "a batch is one command, whose changes a group must have room for"
);
const _: () = assert!(
    IMPORT_BATCH_BYTES <= IMPORT_ROW_BYTES_MAX
        && IMPORT_ROW_BYTES_MAX + IMPORT_CURSOR_CHARS_MAX + 64 < BODY_BYTES_MAX,
    "entries that are imported must fit into a body"
);
const _: () = assert!(COMMAND_PAGE_ENTRIES <= QUERY_LIMIT_MAX as u64);
const _: () = assert!(SPANS_BACKOFF_MAX.as_secs() < SPANS_RETRY_TIMEOUT.as_secs());
const _: () = assert!(BODY_BYTES_MAX < BODY_BYTES_DISCARDED_MAX);
const _: () = assert!(
    16 * NAME_BYTES_MAX < GREETING_BYTES_MAX && GREETING_BYTES_MAX < FRAME_BYTES_MAX,
    "a greeting must fit, and is the smaller frame"
);
const _: () = assert!(
    SNAPSHOT_FILES_MAX as u64 * 512 <= BACKUP_CONTENTS_BYTES_MAX,
    "a backup must be able to say which files it has"
);
const _: () = assert!(
    CLIENT_FIRST_REQUEST_TIMEOUT.as_millis() < CLIENT_IDLE_TIMEOUT.as_millis(),
    "a connection's first request must be the more urgent one"
);
const _: () = assert!(
    (REQUEST_TIMEOUT.as_millis() as u64) * 10 < SESSION_TTL_MS,
    "a session must outlive every retry made under it"
);
const _: () = assert!(
    12 * OBJECT_NAME_BYTES_MAX < CLIENT_HEAD_BYTES_MAX as usize,
    "a head must have room for the longest name, every byte of it escaped, and for headers"
);
const _: () = assert!(
    BLOCK_CACHE_BYTES_DEFAULT
        + WRITE_BUFFER_BYTES_DEFAULT
        + LIMITER_CACHE_BYTES_DEFAULT
        + CLIENT_CONNECTIONS_MAX * (CLIENT_HEAD_BYTES_MAX as usize + ANSWER_BYTES_FREE)
        + CLIENTS_BYTES_MAX
        + (QUERIES_MAX + INSPECTIONS_MAX) * 2 * READ_BYTES_MAX
        + EXPORTS_MAX * (STREAM_QUEUE_MAX + 4) * READ_BYTES_MAX
        + BACKUPS_MAX * (STREAM_QUEUE_MAX + 2) * BACKUP_PIECE_BYTES
        + MEMORY_BYTES_REST
        <= MEMORY_BYTES_MAX,
    "all clients together must not take more than a node may have"
);
const _: () = assert!(
    CLIENTS_BYTES_MAX / 2 + CLIENT_CONNECTIONS_MAX / 2 * BODY_BYTES_FREE < PROPOSAL_QUEUE_BYTES_MAX
        && CLIENTS_BYTES_MAX / 2 / REQUEST_BYTES + CLIENT_CONNECTIONS_MAX / 2 < PROPOSAL_QUEUE_MAX,
    "one client must not fill the queue of all"
);
const _: () = assert!(
    QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX <= CLIENTS_BYTES_MAX / 4,
    "a client must have room for more than one page"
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
const _: () = assert!(WINDOW_MS_MAX < TIME_MS_MAX && REQUESTS_MAX < u64::MAX / 2);
const _: () = assert!(
    CLIENT_TIMEOUT.as_millis() > REQUEST_TIMEOUT.as_millis(),
    "a node must be able to say that it gave up before the client does"
);
const _: () = assert!(
    (BENCH_REQUESTS_MAX as u128) < (usize::MAX >> 3) as u128
        && BENCH_DURATION_MAX.as_secs() as u128 * 2 * (BENCH_RATE_MAX as u128)
            < (usize::MAX >> 3) as u128,
    "a schedule must not have more requests than a semaphore takes permits"
);
