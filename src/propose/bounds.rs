//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{
    ALTERED_BYTES_MAX, BATCH_ITEMS_MAX, BODY_BYTES_MAX, FRAME_BYTES_MAX, NAME_BYTES_MAX,
    OBJECT_NAME_BYTES_MAX,
};

/// Maximum number of limiters that a node ranks by their denials.
pub const TOP_LIMITERS: usize = 4096;
/// The budget for sums of denials that a node can save up in quiet minutes, in bytes of disk: about 4,000 sums.
pub const DENIAL_BUDGET_BYTES_MAX: usize = 384 * 1024;
/// Maximum number of sums of denials that are listed for one identifier.
pub const DENIALS_LISTED_MAX: usize = 100;
/// Maximum number of quota warnings that a node keeps in memory.
pub const QUOTA_WARNINGS_MAX: usize = 1024;
/// How long an object near its quota is reported after it was last written.
pub const QUOTA_WARNING_MS: u64 = 60 * 60 * 1000;
/// How long a quota is reported as reached after it has rejected a write.
pub const QUOTA_REACHED_MS: u64 = 5 * 60 * 1000;
/// The period over which denials are counted. Reports also include the previous period.
pub const TOP_PERIOD_MS: u64 = 5 * 60 * 1000;
/// A proposal times out this long before its HTTP request's deadline, so that the client gets a specific error instead
/// of a generic timeout.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(250);
/// Maximum number of commands that wait on a node to be sent to the leader.
pub const PROPOSAL_QUEUE_MAX: usize = 16 * 1024;
/// Maximum total size of the commands that wait on a node to be sent to the leader.
pub const PROPOSAL_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How far commands that exceed their client's bound may fill the queue, in percent. The rest is kept for other clients.
pub const EXCESS_PERCENT_MAX: usize = 90;
/// Maximum number of operations in one group.
pub const GROUP_COMMANDS_MAX: usize = 1024;
/// Maximum total size of the commands in one group. A single command may exceed it.
pub const GROUP_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A single audit entry counts as bulk work above this size, and the leader admits smaller bulk groups without delay.
pub const BULK_BYTES_MIN: usize = 16 * 1024;
/// Maximum total size of the bulk commands in one group. A single command may exceed it.
pub const BULK_GROUP_BYTES_MAX: usize = 256 * 1024;
/// The leader admits one bulk group at a time, and one more for each such interval in the round trip to a majority. It
/// is about the time that a node needs to apply a full bulk group.
pub const BULK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum size of a forwarded group that the leader accepts. The limit is larger than any group that a node sends.
pub const FORWARD_BYTES_MAX: usize = 12 * 1024 * 1024;
/// Maximum size of one command. The limit is chosen so that a full group plus one such command can still be forwarded
/// to the leader. It leaves space for object names, which do not count towards a group's size.
pub const COMMAND_BYTES_MAX: usize =
    FORWARD_BYTES_MAX - GROUP_BYTES_MAX - GROUP_COMMANDS_MAX * 2 * OBJECT_NAME_BYTES_MAX;
/// Maximum number of groups in flight from one node, and of batches in flight on the leader. The limit is reached only
/// if round trips between the nodes are long.
pub const IN_FLIGHT_MAX: u8 = 24;
/// With nothing in flight for this long, callers have paused. Callers who continue at once return sooner.
pub const PAUSE_MIN: Duration = Duration::from_millis(1);
/// After a pause, groups or batches overlap until they add up to this size, which is that of about 200 checks. A bulk
/// group therefore always ends the overlap.
pub const OVERLAP_BYTES: usize = BULK_BYTES_MIN;
/// Maximum number of groups or batches that overlap after a pause.
pub const OVERLAP_ITEMS_MAX: usize = 8;
/// Maximum number of groups that wait on the leader to be proposed.
pub const LEADER_QUEUE_MAX: usize = 1024;
/// Maximum number of groups in one log entry.
pub const BATCH_GROUPS_MAX: usize = 64;
/// No further group is added to a batch once its commands reach this size.
pub const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How long the leader waits for the clients of the previous log entry to continue.
pub const GATHER_TIMEOUT: Duration = Duration::from_millis(1);

const _: () = assert!(
    BATCH_BYTES_MAX + FORWARD_BYTES_MAX < FRAME_BYTES_MAX,
    "the largest log entry must fit into a frame"
);
const _: () = assert!(
    // They may need more than twice the bytes of their body because of escapes, and a list of changes for each entry.
    // The values of the indexed fields are sent twice.
    9 * BODY_BYTES_MAX / 4 + BATCH_ITEMS_MAX * (ALTERED_BYTES_MAX + 6 * NAME_BYTES_MAX)
        < COMMAND_BYTES_MAX,
    "a batch of entries must fit into a command, unless a mapping makes them longer"
);
const _: () = assert!(
    BATCH_ITEMS_MAX <= GROUP_COMMANDS_MAX,
    "a batch is one command, whose changes a group must have space for"
);
