//! Lists objects and shows their contents. This is for operators, not for frequent requests.
//!
//! The row of an object has its name, if a client ever used it, and its sizes, but not the cells of a limiter. Cells
//! have their own table, whose newest rows are only in memory and not sorted (see [`super::SnapshotSource::snapshot_with_cells`] and
//! [`super::SnapshotSource::full_snapshot`] for the cost). Nearly all limiters are those of `/check`, with one cell whose identifier is
//! part of the name. So the few cells that a name may refer to are read by their keys. If the object has other cells,
//! the whole table has to be read in order. Only a request for this one object does that, to find the time of its
//! alarm.
//!
//! Objects are sorted by id and not by name. So a list by prefix checks every object, and each page checks a bounded
//! number of them.

mod cells;
mod cursor;
mod limiter;
mod list;
mod show;

#[cfg(test)]
mod tests;

use tallykeep_machine::{LimiterSize, ObjectRecord, ObjectState};

pub use cursor::Cursor;
pub use limiter::{LimiterStatus, status};
pub use list::{ObjectPage, ObjectSummary, list};
pub use show::{ObjectContents, show};

/// The sizes of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The number of keys in its storage: identifiers of a limiter, entries of a shard.
    pub keys: u64,
    /// The total size of the keys, in bytes. See [`tallykeep_machine::cluster::quota`].
    pub bytes: u64,
    /// The time of the object's alarm, in ms since the Unix epoch; `None` if it is not known.
    pub alarm_ms: Option<u64>,
}

/// Returns an object's sizes and alarm time from its record, without reading cells. A shard's alarm time is when its
/// first entry reaches the age `retention_ms`. It is later if that entry was already older when it was imported.
fn sizes(record: &ObjectRecord, retention_ms: u64) -> Sizes {
    match &record.state {
        ObjectState::Limiter(LimiterSize { cells, bytes }) => {
            Sizes { keys: *cells, bytes: *bytes, alarm_ms: None }
        }
        ObjectState::Shard(shard) => Sizes {
            keys: shard.entry_count(),
            bytes: shard.quota_bytes(),
            alarm_ms: Some(shard.first_ms.saturating_add(retention_ms)),
        },
    }
}
