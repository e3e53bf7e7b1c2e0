//! Constants that decide replicated state. **They are part of the format, and no tuning knobs.**
//!
//! Nodes that differ in one of them make different states of the same log, for example during a rolling upgrade. So a
//! change needs a new command version (`version.rs`), and the old value must stay in force below that version.

use tallykeep_primitives::bounds::REQUEST_TIMEOUT;

/// Entries that one command redacts. Checks wait while it is applied.
pub const REDACT_ENTRIES_MAX: usize = 100;
/// A command that redacts reads no further entry after this many bytes.
pub const REDACT_BYTES_MAX: usize = 1024 * 1024;
/// Witnesses whose last note the state has.
pub const WITNESS_NOTES_MAX: usize = 16;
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
/// Extents of the feed that are removed with a whole audit shard. A shard with more first loses entries one by one.
pub const REMOVE_EXTENTS_MAX: usize = 256;
/// Expiries that a feed tells apart; see [`crate::audit::feed::Expiries`].
pub const FEED_EXPIRIES_MAX: usize = 64;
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
/// Policies of all bindings together.
pub const POLICIES_MAX: u64 = 1000;
/// Identifiers with exceptions, of all policies together: about 250 bytes of memory each.
pub const EXCEPTIONS_MAX: u64 = 1_000_000;
/// Identifiers whose exceptions one command looks at.
pub const SWEEP_ROWS_MAX: usize = 10_000;
/// Identifiers whose exceptions are looked at for each new one, while there is room.
pub const SWEEP_ROWS_EACH: usize = 16;
/// Legal holds in force at once.
pub const LEGAL_HOLDS_MAX: usize = 100;
/// How often a due shard is looked at while a legal hold keeps it, in ms.
pub const KEPT_INTERVAL_MS: u64 = 60 * 60 * 1000;
/// Heads of audit logs that one command records in the ledger.
pub const HEADS_MAX: usize = 64;
/// Reservations that are not settled: about 300 bytes of disk each.
pub const RESERVATIONS_MAX: u64 = 1_000_000;
/// The same with the settled ones, which are kept for retries: about 60 bytes each. So for long, a cluster can settle
/// 27,000 reservations a second with the default `ttlMs`, and 16,000 if it is five minutes.
pub const RESERVATIONS_STORED_MAX: u64 = 10_000_000;
/// How long a reservation is kept after it was settled or has expired. A client can repeat its commit for so long.
pub const RESERVATION_KEPT_MS: u64 = 5 * 60 * 1000;
/// How late a tick may find that a reservation has expired, for the reservation to be removed without an alarm row.
pub const RESERVATION_LATE_MS: u64 = 10 * 1000;
/// Reservations that a tick expires or removes, without doublings.
pub const TICK_RESERVATIONS_MAX: usize = 256;
/// API tokens.
pub const TOKENS_MAX: u64 = 1000;
/// The default retention of audit entries: 30 days.
pub const RETENTION_MS_DEFAULT: u64 = 30 * 24 * 60 * 60 * 1000;
/// The default retention of the usage logs: 400 days, so that the same month of the last year is there.
pub const USAGE_RETENTION_MS_DEFAULT: u64 = 400 * 24 * 60 * 60 * 1000;
/// Identifiers whose statements a tick writes, without doublings.
pub const TICK_METERS_MAX: usize = 64;
/// The greatest difference between the cluster's clock and the wall clocks that is removed without an operator, and the
/// longest gap that needs no confirmation.
pub const CLOCK_ERROR_MS_MAX: u64 = 15 * 60 * 1000;
/// A wall clock that shows an earlier date than this, 2023-01-01, was never set.
pub const CLOCK_SET_SINCE_MS: u64 = 1_672_531_200_000;

const _: () = assert!(
    (REQUEST_TIMEOUT.as_millis() as u64) * 10 < SESSION_TTL_MS,
    "a session must outlive every retry made under it"
);
