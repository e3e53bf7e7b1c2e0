//! Legal holds: audit entries in the time range of an active hold do not expire, regardless of the retention.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::Event;

use crate::audit::{denials, head, ledger};
use crate::command::SetLegalHold;
use crate::error::ApplyResult;
use crate::format::LEGAL_HOLDS_MAX;
use crate::object::{NamespaceId, Shard};
use crate::outcome::{Outcome, Rejection};
use crate::records::{HOLD_NAMESPACES, LEGAL_HOLDS};
use crate::table::{Table, View, read_as};
use crate::{Transaction, keys};

/// A time range whose audit entries must be kept, in all audit logs or in those of [one namespace](HoldNamespaces).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegalHold {
    /// The time of the first entry to keep, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The time of the last entry to keep, in ms since the Unix epoch.
    pub end_ms: u64,
    /// The human-readable reason for the hold.
    pub reason: String,
}

impl LegalHold {
    /// Returns true if this hold's time range includes that of `other`.
    fn covers(&self, other: &Self) -> bool {
        self.start_ms <= other.start_ms && other.end_ms <= self.end_ms
    }
}

/// The active legal holds, by name.
pub type LegalHolds = BTreeMap<String, LegalHold>;

/// The namespace of each legal hold that has one, by the hold's name.
pub type HoldNamespaces = BTreeMap<String, NamespaceId>;

/// Reads the active legal holds.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(view: &dyn View) -> io::Result<LegalHolds> {
    Ok(read_as(&LEGAL_HOLDS, view, Table::Register, keys::LEGAL_HOLDS)?.unwrap_or_default())
}

/// Reads the namespaces of the active legal holds.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_namespaces(view: &dyn View) -> io::Result<HoldNamespaces> {
    Ok(read_as(&HOLD_NAMESPACES, view, Table::Register, keys::HOLD_NAMESPACES)?.unwrap_or_default())
}

/// Reads the legal holds that keep entries of `namespace`.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list_for_namespace(view: &dyn View, namespace: NamespaceId) -> io::Result<LegalHolds> {
    let mut holds = if namespace == denials::NAMESPACE { LegalHolds::new() } else { list(view)? };
    if !holds.is_empty() {
        let namespaces = load_namespaces(view)?;
        holds.retain(|name, _| namespaces.get(name).is_none_or(|only| *only == namespace));
    }
    Ok(holds)
}

/// Creates, updates or ends a legal hold, and records that in the ledger. An existing hold cannot be narrowed.
pub(crate) fn set(tx: &mut Transaction, set: &SetLegalHold) -> ApplyResult<Outcome> {
    let SetLegalHold { name, hold, namespace } = set;
    let namespace = namespace.filter(|_| hold.is_some());
    let mut holds = list(&tx.rows)?;
    let mut namespaces = load_namespaces(&tx.rows)?;
    let before = holds.get(name);
    let existed = before.is_some();
    let has_other_namespace = namespaces.remove(name) != namespace;
    if before == hold.as_ref() && !has_other_namespace {
        return Ok(Outcome::LegalHoldSet { existed });
    }
    if !existed && holds.len() >= LEGAL_HOLDS_MAX {
        return Err(Rejection::LegalHoldsFull.into());
    }
    if before.zip(hold.as_ref()).is_some_and(|(before, hold)| !hold.covers(before))
        || (existed && has_other_namespace && namespace.is_some())
    {
        return Err(Rejection::LegalHoldNarrowed.into());
    }
    let escaped_name = tallykeep_tlog::escape_name(name);
    match hold {
        Some(hold) => {
            let start_time = hold.start_ms;
            let end_time = hold.end_ms;
            head::record_all_heads(tx)?;
            let event = match namespace.map(|id| hex::encode(id.0)) {
                Some(namespace) => {
                    Event::NamespaceHeld { namespace, hold: escaped_name, start_time, end_time }
                }
                None => Event::Held { hold: escaped_name, start_time, end_time },
            };
            ledger::log(tx, &event)?;
            holds.insert(name.clone(), hold.clone());
        }
        None => {
            ledger::log(tx, &Event::Released { hold: escaped_name })?;
            holds.remove(name);
        }
    }
    tx.rows.put(Table::Register, keys::LEGAL_HOLDS.to_vec(), LEGAL_HOLDS.encode(&holds));
    if has_other_namespace {
        namespaces.extend(namespace.map(|id| (name.clone(), id)));
        let row = HOLD_NAMESPACES.encode(&namespaces);
        tx.rows.put(Table::Register, keys::HOLD_NAMESPACES.to_vec(), row);
    }
    Ok(Outcome::LegalHoldSet { existed })
}

/// Returns true if a legal hold covers any entry of the shard. The whole shard is then kept.
pub fn covers_shard(holds: &LegalHolds, shard: &Shard) -> bool {
    shard.sorted_runs().any(|run| overlaps_hold(holds, run.first_ms, run.last_ms))
}

/// Returns true if a legal hold overlaps the range from `first_ms` to `last_ms`, in ms since the Unix epoch.
pub fn overlaps_hold(holds: &LegalHolds, first_ms: u64, last_ms: u64) -> bool {
    holds.values().any(|hold| hold.start_ms <= last_ms && first_ms <= hold.end_ms)
}
