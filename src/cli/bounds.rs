//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{
    ALTERED_BYTES_MAX, BODY_BYTES_MAX, ENTRY_BYTES_MAX, IMPORT_CURSOR_CHARS_MAX, QUERY_LIMIT_MAX,
    REQUEST_TIMEOUT,
};

/// A line of `/admin/tail`: long enough for the longest names with every byte escaped.
pub const TAIL_LINE_BYTES_MAX: usize = 32 * 1024;
/// How soon `tallykeep tail` reconnects to a node.
pub const TAIL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the client waits for an answer: longer than a node takes to give up.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How soon the client retries after all endpoints have failed, and how often it polls for a condition.
pub const CLIENT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The greatest `--timeout` of a command.
pub const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The default `--timeout` of a command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `tallykeep status` waits for a node. The node itself waits up to a second for its peers.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// After a command has timed out, its request can be retried with the same idempotency key for this long.
pub const COMMAND_KEY_MARGIN: Duration = Duration::from_secs(600);
/// Entries that `tallykeep query` requests at once.
pub const COMMAND_PAGE_ENTRIES: u64 = 1000;
/// How long a request of `tallykeep query --follow` waits for entries: less than the client waits before it asks another node.
pub const FOLLOW_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long that command pauses after no node has answered.
pub const FOLLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Width of a table's cell in the terminal. Longer ones are cut.
pub const COMMAND_CELL_COLUMNS: usize = 60;
/// A line that `tallykeep log --batch` reads. If it is too long for a request, its largest members are cut.
pub const LOG_LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long `tallykeep log --batch` waits for further lines for the same request.
pub const LOG_BATCH_LINGER: Duration = Duration::from_millis(200);
/// How many errors of single lines or requests a command prints. Further ones are only counted.
pub const PRINTED_ERRORS_MAX: u64 = 10;
/// How long `tallykeep import` retries one request.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// An entry that `tallykeep import` sends, as JSON.
pub const IMPORT_ROW_BYTES_MAX: usize = BODY_BYTES_MAX - 1024;
/// Bytes of entries in one request of `tallykeep import`. A single entry may exceed it.
pub const IMPORT_BATCH_BYTES: usize = 512 * 1024;
/// Bytes of entries that `tallykeep import` sorts in memory. More are sorted in temporary files of this size.
pub const IMPORT_SORT_BYTES: usize = 64 * 1024 * 1024;
/// Sorted files that `tallykeep import` merges at once.
pub const IMPORT_RUNS_MAX: usize = 64;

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
