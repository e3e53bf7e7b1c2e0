//! Determines which soft limits of a policy deny no identifier. Only those may be served and billed later during an outage.
//!
//! A policy can have millions of terms, so the identifiers that have a cap of their own are counted. Here a hard limit counts as
//! a cap of 0.
//!
//! Invariant: from [`SINCE_0_6`], a policy's [`CapsRecord`] counts its stored terms up to [`CapsRecord::uncounted_from`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::terms::{LimitChange, OverageCap, Terms};

use super::plan;
use super::policy::{self, PolicyRecord};
use super::schedule::Task;
use super::terms::TermsRecord;
use crate::cluster::version;
use crate::format::TICK_ROWS_MAX;
use crate::table::{Table, View, corrupt, read};
use crate::{SINCE_0_6, Transaction, keys};

/// The stored counts of one policy's identifiers with caps. The row is absent if it has the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapsRecord {
    /// The number of identifiers with a cap, by the limit's key. Limits without any are not listed.
    pub identifiers: BTreeMap<String, u64>,
    /// While ticks count the terms that were stored before [`SINCE_0_6`]: the first identifier that they have not reached.
    pub uncounted_from: Option<String>,
}

impl CapsRecord {
    /// Reads the record of the policy with the [number](PolicyRecord::number) `policy`.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View, policy: u64) -> io::Result<Self> {
        Ok(read(view, Table::Register, &keys::caps_key(policy))?.unwrap_or_default())
    }

    fn write(mut self, tx: &mut Transaction, policy: u64) {
        self.identifiers.retain(|_, count| *count > 0);
        if self == Self::default() {
            tx.rows.delete(Table::Register, keys::caps_key(policy));
        } else {
            tx.rows.write(Table::Register, keys::caps_key(policy), &self);
        }
    }

    fn add(&mut self, terms: &Terms, delta: i64) {
        for key in list_capped_limits(terms) {
            let count = self.identifiers.entry(key.clone()).or_default();
            *count = count.saturating_add_signed(delta);
        }
    }
}

/// Returns true if `change` can make a soft limit deny a request.
fn sets_cap(change: &LimitChange) -> bool {
    change.soft == Some(false) || matches!(change.overage, Some(OverageCap(Some(_))))
}

/// Returns the keys of the limits that an identifier's own terms cap.
fn list_capped_limits(terms: &Terms) -> BTreeSet<&String> {
    let overrides = terms.overrides.iter().filter(|(_, change)| sets_cap(change));
    let caps = terms.caps.iter().flatten().filter(|(_, cap)| cap.overage != OverageCap(None));
    overrides.map(|(key, _)| key).chain(caps.map(|(key, _)| key)).collect()
}

/// Returns the keys of a policy's metered limits that are known to be soft and uncapped for all its plans and identifiers.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list_uncapped(view: &dyn View, policy: &PolicyRecord) -> io::Result<Vec<String>> {
    let soft = policy.limits.iter().filter(|limit| limit.metered && !limit.is_enforced());
    let mut uncapped = Vec::from_iter(soft.map(|limit| limit.key().into_owned()));
    if uncapped.is_empty() {
        return Ok(uncapped);
    }
    let counts = CapsRecord::load(view, policy.number)?;
    let is_counted = version::load(view)? >= SINCE_0_6 && counts.uncounted_from.is_none();
    if policy.rows > 0 && !is_counted {
        return Ok(Vec::new());
    }
    uncapped.retain(|key| !counts.identifiers.contains_key(key));
    for (_, plan) in plan::list(view, policy.number)? {
        uncapped.retain(|key| !plan.limits.get(key).is_some_and(sets_cap));
    }
    Ok(uncapped)
}

/// Updates the counts of a policy for an identifier whose stored terms change from `old` to `new`.
pub(super) fn count_change(
    tx: &mut Transaction,
    policy: u64,
    identifier: &str,
    old: &Terms,
    new: &Terms,
) -> io::Result<()> {
    if *tx.version < SINCE_0_6 || list_capped_limits(old) == list_capped_limits(new) {
        return Ok(());
    }
    let mut record = CapsRecord::load(&tx.rows, policy)?;
    if record.uncounted_from.as_deref().is_none_or(|first| identifier < first) {
        record.add(old, -1);
        record.add(new, 1);
        record.write(tx, policy);
    }
    Ok(())
}

/// Removes the counts of a deleted policy.
pub(super) fn remove(tx: &mut Transaction, policy: u64) {
    if *tx.version >= SINCE_0_6 {
        CapsRecord::default().write(tx, policy);
    }
}

/// Schedules the counting of all existing terms, at the switch to [`SINCE_0_6`].
pub(crate) fn start_counting(tx: &mut Transaction) -> io::Result<()> {
    for stored in policy::list(&tx.rows)? {
        let PolicyRecord { number, rows, .. } = stored.record;
        if rows > 0 {
            let uncounted_from = Some(String::new());
            CapsRecord { uncounted_from, ..CapsRecord::default() }.write(tx, number);
            Task::CountCaps.schedule(tx, tx.confirmed_ms(), &number.to_be_bytes(), &[])?;
        }
    }
    Ok(())
}

/// Counts the next terms of the policy whose number is `subject`, and schedules the rest.
pub(super) fn continue_counting(tx: &mut Transaction, subject: &[u8]) -> io::Result<()> {
    let number = subject.try_into().map_err(|_| corrupt("invalid number of a policy"))?;
    let policy = u64::from_be_bytes(number);
    let mut record = CapsRecord::load(&tx.rows, policy)?;
    // The policy may have been deleted.
    let Some(first) = record.uncounted_from.take() else { return Ok(()) };

    let (from, to) = (keys::terms_key(policy, &first), keys::terms_key(policy + 1, ""));
    let rows = tx.rows.scan(Table::Register, &from, &to, TICK_ROWS_MAX + 1)?;
    for (_, value) in rows.iter().take(TICK_ROWS_MAX) {
        let stored: TermsRecord = codec::decode_stored(value)?;
        record.add(&stored.terms, 1);
    }
    if let Some((key, _)) = rows.get(TICK_ROWS_MAX) {
        let (_, next) = keys::split_terms(key).ok_or_else(|| corrupt("invalid key of terms"))?;
        record.uncounted_from = Some(next.to_owned());
        Task::CountCaps.schedule(tx, tx.confirmed_ms(), subject, &[])?;
    }
    record.write(tx, policy);
    Ok(())
}
