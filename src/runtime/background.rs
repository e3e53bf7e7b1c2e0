//! Threads for work that blocks, and for long work, which gives way to requests.
//!
//! On a single-threaded runtime, what a task waits for runs in place, because the simulation relies on the order of events.

use std::{io, thread};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::{block_in_place, spawn_blocking};

/// How much lower their priority is.
const NICE: i32 = 10;
/// How much lower it is for work that others wait for: a third of a request's share of a busy processor.
const NICE_AWAITED: i32 = 5;

/// Runs `work`, which may block, on a thread for blocking work.
///
/// # Errors
/// The error of `work`, or if it panics or the runtime stops.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if runs_in_place() {
        return work();
    }
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Runs `work` as [`spawn`] does, and returns its result.
///
/// # Errors
/// The error of `work`, or if it panics or the thread cannot be started.
pub async fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if runs_in_place() {
        return work();
    }
    let (done, result) = oneshot::channel();
    // Nobody waits for it if the node is being stopped.
    spawn(name, move || drop(done.send(work())));
    result.await.map_err(io::Error::other)?
}

/// Runs `work`, which may take seconds of processor time, on a thread of its own: a thread cannot raise its priority again. If
/// it cannot be started, `work` is dropped.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
        give_way(NICE);
        work();
    });
    if let Err(error) = started {
        tracing::error!(%error, name, "cannot start a thread");
    }
}

/// Runs `work`, which takes long, for a task of the runtime. The other tasks go on meanwhile.
///
/// # Panics
/// As [`wait_for`].
pub fn run_blocking<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    if runs_in_place() { work() } else { block_in_place(|| wait_for(name, work)) }
}

/// Runs `work` on a thread of its own, and waits for it.
///
/// # Panics
/// If `work` panics, or the thread cannot be started.
pub fn wait_for<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, || {
            give_way(NICE_AWAITED);
            work()
        });
        let done = thread.expect("a thread can be started").join();
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn runs_in_place() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Lowers the priority of the calling thread.
fn give_way(nice: i32) {
    // On Linux, this applies to the calling thread alone.
    if let Err(error) = rustix::process::nice(nice) {
        tracing::debug!(%error, "cannot lower the priority of background work");
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::nice;

    use super::*;

    #[test]
    fn awaited_work_has_a_lower_priority_than_its_caller() {
        let before = nice(0).unwrap();
        let mut during = before;
        let done = wait_for("test", || {
            during = nice(0).unwrap();
            7
        });
        assert_eq!((done, during, nice(0).unwrap()), (7, (before + NICE_AWAITED).min(19), before));
    }
}
