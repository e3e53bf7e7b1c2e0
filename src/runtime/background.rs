//! Runs blocking work, and long low-priority work, outside the async runtime's worker threads.
//!
//! On a single-threaded runtime, awaited work runs inline instead, because the simulation relies on a deterministic
//! order of events.

use std::sync::LazyLock;
use std::{io, thread};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::{block_in_place, spawn_blocking};

/// Amount by which the Unix nice value of a background thread is raised, to lower its priority.
const NICE: i32 = 10;
/// Amount by which the Unix nice value is raised for work that a caller is blocked on. On a busy CPU, such a thread
/// gets a third as much time as a request thread.
const NICE_AWAITED: i32 = 5;

/// Runs `work`, which may block, on a thread for blocking work.
///
/// # Errors
/// The error of `work`, or if it panics or the runtime stops.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if is_single_threaded() {
        return work();
    }
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Runs `work` on a new low-priority thread, and returns its result.
///
/// # Errors
/// The error of `work`, or if it panics or the thread cannot be started.
pub async fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if is_single_threaded() {
        return work();
    }
    let (done, result) = oneshot::channel();
    // The receiver is gone if the node is shutting down.
    spawn(name, move || drop(done.send(work())));
    result.await.map_err(io::Error::other)?
}

/// Runs `work`, which may take seconds of CPU time, on a new low-priority thread. Threads are not reused, because a
/// thread cannot raise its priority again. If the thread cannot be started, `work` is dropped.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
        lower_priority(NICE);
        work();
    });
    if let Err(error) = started {
        tracing::error!(%error, name, "cannot start a thread");
    }
}

/// Runs long `work` on a low-priority thread, and blocks the calling task until it finishes. The runtime's other tasks
/// keep running.
///
/// # Panics
/// If `work` panics, or the thread cannot be started.
pub fn run_blocking<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    if is_single_threaded() { work() } else { block_in_place(|| run_and_join(name, work)) }
}

/// Runs blocking `work` on the current thread, at its priority, and moves the runtime's other tasks to another one.
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_single_threaded() { work() } else { block_in_place(work) }
}

/// Runs `work` on a new low-priority thread, and blocks until it finishes.
///
/// # Panics
/// If `work` panics, or the thread cannot be started.
pub fn run_and_join<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, || {
            lower_priority(NICE_AWAITED);
            work()
        });
        let done = thread.expect("a thread can be started").join();
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs `work` on the current thread, and at the same time on a low-priority thread for each other core, up to `helpers_max`.
/// Helpers that cannot be started are left out.
pub fn run_with_helpers(name: &str, helpers_max: usize, work: &(dyn Fn() + Sync)) {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
    let helpers = if is_single_threaded() { 0 } else { helpers_max.min(*CORES - 1) };
    thread::scope(|scope| {
        for _ in 0..helpers {
            let _ = thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, || {
                lower_priority(NICE_AWAITED);
                work();
            });
        }
        work();
    });
}

fn is_single_threaded() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::CurrentThread)
}

/// Lowers the priority of the calling thread.
fn lower_priority(nice: i32) {
    // On Linux, this applies to the calling thread alone.
    if let Err(error) = rustix::process::nice(nice) {
        tracing::debug!(%error, "cannot lower the priority of background work");
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::nice;

    use super::*;

    /// This case occurs in production: a node that is catching up applies large batches outside the
    /// Tokio runtime.
    #[test]
    fn blocking_work_runs_and_returns_its_result_on_a_thread_without_a_tokio_runtime() {
        assert_eq!(run_and_join("test", || run_in_place(|| 7)), 7);
    }

    #[test]
    fn run_and_join_runs_its_work_at_a_lower_cpu_priority_than_the_caller() {
        let before = nice(0).unwrap();
        let mut during = before;
        let done = run_and_join("test", || {
            during = nice(0).unwrap();
            7
        });
        assert_eq!((done, during, nice(0).unwrap()), (7, (before + NICE_AWAITED).min(19), before));
    }
}
