//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{BODY_BYTES_MAX, CLIENT_CONNECTIONS_MAX, QUERY_BYTES_MAX};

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
/// Bytes of an answer that `tallykeep bench` reads. A page of `/query` may exceed its own limit by one entry.
pub const BENCH_ANSWER_BYTES_MAX: usize = QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX;

const _: () = assert!(
    (BENCH_REQUESTS_MAX as u128) < (usize::MAX >> 3) as u128
        && BENCH_DURATION_MAX.as_secs() as u128 * 2 * (BENCH_RATE_MAX as u128)
            < (usize::MAX >> 3) as u128,
    "a schedule's requests must fit into a semaphore's permits"
);
