//! Redactions: the text of an audit entry is removed, and its leaf stays in the tree. So all proofs remain valid.
//!
//! Another entry takes its place, which has the hash that the leaf needs: [`tlog::redacted`]. The ledger has an event about it, so nobody can hide an entry by redacting it quietly. Each node then erases the text from
//! its files.

use std::io;

use tlog::{Event, NO_SALT, REDACTED, RedactedEntry, read_redacted};

use super::audit::{self, EntryRecord, term};
use super::command::Redact;
use super::entry::id_in;
use super::object::ObjectState;
use super::outcome::{Outcome, Refusal};
use super::table::{Table, View, damaged};
use super::{Transaction, keys, ledger, legal_hold};

/// Removes an entry's text, unless a legal hold protects it.
pub(super) fn redact(tx: &mut Transaction, redact: &Redact) -> io::Result<Outcome> {
    let Redact { object, shard: number, sequence } = redact;
    let unknown = Ok(Outcome::Refused(Refusal::UnknownEntry));
    let Some(mut record) = audit::find(&tx.rows, object)? else { return unknown };
    let ObjectState::Shard(shard) = &mut record.state else { return unknown };
    let key = keys::entry(*number, *sequence);
    let row = tx.rows.get(Table::Entry, &key)?.filter(|_| shard.number == *number);
    let Some(row) = row else { return unknown };
    let entry = EntryRecord::decode(&row)?;
    if let Some(ledger) = event_of(&entry)? {
        return Ok(Outcome::Redacted { ledger });
    }
    if legal_hold::is_held(&legal_hold::list(&tx.rows)?, entry.at_ms, entry.at_ms) {
        return Ok(Outcome::Refused(Refusal::Held));
    }
    let id = String::from_utf8_lossy(id_in(entry.body));
    let entries = vec![RedactedEntry { index: *sequence, id: id.to_string() }];
    let ledger = ledger::log(tx, &Event::Redacted { shard: *number, entries })?;
    let payload = tlog::payload(&entry.salt, entry.body);
    let body = tlog::redacted(&id, entry.at_ms, ledger, &payload);
    let terms = [Some(term(REDACTED)), Some(term(REDACTED)), None, None];
    for key in keys::index_of(*number, *sequence, entry.terms) {
        tx.rows.delete(Table::Index, key);
    }
    for key in keys::index_of(*number, *sequence, terms) {
        tx.rows.put(Table::Index, key, Vec::new());
    }
    let redacted = EntryRecord::new(entry.at_ms, terms, NO_SALT, body.as_bytes());
    let redacted = redacted.imported(entry.imported_ms);
    tx.rows.put(Table::Entry, key, redacted.encode());
    let before = shard.bytes_taken();
    shard.bytes = shard.bytes - entry.body.len() as u64 + body.len() as u64;
    shard.redacted += 1;
    // The archive still has the text, until the day is written again.
    shard.archived = 0;
    tx.usage.resize(object.namespace, Some(before), Some(shard.bytes_taken()));
    tx.rows.write(Table::Object, keys::object(object), &record);
    Ok(Outcome::Redacted { ledger })
}

/// The sequence number of the ledger's event about a redacted entry; `None` if the entry was not redacted.
///
/// # Errors
/// `InvalidData` if the entry is damaged.
pub fn event_of(entry: &EntryRecord<'_>) -> io::Result<Option<u64>> {
    if entry.salt != NO_SALT {
        return Ok(None);
    }
    let (ledger, _) = read_redacted(entry.body).ok_or_else(|| damaged("a redacted entry"))?;
    Ok(Some(ledger))
}
