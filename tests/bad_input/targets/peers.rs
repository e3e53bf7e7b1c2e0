//! Messages from other nodes.

use tallykeep::fuzzing;
use tallykeep_peer::{Hello, RequestKind};
use tallykeep_types::codec;

use super::{Verdict, is_invalid_data, stable};

/// Marks a reply.
const REPLY: u8 = 0x80;

/// `kind (1) ‖ payload`, as in a frame. With [`REPLY`] it is the reply to that kind. Kind 0 is the greeting and, with
/// [`REPLY`], its answer.
pub fn message(input: &[u8]) -> Verdict {
    let Some((kind, payload)) = input.split_first() else { return Verdict::Refused };
    match (kind & !REPLY, kind & REPLY) {
        (0, 0) => stable(payload, again::<Hello>, is_invalid_data),
        (0, _) => stable(payload, again::<Result<(), String>>, is_invalid_data),
        (kind, direction) => match RequestKind::from_byte(kind) {
            None => Verdict::Refused,
            // `cosign` handles these, and has a target of its own.
            Some(
                RequestKind::Head | RequestKind::Cosign | RequestKind::LogKey | RequestKind::Erased,
            ) => Verdict::Refused,
            Some(RequestKind::ReadIndex) if direction == 0 => Verdict::Taken,
            Some(RequestKind::SnapshotBegin | RequestKind::SnapshotChunk) if direction != 0 => {
                Verdict::Taken
            }
            Some(kind) if direction == 0 => {
                stable(payload, |bytes| fuzzing::request(kind, bytes), is_invalid_data)
            }
            Some(kind) => stable(payload, |bytes| fuzzing::reply(kind, bytes), is_invalid_data),
        },
    }
}

fn again<T>(bytes: &[u8]) -> std::io::Result<Vec<u8>>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    Ok(codec::encode(&codec::decode::<T>(bytes)?))
}
