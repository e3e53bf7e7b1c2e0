//! The decoders of what Raft stores, for the fuzz targets.

use std::io;

use tallykeep_types::codec::recode;

use super::types::{Entry, LogId, SnapshotMeta, StoredMembership, Vote};

/// A kind of value that Raft stores on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// An entry of the log.
    Entry,
    /// The vote.
    Vote,
    /// A mark: what is applied, committed or purged.
    LogId,
    /// The membership beside the state.
    Membership,
    /// The metadata of a snapshot.
    SnapshotMeta,
}

/// Decodes a stored value and encodes it again.
pub fn stored(what: Stored, bytes: &[u8]) -> io::Result<Vec<u8>> {
    match what {
        Stored::Entry => recode::<Entry>(bytes),
        Stored::Vote => recode::<Vote>(bytes),
        Stored::LogId => recode::<LogId>(bytes),
        Stored::Membership => recode::<StoredMembership>(bytes),
        Stored::SnapshotMeta => recode::<SnapshotMeta>(bytes),
    }
}
