//! Bounds of the command-line client. Bounds shared with other crates are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{
    ALTERED_BYTES_MAX, BODY_BYTES_MAX, ENTRY_BYTES_MAX, IMPORT_CURSOR_CHARS_MAX, QUERY_LIMIT_MAX,
    REQUEST_TIMEOUT,
};

/// Maximum length of a line from `/admin/tail`, in bytes. A line with names of the maximum length fits, even if every
/// byte is escaped.
pub const TAIL_LINE_BYTES_MAX: usize = 32 * 1024;
/// Delay before `tallykeep tail` reconnects to a node.
pub const TAIL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the client waits for a response. It is longer than a node's own request timeout.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the client retries after all endpoints have failed, and the interval at which it polls for a condition.
pub const CLIENT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum value of a command's `--timeout`.
pub const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The default `--timeout` of a command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `tallykeep status` waits for a node. The node itself waits up to a second for its peers.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `tallykeep status --wait-ready` waits for the peers of a ready node to reach it, before it reports that
/// they cannot.
pub const PEERS_NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idempotency key stays valid after its command has timed out, so that the user can retry the request.
pub const COMMAND_KEY_MARGIN: Duration = Duration::from_secs(600);
/// Number of entries that `tallykeep query` requests per page.
pub const COMMAND_PAGE_ENTRIES: u64 = 1000;
/// Maximum time that a request of `tallykeep query --follow` waits for entries. It is shorter than the delay after
/// which the client tries another node.
pub const FOLLOW_WAIT_MAX: Duration = Duration::from_secs(5);
/// Delay before `tallykeep query --follow` retries after no node has responded.
pub const FOLLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum width of a table cell, in terminal columns. Longer cells are truncated.
pub const COMMAND_CELL_COLUMNS: usize = 60;
/// Maximum length of a line that `tallykeep log --batch` reads, in bytes. If a line is too long for a request, its
/// largest fields are truncated.
pub const LOG_LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum length of a line whose fields a node maps, in bytes. Such a line is sent whole, so it must fit into the largest
/// body of `/log/batch`.
pub const LOG_EVENT_BYTES_MAX: usize = 8 * BODY_BYTES_MAX - 1024;
/// How long `tallykeep log --batch` waits for further lines for the same request.
pub const LOG_BATCH_LINGER: Duration = Duration::from_millis(200);
/// Maximum number of errors of individual lines or requests that a command prints. Further errors are only counted.
pub const PRINTED_ERRORS_MAX: u64 = 10;
/// How long `tallykeep import` retries one request.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often `tallykeep import` prints its progress if standard error is not a terminal.
pub const IMPORT_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum size of an entry that `tallykeep import` sends, in bytes of JSON.
pub const IMPORT_ROW_BYTES_MAX: usize = BODY_BYTES_MAX - 1024;
/// Maximum total size of the entries in one import request, in bytes. A single entry may exceed it.
pub const IMPORT_BATCH_BYTES: usize = 512 * 1024;
/// Size of the in-memory sort buffer of `tallykeep import`, in bytes. Larger inputs are sorted in temporary files of
/// this size.
pub const IMPORT_SORT_BYTES: usize = 64 * 1024 * 1024;
/// Maximum number of sorted files that `tallykeep import` merges at once.
pub const IMPORT_RUNS_MAX: usize = 64;
/// Number of receipts that `usage --receipts` requests at once. Concurrent reads share the leader's confirmation.
pub const RECEIPTS_IN_FLIGHT: usize = 8;

const _: () = assert!(
    ENTRY_BYTES_MAX + ALTERED_BYTES_MAX + 1024 < IMPORT_ROW_BYTES_MAX,
    "every entry that was exported can be imported"
);
const _: () = assert!(
    IMPORT_BATCH_BYTES <= IMPORT_ROW_BYTES_MAX
        && IMPORT_ROW_BYTES_MAX + IMPORT_CURSOR_CHARS_MAX + 64 < BODY_BYTES_MAX,
    "entries that are imported must fit into a body"
);
const _: () = assert!(COMMAND_PAGE_ENTRIES <= QUERY_LIMIT_MAX as u64);
const _: () = assert!(
    CLIENT_TIMEOUT.as_millis() > REQUEST_TIMEOUT.as_millis(),
    "a node must time out before its client does"
);
