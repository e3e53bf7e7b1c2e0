//! Policies: limits that are stored for a type, for checks without a limit of their own.
//!
//! Policies are the same for all callers, and change for all of them at once. A check uses the policy that is stored
//! when the check is applied. A policy can have exceptions for single identifiers.
//!
//! [`Rule`] combines a policy with an identifier's exceptions.
//!
//! Invariants:
//! - [`PolicyTotals`] stores the total numbers of rows, and [`PolicyRecord::exceptions`] the number of one policy's
//!   exceptions. Only the total includes the exceptions of deleted policies.
//! - Each change of a row has its own revision, even if it restores an earlier limit. So a reader who finds the same
//!   revision twice knows that nothing has changed in between.
//! - An identifier's exceptions are one row, and count as one. A task removes the row after they have ended,
//!   or after their policy was deleted.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::codec;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits};

use super::billing;
use super::limiter::Rule;
use super::schedule::Task;
use crate::command::{NewPolicy, SetException, SetPolicy};
use crate::format::{EXCEPTIONS_MAX, POLICIES_MAX, RATE_KEPT_MS, TICK_EXCEPTIONS_MAX};
use crate::object::NamespaceId;
use crate::outcome::{Outcome, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// The stored record of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The limits. An imported policy may have none: then it allows everything, and counts nothing.
    pub limits: Limits,
    /// Whether the policy only reports the requests that it would deny, and allows them all.
    pub is_shadow: bool,
    /// When the policy was stored, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The value of [`PolicyTotals::changes`] when the policy was stored.
    pub revision: u64,
    /// The number of stored exceptions.
    pub exceptions: u64,
    /// The rank of a policy imported from Envoy in the matching order: among types with patterns, the smallest value is
    /// tried first. `None` for other policies.
    pub position: Option<u32>,
    /// The policy's first revision. It is part of the keys of its exceptions, so a later policy of the type has none.
    pub number: u64,
}

/// A change of a policy for one identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exception {
    /// Limits that replace single limits of the policy, or are added to them.
    Limits(Limits),
    /// No limit. Nothing is counted.
    Unlimited,
    /// Every check is denied, unless the policy is in shadow mode.
    Blocked,
}

impl Exception {
    /// Returns the exception's limits, which are empty if it is unlimited or a block.
    pub fn limits(&self) -> &[Limit] {
        match self {
            Self::Limits(limits) => limits,
            Self::Unlimited | Self::Blocked => &[],
        }
    }
}

/// The row of an identifier's exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exceptions {
    /// The exception that applies until it is deleted.
    pub permanent: Option<Exception>,
    /// When the identifier's calendar periods begin.
    pub billing_period: BillingPeriod,
    /// The exception that applies on top of `permanent`, and when it ends, in ms since the Unix epoch.
    pub timed: Option<(Exception, u64)>,
    /// When the exceptions last changed, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The value of [`PolicyTotals::changes`] when the row was stored.
    pub revision: u64,
}

impl Exceptions {
    /// Returns true if there is a permanent exception or a billing period.
    pub fn has_permanent(&self) -> bool {
        self.permanent.is_some() || self.billing_period != BillingPeriod::default()
    }

    /// Returns true if the policy applies unchanged.
    pub fn is_empty(&self) -> bool {
        !self.has_permanent() && self.timed.is_none()
    }

    /// Returns the revision for `If-Match`, which is 0 if there are no exceptions.
    pub fn active_revision(&self) -> u64 {
        if self.is_empty() { 0 } else { self.revision }
    }

    /// Returns the exceptions after the command `set`, with the same revision and time.
    #[must_use]
    pub fn with_change(mut self, set: &SetException) -> Self {
        match (set.exception.clone(), set.until_ms) {
            (Some(timed), Some(until_ms)) => self.timed = Some((timed, until_ms)),
            (Some(permanent), None) => self.permanent = Some(permanent),
            _ if !set.is_deletion() => {}
            _ if self.timed.is_some() => self.timed = None,
            _ if self.permanent.is_some() => self.permanent = None,
            _ => self.billing_period = BillingPeriod::default(),
        }
        Self { billing_period: set.billing_period.clone().unwrap_or(self.billing_period), ..self }
    }

