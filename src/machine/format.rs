//! Constants that determine replicated state. **They are part of the format, not tuning knobs.**
//!
//! Nodes that differ in one of them compute different states from the same log, for example during a rolling upgrade.
//! So a change needs a new command version (`version.rs`), and the old value must still apply below that version.

use tallykeep_primitives::bounds::REQUEST_TIMEOUT;

/// Number of audit entries in a [block](crate::audit::store). It is also the width of a Merkle tile, and the most that
/// the one-byte codes of a summary allow.
pub const BLOCK_ENTRIES: u64 = 256;
/// Number of audit entries in a segment of the [block index](crate::audit::index).
pub const SEGMENT_ENTRIES: u64 = u64::BITS as u64 * BLOCK_ENTRIES;
/// Maximum size of an entry's body inside a block. The bodies of a block therefore have at most 1 MiB.
pub const INLINE_BYTES_MAX: usize = 4096;
/// The size of a [value filter](crate::audit::value_filter) for each distinct value. One in 300 searches for an absent
/// value then has to read the block.
pub const FILTER_BITS_PER_VALUE: usize = 12;
/// Number of bits that each value sets in a value filter: the optimum for [`FILTER_BITS_PER_VALUE`].
pub const FILTER_PROBES: usize = 8;
/// Minimum size of the bits of a value filter. Blocks with few distinct values have equal filters, so a value that passes
/// one of them by chance passes all.
pub const FILTER_BYTES_MIN: usize = 64;
/// Maximum size of the bits of a value filter: enough for 170 distinct values in each entry of a block. With more, the
/// filter rules out fewer searches.
pub const FILTER_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of entries that one command redacts. Checks wait while the command is applied.
pub const REDACT_ENTRIES_MAX: usize = 100;
/// A redaction command stops after it has read this many bytes of blocks and entries.
pub const REDACT_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of witnesses whose latest cosigned checkpoint is stored.
pub const WITNESS_NOTES_MAX: usize = 16;
/// A session is removed if it was not used for this long, by the cluster's clock.
pub const SESSION_TTL_MS: u64 = 60 * 60 * 1000;
/// Maximum number of groups per session whose outcomes are stored for a retry. Many groups of checks may overtake a
/// bulk group, and their outcomes stay until it is applied.
pub const SESSION_OUTCOMES_MAX: usize = 256;
/// Maximum number of expired rows of each kind that a tick removes on a cluster without load: limiter windows,
/// reservations, idempotency keys and individual audit entries. Each kind takes about 2 ms, during which checks wait. A
/// tick also removes at most this many terms of a deleted policy.
pub const TICK_ROWS_MAX: usize = 256;
/// Maximum number of [tasks](crate::limits::schedule) that a tick runs on a cluster without load. That many statements
/// take about 5 ms. Smaller ticks slow down a month's end, because each costs about 1 ms in addition.
pub const TICK_TASKS_MAX: usize = 64;
/// Maximum number of rows of each kind that a tick removes in addition, to keep up with the load.
pub const TICK_CATCH_UP_ROWS_MAX: u64 = 8192;
/// Maximum number of tasks that a tick runs in addition, to keep up with the load.
pub const TICK_CATCH_UP_TASKS_MAX: i64 = 4096;
/// Maximum number of individual archived entries that one command removes: as many as one group can append.
pub const EXPIRE_ENTRIES_MAX: u64 = 1024;
/// Maximum number of audit shards that one tick inspects.
pub const TICK_SHARDS_MAX: usize = 32;
/// Maximum number of feed extents that are removed together with a whole shard. A shard with more extents is first
/// trimmed entry by entry.
pub const REMOVE_EXTENTS_MAX: usize = 256;
/// Maximum number of expiries that a feed stores separately; see [`crate::audit::feed::Expiries`].
pub const FEED_EXPIRIES_MAX: usize = 64;
/// An import cannot begin another [run](crate::object::Run) in a shard that has this many. A search by time visits each run.
pub const RUNS_MAX: usize = 256;
/// Maximum number of counters that one identifier can have at a time.
pub const COUNTS_MAX: usize = 32;
/// Maximum number of an identifier's grants for one limit that have a balance. Every check of the identifier reads them.
/// Refilled grants, and expired grants that can still pay for a reservation, each have a separate bound of this size.
pub const GRANTS_MAX: usize = 100;
/// Maximum number of [draws](crate::limits::billing::Draw) that a period records for refunds. One request can draw from
/// this many valid grants.
pub const DRAWS_MAX: usize = 2 * GRANTS_MAX;
/// How long expired credits can pay for a reservation that was made before they expired, in ms.
pub const EXPIRED_CREDITS_KEPT_MS: u64 = 24 * 60 * 60 * 1000;
/// How far back the time of a charge or a refund may be, in ms: 35 days.
pub const LATE_USAGE_MS_MAX: u64 = 35 * 24 * 60 * 60 * 1000;
/// How far ahead the time of a charge may be, in ms, because the client's clock may be fast.
pub const EARLY_USAGE_MS_MAX: u64 = 5 * 60 * 1000;
/// Maximum number of restores that are remembered separately, to mark statements as incomplete.
pub const RESTORES_MAX: usize = 16;
/// The default retention of idempotency keys: one day.
pub const KEY_RETENTION_MS_DEFAULT: u64 = 24 * 60 * 60 * 1000;
/// The default maximum number of outcomes stored for idempotency keys: about 150 bytes of disk each.
pub const KEY_OUTCOMES_MAX_DEFAULT: u64 = 20_000_000;
/// Maximum lifetime of an idempotency key whose checks can be cancelled, in ms. A cancellation lowers a bill without the scope
/// `billing`, so it must not reach far back.
pub const CANCELLABLE_MS_MAX: u64 = 10 * 60 * 1000;
/// An idempotency key that expires within this many ms is *brief*.
pub const BRIEF_KEY_MS_MAX: u64 = 10 * 60 * 1000;
/// This many outcomes of one request with a brief key count as one towards the capacity for outcomes. They share a row, and the
/// rate at which a cluster can store them bounds their size.
pub const BRIEF_OUTCOMES_PER_UNIT: u64 = 10;
/// Maximum number of policies across all bindings.
pub const POLICIES_MAX: u64 = 1000;
/// Maximum number of plans of one policy.
pub const PLANS_MAX: usize = 100;
/// Maximum number of identifiers with terms before [`crate::SINCE_0_4`], because 0.3 keeps all terms in memory.
pub const TERMS_MAX: u64 = 1_000_000;
/// How long a token bucket and the row of ended terms are kept at most in case the rate has changed, in ms.
pub const RATE_KEPT_MS: u64 = 24 * 60 * 60 * 1000;
/// The retry delay if only open reservations are in the way, in ms. A reservation can end at any moment, so waiting for
/// its expiry would often take far too long. A freed slot stays unused for up to this long while callers wait for it.
pub const RESERVED_RETRY_MS: u64 = 100;
/// Maximum number of active legal holds.
pub const LEGAL_HOLDS_MAX: usize = 100;
/// The interval at which an expired shard is inspected again while a legal hold covers it, in ms.
pub const HOLD_RECHECK_MS: u64 = 60 * 60 * 1000;
/// Maximum number of audit log heads that one command records in the ledger.
pub const HEADS_MAX: usize = 64;
/// Maximum number of unsettled reservations: about 300 bytes of disk each.
pub const RESERVATIONS_MAX: u64 = 1_000_000;
/// Maximum number of expired reservations that are kept for a late commit. They count against no other bound.
pub const EXPIRED_RESERVATIONS_MAX: u64 = 1_000_000;
/// Maximum number of stored reservations, including settled ones, which are kept for retries (about 60 bytes each).
/// This allows a sustained 27,000 settlements per second with the default `ttlMs`, and 16,000 if it is five minutes.
pub const RESERVATIONS_STORED_MAX: u64 = 10_000_000;
/// The minimum time for which a settled or expired reservation is kept. A client can retry its commit during this time.
pub const RESERVATION_KEPT_MS: u64 = 5 * 60 * 1000;
/// Maximum time by which a tick may be late in expiring a reservation, in ms. If the tick is later, the reservation's
/// removal needs its own row in the alarm table.
pub const RESERVATION_LATE_MS: u64 = 10 * 1000;
/// Maximum number of API tokens.
pub const TOKENS_MAX: u64 = 1000;
/// How far a reported use of a token may be ahead of the leader's time, in ms. A node may see midnight slightly earlier.
pub const TOKEN_USE_AHEAD_MS_MAX: u64 = 60 * 1000;
/// The default retention of audit entries: 30 days.
pub const RETENTION_MS_DEFAULT: u64 = 30 * 24 * 60 * 60 * 1000;
/// The default retention of the record of denials: 7 days.
pub const DENIAL_RETENTION_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1000;
/// The default retention of the usage logs: 400 days, which includes the same month of the previous year.
pub const USAGE_RETENTION_MS_DEFAULT: u64 = 400 * 24 * 60 * 60 * 1000;
/// Maximum difference between the cluster's clock and the nodes' wall clocks that is corrected without an operator.
/// Also the longest time that the clock may skip without an operator's confirmation.
pub const CLOCK_ERROR_MS_MAX: u64 = 15 * 60 * 1000;
/// A wall clock that shows a time before this one (2023-01-01) is considered unset.
pub const CLOCK_SET_SINCE_MS: u64 = 1_672_531_200_000;

const _: () = assert!(
    (REQUEST_TIMEOUT.as_millis() as u64) * 10 < SESSION_TTL_MS,
    "a session must outlive every retry made under it"
);
