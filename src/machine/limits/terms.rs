//! The stored [`Terms`] of identifiers. [`Rule`] applies them to a policy.
//!
//! Invariants:
//! - A term expires or takes effect at its time, whether or not a tick has rewritten its row.
//! - A row has one task, at [`TermsRecord::due_ms`].
//! - Every change that a request makes is in the usage log.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::limit::{Algorithm, Limit};
use tallykeep_primitives::terms::Terms;
use tallykeep_primitives::usage::Action;

use super::billing::LoadedAccount;
use super::limiter::Rule;
use super::policy::{self, PolicyRecord};
use super::schedule::Task;
use super::{calendar, caps, plan};
use crate::command::SetTerms;
use crate::error::ApplyResult;
use crate::format::{COUNTS_MAX, RATE_KEPT_MS, TERMS_MAX, TICK_ROWS_MAX};
use crate::outcome::{Outcome, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{SINCE_0_4, SINCE_0_5, Transaction, keys};

/// The row of an identifier's terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermsRecord {
    /// The terms.
    pub terms: Terms,
    /// When they last changed, in ms since the Unix epoch. Token buckets need this time, so under a policy that has one,
    /// the row outlives its terms.
    pub updated_ms: u64,
}

impl TermsRecord {
    /// Returns when the terms next change, or their empty row is removed, in ms since the Unix epoch.
    pub fn due_ms(&self) -> Option<u64> {
        let removal_ms =
            self.terms.is_empty().then(|| self.updated_ms.saturating_add(RATE_KEPT_MS));
        self.terms.next_change_ms().or(removal_ms)
    }

    /// Applies the changes that are due by `now_ms`. Returns the default record if the row is due for removal.
    #[must_use]
    pub fn advanced_to(mut self, now_ms: u64) -> Self {
        while let Some(due_ms) = self.due_ms().filter(|due_ms| *due_ms <= now_ms) {
            if self.terms.is_empty() {
                return Self::default();
            }
            self.terms.advance_to(due_ms);
            self.updated_ms = due_ms;
        }
        self
    }
}

/// Sets and removes terms. All terms except a block require a policy. Repeating the command changes nothing.
pub(crate) fn set(tx: &mut Transaction, set: &SetTerms) -> ApplyResult<Outcome> {
    let SetTerms { namespace, change, author } = set;
    let type_ = &*change.r#type;
    let identifier = &*change.identifier;
    let now_ms = tx.now_ms();
    let policy = policy::find_with_placeholder(&tx.rows, *namespace, type_)?;
    let needs_policy = *tx.version < SINCE_0_5 || !change.changes_only_block();
    let policy = match policy {
        Some(policy) if !(needs_policy && policy.is_placeholder()) => policy,
        None if !needs_policy => PolicyRecord::new_placeholder(&policy::load_totals(&tx.rows)?)?,
        _ => return Err(Rejection::NoPolicy.into()),
    };
    let key = keys::terms_key(policy.number, identifier);
    let stored: Option<TermsRecord> = read(&tx.rows, Table::Register, &key)?;
    let before = stored.clone().unwrap_or_default().advanced_to(now_ms).terms;
    let has_separate_caps = *tx.version >= SINCE_0_5;
    let before = if has_separate_caps { before.with_separate_caps() } else { before };

    // Compute and validate the new terms. A term whose time has already passed takes effect at once.
    let mut terms = before.clone();
    change.apply(&mut terms, has_separate_caps);
    terms.advance_to(now_ms);
    for name in terms.plans() {
        if plan::find(&tx.rows, policy.number, name)?.is_none() {
            return Err(Rejection::UnknownPlan.into());
        }
    }
    // Overrides and caps outlive the limits that they name, so they need a bound of their own.
    if terms.overrides.len().max(terms.caps.iter().flatten().count()) > COUNTS_MAX {
        return Err(Rejection::LimitsFull.into());
    }

    // The account is loaded before the new terms are stored, because the periods that end by now do so under the old ones.
    let mut billed = LoadedAccount::read(tx, *namespace, type_, identifier)?;
    billed.refresh_allowances(tx)?;
    let mut record = TermsRecord { terms, updated_ms: now_ms };
    let rule = Rule::new(&tx.rows, policy.clone(), record.clone())?;
    let ends_period = billed.apply_rule(&rule);
    let moves_period = record.terms.billing_period != before.billing_period;
    if ends_period && moves_period && !change.confirm {
        return Err(Rejection::WouldEndPeriod.into());
    }

    // A change of plan at the period's end gets its time when it is requested, and again if the period moves.
    let sets_pending_plan = change.pending_plan.is_some();
    if let Some(pending) = &mut record.terms.pending_plan
        && pending.at_period_end
        && (moves_period || sets_pending_plan)
    {
        match find_billing_limit(&rule, now_ms) {
            Some(limit) => pending.time = billed.account.period_end_ms(limit, now_ms),
            None if sets_pending_plan => return Err(Rejection::NoPeriod.into()),
            None => {}
        }
    }

    if record.terms == before {
        return Ok(Outcome::Done);
    }
    if *tx.version < SINCE_0_4
        && stored.is_none()
        && policy::load_totals(&tx.rows)?.identifiers >= TERMS_MAX
    {
        return Err(Rejection::TermsFull.into());
    }
    let [before, after] =
        [before, record.terms.clone()].map(|terms| terms.with_caps_in_overrides().into());
    billed.actions.push(Action::Terms { before, after, author: author.clone() });
    replace_row(tx, keys::policy_key(*namespace, type_), policy, key, stored, record)?;
    billed.write(tx)?;
    Ok(Outcome::Done)
}

