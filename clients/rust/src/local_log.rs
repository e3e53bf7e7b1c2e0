//! Writes undelivered work to the application's log, so that it can be delivered by hand.

use std::cell::Cell;
use std::fmt::Display;
use std::io::Write;
use std::pin::pin;
use std::sync::Mutex;

use crate::lock;

/// The `log` target of entries that could not be stored.
pub(crate) const AUDIT_TARGET: &str = "tallykeep::audit";
/// The `log` target of usage that could not be billed.
pub(crate) const USAGE_TARGET: &str = "tallykeep::usage";

// All clients of a process share its log. With a count of its own, one would declare another's work delivered.
pub(crate) static ENTRIES: Pending = Pending::new(AUDIT_TARGET, "entry", "entries");
pub(crate) static CHARGES: Pending = Pending::new(USAGE_TARGET, "charge", "charges");
pub(crate) static CANCELLATIONS: Pending =
    Pending::new(USAGE_TARGET, "cancellation", "cancellations");
pub(crate) static COMMITS: Pending = Pending::new(USAGE_TARGET, "commit", "commits");

thread_local! {
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
}

/// Writes a line at once. If the application has no logger, it goes to standard error, because it may be the only copy.
pub(crate) fn write(target: &str, line: impl Display) {
    if log::max_level() == log::LevelFilter::Off {
        // There is no other place to report a failure.
        let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
        return;
    }
    let was_writing = IS_WRITING.replace(true);
    log::error!(target: target, "{line}");
    log::logger().flush();
    IS_WRITING.set(was_writing);
}

/// Returns true if the caller is the application's logger, which is handling a line of [`write`].
pub(crate) fn is_writing() -> bool {
    IS_WRITING.get()
}

/// One kind of work that is logged while it is still resent, in case the process is killed.
pub(crate) struct Pending {
    target: &'static str,
    singular: &'static str,
    plural: &'static str,
    /// The number of marks. Lines are written under this lock, so that their order is that of the count's changes.
    count: Mutex<usize>,
}

/// Work that is logged as pending. Dropping the last mark of a kind logs that none is left.
pub(crate) struct Mark(&'static Pending);

impl Pending {
    const fn new(target: &'static str, singular: &'static str, plural: &'static str) -> Self {
        Self { target, singular, plural, count: Mutex::new(0) }
    }

    pub(crate) fn mark(&'static self, json: impl Display) -> Mark {
        let mut count = lock(&self.count);
        *count += 1;
        write(self.target, format_args!("tallykeep: pending {}: {json}", self.singular));
        Mark(self)
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        let Pending { target, plural, count, .. } = self.0;
        let mut count = lock(count);
        *count -= 1;
        if *count == 0 {
            write(target, format_args!("tallykeep: no {plural} are pending"));
        }
    }
}

/// Runs `delivery`, and keeps the result of `marking` until it ends. If `delivery` ends first, nothing is marked.
pub(crate) async fn deliver<T>(delivery: impl Future<Output = T>, marking: impl Future) -> T {
    // This is declared first, so that a cancelled delivery logs its work before the marks are dropped.
    let _marks;
    let mut delivery = pin!(delivery);
    tokio::select! {
        biased;
        result = &mut delivery => return result,
        marks = marking => _marks = marks,
    }
    delivery.await
}
