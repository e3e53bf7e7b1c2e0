//! Polls for a condition, so that tests do not depend on fixed sleeps.

use std::time::{Duration, Instant};

/// Polls `condition` until it returns true. After a minute, panics with `description`.
pub(crate) async fn wait_for(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < end, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
