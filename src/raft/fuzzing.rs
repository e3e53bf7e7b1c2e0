//! Exposes the decoders of Raft's stored values to the fuzz targets.

use std::io;

use super::records::{ENTRY, LOG_ID, MEMBERSHIP, SNAPSHOT, VOTE};

/// A kind of value that Raft stores on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// An entry of the log.
    Entry,
    /// The vote.
    Vote,
    /// A log id: the last applied, committed or purged entry.
    LogId,
    /// The membership that is stored with the state.
    Membership,
    /// The metadata of a snapshot.
    SnapshotMeta,
}

/// Decodes a stored value and encodes it again.
pub fn reencode_stored(kind: Stored, bytes: &[u8]) -> io::Result<Vec<u8>> {
    match kind {
        Stored::Entry => ENTRY.recode(bytes),
        Stored::Vote => VOTE.recode(bytes),
        Stored::LogId => LOG_ID.recode(bytes),
        Stored::Membership => MEMBERSHIP.recode(bytes),
        Stored::SnapshotMeta => SNAPSHOT.recode(bytes),
    }
}
