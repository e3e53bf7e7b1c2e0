//! Blocking I/O, kept off the runtime's worker threads.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`, which may block, on a thread for blocking work.
///
/// On a single-threaded runtime, `work` runs in place, because the simulation relies on the order of events.
///
/// # Errors
/// The error of `work`, or if it panics or the runtime stops.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
    }
}
