//! Reads the audit log: pages for `/query` and `/count`, a walk for `/export`, and rows for CSV. `objects/` lists objects and shows
//! their contents.
//!
//! Everything here is a pure function of a [`Snapshot`]: no async, no clock, no store. A query runs over *shards* in
//! the order of their days, and in each shard over *sequence numbers*. Inside a shard, times grow with the
//! sequence number, so a time range is a range of sequence numbers (`span.rs`), or one in each of the shard's
//! sorted runs. An index and the summaries of blocks narrow that range
//! (`reader.rs`). So a position in the log is a sequence number and never
//! a time. A cursor neither skips nor repeats an entry, even within one millisecond and while the log grows.
//!
//! Memory use is constant: entries are read one block at a time.

#![deny(clippy::disallowed_methods, clippy::disallowed_types, clippy::float_arithmetic)]
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod audit;
pub mod bounds;
pub mod limits;
pub mod objects;
pub mod opaque;

#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
#[cfg(test)]
mod tests;

use std::io;

use tallykeep_primitives::corruption::Corruption;

pub use audit::archive::{
    ArchiveTask, archive_tasks, find_archived_ranges, has_archived, has_pending_archive_erasure,
};
pub use audit::count::{Counts, Group, GroupBy, Grouping, Sum, count};
pub use audit::cursor::Cursor;
pub use audit::details::{DetailsPath, Scalar};
pub use audit::expiry::{ExpiryPreview, preview_expiry};
pub use audit::filter::{Comparison, Filter, Order, Scope};
pub use audit::gap::{Gap, find_gap};
pub use audit::ledger::{
    OpenedLog, Redaction, find_alterations, find_opened_logs, is_unredacted, ledger_events,
    redactions,
};
pub use audit::page::{Page, page};
pub use audit::reader::{Match, TimedEntry, read_step};
pub use audit::selection::{SelectedEntries, Selection};
pub use audit::walk::Walk;
pub use tallykeep_machine::{Snapshot, SnapshotSource};

/// Returns the smallest key that is greater than `key`.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the corruption error for an inconsistent state, which is a fault of the store and not of the query.
fn inconsistent(message: impl Into<String>) -> io::Error {
    Corruption::error(message)
}
