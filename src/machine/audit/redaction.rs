//! Redactions: the text of an audit entry is removed, but its leaf stays in the tree, so all proofs remain valid.
//!
//! A placeholder with the payload hash of the leaf replaces the entry: [`tallykeep_tlog::redacted_text`]. The ledger records
//! the redaction, so an entry cannot be hidden silently.
//!
//! The nodes' files still contain the text after that, so each node *erases* it. The machine numbers these erasures. A
//! text returns to the Raft log whenever a client sends it again, even if nothing is stored. If the machine recognises
//! the text, it starts an erasure at once. Otherwise the next [`Operation::Erase`] starts one.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use tallykeep_tlog::{Event, NO_SALT, REDACTED, RedactedEntry, parse_redacted};

use super::entry::{daily_shard, entry_id};
use super::fields::system_fields;
use super::{EntryReader, EntryRecord, store};
use crate::audit::{self, denials, ledger, legal_hold};
use crate::command::{Command, NewEntry, Operation, Redact, ShardRef};
use crate::error::ApplyResult;
use crate::format::{REDACT_BYTES_MAX, REDACT_ENTRIES_MAX};
use crate::object::{Namespace, ObjectState, Shard};
use crate::outcome::{ImportStatus, Outcome, RedactStatus, Rejection};
use crate::table::{Overlay, Table, View, corrupt};
use crate::{Registers, Transaction, keys};

/// Tracks the erasures, in which the nodes remove redacted texts from their files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Erasures {
    /// The number of the newest erasure; 0 before the first.
    newest: u64,
    /// Whether, since the newest erasure, the Raft log has received an entry that was not stored. Such an entry may
    /// repeat a redacted text.
    has_stray_text: bool,
}

impl Erasures {
    /// Starts a new erasure: each node must remove all redacted text from its files, and purge its Raft log up to this
    /// point.
    pub(crate) fn begin(&mut self) {
        *self = Self { newest: self.newest + 1, has_stray_text: false };
    }

    /// Records whether `commands` contain audit entries that were not stored, because their text remains in the Raft
    /// log and may need erasure. `outcomes` are the results of those commands.
    pub(crate) fn track_unstored_entries(&mut self, commands: &[Command], outcomes: &[Outcome]) {
        let operations = commands.iter().flat_map(Command::operations);
        // No outcome shows whether an attached entry was stored, so it counts as unstored.
        let count = |it: &Operation| it.entry_count() + usize::from(it.has_attached_entry());
        let sent: usize = operations.map(count).sum();
        self.has_stray_text |= sent > outcomes.iter().map(count_stored_entries).sum();
    }
}

/// Returns the number of audit entries that a command with this outcome has stored.
fn count_stored_entries(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Logged { .. } => 1,
        Outcome::Imported(placed) => placed.iter().filter(|it| **it == ImportStatus::Added).count(),
        Outcome::Several(results) => results
            .iter()
            .filter(|it| !it.replayed)
            .map(|it| count_stored_entries(&it.outcome))
            .sum(),
        _ => 0,
    }
}

/// Returns the number of the newest erasure, or 0 before the first.
///
/// # Errors
/// If the view cannot be read.
pub fn newest_erasure(view: &dyn View) -> io::Result<u64> {
    Ok(Registers::load(view)?.erasures.newest)
}

/// Returns the number of the erasure that removes all texts redacted so far. Starts a new erasure if needed.
pub(crate) fn ensure_erasure(tx: &mut Transaction) -> Outcome {
    let erasures = &mut tx.registers.erasures;
    if erasures.has_stray_text {
        erasures.begin();
    }
    Outcome::Erasing { erasure: erasures.newest }
}

