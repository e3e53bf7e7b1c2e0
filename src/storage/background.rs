//! A thread for background work.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::bounds::BACKGROUND_JOBS_MAX;

/// A background job, or `None` to end the thread.
type Job = Option<Box<dyn FnOnce() + Send>>;

/// A thread that runs jobs in order. Dropping it waits for the accepted jobs.
pub(super) struct Background {
    jobs: JobSender,
    thread: Option<JoinHandle<()>>,
}

/// A handle that submits jobs to a [`Background`] thread.
#[derive(Clone)]
pub(super) struct JobSender(SyncSender<Job>);

impl Background {
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let (jobs, queue) = sync_channel::<Job>(BACKGROUND_JOBS_MAX);
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || queue.into_iter().map_while(|job| job).for_each(|job| job()))?;
        Ok(Self { jobs: JobSender(jobs), thread: Some(thread) })
    }

    pub(super) fn job_sender(&self) -> JobSender {
        self.jobs.clone()
    }
}

impl JobSender {
    /// Queues a job, or discards it and returns false if the queue is full. Discarding a job that frees disk space is
    /// harmless, because RocksDB's own compactions free the space later.
    pub(super) fn try_submit(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let is_accepted = self.0.try_send(Some(Box::new(job))).is_ok();
        if !is_accepted {
            tracing::debug!("the background queue is full");
        }
        is_accepted
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // Other senders may exist, so an explicit stop message is sent. If the thread has already exited, the join
        // below reports that.
        let _ = self.jobs.0.send(None);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("a background thread panicked");
        }
    }
}
