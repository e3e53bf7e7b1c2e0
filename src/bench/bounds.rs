//! Bounds of the load generator. Bounds shared with other crates are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{BODY_BYTES_MAX, CLIENT_CONNECTIONS_MAX, QUERY_BYTES_MAX};

/// Maximum number of connections of `tallykeep bench`, which equals the number that one node accepts.
pub const BENCH_CONNECTIONS_MAX: usize = CLIENT_CONNECTIONS_MAX;
/// Maximum `--rate` of `tallykeep bench`, in requests per second.
pub const BENCH_RATE_MAX: u64 = 1_000_000;
/// Maximum number of requests in one run.
pub const BENCH_REQUESTS_MAX: u64 = 1_000_000_000_000;
/// Maximum duration of a run, and of its warm-up.
pub const BENCH_DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How often a benchmark with a fixed request rate checks whether requests are due.
pub const BENCH_TICK: Duration = Duration::from_micros(200);
/// Grace period after the end of a fixed-rate benchmark, in which overdue requests may still be sent.
pub const BENCH_GRACE: Duration = Duration::from_millis(100);
/// How long a connection of `tallykeep bench` tries to reconnect to its node.
pub const BENCH_RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of distinct identifiers in one run.
pub const BENCH_IDENTIFIERS_MAX: u64 = 1_000_000_000;
/// Maximum size of a response, in bytes. A page of `/query` may exceed its size limit by one entry.
pub const BENCH_RESPONSE_BYTES_MAX: usize = QUERY_BYTES_MAX + 2 * BODY_BYTES_MAX;

const _: () = assert!(
    (BENCH_REQUESTS_MAX as u128) < (usize::MAX >> 3) as u128
        && BENCH_DURATION_MAX.as_secs() as u128 * 2 * (BENCH_RATE_MAX as u128)
            < (usize::MAX >> 3) as u128,
    "a schedule's requests must fit into a semaphore's permits"
);
