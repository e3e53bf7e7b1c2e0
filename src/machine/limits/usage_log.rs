//! The usage logs: audit shards in a separate namespace, to which only the machine appends. [`tallykeep_tlog::usage`]
//! defines their entries, and `limiter/meter.rs` decides when to log one.
//!
//! They are signed, archived, redacted and subject to legal holds like all other logs, but have their own retention. A
//! statement and its late corrections go to the shard of the day on which the period ends, whenever they are logged.
//! Other entries go to the current day's shard.

use std::io;

use tallykeep_tlog::Event;
use tallykeep_tlog::usage::{Action, Period, UsageEntry};

use super::limiter::MetersRecord;
use crate::audit::{self, EntryRecord, entry, head, index_hash};
use crate::format::USAGE_RETENTION_MS_DEFAULT;
use crate::object::{Namespace, NamespaceId};
use crate::table::{Table, View, corrupt};
use crate::{Field, Terms, Transaction, keys};

/// The unique key of the usage namespace, and the name under which clients read it. It cannot collide with a binding's
/// key, which contains a `-`.
pub const NAME: &str = tallykeep_tlog::usage::BINDING;
/// The id of the usage namespace.
pub const NAMESPACE: NamespaceId = NamespaceId(0xd2f1_444e_d989_4114_u64.to_be_bytes());

/// Returns the age at which entries of the usage logs expire, in ms.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn retention_ms(view: &dyn View) -> io::Result<u64> {
    Ok(MetersRecord::load(view)?.retention_ms.unwrap_or(USAGE_RETENTION_MS_DEFAULT))
}

/// Returns the age at which the entries of a namespace's logs expire, in ms.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn namespace_retention_ms(view: &dyn View, namespace: NamespaceId) -> io::Result<u64> {
    if namespace == NAMESPACE {
        retention_ms(view)
    } else {
        Ok(crate::Settings::load(view)?.retention_ms)
    }
}

/// Sets the retention of the usage logs, and records it in the ledger.
pub(crate) fn set_retention(tx: &mut Transaction, retention_ms: u64) -> io::Result<()> {
    let record = MetersRecord::load(&tx.rows)?;
    if record.retention_ms.is_some() {
        head::record_all_heads(tx)?;
    }
    crate::audit::ledger::log(tx, &Event::UsageRetention { retention_ms })?;
    MetersRecord { retention_ms: Some(retention_ms), ..record }.store(tx);
    Ok(())
}

/// Appends an entry to a usage log. Quotas do not apply.
pub(crate) fn log(tx: &mut Transaction, new: &UsageEntry) -> io::Result<()> {
    let now_ms = tx.now_ms();
    let day_ms = match &new.action {
        Action::Statement { period, .. } | Action::LateCorrection { period, .. } => period.end_time,
        Action::Correction { .. } | Action::Threshold { .. } => now_ms,
    };
    let (object, day) = entry::daily_shard(&Namespace::new(NAME), day_ms);
    let mut record = match audit::find_object(&tx.rows, &object)? {
        Some(record) => record,
        None => {
            if MetersRecord::load(&tx.rows)?.retention_ms.is_none() {
                set_retention(tx, USAGE_RETENTION_MS_DEFAULT)?;
            }
            audit::create_shard(tx, now_ms, &object)?
        }
    };
    let body = entry::build_body(tx.next_entry_id(), now_ms, new.json_fields().as_bytes());
    let mut terms = Terms::default();
    for (field, text) in [
        (Field::Type, &*new.r#type),
        (Field::Action, new.action.name()),
        (Field::UserId, &new.user_id),
    ] {
        terms[field as usize] = Some(index_hash(text));
    }
    let entry = EntryRecord::new(now_ms, terms, tx.entry_salt(&body), &body);
    match audit::append(tx, &mut record, &object, Some(day), entry)? {
        true => Ok(()),
        false => Err(corrupt("a usage log is a limiter")),
    }
}

/// Returns true if the usage log already contains the identifier's statement for the period.
pub(crate) fn has_statement(
    view: &dyn View,
    type_: &str,
    identifier: &str,
    period: &Period,
) -> io::Result<bool> {
    let (object, _) = entry::daily_shard(&Namespace::new(NAME), period.end_time);
    let Some(shard) = audit::find_shard(view, &object)? else { return Ok(false) };
    let key =
        |sequence| keys::index_key(shard.number, Field::UserId, index_hash(identifier), sequence);
    for (key, _) in view.scan(Table::Index, &key(0), &key(u64::MAX), usize::MAX)? {
        let sequence = keys::parse_sequence(&key).ok_or_else(|| corrupt("invalid index key"))?;
        let row = view.get(Table::Entry, &keys::entry(shard.number, sequence))?;
        let row = row.ok_or_else(|| corrupt("an indexed entry is missing"))?;
        if let Some(UsageEntry { r#type, action: Action::Statement { period: of, .. }, user_id }) =
            UsageEntry::parse(EntryRecord::decode(&row)?.body)
            && (&*r#type, &*user_id, &of) == (type_, identifier, period)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_namespace_is_that_of_its_name() {
        assert_eq!(super::Namespace::new(super::NAME).id(), super::NAMESPACE);
    }
}
