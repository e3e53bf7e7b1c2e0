//! The ledger: an audit shard that never expires, in which the machine itself logs what happens to all others. So no shard
//! can vanish unnoticed, and an export of a day that has expired can still be verified.
//!
//! | action | details |
//! |---|---|
//! | `opened` | `shard`: the number of a new shard; `log`: its day, name or id; `object`: where it is stored |
//! | `sealed` | a day is over: `shard`, `size`, `root` and `lastTime`, as in `expired` |
//! | `reopened` | `shard`: an entry was added to a sealed day, such as by an import. It is sealed again with the next day |
//! | `archived` | `shard`, and the `size` of its tree that is in the archive |
//! | `redacted` | `shard`, and the `index` of the entry whose text was removed |
//! | `expired` | `shard`; `size` and `root` of its tree; `lastTime`, the time of its last entry, in ms since the Unix epoch |
//! | `retention` | `retentionMs`, and whether it is `locked`: it can then only be lengthened |
//! | `held` | the name of a legal `hold`; no entry expires from its `startTime` to its `endTime`, in ms since the Unix epoch |
//! | `released` | the name of a `hold` that has ended |
//! | `clock_moved` | the cluster's clock has jumped `fromTime`, `toTime`. Deletion had got to `confirmedTime` |
//! | `clock_confirmed` | `skippedMs`: an operator has confirmed that this time has really passed |
//! | `node_key` | `node`, and the `key` with which it signs from now on |
//! | `log_key` | the `key` of the log from now on |
//! | `cluster` | `incarnation`: the cluster is new, or continues from a backup or with one survivor |
//!
//! The ledger is the shard with the number 0. Its entries have ids of their own series.

use std::io;

use super::audit::{self, EntryRecord, term};
use super::object::{NamespaceId, ObjectId, ObjectRef, ObjectState, Shard};
use super::{Transaction, entry, keys};

/// The number of the ledger's shard.
pub const NUMBER: u64 = 0;

/// The ledger's object, which belongs to no binding.
pub fn object() -> ObjectRef {
    let name = Some("ledger".to_owned());
    ObjectRef { namespace: NamespaceId([0; 8]), id: ObjectId([0; 16]), name }
}

/// Logs an event. `details` are the members of a JSON object. Returns the sequence number of the event.
pub(super) fn log(tx: &mut Transaction, action: &str, details: &str) -> io::Result<u64> {
    let (object, now_ms) = (object(), tx.now_ms());
    let known = audit::find(&tx.rows, &object)?;
    let mut record = known.unwrap_or_else(|| audit::record(now_ms, NUMBER, &object, now_ms));
    let sequence = match &record.state {
        ObjectState::Shard(shard) => shard.next_sequence,
        ObjectState::Limiter(_) => 0,
    };
    let members = format!(r#""type":"ledger","action":"{action}","details":{{{details}}}"#);
    // The part of the number that fits into an id is enough to sort the entries of one millisecond.
    let body = entry::body(tx.id(now_ms, sequence as u32), now_ms, members.as_bytes());
    let terms = [Some(term("ledger")), Some(term(action)), None, None];
    let entry = EntryRecord::new(now_ms, terms, tx.salt(&body), &body);
    // No client can make a limiter there, because no name has this id.
    audit::add(tx, &mut record, &object, None, entry)?;
    Ok(sequence)
}

/// Logs that a shard is new.
pub(super) fn opened(tx: &mut Transaction, shard: u64, object: &ObjectRef) -> io::Result<()> {
    let (title, place) = (object.title(), place(object));
    log(tx, "opened", &format!(r#""shard":{shard},"log":"{title}","object":"{place}""#)).map(drop)
}

/// Where an object is stored, as the ledger has it: the namespace and the id, in hexadecimal digits.
pub fn place(object: &ObjectRef) -> String {
    hex::encode(keys::object(object))
}

/// Logs that a shard was sealed or has expired, and what it contained.
pub(super) fn ended(tx: &mut Transaction, action: &str, shard: &Shard) -> io::Result<()> {
    let Shard { number, next_sequence, last_ms, tree, .. } = shard;
    let root = tlog::to_base64(&tree.root());
    let details =
        format!(r#""shard":{number},"size":{next_sequence},"root":"{root}","lastTime":{last_ms}"#);
    log(tx, action, &details).map(drop)
}
