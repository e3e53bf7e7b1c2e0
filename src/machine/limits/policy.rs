//! Policies: limits that are stored for a type, for checks without a limit of their own.
//!
//! Policies are the same for all callers, and change for all of them at once. A check uses the policy that is stored
//! when the check is applied. A policy can have exceptions for single identifiers.
//!
//! An identifier's exceptions form a stack, and the top one applies. A permanent exception is at the bottom. A
//! temporary one is pushed on top, so that the previous one applies again after it expires.
//!
//! Invariants:
//! - [`PolicyTotals`] stores the total numbers of rows, and [`PolicyRecord::exceptions`] the number of one policy's
//!   exceptions. Only the total includes the exceptions of deleted policies.
//! - Each change of a row has its own revision, even if it restores an earlier limit. So a reader who finds the same
//!   revision twice knows that nothing has changed in between.
//! - An identifier's exceptions are one row, and count as one. After they expire, the row stays until its capacity is
//!   needed: see [`sweep`].

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::limit::{Limit, Limits};

use super::limiter::{RateSource, Rates};
use super::sweep::SweepRecord;
use crate::command::{NewPolicy, SetException, SetPolicy};
use crate::format::{
    EXCEPTION_LAYERS_MAX, EXCEPTIONS_MAX, POLICIES_MAX, SWEEP_ROWS_EACH, SWEEP_ROWS_MAX,
};
use crate::limits::sweep;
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
    /// The refill rates of the policy's earlier token bucket limits.
    pub past: Rates,
}

/// An override of a policy's limits for one identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exception {
    /// Limits that replace those of the policy.
    Limits(Limits),
    /// No limit. Nothing is counted.
    Unlimited,
    /// Every check is denied, unless the policy is in shadow mode.
    Blocked {
        /// When the block ends, in ms since the Unix epoch.
        until_ms: u64,
    },
}

impl Exception {
    /// Returns the exception's limits, which are empty if it is unlimited or a block.
    pub fn limits(&self) -> &[Limit] {
        match self {
            Self::Limits(limits) => limits,
            Self::Unlimited | Self::Blocked { .. } => &[],
        }
    }
}

/// The stored record of an exception.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExceptionRecord {
    /// The override that applies.
    pub exception: Exception,
    /// When the exception expires, in ms since the Unix epoch; `None` if it is permanent.
    pub until_ms: Option<u64>,
    /// When the exception was stored, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The value of [`PolicyTotals::changes`] when this exception, or one that it overrides, was last stored.
    pub revision: u64,
}

impl ExceptionRecord {
    /// Returns when the exception expires, in ms since the Unix epoch, or `u64::MAX` if it is permanent.
    pub fn ends_ms(&self) -> u64 {
        self.until_ms.unwrap_or(u64::MAX)
    }

    /// Returns the source of the exception's refill rates, which determines their precedence.
    pub(crate) fn rate_source(&self) -> RateSource {
        let Self { until_ms, updated_ms, revision, .. } = *self;
        until_ms.map_or(RateSource::Lasting, |_| RateSource::Timed { updated_ms, revision })
    }

    /// Returns true if this new exception replaces `old` instead of temporarily overriding it. A block replaces only
    /// another block, because the overridden exception must apply again if the block is lifted early.
    fn replaces(&self, old: &Self) -> bool {
        let is_block = |one: &Self| matches!(one.exception, Exception::Blocked { .. });
        match (self.until_ms, old.until_ms) {
            (None, None) => true,
            (Some(_), Some(_)) if is_block(self) => is_block(old),
            (Some(new_ms), Some(old_ms)) => old_ms <= new_ms || old.exception == self.exception,
            _ => false,
        }
    }
}

/// The row of an identifier's exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exceptions {
    /// The identifier's exceptions, highest precedence first.
    pub layers: Vec<ExceptionRecord>,
    /// The refill rates of the token bucket limits of past exceptions.
    pub past: Rates,
}

