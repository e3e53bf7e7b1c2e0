//! Legal holds: while one is in force, the audit entries of its time do not expire, whatever the retention.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::Event;

use crate::audit::{head, ledger};
use crate::command::SetLegalHold;
use crate::format::LEGAL_HOLDS_MAX;
use crate::object::Shard;
use crate::outcome::{Outcome, Refusal};
use crate::records::LEGAL_HOLDS;
use crate::table::{Table, View, read_as};
use crate::{Transaction, keys};

/// The audit entries that must be kept, in all audit logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegalHold {
    /// The time of the first entry to keep, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The time of the last entry to keep, in ms since the Unix epoch.
    pub end_ms: u64,
    /// Why, for people.
    pub reason: String,
}

impl LegalHold {
    /// Whether it keeps all entries that `other` keeps.
    fn covers(&self, other: &Self) -> bool {
        self.start_ms <= other.start_ms && other.end_ms <= self.end_ms
    }
}

/// The legal holds in force, by name.
pub type LegalHolds = BTreeMap<String, LegalHold>;

/// Reads the legal holds in force.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn list(view: &dyn View) -> io::Result<LegalHolds> {
    Ok(read_as(&LEGAL_HOLDS, view, Table::Register, keys::LEGAL_HOLDS)?.unwrap_or_default())
}

/// Puts a legal hold into force, or ends it. The ledger has both. Only its end releases entries.
pub(crate) fn set(tx: &mut Transaction, set: &SetLegalHold) -> io::Result<Outcome> {
    let SetLegalHold { name, hold } = set;
    let mut holds = list(&tx.rows)?;
    let before = holds.get(name);
    let existed = before.is_some();
    if before == hold.as_ref() {
        return Ok(Outcome::Set { existed });
    }
    if !existed && holds.len() >= LEGAL_HOLDS_MAX {
        return Ok(Outcome::Refused(Refusal::LegalHoldsFull));
    }
    if before.zip(hold.as_ref()).is_some_and(|(before, hold)| !hold.covers(before)) {
        return Ok(Outcome::Refused(Refusal::LegalHoldNarrowed));
    }
    let shown = tallykeep_tlog::escaped(name);
    match hold {
        Some(hold) => {
            let (start_time, end_time) = (hold.start_ms, hold.end_ms);
            head::record_all(tx)?;
            ledger::log(tx, &Event::Held { hold: shown, start_time, end_time })?;
            holds.insert(name.clone(), hold.clone());
        }
        None => {
            ledger::log(tx, &Event::Released { hold: shown })?;
            holds.remove(name);
        }
    }
    tx.rows.put(Table::Register, keys::LEGAL_HOLDS.to_vec(), LEGAL_HOLDS.encode(&holds));
    Ok(Outcome::Set { existed })
}

/// Whether a shard has entries that must be kept. It then stays whole.
pub fn keeps(holds: &LegalHolds, shard: &Shard) -> bool {
    shard.runs().any(|run| is_held(holds, run.first_ms, run.last_ms))
}

/// Whether entries from `first_ms` to `last_ms`, in ms since the Unix epoch, must be kept.
pub fn is_held(holds: &LegalHolds, first_ms: u64, last_ms: u64) -> bool {
    holds.values().any(|hold| hold.start_ms <= last_ms && first_ms <= hold.end_ms)
}
