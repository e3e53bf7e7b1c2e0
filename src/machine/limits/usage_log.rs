//! The usage logs: audit shards in a namespace of their own, in which only the machine logs. [`tallykeep_tlog::usage`] has their
//! entries, and `limiter/meter.rs` decides when there is one.
//!
//! They are signed, archived, held and redacted like all others, but have their own retention. A statement and its late
//! corrections are in the shard of the day on which the period ends, whenever they are logged. Other entries are in today's.

use std::io;

use tallykeep_tlog::Event;
use tallykeep_tlog::usage::{Action, Period, UsageEntry};

use super::limiter::MetersRecord;
use crate::audit::{self, EntryRecord, entry, head, term};
use crate::format::USAGE_RETENTION_MS_DEFAULT;
use crate::object::{Namespace, NamespaceId};
use crate::table::{Table, View, damaged};
use crate::{Field, Terms, Transaction, keys};

/// The unique key of the namespace, and the name under which clients read it. The key of a binding has a `-`.
pub const NAME: &str = tallykeep_tlog::usage::BINDING;
/// The id of the namespace.
pub const NAMESPACE: NamespaceId = NamespaceId(0xd2f1_444e_d989_4114_u64.to_be_bytes());

/// The age at which the entries expire, in ms.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn retention_ms(view: &dyn View) -> io::Result<u64> {
    Ok(MetersRecord::load(view)?.retention_ms.unwrap_or(USAGE_RETENTION_MS_DEFAULT))
}

/// The same for the logs of any namespace.
///
/// # Errors
/// As that.
pub fn retention_ms_of(view: &dyn View, namespace: NamespaceId) -> io::Result<u64> {
    if namespace == NAMESPACE {
        retention_ms(view)
    } else {
        Ok(crate::Settings::load(view)?.retention_ms)
    }
}

/// Puts a retention into force, and logs it in the ledger.
pub(crate) fn set_retention(tx: &mut Transaction, retention_ms: u64) -> io::Result<()> {
    let record = MetersRecord::load(&tx.rows)?;
    if record.retention_ms.is_some() {
        head::record_all(tx)?;
    }
    crate::audit::ledger::log(tx, &Event::UsageRetention { retention_ms })?;
    MetersRecord { retention_ms: Some(retention_ms), ..record }.store(tx);
    Ok(())
}

/// Appends an entry. No quota refuses it.
pub(crate) fn log(tx: &mut Transaction, new: &UsageEntry) -> io::Result<()> {
    let now_ms = tx.now_ms();
    let day_ms = match &new.action {
        Action::Statement { period, .. } | Action::LateCorrection { period, .. } => period.end_time,
        Action::Correction { .. } | Action::Threshold { .. } => now_ms,
    };
    let (object, day) = entry::shard_of(&Namespace::new(NAME), day_ms);
    let mut record = match audit::find(&tx.rows, &object)? {
        Some(record) => record,
        None => {
            if MetersRecord::load(&tx.rows)?.retention_ms.is_none() {
                set_retention(tx, USAGE_RETENTION_MS_DEFAULT)?;
            }
            audit::open(tx, now_ms, &object)?
        }
    };
    let body = entry::body(tx.next_id(), now_ms, new.members().as_bytes());
    let mut terms = Terms::default();
    for (field, text) in [
        (Field::Type, &*new.r#type),
        (Field::Action, new.action.name()),
        (Field::UserId, &new.user_id),
    ] {
        terms[field as usize] = Some(term(text));
    }
    let entry = EntryRecord::new(now_ms, terms, tx.salt(&body), &body);
    match audit::add(tx, &mut record, &object, Some(day), entry)? {
        true => Ok(()),
        false => Err(damaged("a usage log is a limiter")),
    }
}

/// Whether the statement of a period is there.
pub(crate) fn has_statement(
    view: &dyn View,
    type_: &str,
    identifier: &str,
    period: &Period,
) -> io::Result<bool> {
    let (object, _) = entry::shard_of(&Namespace::new(NAME), period.end_time);
    let Some(shard) = audit::find_shard(view, &object)? else { return Ok(false) };
    let key = |sequence| keys::index(shard.number, Field::UserId, term(identifier), sequence);
    for (key, _) in view.scan(Table::Index, &key(0), &key(u64::MAX), usize::MAX)? {
        let sequence = keys::sequence(&key).ok_or_else(|| damaged("invalid index key"))?;
        let row = view.get(Table::Entry, &keys::entry(shard.number, sequence))?;
        let row = row.ok_or_else(|| damaged("an indexed entry is missing"))?;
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
