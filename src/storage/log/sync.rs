//! Group commit: a thread that makes the log durable, with one sync for all pending writes.
//!
//! A caller writes first and submits afterwards, so a sync that begins after a submission covers its write. New
//! submissions queue up while a sync runs. There is no timer.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

/// A callback that runs once, on the sync thread, when all earlier writes are on disk or have failed. It should be
/// fast, because the next sync waits for it.
pub type SyncCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Owns the sync thread and its queue of callbacks, and records the first write failure.
pub(crate) struct Syncer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

/// The callbacks that wait for the next sync. The queue has no limit of its own, because Raft limits the appends in
/// flight.
#[derive(Default)]
struct Queue {
    waiting: Vec<SyncCallback>,
    closed: bool,
    /// The first write or sync error. After such an error the contents of the disk are unknown, so all later calls
    /// fail.
    failure: Option<(io::ErrorKind, String)>,
}

impl Syncer {
    /// Starts the sync thread. The function `sync` must make all earlier writes durable.
    pub(crate) fn start(
        mut sync: impl FnMut() -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared { queue: Mutex::default(), changed: Condvar::new() });
        let thread = thread::Builder::new().name("log-sync".to_owned()).spawn({
            let shared = shared.clone();
            move || {
                let ended = ExitGuard(&shared);
                while let Some(waiting) = ended.0.next_batch() {
                    let result = ended.0.run_sync(&mut sync);
                    for done in waiting {
                        done(clone_result(&result));
                    }
                }
            }
        })?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Returns an error if a write has failed or the log is closed.
    pub(crate) fn check_open(&self) -> io::Result<()> {
        self.shared.lock().check_open()
    }

    /// Calls `done` after the next sync. If this returns an error, `done` is not called.
    pub(crate) fn request_sync(&self, done: SyncCallback) -> io::Result<()> {
        let mut queue = self.shared.lock();
        queue.check_open()?;
        queue.waiting.push(done);
        // Unlocked first. Otherwise the thread would wake up only to wait for the lock.
        drop(queue);
        self.shared.changed.notify_one();
        Ok(())
    }

    /// Records a failed write. All pending submissions and all later calls fail.
    pub(crate) fn record_failure(&self, error: &io::Error) {
        self.shared.lock().record_failure(error);
    }

    /// Syncs all writes, runs the pending callbacks, and stops the thread.
    pub(crate) fn stop(&self) -> io::Result<()> {
        {
            let mut queue = self.shared.lock();
            if !queue.closed {
                // Some writes were not submitted. The last sync covers them too.
                queue.waiting.push(Box::new(|_| ()));
                queue.closed = true;
            }
            self.shared.changed.notify_one();
        }
        let thread = self.thread.lock().expect("the lock is not poisoned").take();
        // A callback may drop the last handle on the sync thread, which cannot join itself and simply exits.
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
            && thread.join().is_err()
        {
            return Err(io::Error::other("the log's sync thread panicked"));
        }
        self.shared.lock().check_healthy()
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::error!(%error, "the log was closed after a failure");
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("the lock is not poisoned")
    }

    /// Waits for the callbacks of the next sync. Returns `None` once the log is closed and the queue is empty.
    fn next_batch(&self) -> Option<Vec<SyncCallback>> {
        let is_idle = |queue: &mut Queue| queue.waiting.is_empty() && !queue.closed;
        let queue = self.changed.wait_while(self.lock(), is_idle);
        let mut queue = queue.expect("the lock is not poisoned");
        (!queue.waiting.is_empty()).then(|| std::mem::take(&mut queue.waiting))
    }

    fn run_sync(&self, sync: &mut impl FnMut() -> io::Result<()>) -> io::Result<()> {
        self.lock().check_healthy()?;
        // Recorded before any callback is called, so that no caller can write after the failure.
        sync().inspect_err(|error| self.lock().record_failure(error))
    }
}

impl Queue {
    fn check_open(&self) -> io::Result<()> {
        self.check_healthy()?;
        if self.closed { Err(io::Error::other("the log is closed")) } else { Ok(()) }
    }

    fn check_healthy(&self) -> io::Result<()> {
        let Some((kind, message)) = &self.failure else { return Ok(()) };
        Err(io::Error::new(*kind, format!("an earlier write to the log failed: {message}")))
    }

    fn record_failure(&mut self, error: &io::Error) {
        self.failure.get_or_insert_with(|| (error.kind(), error.to_string()));
    }
}

/// Closes the queue when the sync thread exits, even by a panic in a callback, so that no caller waits forever.
struct ExitGuard<'a>(&'a Shared);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.closed = true;
        let waiting = std::mem::take(&mut queue.waiting);
        // A callback may own the last handle to the log, and dropping that handle takes the lock.
        drop(queue);
        drop(waiting);
    }
}

fn clone_result(result: &io::Result<()>) -> io::Result<()> {
    result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    /// Returns a callback, and a receiver for the result that it is called with.
    fn sync_callback() -> (SyncCallback, Receiver<io::Result<()>>) {
        let (result, results) = channel();
        (Box::new(move |synced| result.send(synced).expect("the receiver is alive")), results)
    }

    #[test]
    fn queued_writes_share_one_sync_and_complete_only_after_it() {
        let (began, begins) = channel();
        let (permit, permits) = channel::<()>();
        let syncer = Syncer::start(move || {
            began.send(()).expect("the receiver is alive");
            permits.recv().map_err(io::Error::other)
        })
        .unwrap();
        // Rebind `permit` so that it is dropped before `syncer`. Dropping the syncer runs a final
        // sync, which could block forever while this sender exists.
        let permit = permit;

        let (first, first_result) = sync_callback();
        syncer.request_sync(first).unwrap();
        begins.recv().unwrap();
        let results: Vec<_> = (0..50)
            .map(|_| {
                let (done, result) = sync_callback();
                syncer.request_sync(done).unwrap();
                result
            })
            .collect();
        assert!(first_result.try_recv().is_err(), "completed before its sync");
        permit.send(()).unwrap();
        first_result.recv().unwrap().unwrap();

        begins.recv().unwrap();
        assert!(
            results.iter().all(|result| result.try_recv().is_err()),
            "completed before its sync"
        );
        permit.send(()).unwrap();
        results.iter().for_each(|result| result.recv().unwrap().unwrap());
        permit.send(()).unwrap();
        syncer.stop().unwrap();
        begins.recv().expect("stopping performs a final sync");
        assert!(begins.try_recv().is_err(), "fifty-one submissions took more than two syncs");
    }

    #[test]
    fn stopping_the_syncer_flushes_pending_writes_and_rejects_new_writes() {
        let syncer = Syncer::start(|| Ok(())).unwrap();
        let (last, result) = sync_callback();
        syncer.request_sync(last).unwrap();
        syncer.stop().unwrap();
        result.recv().unwrap().unwrap();
        assert!(syncer.request_sync(sync_callback().0).unwrap_err().to_string().contains("closed"));
    }
}
