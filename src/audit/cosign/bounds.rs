//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

/// Audit shards whose newest signed checkpoint a node remembers.
pub const SIGNED_SHARDS_CACHED_MAX: usize = 1024;
/// Proposed keys of the audit log that a node stores, until one of them is accepted.
pub const LOG_KEYS_MAX: usize = 64;
/// The answer of a witness: a few cosignatures, which may be of post-quantum keys.
pub const WITNESS_ANSWER_BYTES_MAX: usize = 64 * 1024;
