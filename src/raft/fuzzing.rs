//! Raft's requests, replies and stored values as functions from bytes to bytes, for
//! `tallykeep::fuzzing` alone.

use std::io;

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep_api::{Change, Changed};
use tallykeep_peer::RequestKind;
use tallykeep_types::codec;

use super::change::Refused;
use super::cluster::Status;
use super::history::{Compared, Position};
use super::join::Grant;
use super::read::ReadIndex;
use super::snapshot::{Begin, Chunk, End};
use super::types::{Entry, LogId, NodeAddress, SnapshotMeta, StoredMembership, TypeConfig, Vote};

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

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> io::Result<Vec<u8>> {
    Ok(codec::encode(&codec::decode::<T>(bytes)?))
}

/// A request without a payload: any bytes are ignored.
fn empty() -> io::Result<Vec<u8>> {
    Ok(Vec::new())
}

/// Decodes a request's payload and encodes it again.
pub fn request(kind: RequestKind, payload: &[u8]) -> io::Result<Vec<u8>> {
    match kind {
        RequestKind::Append => round_trip::<AppendEntriesRequest<TypeConfig>>(payload),
        RequestKind::Vote | RequestKind::PreVote => round_trip::<VoteRequest<TypeConfig>>(payload),
        RequestKind::TransferLeader => round_trip::<TransferLeaderRequest<TypeConfig>>(payload),
        RequestKind::SnapshotBegin => round_trip::<Begin>(payload),
        RequestKind::SnapshotChunk => round_trip::<Chunk>(payload),
        RequestKind::SnapshotEnd => round_trip::<End>(payload),
        RequestKind::Change => round_trip::<Change>(payload),
        RequestKind::Compare => round_trip::<Option<Position>>(payload),
        RequestKind::Rejoin => round_trip::<u8>(payload),
        RequestKind::Status => round_trip::<NodeAddress>(payload),
        RequestKind::ReadIndex | RequestKind::Resigned | RequestKind::LeaderGone => empty(),
        RequestKind::Forward
        | RequestKind::Head
        | RequestKind::Cosign
        | RequestKind::LogKey
        | RequestKind::Erased => Err(io::Error::other("not a request of Raft")),
    }
}

/// Decodes a reply's payload and encodes it again.
pub fn reply(kind: RequestKind, payload: &[u8]) -> io::Result<Vec<u8>> {
    match kind {
        RequestKind::Append => round_trip::<AppendEntriesResponse<TypeConfig>>(payload),
        RequestKind::Vote | RequestKind::PreVote => round_trip::<VoteResponse<TypeConfig>>(payload),
        RequestKind::TransferLeader => round_trip::<TransferLeaderResponse<TypeConfig>>(payload),
        RequestKind::SnapshotEnd => round_trip::<SnapshotResponse<TypeConfig>>(payload),
        RequestKind::Status | RequestKind::LeaderGone => Ok(Status::from_wire(payload)?.to_wire()),
        RequestKind::Change => round_trip::<Result<Changed, Refused>>(payload),
        RequestKind::ReadIndex => round_trip::<ReadIndex>(payload),
        RequestKind::Compare => round_trip::<Compared>(payload),
        RequestKind::Rejoin => round_trip::<Option<Grant>>(payload),
        RequestKind::SnapshotBegin | RequestKind::SnapshotChunk | RequestKind::Resigned => empty(),
        RequestKind::Forward
        | RequestKind::Head
        | RequestKind::Cosign
        | RequestKind::LogKey
        | RequestKind::Erased => Err(io::Error::other("not a request of Raft")),
    }
}

/// Decodes a stored value and encodes it again.
pub fn stored(what: Stored, bytes: &[u8]) -> io::Result<Vec<u8>> {
    match what {
        Stored::Entry => round_trip::<Entry>(bytes),
        Stored::Vote => round_trip::<Vote>(bytes),
        Stored::LogId => round_trip::<LogId>(bytes),
        Stored::Membership => round_trip::<StoredMembership>(bytes),
        Stored::SnapshotMeta => round_trip::<SnapshotMeta>(bytes),
    }
}
