//! Whether a node's process still runs. After a kill, the rest of it can do nothing more, because its disk and its
//! network check this first.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

pub struct Life {
    ended: AtomicBool,
    superseded: AtomicBool,
    told: Notify,
}

impl Life {
    pub fn new() -> Self {
        let (ended, superseded) = (AtomicBool::new(false), AtomicBool::new(false));
        Self { ended, superseded, told: Notify::new() }
    }

    /// Records that a later process runs as the same node.
    pub fn supersede(&self) {
        self.superseded.store(true, Ordering::Relaxed);
    }

    pub fn is_superseded(&self) -> bool {
        self.superseded.load(Ordering::Relaxed)
    }

    pub fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
        self.told.notify_waiters();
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
    pub async fn ended(&self) {
        let told = self.told.notified();
        if !self.has_ended() {
            told.await;
        }
    }
}