impl Exceptions {
    /// Returns the row without the exceptions that have expired at `now_ms`.
    pub(crate) fn without_expired(mut self, now_ms: u64) -> Self {
        self.remove_if(now_ms, |layer| layer.until_ms.is_some_and(|until_ms| until_ms <= now_ms));
        self
    }

    /// Removes the exceptions that match `predicate`, and records their rates as ending at `now_ms` at the latest.
    fn remove_if(&mut self, now_ms: u64, predicate: impl Fn(&ExceptionRecord) -> bool) {
        for old in self.layers.extract_if(.., |layer| predicate(layer)) {
            let during_ms = old.updated_ms..old.ends_ms().min(now_ms);
            self.past.add_past(old.exception.limits(), &during_ms, old.rate_source());
        }
    }
}

/// Returns the revision of an identifier's exception with the highest precedence, or 0 if there are no exceptions.
pub fn active_revision(layers: &[ExceptionRecord]) -> u64 {
    layers.first().map_or(0, |top| top.revision)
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
    let (mut sweep, name) = (SweepRecord::load(&tx.rows)?, (*namespace, type_.clone()));
    match policy {
        Some(_) if sweep.deleted.contains(&name) => {
            return Ok(Outcome::Rejected(Rejection::ExceptionsLeft));
        }
        Some(new) => {
            if !existed && all.policies >= POLICIES_MAX {
                return Ok(Outcome::Rejected(Rejection::PoliciesFull));
            }
            all.policies += u64::from(!existed);
            let (exceptions, past) = before.map_or_else(Default::default, |mut old| {
                old.past.add_past(&old.limits, &(old.updated_ms..tx.now_ms()), RateSource::Policy);
                (old.exceptions, old.past)
            });
            let record = PolicyRecord {
                limits: new.limits.clone(),
                is_shadow: new.is_shadow,
                updated_ms: tx.now_ms(),
                revision: all.changes,
                exceptions,
                position,
                past,
            };
            tx.rows.write(Table::Register, key, &record);
        }
        None => {
            all.policies -= 1;
            // The total is compared, rather than this policy's number, because one command can delete many policies.
            if all.exceptions <= SWEEP_ROWS_MAX as u64 {
                all.exceptions -= remove_exceptions(tx, *namespace, type_)?;
            } else if before.is_some_and(|old| old.exceptions > 0) {
                sweep.deleted.insert(name);
                sweep.store(tx);
            }
            tx.rows.delete(Table::Register, key);
        }
    }
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    Ok(done)
}

/// Stores an exception, or removes the identifier's exception with the highest precedence. The type must have a policy.
/// Storing the same exception again changes nothing.
pub(crate) fn set_exception(tx: &mut Transaction, set: &SetException) -> io::Result<Outcome> {
    let SetException { namespace, type_, identifier, exception, until_ms, revision } = set;
    if find(&tx.rows, *namespace, type_)?.is_none() {
        return Ok(Outcome::Rejected(Rejection::NoPolicy));
    }
    let (key, now_ms) = (keys::exception_key(*namespace, type_, identifier), tx.now_ms());
    let stored: Option<Exceptions> = read(&tx.rows, Table::Register, &key)?;
    let was_stored = u64::from(stored.is_some());
    let mut row = stored.unwrap_or_default().without_expired(now_ms);
    let layers = &row.layers;
    let before = match (exception, until_ms) {
        (Some(_), None) => layers.last().filter(|last| last.until_ms.is_none()),
        _ => layers.first(),
    };
    let done =
        Outcome::ExceptionSet { before: before.map(|old| (old.exception.clone(), old.until_ms)) };
    let slot = if until_ms.is_some() { layers.first() } else { layers.last() };
    let current = slot.map(|current| (&current.exception, current.until_ms));
    if current == exception.as_ref().map(|new| (new, *until_ms)) {
        // As for a policy, this may be a retry.
        return Ok(done);
    }
    if revision.is_some_and(|expected| active_revision(layers) != expected) {
        return Ok(Outcome::Rejected(Rejection::RevisionChanged));
    }
    let mut revision = load_totals(&tx.rows)?.changes + 1;
    if let Some(exception) = exception.clone() {
        let new = ExceptionRecord { exception, until_ms: *until_ms, updated_ms: now_ms, revision };
        row.remove_if(now_ms, |old| new.replaces(old));
        let layers = &mut row.layers;
        layers.insert(if until_ms.is_some() { 0 } else { layers.len() }, new);
        // A change beneath the top exception also updates the top one's revision. Revisions are unique, so a repeated
        // deletion fails.
        revision += u64::from(layers[0].revision != revision);
        layers[0].revision = revision;
    } else {
        let top = active_revision(layers);
        row.remove_if(now_ms, |layer| layer.revision == top);
    }
    let is_stored = row != Exceptions::default();
    if row.layers.len() > EXCEPTION_LAYERS_MAX
        || (was_stored == 0 && !ensure_exception_capacity(tx)?)
    {
        return Ok(Outcome::Rejected(Rejection::ExceptionsFull));
    }
    let policy = find(&tx.rows, *namespace, type_)?;
    let mut policy = policy.ok_or_else(|| corrupt("the policy of an exception is missing"))?;
    let mut all = load_totals(&tx.rows)?;
    all.changes = revision;
    for count in [&mut all.exceptions, &mut policy.exceptions] {
        *count = *count + u64::from(is_stored) - was_stored;
    }
    match is_stored {
        true => tx.rows.write(Table::Register, key, &row),
        false => tx.rows.delete(Table::Register, key),
    }
    tx.rows.write(Table::Register, keys::policy_key(*namespace, type_), &policy);
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    Ok(done)
}

