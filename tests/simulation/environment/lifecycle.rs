//! Tracks whether a node's simulated process is still running. Some tasks may keep running after the process is killed.
//! They are harmless, because their disk and network operations check the [`Lifecycle`] and fail.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

pub struct Lifecycle {
    ended: AtomicBool,
    superseded: AtomicBool,
    notify: Notify,
}

impl Lifecycle {
    pub fn new() -> Self {
        let (ended, superseded) = (AtomicBool::new(false), AtomicBool::new(false));
        Self { ended, superseded, notify: Notify::new() }
    }

    /// Records that a newer process has started with the same node id.
    pub fn supersede(&self) {
        self.superseded.store(true, Ordering::Relaxed);
    }

    pub fn is_superseded(&self) -> bool {
        self.superseded.load(Ordering::Relaxed)
    }

    pub fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
        self.notify.notify_waiters();
    }

    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// # Errors
    /// If the process was killed.
    pub fn check(&self) -> io::Result<()> {
        if self.has_ended() { Err(io::Error::other("the process was killed")) } else { Ok(()) }
    }

    /// Waits until the process is killed.
    pub async fn wait_for_end(&self) {
        let notify = self.notify.notified();
        if !self.has_ended() {
            notify.await;
        }
    }
}
