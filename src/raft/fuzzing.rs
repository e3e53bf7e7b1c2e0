//! The decoders of what Raft stores, for the fuzz targets.

use std::io;

use super::records::{ENTRY, LOG_ID, MEMBERSHIP, SNAPSHOT, VOTE};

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
        Stored::Entry => ENTRY.recode(bytes),
        Stored::Vote => VOTE.recode(bytes),
        Stored::LogId => LOG_ID.recode(bytes),
        Stored::Membership => MEMBERSHIP.recode(bytes),
        Stored::SnapshotMeta => SNAPSHOT.recode(bytes),
    }
}
