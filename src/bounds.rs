//! The bounds of the settings and of the process, and the relations between the bounds of different crates.

use std::time::Duration;

use tallykeep_api_types::bounds::BACKUP_CHUNK_BYTES;
use tallykeep_http::bounds::{
    BACKUPS_MAX, BODY_BYTES_FREE, CLIENT_HEAD_BYTES_MAX, CLIENTS_BYTES_MAX, INSPECTIONS_MAX,
    REQUEST_BYTES, RESPONSE_BYTES_FREE, STREAM_QUEUE_MAX,
};
use tallykeep_machine::format::{SESSION_OUTCOMES_MAX, WITNESS_NOTES_MAX};
use tallykeep_primitives::bounds::{CLIENT_CONNECTIONS_MAX, FRAME_BYTES_MAX};
use tallykeep_propose::bounds::{
    BATCH_BYTES_MAX, FORWARD_BYTES_MAX, IN_FLIGHT_MAX, PROPOSAL_QUEUE_BYTES_MAX, PROPOSAL_QUEUE_MAX,
};
use tallykeep_query::bounds::{BYTES_PER_ROW, STEP_ROWS};
use tallykeep_raft::bounds::APPEND_BYTES_MAX;

/// Maximum number of connections waiting to be accepted. The system may impose a lower limit (`net.core.somaxconn`).
pub const LISTEN_BACKLOG: u32 = 4096;
/// Number of file descriptors that are reserved for database files and peers, and unavailable to client connections.
pub const DESCRIPTORS_RESERVED: usize = 1024;
/// The default storage quota of a limiter (`quotas.object_max_bytes`), from "Storage Limits" in the Durable Objects
/// guide. Shards of the audit log have no default quota, and may grow until the disk is nearly full.
pub const OBJECT_MAX_BYTES_DEFAULT: u64 = 128 * 1024 * 1024;
/// Maximum number of outside witnesses in a node's configuration.
pub const WITNESSES_MAX: usize = 8;
/// How long a stopping node waits until its last spans are exported.
pub const SPANS_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The default lifetime of a new node certificate, in days.
pub const CERTIFICATE_DAYS_DEFAULT: u32 = 365;
/// Minimum `tls.ca.lifetime`, in ms. A certificate is renewed after a third of its lifetime. With this minimum, the
/// node checks the certificate twice in that time.
pub const CERTIFICATE_LIFETIME_MS_MIN: u64 = 30 * 1000;
/// Worst-case memory use of a node with default settings. `config/memory.rs` adds up the parts, and
/// `tests/cluster/resilience/abusive_clients.rs` measures a real node.
pub const MEMORY_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The default `storage.block_cache_bytes`.
pub const BLOCK_CACHE_BYTES_DEFAULT: usize = 256 * 1024 * 1024;
/// The default `storage.write_buffer_bytes`.
pub const WRITE_BUFFER_BYTES_DEFAULT: usize = 128 * 1024 * 1024;
/// The default `storage.limiter_cache_bytes`.
pub const LIMITER_CACHE_BYTES_DEFAULT: usize = 64 * 1024 * 1024;
/// The default `snapshot_log_bytes`.
pub const SNAPSHOT_LOG_BYTES_DEFAULT: usize = 64 * 1024 * 1024;
/// The part of a node's memory budget that does not shrink under a memory limit. It covers admin requests that inspect
/// objects, backups, and 80 MiB for the program itself, the Raft log's caches, and requests between nodes.
pub const MEMORY_BYTES_FIXED: usize = INSPECTIONS_MAX * QUERY_BYTES
    + BACKUPS_MAX * (STREAM_QUEUE_MAX + 2) * BACKUP_CHUNK_BYTES
    + 80 * 1024 * 1024;
/// Memory used by one client connection.
pub const CONNECTION_BYTES: usize = CLIENT_HEAD_BYTES_MAX as usize + RESPONSE_BYTES_FREE;
/// About the most that a reader of entries returns at once: the work of one step, and one large entry.
const READ_BYTES_MAX: usize = 2 * STEP_ROWS * BYTES_PER_ROW;
/// Memory used by one running query, excluding its response.
pub const QUERY_BYTES: usize = 2 * READ_BYTES_MAX;
/// Memory used by one running export.
pub const EXPORT_BYTES: usize = (STREAM_QUEUE_MAX + 4) * READ_BYTES_MAX;

const _: () = assert!(
    APPEND_BYTES_MAX + BATCH_BYTES_MAX + FORWARD_BYTES_MAX < FRAME_BYTES_MAX,
    "an append with one entry more than its budget must fit into a frame"
);
const _: () = assert!(
    2 * IN_FLIGHT_MAX as usize <= SESSION_OUTCOMES_MAX,
    "a session keeps the outcomes of the groups in flight, and of those that are not confirmed yet"
);
const _: () = assert!(
    CLIENTS_BYTES_MAX / 2 + CLIENT_CONNECTIONS_MAX / 2 * BODY_BYTES_FREE < PROPOSAL_QUEUE_BYTES_MAX
        && CLIENTS_BYTES_MAX / 2 / REQUEST_BYTES + CLIENT_CONNECTIONS_MAX / 2 < PROPOSAL_QUEUE_MAX,
    "one client must not fill the queue of all"
);
const _: () = assert!(
    2 * WITNESSES_MAX <= WITNESS_NOTES_MAX,
    "while the nodes' files are changed, old and new witnesses must both fit"
);
