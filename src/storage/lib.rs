//! A node's on-disk storage. This is the only crate that uses RocksDB.
//!
//! A data directory contains two RocksDB instances and the snapshots:
//!
//! ```text
//! log/                  the Raft log and the vote; its write-ahead log is synced               (LogStore)
//! state/CURRENT_STATE   the number of the current state                                        (StateStore)
//! state/<n>/            the machine's tables; no write-ahead log
//! snapshots/<n>/        complete checkpoints of the state, each with its manifest              (Snapshots)
//! incoming/             checkpoints being built or received; emptied at every start
//! …/DIRECTORY_ID        the data directory's id, in state/ and snapshots/; also stored in the log
//! FORMAT                the format version of the directory; written first
//! RESTORING             exists while a backup is being restored: all other files are invalid   (Restoring)
//! CORRUPT, DIVERGED     the data cannot be trusted                                             (Quarantine)
//! quarantine/<n>/       quarantined copies of untrusted data                                   (Quarantine)
//! REPLACED, CLAIMANTS   another member has taken over, and which members have claimed to       (ReplacedMarker)
//! starting-point/       the data from just before this node took over
//! ```
//!
//! This crate stores Raft's data as opaque bytes. It uses log indexes, but does not depend on Raft. Raft accesses the
//! log and the state through [`LogStorage`] and [`StateStorage`], which the simulation implements too.
//!
//! # Invariants
//!
//! 1. A write that [`LogStore`] has reported as synced is on disk. Entries and votes are one ordered stream of writes,
//!    so a sync covers everything that was written before it.
//! 2. After a failed write or sync of the log, every later call fails. It is then unknown what is on disk, and a second
//!    sync that succeeds would prove nothing.
//! 3. The log has no gaps: its entries run from the one after the last purged entry to the last one. Each has a
//!    checksum of its index and contents. A log that has lost synced entries is rejected at startup (`log/synced.rs`).
//! 4. The state on disk is always the state after some log entry. RocksDB flushes all tables together,
//!    and only while it contains all effects of an entry and that entry's position (`state/current.rs`). A state that
//!    lacks some effects is marked as partial, and rejected.
//! 5. The log is never purged past the flushed state ([`Flushed`]). So a crash loses only effects whose entries are
//!    still in the log, and replaying them from the stored position produces the same bytes.
//! 6. A directory becomes a snapshot, or the current state, only once it is complete and synced. The last step is the
//!    rename of one file or directory.
//! 7. A table file in a snapshot or a backup has the checksum from when it was written (`verify.rs`). A read that finds
//!    corruption returns a [`tallykeep_primitives::corruption::Corruption`], and reports it ([`tallykeep_runtime::corruption`]).
//!
//! # Deliberately absent
//!
//! A write-ahead log for the state (the Raft log replaces it), partial snapshots, and the repair of corrupt entries: a
//! node with corrupt data quarantines it and receives a snapshot from its peers.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod background;
pub mod bounds;
mod checkpoint;
mod dir_id;
mod erase;
mod files;
mod format;
mod log;
mod observe;
mod quarantine;
mod replaced;
mod restoring;
mod rocks;
mod salvage;
mod snapshots;
mod space;
mod starting_point;
mod state;
mod traits;
mod verify;

pub use checkpoint::{FileEntry, Manifest};
pub use files::REBUILD;
pub use format::{check_format, prepare_data_dir};
pub use log::sync::SyncCallback;
pub use log::{LogStore, Meta};
pub use quarantine::Quarantine;
pub use replaced::ReplacedMarker;
pub use restoring::RestoreGuard;
pub use salvage::{SalvageReader, SalvagedState};
pub use snapshots::{Incoming, SnapshotDir, Snapshots, TempCheckpoint};
pub use space::{DiskSpace, SPACE_RETRY_INTERVAL, disk_space, is_on_network_file_system};
pub use starting_point::{keep_starting_point, list_starting_points};
pub use state::db::StatePosition;
pub use state::flushed::Flushed;
pub use state::{StateOptions, StateStore};
pub use traits::{EraseError, KeyRange, LogStorage, StateStorage};
pub use verify::{Crc32c, TableFiles, VerifyingReader};