/// Returns the limit whose period a pending plan waits for: the metered limit with the longest period, or else the calendar
/// limit with the longest period.
fn find_billing_limit<'a>(rule: &'a Rule, now_ms: u64) -> Option<&'a Limit> {
    let candidates = rule.limits.iter().filter(|limit| limit.metered || limit.period.is_some());
    // The longest period need not end last: a week can outlast the month.
    candidates.max_by_key(|limit| {
        let (start_ms, end_ms) = calendar::window_range_ms(limit, now_ms);
        (limit.metered, end_ms - start_ms, end_ms)
    })
}

/// Replaces the row `key`, which contains `old`, and updates its task and the counts of its policy and plans.
fn replace_row(
    tx: &mut Transaction,
    policy_key: Vec<u8>,
    mut policy: PolicyRecord,
    key: Vec<u8>,
    old: Option<TermsRecord>,
    new: TermsRecord,
) -> io::Result<()> {
    // A token bucket needs the time of the last change, even if no terms remain.
    let has_bucket = policy.limits.iter().any(|limit| limit.algorithm == Algorithm::TokenBucket);
    let has_terms = !new.terms.is_empty();
    let is_stored = has_terms || (has_bucket && new != TermsRecord::default());

    if let Some(old) = &old {
        for name in old.terms.plans() {
            plan::add_identifiers(tx, policy.number, name, -1)?;
        }
    }
    for name in new.terms.plans() {
        plan::add_identifiers(tx, policy.number, name, 1)?;
    }

    Task::UpdateTerms.cancel(tx, old.as_ref().and_then(TermsRecord::due_ms), &key);
    if is_stored && let Some(due_ms) = new.due_ms() {
        Task::UpdateTerms.schedule(tx, due_ms, &key, &policy_key)?;
    }

    let rows_delta = i64::from(is_stored) - i64::from(old.is_some());
    let before = old.unwrap_or_default().terms;
    caps::count_change(tx, policy.number, split_key(&key)?.1, &before, &new.terms)?;
    let identifiers_delta = i64::from(has_terms) - i64::from(!before.is_empty());
    let blocks_delta = i64::from(new.terms.block.is_some()) - i64::from(before.block.is_some());
    if policy.rows == 0 && *tx.version >= SINCE_0_5 {
        policy.blocks = Some(0);
    }
    if rows_delta != 0 || identifiers_delta != 0 || (blocks_delta != 0 && policy.blocks.is_some()) {
        let mut totals = policy::load_totals(&tx.rows)?;
        totals.identifiers = totals.identifiers.saturating_add_signed(rows_delta);
        // A placeholder is created with its first row, and removed with its last.
        if policy.is_placeholder() && policy.rows == 0 {
            totals.policies += 1;
            totals.changes += 1;
        }
        policy.rows = policy.rows.saturating_add_signed(rows_delta);
        policy.identifiers = policy.identifiers.saturating_add_signed(identifiers_delta);
        policy.blocks = policy.blocks.map(|blocks| blocks.saturating_add_signed(blocks_delta));
        let is_obsolete = policy.is_placeholder() && policy.rows == 0;
        totals.policies -= u64::from(is_obsolete);
        policy::write_row(tx, policy_key, (!is_obsolete).then_some(&policy));
        tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &totals);
    }

    if is_stored {
        tx.rows.write(Table::Register, key, &new);
    } else {
        tx.rows.delete(Table::Register, key);
    }
    Ok(())
}

