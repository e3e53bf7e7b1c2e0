//! Messages from other nodes.

use tallykeep_peer::{Hello, WELCOME};
use tallykeep_primitives::codec::Record;

use super::{Verdict, is_invalid_data, stable};

/// Marks a reply.
const REPLY: u8 = 0x80;

/// `kind (1) ‖ payload`, as in a frame. With [`REPLY`] it is the reply to that kind. Kind 0 is the greeting and, with
/// [`REPLY`], its answer.
pub fn message(input: &[u8]) -> Verdict {
    let Some((kind, payload)) = input.split_first() else { return Verdict::Refused };
    let (kind, is_reply) = (kind & !REPLY, kind & REPLY != 0);
    let services = [
        tallykeep_raft::calls::DECODERS,
        tallykeep_propose::calls::DECODERS,
        tallykeep_cosign::calls::DECODERS,
    ];
    let decoder: fn(&[u8]) -> _ =
        match (services.into_iter().flatten().find(|call| call.kind == kind), is_reply) {
            (Some(call), false) => call.request,
            (Some(call), true) => call.reply,
            (None, false) if kind == 0 => |bytes| Hello::FORMAT.recode(bytes),
            (None, true) if kind == 0 => |bytes| WELCOME.recode(bytes),
            (None, _) => return Verdict::Refused,
        };
    stable(payload, decoder, is_invalid_data)
}
