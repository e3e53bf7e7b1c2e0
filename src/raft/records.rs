//! The formats of the values that this crate stores.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tallykeep_primitives::codec::Format;

use super::membership::join::DurableWatermark;
use super::membership::metadata::Metadata;
use super::recovery::history::Epoch;
use super::wire::{Entry, LogId, SnapshotMeta, StoredMembership, Vote};

/// The format of a log entry. The batch inside an entry is versioned separately.
pub(super) const ENTRY: Format<Entry> = Format::new("a log entry");
pub(super) const EPOCHS: Format<VecDeque<Epoch>> = Format::new("the history of the state");
/// The format of the id of the last applied, committed or purged entry.
pub(super) const LOG_ID: Format<LogId> = Format::new("a position in the log");
pub(super) const MEMBERSHIP: Format<StoredMembership> = Format::new("the membership");
pub(super) const METADATA: Format<Metadata> = Format::new("the node's metadata");
pub(super) const PEERS: Format<BTreeMap<u64, DurableWatermark>> =
    Format::new("the peers' watermarks");
pub(super) const REMOVED: Format<BTreeSet<u64>> = Format::new("the removed nodes");
pub(super) const SNAPSHOT: Format<SnapshotMeta> = Format::new("the metadata of a snapshot");
pub(super) const VOTE: Format<Vote> = Format::new("the vote");
