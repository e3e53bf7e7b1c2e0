//! Limits and defaults of this crate. Shared ones are in [`tallykeep_primitives::bounds`].

use tallykeep_primitives::bounds::{RETENTION_MS_MAX, SNAPSHOT_FILES_MAX};

/// Maximum number of bindings, and of object name prefixes, to which one API token may be restricted.
pub const TOKEN_RESTRICTIONS_MAX: usize = 16;
/// Maximum length of an API token. The tokens that this build creates have at most 84 bytes.
pub const TOKEN_BYTES_MAX: usize = 128;
/// Maximum lifetime of an expiring API token: ten years.
pub const TOKEN_TTL_MS_MAX: u64 = RETENTION_MS_MAX;
/// The default lifetime of a join token: one hour.
pub const JOIN_TOKEN_TTL_MS_DEFAULT: u64 = 60 * 60 * 1000;
/// Maximum lifetime of a join token: a week.
pub const JOIN_TOKEN_TTL_MS_MAX: u64 = 7 * 24 * JOIN_TOKEN_TTL_MS_DEFAULT;
/// Minimum length of a joining machine's secret. On a retry, the secret proves that the same machine is using the join
/// token.
pub const JOIN_SECRET_BYTES_MIN: usize = 32;
/// Maximum rate limit of an API token, in requests per second.
pub const TOKEN_REQUESTS_PER_SECOND_MAX: u32 = 1_000_000;
/// Maximum number of policies in a cluster.
pub const POLICIES_MAX: u64 = 1000;
/// Size of the chunks in which a backup is read and written.
pub const BACKUP_CHUNK_BYTES: usize = 256 * 1024;
/// Maximum size of a backup's manifest, `backup.json`.
pub const BACKUP_MANIFEST_BYTES_MAX: u64 = 32 * 1024 * 1024;

const _: () = assert!(
    SNAPSHOT_FILES_MAX as u64 * 512 <= BACKUP_MANIFEST_BYTES_MAX,
    "a backup's list of files must fit into its size limit"
);