    /// Returns when the row is removed, in ms since the Unix epoch. It outlives its exceptions, because token buckets need
    /// the time of the last change.
    pub fn removal_ms(&self) -> Option<u64> {
        let ends_ms = self.timed.as_ref().map_or(self.updated_ms, |(_, until_ms)| *until_ms);
        (!self.has_permanent()).then_some(ends_ms.saturating_add(RATE_KEPT_MS))
    }

    /// Returns the exceptions that apply at `now_ms`.
    fn without_expired(mut self, now_ms: u64) -> Self {
        if let Some((_, until_ms)) = self.timed.take_if(|(_, until_ms)| *until_ms <= now_ms) {
            // An expiry is a change too. `set_exception` has left this revision free for it.
            (self.updated_ms, self.revision) = (until_ms, self.revision - 1);
        }
        // Otherwise the outcome would depend on when ticks run.
        if self.removal_ms().is_some_and(|at_ms| at_ms <= now_ms) { Self::default() } else { self }
    }

    fn has_token_bucket(&self) -> bool {
        let all = self.permanent.iter().chain(self.timed.iter().map(|(timed, _)| timed));
        all.flat_map(Exception::limits).any(|limit| limit.algorithm == Algorithm::TokenBucket)
    }
}

/// The stored totals of all policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTotals {
    /// The number of policies.
    pub policies: u64,
    /// The number of exceptions of all policies.
    pub exceptions: u64,
    /// Increases whenever a policy or an exception is stored or removed.
    pub changes: u64,
    /// The value of `changes` after a policy was last stored or removed.
    pub revision: u64,
}

/// A stored policy with its namespace and type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredPolicy {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The type.
    pub type_: String,
    /// The policy's record.
    pub record: PolicyRecord,
}

/// Stores or removes a policy. Storing the same one again changes nothing.
pub(crate) fn set(tx: &mut Transaction, set: &SetPolicy) -> io::Result<Outcome> {
    set_with_match_order(tx, set, None)
}

/// Stores or removes a policy like [`set`], and updates its rank in the matching order ([`PolicyRecord::position`]) if
/// one is given.
pub(crate) fn set_with_match_order(
    tx: &mut Transaction,
    set: &SetPolicy,
    position: Option<u32>,
) -> io::Result<Outcome> {
    let SetPolicy { namespace, type_, policy, revision } = set;
    let key = keys::policy_key(*namespace, type_);
    let before = find(&tx.rows, *namespace, type_)?;
    let existed = before.is_some();
    let content =
        |old: &PolicyRecord| NewPolicy { limits: old.limits.clone(), is_shadow: old.is_shadow };
    let done = Outcome::PolicySet { before: before.as_ref().map(content) };
    let position = position.or(before.as_ref().and_then(|before| before.position));
    let stored = before.as_ref().map(|before| (&before.limits, before.is_shadow, before.position));
    if stored == policy.as_ref().map(|new| (&new.limits, new.is_shadow, position)) {
        // This may be a retry whose response was lost, so the revision is not compared.
        return Ok(done);
    }
    if revision.is_some_and(|expected| before.as_ref().map_or(0, |old| old.revision) != expected) {
        return Ok(Outcome::Rejected(Rejection::RevisionChanged));
    }
    let mut all = load_totals(&tx.rows)?;
    all.changes += 1;
    all.revision = all.changes;
    let (exceptions, number) = before.map_or((0, all.changes), |old| (old.exceptions, old.number));
    match policy {
        Some(new) => {
            if !existed && all.policies >= POLICIES_MAX {
                return Ok(Outcome::Rejected(Rejection::PoliciesFull));
            }
            all.policies += u64::from(!existed);
            let record = PolicyRecord {
                limits: new.limits.clone(),
                is_shadow: new.is_shadow,
                updated_ms: tx.now_ms(),
                revision: all.changes,
                exceptions,
                position,
                number,
            };
            tx.rows.write(Table::Register, key, &record);
        }
        None => {
            all.policies -= 1;
            if exceptions > 0 {
                let first = keys::exception_key(number, "");
                Task::RemoveOrphans.schedule(tx, tx.confirmed_ms(), &first, &[])?;
            }
            tx.rows.delete(Table::Register, key);
        }
    }
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    Ok(done)
}

