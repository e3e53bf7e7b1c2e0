//! Polling for a condition, with a deadline.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long [`wait_until`] polls before it panics. A minute is enough even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);
/// The time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `probe` returns `Ok`. An error from `probe` describes the state that it observed.
///
/// # Panics
/// After a minute, with `condition` and the last error of `probe`.
pub async fn wait_until<T>(
    condition: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(observed) if started.elapsed() > DEADLINE => {
                panic!(
                    "timed out after {DEADLINE:?} waiting until {condition}; last observed: {observed}"
                )
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