/// Removes expired exceptions if many are stored. Returns true if there is capacity for another identifier's
/// exceptions.
fn ensure_exception_capacity(tx: &mut Transaction) -> io::Result<bool> {
    let stored = load_totals(&tx.rows)?.exceptions;
    if stored < SWEEP_ROWS_MAX as u64 {
        return Ok(true);
    }
    let rows_max = if stored < EXCEPTIONS_MAX { SWEEP_ROWS_EACH } else { SWEEP_ROWS_MAX };
    sweep::remove_expired(tx, rows_max)?;
    Ok(load_totals(&tx.rows)?.exceptions < EXCEPTIONS_MAX)
}

/// Removes all exceptions of a policy. Returns the number of identifiers that had exceptions.
fn remove_exceptions(tx: &mut Transaction, namespace: NamespaceId, type_: &str) -> io::Result<u64> {
    let (from, to) = keys::exception_range(namespace, type_);
    let rows = tx.rows.scan(Table::Register, &from, &to, usize::MAX)?;
    let removed = rows.len() as u64;
    rows.into_iter().for_each(|(key, _)| tx.rows.delete(Table::Register, key));
    Ok(removed)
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
        _ => read(view, Table::Register, &keys::exception_key(namespace, type_, identifier))?,
    };
    Ok(Some((policy, row.unwrap_or_default().without_expired(now_ms))))
}

/// One page of a policy's exceptions.
#[derive(Debug, Default)]
pub struct ExceptionsPage {
    /// The exceptions, sorted by identifier and then by descending precedence.
    pub exceptions: Vec<(String, ExceptionRecord)>,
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
    if find(view, namespace, type_)?.is_none() {
        return Ok(None);
    }
    let (from, (_, to)) =
        (keys::exception_key(namespace, type_, first), keys::exception_range(namespace, type_));
    let mut page = ExceptionsPage::default();
    let rows = view.scan(Table::Register, &from, &to, limit + 1)?;
    for (index, (key, value)) in rows.iter().enumerate() {
        let identifier = keys::exception_identifier(key, type_);
        let identifier = identifier.ok_or_else(|| corrupt("invalid exception key"))?;
        if index == limit {
            page.next = Some(identifier.to_owned());
            break;
        }
        let layers = codec::decode_stored::<Exceptions>(value)?.without_expired(now_ms).layers;
        page.exceptions.extend(layers.into_iter().map(|layer| (identifier.to_owned(), layer)));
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
