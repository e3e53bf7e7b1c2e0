//! The ledger: an audit shard that never expires, in which the state machine records what happens to all other shards.
//! So no shard can vanish or change unnoticed, and the export of an expired day can still be verified.
//! [`tallykeep_tlog::Event`] lists the events.
//!
//! The ledger is shard number 0. Its entry ids use a separate counter.

use std::io;

use tallykeep_tlog::{Event, LEDGER};

use super::EntryRecord;
use super::fields::system_fields;
use crate::audit::{self, entry};
use crate::object::{NamespaceId, ObjectId, ObjectRef, ObjectState};
use crate::{Transaction, keys};

/// The number of the ledger's shard.
pub const NUMBER: u64 = 0;

/// Returns the ledger's object, which belongs to no binding.
pub fn object_ref() -> ObjectRef {
    let name = Some(LEDGER.to_owned());
    ObjectRef { namespace: NamespaceId([0; 8]), id: ObjectId([0; 16]), name }
}

/// Appends an event to the ledger, and returns its sequence number.
pub(crate) fn log(tx: &mut Transaction, event: &Event) -> io::Result<u64> {
    let object = object_ref();
    let now_ms = tx.now_ms();
    let known = audit::find_for_append(tx, &object)?;
    let record = known.unwrap_or_else(|| audit::new_shard_record(now_ms, NUMBER, &object, now_ms));
    let sequence = match &record.state {
        ObjectState::Shard(shard) => shard.next_sequence,
        ObjectState::Limiter(_) => 0,
    };
    let members = event.json_fields();
    // `"type":"ledger","action":"…"`
    let action = members.split('"').nth(7).expect("an event has an action");
    // The low bits of the sequence number that fit into an id are enough to order the entries of one millisecond.
    let body = entry::build_body(tx.build_id(now_ms, sequence as u32), now_ms, members.as_bytes());
    let entry =
        EntryRecord::new(now_ms, system_fields(LEDGER, action), tx.entry_salt(&body), &body);
    // The object is always a shard: no name hashes to this id, so no client can create a limiter there.
    audit::append(tx, record, &object, None, entry)?;
    Ok(sequence)
}

/// Formats an object's key (namespace and id) as hexadecimal digits, as ledger events store it.
pub fn encode_object_id(object: &ObjectRef) -> String {
    hex::encode(keys::object(object))
}

/// Parses the output of [`encode_object_id`]. The returned object has no name.
pub fn decode_object_id(digits: &str) -> Option<ObjectRef> {
    keys::split_object(&hex::decode(digits).ok()?)
}