/// Stores or removes an exception. The type must have a policy. Storing the same exception again changes nothing.
pub(crate) fn set_exception(tx: &mut Transaction, set: &SetException) -> io::Result<Outcome> {
    let SetException { namespace, type_, identifier, revision, .. } = set;
    let Some(mut policy) = find(&tx.rows, *namespace, type_)? else {
        return Ok(Outcome::Rejected(Rejection::NoPolicy));
    };
    let (key, now_ms) = (keys::exception_key(policy.number, identifier), tx.now_ms());
    let stored: Option<Exceptions> = read(&tx.rows, Table::Register, &key)?;
    let before = stored.clone().unwrap_or_default().without_expired(now_ms);
    let mut row = before.clone().with_change(set);
    if row == before {
        // As for a policy, this may be a retry.
        return Ok(Outcome::ExceptionSet { before: before.into() });
    }
    if revision.is_some_and(|expected| before.active_revision() != expected) {
        return Ok(Outcome::Rejected(Rejection::RevisionChanged));
    }
    let mut all = load_totals(&tx.rows)?;
    if stored.is_none() && all.exceptions >= EXCEPTIONS_MAX {
        return Ok(Outcome::Rejected(Rejection::ExceptionsFull));
    }
    // Loaded under the old terms, with which its past periods have ended.
    let account = billing::LoadedAccount::read(tx, *namespace, type_, identifier)?;

    all.changes += 1 + u64::from(row.timed.is_some());
    (row.updated_ms, row.revision) = (now_ms, all.changes);
    let is_stored = !row.is_empty() || before.has_token_bucket();
    for count in [&mut all.exceptions, &mut policy.exceptions] {
        *count = *count + u64::from(is_stored) - u64::from(stored.is_some());
    }
    let policy_key = keys::policy_key(*namespace, type_);
    Task::RemoveExceptions.cancel(tx, stored.and_then(|old| old.removal_ms()), &key);
    if let Some(at_ms) = row.removal_ms().filter(|_| is_stored) {
        Task::RemoveExceptions.schedule(tx, at_ms, &key, &policy_key)?;
    }
    match is_stored {
        true => tx.rows.write(Table::Register, key, &row),
        false => tx.rows.delete(Table::Register, key),
    }
    tx.rows.write(Table::Register, policy_key, &policy);
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    account.with_rule(&Rule::new(policy, &row)).write(tx)?;
    Ok(Outcome::ExceptionSet { before: before.into() })
}

/// Removes the row `key` of an identifier's exceptions, which have ended.
pub(super) fn remove_ended_exceptions(
    tx: &mut Transaction,
    key: &[u8],
    policy_key: &[u8],
) -> io::Result<()> {
    let (number, _) = split_key(key)?;
    let policy: Option<PolicyRecord> = read(&tx.rows, Table::Register, policy_key)?;
    if let Some(mut policy) = policy.filter(|policy| policy.number == number) {
        policy.exceptions -= 1;
        tx.rows.write(Table::Register, policy_key.to_vec(), &policy);
    }
    remove_row(tx, key.to_vec())
}

/// Removes some exceptions of a deleted policy, from the key `first` on, and schedules the removal of the rest.
pub(super) fn remove_orphans(tx: &mut Transaction, first: &[u8]) -> io::Result<()> {
    let to = keys::exception_key(split_key(first)?.0 + 1, "");
    let rows = tx.rows.scan(Table::Register, first, &to, TICK_EXCEPTIONS_MAX)?;
    if let Some((last, _)) = rows.get(TICK_EXCEPTIONS_MAX - 1) {
        Task::RemoveOrphans.schedule(tx, tx.confirmed_ms(), last, &[])?;
    }
    for (key, value) in rows {
        let row: Exceptions = codec::decode_stored(&value)?;
        Task::RemoveExceptions.cancel(tx, row.removal_ms(), &key);
        remove_row(tx, key)?;
    }
    Ok(())
}

