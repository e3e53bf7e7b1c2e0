//! Redactions: the text of an audit entry is removed, and its leaf stays in the tree. So all proofs remain valid.
//!
//! Another entry takes its place, which has the hash that the leaf needs: [`tallykeep_tlog::redacted`]. The ledger has an event about
//! it, so nobody can hide an entry by redacting it quietly.
//!
//! The files of the nodes still have the text then, so each node *erases* it. The machine numbers these erasures. A text
//! returns to the Raft log whenever a client sends it again, even if nothing is stored. If the machine recognises it, that
//! begins an erasure at once. Otherwise the next [`Operation::Erase`] does.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use tallykeep_tlog::{Event, NO_SALT, REDACTED, RedactedEntry, read_redacted};

use super::entry::{id_in, shard_of};
use super::import::Standing;
use super::{EntryRecord, term};
use crate::audit::{self, import, ledger, legal_hold};
use crate::command::{Command, NewEntry, Operation, Redact, ShardRef};
use crate::format::{REDACT_BYTES_MAX, REDACT_ENTRIES_MAX};
use crate::object::{Namespace, ObjectState, Shard};
use crate::outcome::{Outcome, Placed, Redacted, Refusal};
use crate::table::{Overlay, Table, View, damaged};
use crate::{Registers, Transaction, keys};

/// What the nodes have to erase from their files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Erasures {
    /// The number of the newest erasure; 0 before the first.
    newest: u64,
    /// Whether the Raft log has got the text of an entry since then that was not stored. It may be a redacted one.
    has_stray_text: bool,
}

impl Erasures {
    /// Has each node erase all redacted entries, and its Raft log up to here.
    pub(crate) fn begin(&mut self) {
        *self = Self { newest: self.newest + 1, has_stray_text: false };
    }

    /// Notes the entries of commands that were not stored. `outcomes` are those of the commands that were applied now.
    pub(crate) fn note(&mut self, commands: &[Command], outcomes: &[Outcome]) {
        let operations = commands.iter().flat_map(Command::operations);
        let sent: usize = operations.map(Operation::entry_count).sum();
        self.has_stray_text |= sent > outcomes.iter().map(stored).sum();
    }
}

/// How many entries a command has stored.
fn stored(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Logged { .. } => 1,
        Outcome::Imported(placed) => placed.iter().filter(|it| **it == Placed::Added).count(),
        Outcome::Several(answered) => {
            answered.iter().filter(|it| !it.replayed).map(|it| stored(&it.outcome)).sum()
        }
        _ => 0,
    }
}

/// The number of the newest erasure; 0 before the first.
///
/// # Errors
/// If the view cannot be read.
pub fn newest_erasure(view: &dyn View) -> io::Result<u64> {
    Ok(Registers::load(view)?.erasures.newest)
}

/// Returns the erasure after which no node has a text that was redacted until now. Begins one if that is needed.
pub(crate) fn erase(tx: &mut Transaction) -> Outcome {
    let erasures = &mut tx.registers.erasures;
    if erasures.has_stray_text {
        erasures.begin();
    }
    Outcome::Erasing { erasure: erasures.newest }
}