/// Removes a row of terms whose policy was deleted.
fn remove_orphan(tx: &mut Transaction, key: Vec<u8>) -> io::Result<()> {
    tx.rows.delete(Table::Register, key);
    let mut totals = policy::load_totals(&tx.rows)?;
    totals.identifiers = totals.identifiers.saturating_sub(1);
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &totals);
    Ok(())
}

/// Applies the change that is due in the row `key`. Later changes wait for their own tasks, because a period that ends
/// before them must still find the terms that applied to it.
pub(super) fn update(tx: &mut Transaction, key: &[u8], policy_key: &[u8]) -> io::Result<()> {
    let (number, _) = split_key(key)?;
    let policy: Option<PolicyRecord> = read(&tx.rows, Table::Register, policy_key)?;
    let Some(policy) = policy.filter(|policy| policy.number == number) else {
        return remove_orphan(tx, key.to_vec());
    };
    let old: Option<TermsRecord> = read(&tx.rows, Table::Register, key)?;
    let old = old.ok_or_else(|| corrupt("an alarm refers to missing terms"))?;
    let new = old.clone().advanced_to(old.due_ms().unwrap_or_default());
    replace_row(tx, policy_key.to_vec(), policy, key.to_vec(), Some(old), new)
}

/// Removes some terms of a deleted policy, from the key `first` on, and schedules the removal of the rest.
pub(super) fn remove_orphans(tx: &mut Transaction, first: &[u8]) -> io::Result<()> {
    let (policy_number, _) = split_key(first)?;
    let to = keys::terms_key(policy_number + 1, "");
    let rows = tx.rows.scan(Table::Register, first, &to, TICK_ROWS_MAX)?;
    if let Some((last, _)) = rows.get(TICK_ROWS_MAX - 1) {
        Task::RemoveOrphans.schedule(tx, tx.confirmed_ms(), last, &[])?;
    }
    for (key, value) in rows {
        let record: TermsRecord = codec::decode_stored(&value)?;
        Task::UpdateTerms.cancel(tx, record.due_ms(), &key);
        remove_orphan(tx, key)?;
    }
    Ok(())
}

fn split_key(key: &[u8]) -> io::Result<(u64, &str)> {
    keys::split_terms(key).ok_or_else(|| corrupt("invalid key of terms"))
}

/// Reads an identifier's terms as they are at `now_ms`.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find(
    view: &dyn View,
    policy: &PolicyRecord,
    identifier: &str,
    now_ms: u64,
) -> io::Result<TermsRecord> {
    let row: Option<TermsRecord> = match policy.rows {
        0 => None,
        _ => read(view, Table::Register, &keys::terms_key(policy.number, identifier))?,
    };
    Ok(row.map(|row| row.advanced_to(now_ms)).unwrap_or_default())
}

/// Lists up to `limit` identifiers of a policy, from `first` on, with their terms at `now_ms`, which may be empty.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(
    view: &dyn View,
    policy: &PolicyRecord,
    first: &str,
    limit: usize,
    now_ms: u64,
) -> io::Result<Vec<(String, Terms)>> {
    let from = keys::terms_key(policy.number, first);
    let to = keys::terms_key(policy.number + 1, "");
    let mut listed = Vec::new();
    for (key, value) in view.scan(Table::Register, &from, &to, limit)? {
        let (_, identifier) = split_key(&key)?;
        let record: TermsRecord = codec::decode_stored(&value)?;
        listed.push((identifier.to_owned(), record.advanced_to(now_ms).terms));
    }
    Ok(listed)
}