fn remove_row(tx: &mut Transaction, key: Vec<u8>) -> io::Result<()> {
    let mut all = load_totals(&tx.rows)?;
    all.exceptions -= 1;
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    tx.rows.delete(Table::Register, key);
    Ok(())
}

fn split_key(key: &[u8]) -> io::Result<(u64, &str)> {
    keys::split_exception(key).ok_or_else(|| corrupt("invalid exception key"))
}

/// Reads the policy of a type, if there is one.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find(
    view: &dyn View,
    namespace: NamespaceId,
    type_: &str,
) -> io::Result<Option<PolicyRecord>> {
    read(view, Table::Register, &keys::policy_key(namespace, type_))
}

/// Reads the policy of a type, if there is one, and an identifier's exceptions at `now_ms`.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find_with_exceptions(
    view: &dyn View,
    namespace: NamespaceId,
    type_: &str,
    identifier: &str,
    now_ms: u64,
) -> io::Result<Option<(PolicyRecord, Exceptions)>> {
    let Some(policy) = find(view, namespace, type_)? else { return Ok(None) };
    let row: Option<Exceptions> = match policy.exceptions {
        0 => None,
        _ => read(view, Table::Register, &keys::exception_key(policy.number, identifier))?,
    };
    Ok(Some((policy, row.unwrap_or_default().without_expired(now_ms))))
}

/// One page of a policy's exceptions.
#[derive(Debug, Default)]
pub struct ExceptionsPage {
    /// The exceptions, sorted by identifier .
    pub exceptions: Vec<(String, Exceptions)>,
    /// The identifier with which the next page begins, if there is one.
    pub next: Option<String>,
}

/// Lists the exceptions active at `now_ms` for up to `limit` stored identifiers, starting at `first`. Returns `None` if
/// the type has no policy.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list_exceptions(
    view: &dyn View,
    namespace: NamespaceId,
    type_: &str,
    (first, limit): (&str, usize),
    now_ms: u64,
) -> io::Result<Option<ExceptionsPage>> {
    let Some(PolicyRecord { number, .. }) = find(view, namespace, type_)? else { return Ok(None) };
    let (from, to) = (keys::exception_key(number, first), keys::exception_key(number + 1, ""));
    let mut page = ExceptionsPage::default();
    let rows = view.scan(Table::Register, &from, &to, limit + 1)?;
    for (index, (key, value)) in rows.iter().enumerate() {
        let (_, identifier) = split_key(key)?;
        if index == limit {
            page.next = Some(identifier.to_owned());
            break;
        }
        let row = codec::decode_stored::<Exceptions>(value)?.without_expired(now_ms);
        page.exceptions.push((identifier.to_owned(), row));
    }
    Ok(Some(page))
}

/// Lists all policies by namespace and type.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(view: &dyn View) -> io::Result<Vec<StoredPolicy>> {
    let (from, to) = keys::policy_range();
    let rows = view.scan(Table::Register, &from, &to, usize::MAX)?;
    let stored = rows.into_iter().map(|(key, value)| {
        let (namespace, type_) =
            keys::split_policy(&key).ok_or_else(|| corrupt("invalid policy key"))?;
        let record = codec::decode_stored(&value)?;
        Ok(StoredPolicy { namespace, type_: type_.to_owned(), record })
    });
    stored.collect()
}

/// Returns true if a policy was ever stored or removed.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn was_any_policy_set(view: &dyn View) -> io::Result<bool> {
    Ok(load_totals(view)?.changes > 0)
}

/// Returns a number that increases whenever a policy is stored or removed.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn revision(view: &dyn View) -> io::Result<u64> {
    Ok(load_totals(view)?.revision)
}

pub(crate) fn load_totals(view: &dyn View) -> io::Result<PolicyTotals> {
    Ok(read(view, Table::Register, keys::POLICIES)?.unwrap_or_default())
}