/// Removes the texts of entries that no legal hold protects, with one event in the ledger. See [`Outcome::Redacted`].
pub(crate) fn redact(tx: &mut Transaction, redact: &Redact) -> io::Result<Outcome> {
    let Redact { object, entries } = redact;
    let unknown = Redacted::Refused(Refusal::UnknownEntry);
    let all_unknown = || Ok(Outcome::Redacted(vec![unknown; entries.len()]));
    let Some(mut record) = audit::find(&tx.rows, object)? else { return all_unknown() };
    let shard = match &mut record.state {
        ObjectState::Shard(shard) if shard.number != ledger::NUMBER => shard,
        _ => return all_unknown(),
    };
    let holds = legal_hold::list(&tx.rows)?;
    // The result of each entry that is left as it is, and the rows of the others by their indexes.
    let (mut results, mut rows, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
    for RedactedEntry { index, id } in entries.iter().take(REDACT_ENTRIES_MAX) {
        if bytes >= REDACT_BYTES_MAX {
            break;
        }
        let Some(row) = tx.rows.get(Table::Entry, &keys::entry(shard.number, *index))? else {
            results.push(Some(unknown));
            continue;
        };
        bytes += row.len();
        let entry = EntryRecord::decode(&row)?;
        results.push(if id_in(entry.body) != id.as_bytes() {
            Some(unknown)
        } else if let Some(ledger) = event_of(&entry)? {
            Some(Redacted::Earlier { ledger })
        } else if legal_hold::is_held(&holds, entry.at_ms, entry.at_ms) {
            Some(Redacted::Refused(Refusal::Held))
        } else {
            rows.insert(*index, (id, row));
            None
        });
    }
    if rows.is_empty() {
        return Ok(Outcome::Redacted(results.into_iter().flatten().collect()));
    }
    let entries = rows.iter().map(|(&index, &(id, _))| RedactedEntry { index, id: id.clone() });
    let ledger =
        ledger::log(tx, &Event::Redacted { shard: shard.number, entries: entries.collect() })?;
    let before = shard.bytes_taken();
    for (index, (_, row)) in &rows {
        replace(&mut tx.rows, shard, *index, &EntryRecord::decode(row)?, ledger);
    }
    tx.usage.resize(object.namespace, Some(before), Some(shard.bytes_taken()));
    tx.rows.write(Table::Object, keys::object(object), &record);
    tx.registers.erasures.begin();
    let results = results.into_iter().map(|result| result.unwrap_or(Redacted::Now { ledger }));
    Ok(Outcome::Redacted(results.collect()))
}

/// Replaces an entry by one that refers to the event `ledger`.
fn replace(
    rows: &mut Overlay,
    shard: &mut Shard,
    index: u64,
    entry: &EntryRecord<'_>,
    ledger: u64,
) {
    let id = String::from_utf8_lossy(id_in(entry.body));
    let payload = tallykeep_tlog::payload(&entry.salt, entry.body);
    let body = tallykeep_tlog::redacted(&id, entry.at_ms, ledger, &payload);
    let terms = [Some(term(REDACTED)), Some(term(REDACTED)), None, None, None];
    for key in keys::index_of(shard.number, index, entry.terms) {
        rows.delete(Table::Index, key);
    }
    for key in keys::index_of(shard.number, index, terms) {
        rows.put(Table::Index, key, Vec::new());
    }
    let redacted = EntryRecord::new(entry.at_ms, terms, NO_SALT, body.as_bytes());
    let redacted = redacted.imported(entry.imported_ms);
    rows.put(Table::Entry, keys::entry(shard.number, index), redacted.encode());
    shard.bytes = shard.bytes - entry.body.len() as u64 + body.len() as u64;
    shard.redacted += 1;
}

/// A client has sent an entry again that was logged with this id. Begins an erasure if it is redacted.
pub(crate) fn note_duplicate(tx: &mut Transaction, new: &NewEntry, id: [u8; 16]) -> io::Result<()> {
    let at_ms = keys::time_of(&id);
    let object = match &new.shard {
        ShardRef::Day { key } => shard_of(&Namespace::from_key(*key), at_ms).0,
        ShardRef::Object { object, .. } => object.clone(),
    };
    let id = Uuid::from_bytes(id).to_string();
    if let Some(shard) = audit::find_shard(&tx.rows, &object)?
        && shard.redacted > 0
        && let Standing::At(row) =
            import::standing(&tx.rows, &shard, (at_ms, id.as_bytes()), &mut None)?
        && event_of(&EntryRecord::decode(&row)?)?.is_some()
    {
        tx.registers.erasures.begin();
    }
    Ok(())
}

/// The sequence number of the ledger's event about a redacted entry; `None` if the entry was not redacted.
///
/// # Errors
/// `Corruption` if the entry is malformed.
pub fn event_of(entry: &EntryRecord<'_>) -> io::Result<Option<u64>> {
    if entry.salt != NO_SALT {
        return Ok(None);
    }
    let (ledger, _) = read_redacted(entry.body).ok_or_else(|| damaged("invalid redacted entry"))?;
    Ok(Some(ledger))
}
