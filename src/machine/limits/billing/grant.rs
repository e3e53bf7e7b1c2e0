//! Creates and revokes grants of prepaid credits. A grant is part of its meter while it can pay. Afterwards it is a row of
//! its own, so that a replayed request finds its id, and a refund can refill it.

use std::cmp::Ordering;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::usage::{Action, Grant, GrantState};

use super::{Changes, LoadedAccount};
use crate::command::{ChangeGrant, GrantAction, NewGrant};
use crate::error::ApplyResult;
use crate::limits::limiter::Rule;
use crate::limits::schedule::Task;
use crate::outcome::{Outcome, Rejection};
use crate::table::{Table, corrupt, read};
use crate::{Transaction, keys};

/// The row of a grant that has no credits left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedGrant {
    /// The grant.
    pub grant: Grant,
    /// When the row was written, in ms since the Unix epoch.
    pub finished_ms: u64,
    /// The time of the task that removes the row, in ms since the Unix epoch. No refund can reach the grant afterwards.
    pub removal_ms: u64,
}

/// Creates or revokes a grant. Repeating either changes nothing.
pub(crate) fn change_grant(tx: &mut Transaction, change: &ChangeGrant) -> ApplyResult<Outcome> {
    let ChangeGrant { namespace, type_, identifier, id, action, .. } = change;
    let billed = LoadedAccount::read(tx, *namespace, type_, identifier)?;
    let finished: Option<FinishedGrant> =
        read(&tx.rows, Table::Billing, &keys::grant_key(&billed.key, id))?;
    let mut active = billed.account.meters.iter().flat_map(|meter| &meter.grants);
    let existing =
        active.find(|grant| grant.id == *id).or(finished.as_ref().map(|row| &row.grant)).cloned();
    let replay = |grant: Grant| Ok(Outcome::Grant { grant: grant.into(), is_replay: true });

    match action {
        GrantAction::Create(new) => match existing {
            None => create(tx, billed, change, new),
            // The expiry is not compared, because a webhook's handler often computes it from the current time.
            Some(grant) if grant.limit == new.limit && grant.original_amount == new.amount => {
                replay(grant)
            }
            Some(_) => Err(Rejection::GrantExists.into()),
        },
        GrantAction::Revoke { amount } => {
            let grant = existing.ok_or(Rejection::UnknownGrant)?;
            if *amount > grant.original_amount {
                return Err(Rejection::RevocationTooHigh.into());
            }
            match amount.cmp(&grant.amount) {
                Ordering::Less => revoke(tx, billed, change, grant, finished, *amount),
                Ordering::Equal => replay(grant),
                // A later revocation has overtaken this one.
                Ordering::Greater => replay(Grant { removed: 0, ..grant }),
            }
        }
    }
}

/// Lowers the amount of `grant` to `amount`. `finished` is the grant's own row, if it has one.
fn revoke(
    tx: &mut Transaction,
    mut billed: LoadedAccount,
    change: &ChangeGrant,
    mut grant: Grant,
    finished: Option<FinishedGrant>,
    amount: u64,
) -> ApplyResult<Outcome> {
    let ChangeGrant { namespace, type_, identifier, id, author, .. } = change;

    // Credits that are already spent cannot be removed.
    let reduction = grant.amount - amount;
    grant.removed = reduction.min(grant.balance);
    grant.balance -= grant.removed;
    grant.amount = amount;
    if amount == 0 {
        grant.state = GrantState::Revoked;
    } else if grant.state == GrantState::Active && grant.balance == 0 {
        grant.state = GrantState::Used;
    }

    billed.actions.push(Action::Revocation { grant: grant.clone(), author: author.clone() });
    if let Some(row) = finished {
        let row = FinishedGrant { grant: grant.clone(), ..row };
        tx.rows.write(Table::Billing, keys::grant_key(&billed.key, id), &row);
    } else if let Some(meter) =
        billed.account.meters.iter().find(|meter| meter.name() == grant.limit)
        && grant.removed > 0
    {
        let rule = Rule::load(&tx.rows, *namespace, type_, identifier, tx.now_ms())?;
        let limit = meter.limit.clone();
        let mut loaded = billed.meter(&tx.rows, &rule.unwrap_or_default(), &limit);
        loaded.current_period()?.sums.credits.revoked += grant.removed;
        if let Some(additions) = &mut loaded.meter.additions {
            let changes = Changes { revoked: grant.removed, ..Changes::default() };
            additions.record_changes(id, changes, tx.now_ms(), tx.now_ms());
        }
    }
    let mut unfinished = billed.account.meters.iter_mut().flat_map(|meter| &mut meter.grants);
    if let Some(stored) = unfinished.find(|stored| stored.id == *id) {
        stored.clone_from(&grant);
    }
    billed.write(tx)?;
    Ok(Outcome::Grant { grant: grant.into(), is_replay: false })
}

