//! Storage: what a node has on disk. The only crate that knows RocksDB.
//!
//! A data folder holds two RocksDB instances and the snapshots:
//!
//! ```text
//! log/                  the Raft log and the vote; its write-ahead log is synced               (LogStore)
//! state/CURRENT_STATE   the number of the current state                                        (StateStore)
//! state/<n>/            the machine's tables; no write-ahead log
//! snapshots/<n>/        complete checkpoints of the state, each with its manifest              (Snapshots)
//! incoming/             checkpoints being made or received; emptied at every start
//! …/FOLDER_ID           the data folder's id, in state/ and snapshots/; the log has it too
//! FORMAT                the format of the folder; written first
//! RESTORING             exists while a backup is being restored: all other files are invalid   (Restoring)
//! DAMAGED, DIVERGED     the data cannot be trusted                                             (Quarantine)
//! set-aside/<n>/        earlier data that could not be trusted                                 (Quarantine)
//! ```
//!
//! This crate stores what Raft writes as opaque bytes. It knows log indexes, but not Raft. Raft uses the log and the
//! state through [`LogStorage`] and [`StateStorage`], which the simulation implements too.
//!
//! # Invariants
//!
//! 1. What [`LogStore`] has reported as done is on disk. Entries and votes are one ordered stream of writes, so a sync
//!    covers everything that was written before it.
//! 2. After a failed write or sync of the log, every later call fails. It is then unknown what is on disk, and a second
//!    sync that succeeds would prove nothing.
//! 3. The log has no gaps: its entries run from the one after the last purged entry to the last one. Each has a
//!    checksum over its index and bytes. A log that is shorter after a restart than it was on disk is refused
//!    (`synced.rs`).
//! 4. The state on disk is always the state after one log entry. RocksDB flushes all tables together, never by itself,
//!    and only while it has all effects of an entry and its mark (`current.rs`). A state that lacks some is marked as
//!    partial, and refused.
//! 5. The log is never purged past what the state on disk contains ([`Flushed`]). So a crash loses only what the log
//!    still holds, and a replay from the mark results in the same bytes.
//! 6. A folder is a snapshot, or the current state, only once it is complete and synced. The last step is the rename of
//!    one file or folder.
//! 7. A table file in a snapshot or a backup has the checksum from when it was written (`verify.rs`). A read that finds
//!    corruption returns a [`tallykeep_primitives::corruption::Corruption`], and reports it ([`tallykeep_runtime::damage`]).
//!
//! # Deliberately absent
//!
//! A write-ahead log of the state (the Raft log replaces it), partial snapshots, and the repair of damaged entries: a
//! damaged node sets its data aside and gets a snapshot from its peers.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod background;
pub mod bounds;
mod checkpoint;
mod files;
mod folder_id;
mod format;
mod log;
mod observe;
mod quarantine;
mod restoring;
mod rocks;
mod salvage;
mod snapshots;
mod space;
mod state;
mod traits;
mod verify;

pub use checkpoint::{FileEntry, Manifest};
pub use files::REBUILD;
pub use format::{check_format, prepare_folder};
pub use log::sync::Done;
pub use log::{LogStore, Meta};
pub use quarantine::Quarantine;
pub use restoring::Restoring;
pub use salvage::{Base, SalvageReader};
pub use snapshots::{Incoming, SnapshotDir, Snapshots, TempCheckpoint};
pub use space::{DiskSpace, disk_space};
pub use state::db::Marks;
pub use state::flushed::Flushed;
pub use state::{StateOptions, StateStore};
pub use traits::{EraseError, KeyRange, LogStorage, StateStorage};
pub use verify::{Crc32c, TableFiles, Verified};
