//! The ledger: an audit shard that never expires, in which the machine itself logs what happens to all others. So no shard
//! can vanish or change unnoticed, and an export of a day that has expired can still be verified. [`tallykeep_tlog::Event`] lists
//! what it records.
//!
//! The ledger is the shard with the number 0. Its entries have ids of their own series.

use std::io;

use tallykeep_tlog::{Event, LEDGER};

use super::{EntryRecord, term};
use crate::audit::{self, entry};
use crate::object::{NamespaceId, ObjectId, ObjectRef, ObjectState};
use crate::{Transaction, keys};

/// The number of the ledger's shard.
pub const NUMBER: u64 = 0;

/// The ledger's object, which belongs to no binding.
pub fn object() -> ObjectRef {
    let name = Some(LEDGER.to_owned());
    ObjectRef { namespace: NamespaceId([0; 8]), id: ObjectId([0; 16]), name }
}

/// Logs an event, and returns its sequence number.
pub(crate) fn log(tx: &mut Transaction, event: &Event) -> io::Result<u64> {
    let (object, now_ms) = (object(), tx.now_ms());
    let known = audit::find(&tx.rows, &object)?;
    let mut record = known.unwrap_or_else(|| audit::record(now_ms, NUMBER, &object, now_ms));
    let sequence = match &record.state {
        ObjectState::Shard(shard) => shard.next_sequence,
        ObjectState::Limiter(_) => 0,
    };
    let members = event.members();
    // `"type":"ledger","action":"…"`
    let action = members.split('"').nth(7).expect("an event has an action");
    // The part of the number that fits into an id is enough to sort the entries of one millisecond.
    let body = entry::body(tx.id(now_ms, sequence as u32), now_ms, members.as_bytes());
    let terms = [Some(term(LEDGER)), Some(term(action)), None, None, None];
    let entry = EntryRecord::new(now_ms, terms, tx.salt(&body), &body);
    // No client can make a limiter there, because no name has this id.
    audit::add(tx, &mut record, &object, None, entry)?;
    Ok(sequence)
}

/// Logs that a shard is new.
pub(crate) fn opened(tx: &mut Transaction, shard: u64, object: &ObjectRef) -> io::Result<()> {
    log(tx, &Event::Opened { shard, log: object.title(), object: place(object) }).map(drop)
}

/// Where an object is stored, as the ledger has it: the namespace and the id, in hexadecimal digits.
pub fn place(object: &ObjectRef) -> String {
    hex::encode(keys::object(object))
}

/// The object at a [`place`], without its name.
pub fn object_at(place: &str) -> Option<ObjectRef> {
    keys::split_object(&hex::decode(place).ok()?)
}