/// Adds a grant to the meter of its limit.
fn create(
    tx: &mut Transaction,
    mut billed: LoadedAccount,
    change: &ChangeGrant,
    new: &NewGrant,
) -> ApplyResult<Outcome> {
    let ChangeGrant { namespace, type_, identifier, id, author, .. } = change;
    let NewGrant { amount, expires_ms, .. } = new;
    let now_ms = tx.now_ms();

    let rule = Rule::load(&tx.rows, *namespace, type_, identifier, now_ms)?;
    let rule = rule.ok_or(Rejection::NoPolicy)?;
    let limit = rule.find_metered(&new.limit).filter(|limit| limit.period.is_some());
    let limit = limit.ok_or(Rejection::NotGrantable)?;
    if expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms) {
        return Err(Rejection::GrantExpired.into());
    }
    let mut loaded = billed.meter(&tx.rows, &rule, limit);
    if *amount > loaded.meter.credit_room() || !loaded.meter.has_room_for_grant(false) {
        return Err(Rejection::GrantsFull.into());
    }

    let period = loaded.current_period()?;
    period.sums.credits.granted += amount;
    period.is_exhausted = false;
    let grant = Grant {
        id: id.clone(),
        limit: new.limit.clone(),
        state: GrantState::Active,
        amount: *amount,
        original_amount: *amount,
        used: 0,
        balance: *amount,
        removed: 0,
        created_time: now_ms,
        expires_time: *expires_ms,
    };
    loaded.meter.insert_grant(grant.clone());
    loaded.actions.push(Action::Grant { grant: grant.clone(), author: author.clone() });

    billed.check_quota(tx)?;
    billed.write(tx)?;
    Ok(Outcome::Grant { grant: grant.into(), is_replay: false })
}

/// Stores a grant that has no credits left. It is kept for the usage retention, and at least until `refundable_until_ms`.
pub(super) fn store_finished(
    tx: &mut Transaction,
    account_key: &[u8],
    mut grant: Grant,
    refundable_until_ms: u64,
) -> io::Result<()> {
    if grant.state == GrantState::Active {
        grant.state = GrantState::Used;
    }
    let key = keys::grant_key(account_key, &grant.id);
    let row = FinishedGrant { grant, finished_ms: tx.now_ms(), removal_ms: refundable_until_ms };
    keep_until_due(tx, key, row)
}

/// Deletes the row of a finished grant that a refund has moved back into its meter.
pub(super) fn delete_reopened(
    tx: &mut Transaction,
    account_key: &[u8],
    id: &str,
) -> io::Result<()> {
    let key = keys::grant_key(account_key, id);
    let row: Option<FinishedGrant> = read(&tx.rows, Table::Billing, &key)?;
    Task::RemoveGrant.cancel(tx, row.map(|row| row.removal_ms), &key);
    tx.rows.delete(Table::Billing, key);
    Ok(())
}

/// Removes a finished grant whose task is due, unless the usage retention has been raised since it was scheduled.
pub(crate) fn remove_finished_grant(tx: &mut Transaction, key: &[u8]) -> io::Result<()> {
    let row: Option<FinishedGrant> = read(&tx.rows, Table::Billing, key)?;
    let row = row.ok_or_else(|| corrupt("an alarm refers to a missing grant"))?;
    keep_until_due(tx, key.to_vec(), row)
}

/// Stores a finished grant with the task that removes it, or removes it now if that is due.
fn keep_until_due(tx: &mut Transaction, key: Vec<u8>, mut row: FinishedGrant) -> io::Result<()> {
    let retained_until_ms = row.finished_ms.saturating_add(tx.settings.usage_retention_ms);
    row.removal_ms = row.removal_ms.max(retained_until_ms);
    if tx.confirmed_ms() < row.removal_ms {
        Task::RemoveGrant.schedule(tx, row.removal_ms, &key, &[])?;
        tx.rows.write(Table::Billing, key, &row);
    } else {
        tx.rows.delete(Table::Billing, key);
    }
    Ok(())
}
