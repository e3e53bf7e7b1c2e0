//! The deadline of a request, shared by all its steps.
//!
//! A request may wait in a queue, then for a read, then for the log. With a timeout for each, their sum could exceed
//! the client's own timeout.

use std::cell::Cell;
use std::future::Future;

use tokio::time::Instant;

use tallykeep_primitives::bounds::REQUEST_TIMEOUT;

tokio::task_local! {
    /// The deadline of the request that this task is handling, or `None` until the deadline is first needed.
    static CURRENT: Cell<Option<Instant>>;
}

/// Runs `future`, the handler of one request, with its own deadline.
pub fn scope<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new(None), future)
}

/// Wraps `future` so that it keeps the current request's deadline when it runs in another task.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new(Some(current())), future)
}

/// Returns the current request's deadline: [`REQUEST_TIMEOUT`] after the first call of this function for that request.
/// Outside a request, returns the timeout counted from now.
pub fn current() -> Instant {
    let fresh = || Instant::now() + REQUEST_TIMEOUT;
    CURRENT
        .try_with(|current| {
            let deadline = current.get().unwrap_or_else(fresh);
            current.set(Some(deadline));
            deadline
        })
        .unwrap_or_else(|_| fresh())
}

/// Awaits `future`, which waits for the client, and extends the request's deadline by the time spent waiting.
pub async fn pause_during<F: Future>(future: F) -> F::Output {
    let Ok(Some(deadline)) = CURRENT.try_with(Cell::get) else { return future.await };
    let began = Instant::now();
    let output = future.await;
    CURRENT.with(|current| current.set(Some(deadline + began.elapsed())));
    output
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn all_steps_of_a_request_share_one_deadline() {
        let request = async {
            pause_during(sleep(SECOND)).await;
            let deadline = current();
            assert_eq!(deadline, Instant::now() + REQUEST_TIMEOUT);
            sleep(SECOND).await;
            assert_eq!(current(), deadline);
            pause_during(sleep(SECOND)).await;
            assert_eq!(current(), deadline + SECOND, "paused time extends the deadline");
        };
        scope(request).await;
        let outside = current();
        sleep(SECOND).await;
        assert_eq!(current(), outside + SECOND);
    }
}
