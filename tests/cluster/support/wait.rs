//! Polling for a condition, with a deadline.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Long enough for a busy machine with two cores. Only a condition that never becomes true reaches
/// it.
const DEADLINE: Duration = Duration::from_secs(60);
/// The time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `probe` returns a value. Its error describes what it has seen instead.
///
/// # Panics
/// After a minute, with `what` and the last error of `probe`.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(seen) if began.elapsed() > DEADLINE => {
                panic!("waited {DEADLINE:?} in vain until {what}; seen last: {seen}")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
