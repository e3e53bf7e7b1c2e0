//! Fuzzes the decoders of messages between nodes.

use tallykeep_peer::{Hello, WELCOME};
use tallykeep_primitives::codec::Record;

use super::{Verdict, assert_stable_encoding, is_invalid_data};

/// The bit of the kind byte that marks the input as a reply.
const REPLY: u8 = 0x80;

/// Decodes a peer message. The first byte of the input is the message kind, and the rest is the
/// payload. If the [`REPLY`] bit is set in the first byte, the payload is decoded as a reply
/// instead of a request. Kind 0 is the handshake.
pub fn message(input: &[u8]) -> Verdict {
    let Some((kind, payload)) = input.split_first() else { return Verdict::Rejected };
    let (kind, is_reply) = (kind & !REPLY, kind & REPLY != 0);
    let services = [
        tallykeep_raft::calls::DECODERS,
        tallykeep_propose::calls::DECODERS,
        tallykeep_cosign::calls::DECODERS,
        tallykeep_http::calls::DECODERS,
    ];
    let decoder: fn(&[u8]) -> _ =
        match (services.into_iter().flatten().find(|call| call.kind == kind), is_reply) {
            (Some(call), false) => call.request,
            (Some(call), true) => call.reply,
            (None, false) if kind == 0 => |bytes| Hello::FORMAT.recode(bytes),
            (None, true) if kind == 0 => |bytes| WELCOME.recode(bytes),
            (None, _) => return Verdict::Rejected,
        };
    assert_stable_encoding(payload, decoder, is_invalid_data)
}
