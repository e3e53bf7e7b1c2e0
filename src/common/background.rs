//! Threads for long work, which gives way to requests.

use std::thread;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// How much lower their priority is.
const NICE: i32 = 10;
/// How much lower it is for work that others wait for: a third of a request's share of a busy processor.
const NICE_AWAITED: i32 = 5;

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
/// On a single-threaded runtime, `work` runs in place, because the simulation relies on the order of events.
///
/// # Panics
/// As [`wait_for`].
pub fn giving_way<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => block_in_place(|| wait_for(name, work)),
    }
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

/// Lowers the priority of the calling thread.
fn give_way(nice: i32) {
    // On Linux, this applies to the calling thread alone.
    if let Err(error) = rustix::process::nice(nice) {
        tracing::debug!(%error, "background work has the priority of requests");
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