/// Redacts the requested entries that no legal hold covers, and records one event in the ledger. See
/// [`Outcome::Redacted`].
pub(crate) fn redact(tx: &mut Transaction, redact: &Redact) -> ApplyResult<Outcome> {
    let Redact { object, entries } = redact;
    let unknown = RedactStatus::Rejected(Rejection::UnknownEntry);
    let all_unknown = || Ok(Outcome::Redacted(vec![unknown; entries.len()]));
    let Some(mut record) = audit::find_object(&tx.rows, object)? else { return all_unknown() };
    let shard = match &mut record.state {
        ObjectState::Shard(shard) if shard.number != ledger::NUMBER => shard,
        _ => return all_unknown(),
    };
    let holds = legal_hold::list_for_namespace(&tx.rows, object.namespace)?;
    // `results` has the status of each unchanged entry, and `rows` has the entries to redact, by index.
    let mut results = Vec::new();
    let mut rows = BTreeMap::new();
    let mut stored = EntryReader::new(shard.number);
    for RedactedEntry { index, id } in entries.iter().take(REDACT_ENTRIES_MAX) {
        if stored.read_bytes >= REDACT_BYTES_MAX {
            break;
        }
        if !shard.sequences().contains(index) {
            results.push(Some(unknown));
            continue;
        }
        let entry = stored.get(&tx.rows, *index)?;
        results.push(if entry_id(entry.body) != id.as_bytes() {
            Some(unknown)
        } else if let Some(ledger) = find_redaction_event(&entry)? {
            Some(RedactStatus::Earlier { ledger })
        } else if legal_hold::overlaps_hold(&holds, entry.at_ms, entry.at_ms) {
            Some(RedactStatus::Rejected(Rejection::UnderLegalHold))
        } else {
            rows.insert(*index, (id, entry.encode()));
            None
        });
    }
    if rows.is_empty() {
        return Ok(Outcome::Redacted(results.into_iter().flatten().collect()));
    }
    let entries = rows.iter().map(|(&index, &(id, _))| RedactedEntry { index, id: id.clone() });
    let event = Event::Redacted { shard: shard.number, entries: entries.collect() };
    let ledger = if denials::is_denial_shard(shard) { 0 } else { ledger::log(tx, &event)? };
    let before = shard.quota_bytes();
    let rows = rows.iter().map(|(index, (_, row))| Ok((*index, EntryRecord::decode(row)?)));
    write_placeholders(&mut tx.rows, shard, &rows.collect::<io::Result<Vec<_>>>()?, ledger)?;
    tx.usage.resize(object.namespace, Some(before), Some(shard.quota_bytes()));
    tx.rows.write(Table::Object, keys::object(object), &record);
    tx.registers.erasures.begin();
    let results = results.into_iter().map(|result| result.unwrap_or(RedactStatus::Now { ledger }));
    Ok(Outcome::Redacted(results.collect()))
}

/// Replaces entries, given with their sequence numbers, with placeholders that refer to a ledger event.
fn write_placeholders(
    rows: &mut Overlay,
    shard: &mut Shard,
    entries: &[(u64, EntryRecord<'_>)],
    event_sequence: u64,
) -> io::Result<()> {
    let bodies = Vec::from_iter(entries.iter().map(|(_, entry)| {
        let id = String::from_utf8_lossy(entry_id(entry.body));
        let payload = tallykeep_tlog::payload_hash(&entry.salt, entry.body);
        tallykeep_tlog::redacted_text(&id, entry.at_ms, event_sequence, &payload).into_bytes()
    }));
    let indexed = system_fields(REDACTED, REDACTED);
    let mut placeholders = BTreeMap::new();
    for (&(sequence, entry), body) in entries.iter().zip(&bodies) {
        placeholders.insert(sequence, EntryRecord { indexed, salt: NO_SALT, body, ..entry });
        shard.bytes = shard.bytes - entry.body.len() as u64 + body.len() as u64;
        shard.redacted += 1;
    }
    store::replace(rows, shard, &placeholders)
}

/// Handles a retry of the entry that was logged with this id: starts an erasure if the entry has been redacted.
pub(crate) fn erase_if_redacted(
    tx: &mut Transaction,
    new: &NewEntry,
    id: [u8; 16],
) -> io::Result<()> {
    let at_ms = keys::id_time_ms(&id);
    let object = match &new.shard {
        ShardRef::Day { key } => daily_shard(&Namespace::from_key(*key), at_ms).0,
        ShardRef::Object { object, .. } => object.clone(),
    };
    let id = Uuid::from_bytes(id).to_string();
    if let Some(shard) = audit::load_shard(&tx.rows, &object)?
        && shard.redacted > 0
        && let mut entries = EntryReader::new(shard.number)
        && let Some(sequence) = entries.find(&tx.rows, &shard, (at_ms, id.as_bytes()))?
        && find_redaction_event(&entries.get(&tx.rows, sequence)?)?.is_some()
    {
        tx.registers.erasures.begin();
    }
    Ok(())
}

/// Returns the sequence number of the ledger event that redacted the entry, or `None` if the entry is not redacted.
///
/// # Errors
/// `Corruption` if the entry is malformed.
pub fn find_redaction_event(entry: &EntryRecord<'_>) -> io::Result<Option<u64>> {
    if entry.salt != NO_SALT {
        return Ok(None);
    }
    let (ledger, _) =
        parse_redacted(entry.body).ok_or_else(|| corrupt("invalid redacted entry"))?;
    Ok(Some(ledger))
}
