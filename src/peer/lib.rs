//! The protocol between nodes: requests and replies in length-prefixed frames over persistent connections.
//!
//! A frame is `length (4) ‖ request id (8) ‖ kind (1) ‖ payload`, numbers big-endian. A connection starts with a
//! [`Hello`] that names the cluster and both nodes. A node refuses a hello for another node, so a link may try
//! addresses that may be wrong. With TLS, the names must match the certificates of both sides. Requests of one
//! connection are answered in any order, except appends, which are answered in the order of their arrival.
//!
//! This crate only transports bytes. `raft` and `propose` interpret them.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
mod identity;
mod link;
mod listen;
mod names;
mod secure;
mod transport;

use tokio_util::codec::{Framed, LengthDelimitedCodec};

pub use identity::{Hello, Identity, Incarnation, Later, Refusal, Start};
pub use link::{Addresses, Link, may_have_arrived};
pub use listen::{Handler, OrderedRequest, Reply, listen};
pub use names::{Lookup, Names, Resolved, Resolving, SystemLookup};
pub use secure::{TlsDial, TlsListener};
pub use transport::{Accept, Caller, Connection, Dial, Tcp};

use tallykeep_types::bounds::FRAME_BYTES_MAX;

use crate::bounds::GREETING_BYTES_MAX;

/// The version of the frames and of what they carry.
const PROTOCOL: u16 = 4;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestKind {
    /// Raft: entries, or a heartbeat.
    Append = 1,
    /// Raft: a vote.
    Vote = 2,
    /// Raft: a pre-vote.
    PreVote = 3,
    /// Raft: start an election now, to take over leadership.
    TransferLeader = 4,
    /// A snapshot follows.
    SnapshotBegin = 5,
    /// A piece of a snapshot's file.
    SnapshotChunk = 6,
    /// The snapshot is complete: install it.
    SnapshotEnd = 7,
    /// The node's status.
    Status = 8,
    /// The log index that a linearizable read has to see applied.
    ReadIndex = 9,
    /// A group of commands for the leader.
    Forward = 10,
    /// Compares the sender's history with the peer's.
    Compare = 11,
    /// The sender has lost its data and asks to rejoin; carries the newest command version that it supports.
    Rejoin = 12,
    /// A change of the cluster's members, for the leader.
    Change = 13,
    /// The newest signed checkpoint of an audit shard, from the leader.
    Head = 15,
    /// A signature of an audit shard's tree, as the peer has it.
    Cosign = 16,
    /// The secret key of the audit log, which all nodes share.
    LogKey = 17,
    /// The number of the last erasure of redacted entries that the peer has done.
    Erased = 18,
    /// Answered once the peer does not lead any more. So its followers learn from the connection when its process ends.
    Resigned = 19,
    /// The peer's status, if the machine of its leader refuses its connections too.
    LeaderGone = 20,
}

/// Checks that an address is `host:port`. Does not look the host up.
///
/// # Errors
/// One sentence that names the address.
pub fn check_address(address: &str) -> Result<(), String> {
    let host_and_port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match host_and_port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(1..)) => Ok(()),
        _ => Err(format!("{address:?} is not host:port")),
    }
}

impl RequestKind {
    /// The kind with this byte.
    pub fn from_byte(byte: u8) -> Option<Self> {
        use RequestKind::*;
        [
            Append,
            Vote,
            PreVote,
            TransferLeader,
            SnapshotBegin,
            SnapshotChunk,
            SnapshotEnd,
            Status,
            ReadIndex,
            Forward,
            Compare,
            Rejoin,
            Change,
            Head,
            Cosign,
            LogKey,
            Erased,
            Resigned,
            LeaderGone,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
    }
}

/// The kinds of a reply frame.
const REPLY_DONE: u8 = 0;
const REPLY_FAILED: u8 = 255;

/// Splits a new connection into frames, each at most as large as a [`Hello`]: memory for a frame is allocated before it
/// has arrived, and the other side is not known yet.
fn framed<C: Connection>(connection: C) -> Framed<C, LengthDelimitedCodec> {
    let mut codec = LengthDelimitedCodec::builder();
    codec.max_frame_length(GREETING_BYTES_MAX).new_framed(connection)
}

/// Allows frames of full size, once both sides have said hello.
fn allow_large_frames<C>(connection: &mut Framed<C, LengthDelimitedCodec>) {
    connection.codec_mut().set_max_frame_length(FRAME_BYTES_MAX);
}
