//! A thread for background work.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::bounds::BACKGROUND_JOBS_MAX;

/// A background job, or `None` to end the thread.
type Job = Option<Box<dyn FnOnce() + Send>>;

/// A thread that runs jobs in order. Dropping it waits for the accepted jobs.
pub(super) struct Background {
    jobs: Jobs,
    thread: Option<JoinHandle<()>>,
}

/// The sender of jobs to a [`Background`].
#[derive(Clone)]
pub(super) struct Jobs(SyncSender<Job>);

impl Background {
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let (jobs, queue) = sync_channel::<Job>(BACKGROUND_JOBS_MAX);
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || queue.into_iter().map_while(|job| job).for_each(|job| job()))?;
        Ok(Self { jobs: Jobs(jobs), thread: Some(thread) })
    }

    pub(super) fn jobs(&self) -> Jobs {
        self.jobs.clone()
    }
}

impl Jobs {
    /// Queues a job, or returns false if the queue is full. A job that frees disk space may be refused, because
    /// RocksDB's own compactions free the space later.
    pub(super) fn offer(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let is_accepted = self.0.try_send(Some(Box::new(job))).is_ok();
        if !is_accepted {
            tracing::debug!("the background queue is full");
        }
        is_accepted
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // Other senders may exist, so the end is sent. If the thread has ended already, the join below shows it.
        let _ = self.jobs.0.send(None);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("a background thread panicked");
        }
    }
}
