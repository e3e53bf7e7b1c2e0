//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use tallykeep_primitives::bounds::{RETENTION_MS_MAX, SNAPSHOT_FILES_MAX};

/// Bindings, and prefixes of objects' names, to which one API token may be restricted.
pub const TOKEN_PLACES_MAX: usize = 16;
/// Length of an API token. Those that this build creates have at most 84 bytes.
pub const TOKEN_BYTES_MAX: usize = 128;
/// Maximum lifetime of an expiring API token: ten years.
pub const TOKEN_TTL_MS_MAX: u64 = RETENTION_MS_MAX;
/// The default lifetime of a join token: one hour.
pub const JOIN_TOKEN_TTL_MS_DEFAULT: u64 = 60 * 60 * 1000;
/// Maximum lifetime of a join token: a week.
pub const JOIN_TOKEN_TTL_MS_MAX: u64 = 7 * 24 * JOIN_TOKEN_TTL_MS_DEFAULT;
/// Minimum length of the secret by which a machine shows that it is the one that has used a join token.
pub const JOIN_SECRET_BYTES_MIN: usize = 32;
/// The greatest rate limit of an API token, in requests per second.
pub const TOKEN_REQUESTS_PER_SECOND_MAX: u32 = 1_000_000;
/// Bytes of a backup that are read and written at a time.
pub const BACKUP_PIECE_BYTES: usize = 256 * 1024;
/// `backup.json` in a backup, which lists its files.
pub const BACKUP_CONTENTS_BYTES_MAX: u64 = 32 * 1024 * 1024;

const _: () = assert!(
    SNAPSHOT_FILES_MAX as u64 * 512 <= BACKUP_CONTENTS_BYTES_MAX,
    "a backup's list of files must fit into its size limit"
);
