//! A reference model of the state machine. It is kept simple, so that it is unlikely to share the state machine's bugs.
//!
//! The model shares no logic with the state machine. It stores complete histories and recomputes results from them,
//! whereas the state machine keeps running totals.
//!
//! The model focuses on sessions, idempotency keys, quotas and ticks, and supports only fixed-window limits.
//! [`super::oracle`] tests the other algorithms, atomic checks and reservations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Limit, Limits};
use tallykeep_primitives::terms::{LimitChanges, Term, Terms as IdentifierTerms};
use tallykeep_primitives::usage::{Action, BINDING, UsageEntry};

use super::memory::Memory;
use crate::audit::EntryRecord;
use crate::audit::ledger;
use crate::audit::signers::SignersRecord;
use crate::audit::witnesses::WitnessedNote;
use crate::cluster::idempotency::{KeyRecord, KeyUsage};
use crate::cluster::quota;
use crate::cluster::session::SessionRecord;
use crate::cluster::token::TokenRecord;
use crate::format::WITNESS_NOTES_MAX;
use crate::limits::limiter::{Cell, CountMode};
use crate::*;

/// The state that the real state machine is expected to have.
#[derive(Default)]
pub(super) struct Model {
    now_ms: u64,
    /// The number of entries that were created in the current millisecond.
    entries_in_current_ms: u128,
    random: [u8; 6],
    version: u8,
    settings: Settings,
    settings_changes: u64,
    /// What each member's file demands.
    demands: BTreeMap<u64, Vec<Demand>>,
    overruled: Vec<Demand>,
    is_member_awaited: bool,
    /// The total number of sessions ever created.
    pub(super) sessions_created: u64,
    shards_created: u64,
    sessions: BTreeMap<u64, SessionRecord>,
    /// The outcomes of every command group that was ever applied, by session and sequence number.
    applied: BTreeMap<(u64, u64), Vec<Outcome>>,
    cells: BTreeMap<(ObjectId, String), ModelCell>,
    shards: BTreeMap<ObjectId, ModelShard>,
    /// The last record of every idempotency key that was ever used, including expired keys.
    keys: BTreeMap<[u8; 16], KeyRecord>,
    /// The storage used by idempotency keys. Each tuple contains a client, the time at which the storage is freed, and
    /// the number of stored outcomes.
    key_usage: Vec<([u8; 16], SteadyMs, usize)>,
    /// The policies, by namespace and type.
    policies: BTreeMap<(NamespaceId, String), ModelPolicy>,
    /// The blocks of the types that have no policy, by namespace and type.
    blocks: BTreeMap<(NamespaceId, String), BTreeMap<String, IdentifierTerms>>,
    /// The number of deleted policies that still have customer terms stored. A later tick removes those terms.
    orphaned: u64,
    /// Whether a policy or a block was ever stored, even if it was removed since.
    had_policies: bool,
    tokens: BTreeMap<TokenId, TokenRecord>,
    token_changes: u64,
    signers: SignersRecord,
    /// The id of the cluster's incarnation, and the latest checkpoint that each witness has cosigned.
    witnessed: (u128, BTreeMap<String, WitnessedNote>),
    holds: LegalHolds,
    /// The number of entries in the audit ledger.
    ledger: u64,
}

#[derive(Clone, Debug, PartialEq)]
struct ModelPolicy {
    limits: Limits,
    updated_ms: u64,
    plans: BTreeMap<String, LimitChanges>,
    /// The customer terms of each identifier that has any.
    terms: BTreeMap<String, IdentifierTerms>,
}

impl ModelPolicy {
    /// Returns the limits of an identifier, and whether it is blocked.
    fn resolve(&self, identifier: &str) -> (Vec<Limit>, bool) {
        let terms = self.terms.get(identifier).cloned().unwrap_or_default();
        let mut limits = self.limits.to_vec();
        let plan = terms.plan.iter().flat_map(|plan| &self.plans[plan]);
        for (name, change) in plan.chain(&terms.overrides) {
            for limit in limits.iter_mut().filter(|limit| limit.name.as_ref() == Some(name)) {
                limit.requests = change.requests.unwrap_or(limit.requests);
                limit.soft = change.soft.unwrap_or(limit.soft);
            }
        }
        (limits, terms.block.is_some())
    }
}

/// The counts of one identifier's limits, and the time at which a tick next checks them for expiry.
#[derive(Clone, Default)]
struct ModelCell {
    alarm_ms: u64,
    limits: BTreeMap<Option<String>, History>,
}

/// The requests that count towards one limit in its current window.
#[derive(Clone, Default, PartialEq)]
struct History {
    /// The cost of each request. A refund is negative.
    counted: Vec<i64>,
    /// The window's start time, and the latest end time that was returned to a client.
    window_ms: Option<(u64, u64)>,
}

impl History {
    fn count(&self) -> u64 {
        self.counted.iter().fold(0, |count, requests| count.saturating_add_signed(*requests))
    }

    /// Returns the time at which the counted requests expire.
    fn ends_ms(&self) -> u64 {
        self.window_ms.map_or(0, |(_, ends_ms)| ends_ms)
    }

    fn is_open(&self, now_ms: u64, limit: &Limit) -> bool {
        now_ms < self.ends_ms()
            && self.window_ms.is_none_or(|(start_ms, _)| now_ms < start_ms + limit.window_ms)
    }

    /// Refunds at most `amount` requests, and returns the number refunded.
    fn refund(&mut self, amount: u64) -> u64 {
        let refunded = self.count().min(amount);
        self.counted.extend((refunded > 0).then_some(-refunded.cast_signed()));
        refunded
    }

    /// Decides a request, and counts it if it is admitted.
    fn decide(&mut self, limit: &Limit, cost: u64, count: CountMode, now_ms: u64) -> LimitDecision {
        let allowed = count == CountMode::Charged || self.count() + cost.max(1) <= limit.requests;
        if allowed && cost > 0 {
            self.counted.push(cost.cast_signed());
        }
        let (start_ms, ends_ms) = self.window_ms.unwrap_or((now_ms, 0));
        let reset_ms = start_ms + limit.window_ms;
        self.window_ms = Some((start_ms, ends_ms.max(reset_ms)));
        let remaining = limit.requests.saturating_sub(self.count());
        let retry_ms = match allowed {
            true => now_ms,
            false if cost.max(1) > limit.requests => LimitDecision::NEVER_MS,
            false => reset_ms,
        };
        LimitDecision {
            allowed,
            is_soft: limit.soft,
            limit: limit.requests,
            remaining,
            reset_ms,
            retry_ms,
            balance: None,
            held: None,
            overage: None,
            reason: (!allowed).then_some(DenialReason::RateLimited),
        }
    }
}

impl ModelCell {
    fn remove_ended(&mut self, now_ms: u64) {
        self.limits.retain(|_, history| now_ms < history.ends_ms());
    }

    fn ends_ms(&self) -> Option<u64> {
        self.limits.values().map(History::ends_ms).max()
    }

    fn bytes(&self, identifier: &str) -> u64 {
        let named = self.limits.keys().flatten().map(|name| 64 + name.len() as u64);
        64 + identifier.len() as u64 + named.sum::<u64>()
    }
}

#[derive(Default)]
struct ModelShard {
    number: u64,
    /// Whether the shard is a usage log, which is in a namespace of its own.
    is_usage: bool,
    day: Option<u32>,
    /// The number of removed entries.
    removed: usize,
    is_sealed: bool,
    /// The time of the shard's oldest change that the audit ledger has not recorded yet.
    changed_ms: Option<u64>,
    /// If set, the shard keeps all its entries until this time plus the retention period. Set by a legal hold, or by an
    /// import of entries that have already expired.
    postponed_ms: Option<u64>,
    /// The time, the indexed fields and the body of each entry.
    entries: Vec<(u64, IndexedFields, Bytes)>,
}

/// The dates of the first days after the Unix epoch. The random batches never reach a later day.
const DAYS: [&str; 6] =
    ["1970-01-01", "1970-01-02", "1970-01-03", "1970-01-04", "1970-01-05", "1970-01-06"];

impl Model {
    /// Returns the steady time. The model's clock is never set, so its offset is 0.
    fn steady_ms(&self) -> SteadyMs {
        SteadyMs::from_unix_ms(self.now_ms, 0)
    }

    pub(super) fn apply(&mut self, batch: &Batch) -> Vec<GroupOutcome> {
        if batch.at_ms < self.steady_ms() {
            return vec![GroupOutcome::Stale; batch.groups.len()];
        }
        if batch.at_ms > self.steady_ms() {
            self.entries_in_current_ms = 0;
        }
        self.now_ms = batch.at_ms.to_unix_ms(0);
        self.random.copy_from_slice(&batch.random[..6]);
        batch.groups.iter().map(|group| self.apply_group(group)).collect()
    }

    fn apply_group(&mut self, group: &Group) -> GroupOutcome {
        let steady_ms = self.steady_ms();
        if group.session == 0 {
            let outcomes = group.commands.iter().map(|command| self.apply_system_command(command));
            return GroupOutcome::Done(outcomes.collect());
        }
        let id = (group.session, group.sequence);
        let Some(session) = self.sessions.get_mut(&group.session) else {
            return GroupOutcome::SessionUnknown;
        };
        session.acked_below = session.acked_below.max(group.acked_below);
        let below = session.acked_below;
        if group.sequence < below {
            return GroupOutcome::Acknowledged;
        }
        if let Some(outcomes) = self.applied.get(&id) {
            return GroupOutcome::Done(outcomes.clone());
        }
        if self.applied.range((group.session, below)..(group.session + 1, 0)).count() >= 256 {
            return GroupOutcome::SessionFull;
        }
        session.used_ms = steady_ms;
        let outcomes = group.commands.iter().map(|command| match command {
            Command::One(operation) => self.apply_operation(operation),
            Command::Several { key: Some(key), operations } => {
                self.apply_idempotent(key, operations)
            }
            Command::Several { key: None, operations } => {
                let results = operations.iter().map(|operation| OperationResult {
                    outcome: self.apply_operation(operation),
                    replayed: false,
                });
                Outcome::Several(results.collect())
            }
            _ => Outcome::Rejected(Rejection::Misplaced),
        });
        let outcomes: Vec<_> = outcomes.collect();
        self.applied.insert(id, outcomes.clone());
        GroupOutcome::Done(outcomes)
    }

    fn apply_system_command(&mut self, command: &Command) -> Outcome {
        match command {
            Command::OpenSession { node } => self.open_session(*node),
            Command::Tick => self.tick(),
            Command::Raise { version } => {
                self.version = self.version.max(*version).max(VERSION_MIN);
                Outcome::Raised { version: self.version }
            }
            Command::Configure { settings, revision } => self.configure(settings, *revision),
            Command::ConfigureAndOverrule { settings, revision, overruled } => {
                let outcome = self.configure(settings, *revision);
                if !matches!(outcome, Outcome::Rejected(_)) {
                    self.overruled.extend(overruled.iter().cloned());
                }
                outcome
            }
            Command::ReportDemands(DemandReport { members, is_member_awaited }) => {
                self.demands.retain(|id, _| members.contains_key(id));
                for (id, demands) in members {
                    self.demands.extend(demands.clone().map(|all| (*id, Vec::from_iter(all))));
                }
                self.overruled.retain(|it| self.demands.values().any(|all| all.contains(it)));
                self.is_member_awaited = *is_member_awaited;
                Outcome::Configured { revision: self.settings_changes }
            }
            Command::Seed(_) => unreachable!("the golden scripts test seeds"),
            Command::Cancel(_) => unreachable!("the oracle for bills tests cancellations"),
            Command::One(_) | Command::Several { .. } => Outcome::Rejected(Rejection::Misplaced),
            Command::StartClock { .. } => unreachable!("no random batch moves the clock"),
        }
    }

    fn configure(&mut self, settings: &Settings, revision: Option<u64>) -> Outcome {
        let before = self.settings.clone();
        if revision.unwrap_or(self.settings_changes) != self.settings_changes {
            return Outcome::Rejected(Rejection::RevisionChanged);
        }
        let retention = |of: &Settings| (of.retention_locked, of.retention_ms);
        if before.retention_locked && retention(settings) < retention(&before) {
            return Outcome::Rejected(Rejection::RetentionLocked);
        }
        if retention(&before) != retention(settings)
            || before.usage_retention_ms != settings.usage_retention_ms
        {
            self.record_heads(u64::MAX);
            self.ledger += 1;
        }
        self.settings_changes += u64::from(before != *settings);
        self.settings = settings.clone();
        Outcome::Configured { revision: self.settings_changes }
    }

    fn record_heads(&mut self, until_ms: u64) {
        let due = |shard: &mut ModelShard| shard.changed_ms.take_if(|ms| *ms <= until_ms);
        self.ledger += self.shards.values_mut().filter_map(due).count() as u64;
    }

    fn apply_operation(&mut self, operation: &Operation) -> Outcome {
        match operation {
            Operation::SetClock { .. } | Operation::ConfirmClock { .. } => {
                unreachable!("no random batch moves the clock")
            }
            Operation::Check(check) => self.check(check, CountMode::Checked),
            Operation::Charge(Charge { check, .. }) => self.check(check, CountMode::Charged),
            Operation::Hit(_) | Operation::SetDomains(_) => {
                unreachable!("no random batch has a gateway")
            }
            Operation::CheckAll(_) | Operation::Settle(_) => unreachable!("the oracle tests them"),
            Operation::Reset(reset) => {
                let cell = self.cells.remove(&(reset.object.id, reset.identifier.clone()));
                Outcome::Reset { existed: cell.and_then(|cell| cell.ends_ms()) > Some(self.now_ms) }
            }
            Operation::Refund(refund) => self.refund(refund),
            Operation::RecordHead(_) => unreachable!("no random batch exports a bundle"),
            Operation::RecordHeads { until_ms } => {
                self.record_heads(until_ms.to_unix_ms(0));
                Outcome::Done
            }
            Operation::Log(entry) => self.log(entry),
            Operation::Import(import) => self.import(import),
            Operation::SetPolicy(set) => self.set_policy(set),
            Operation::ChangeGrant(_) => unreachable!("the oracle tests grants"),
            Operation::SetPlan(set) => self.set_plan(set),
            Operation::SetTerms(set) => self.set_terms(set),
            Operation::Archive(_)
            | Operation::RedactArchived(..)
            | Operation::RedactArchivedIn(..) => {
                unreachable!("no random batch has a leader that archives")
            }
            Operation::SetLegalHold(SetLegalHold { name, hold: Some(new), .. })
                if (self.holds.get(name))
                    .is_some_and(|old| old.start_ms < new.start_ms || new.end_ms < old.end_ms) =>
            {
                Outcome::Rejected(Rejection::LegalHoldNarrowed)
            }
            Operation::SetLegalHold(SetLegalHold { name, hold, .. }) => {
                let before = self.holds.remove(name);
                self.holds.extend(hold.clone().map(|hold| (name.clone(), hold)));
                if hold.is_some() && before != *hold {
                    self.record_heads(u64::MAX);
                }
                self.ledger += u64::from(before != *hold);
                Outcome::LegalHoldSet { existed: before.is_some() }
            }
            Operation::Redact(redact) => self.redact(redact),
            Operation::Erase => unreachable!("no random batch asks for an erasure"),
            Operation::CreateToken(new) => self.create_token(new),
            Operation::AnnounceSigners(_) | Operation::Endorse(_) => {
                unreachable!("no random batch changes the voters")
            }
            Operation::ClaimToken(_) => unreachable!("no random batch has a join token"),
            Operation::RecordTokenUses(uses) => {
                for (id, day) in uses {
                    let day = Some(crate::utc_day(self.now_ms + 60_000).min(*day));
                    if let Some(record) = self.tokens.get_mut(id) {
                        record.last_used_day = record.last_used_day.max(day);
                    }
                }
                Outcome::Done
            }
            Operation::RevokeToken(id) => {
                let existed = self.tokens.remove(id).is_some();
                self.token_changes += u64::from(existed);
                Outcome::TokenRevoked { existed }
            }
            Operation::Witnessed(CosignedNotes { incarnation, size, notes }) => {
                let (existing, before) = std::mem::take(&mut self.witnessed);
                let new = notes.clone().into_iter().map(|(name, note)| {
                    (name, WitnessedNote { size: *size, at_ms: self.now_ms, note })
                });
                let mut all = Vec::new();
                if existing == *incarnation {
                    all.extend(before);
                }
                all.extend(new);
                // Sort by tree size, so that collecting into a map keeps each witness's largest checkpoint.
                all.sort_by_key(|(_, note)| note.size);
                let mut all = Vec::from_iter(BTreeMap::from_iter(all));
                all.sort_by_key(|(_, note)| (note.size, note.at_ms));
                let kept = all.into_iter().rev().take(WITNESS_NOTES_MAX);
                self.witnessed = (*incarnation, kept.collect());
                Outcome::Done
            }
            Operation::Enroll(Enroll { node, key, log, replaces, incarnation }) => {
                let existing = &mut self.signers;
                if existing.incarnation != *incarnation {
                    let incarnation = *incarnation;
                    let needs_recovery_key = existing.log.is_some();
                    *existing =
                        SignersRecord { incarnation, needs_recovery_key, ..Default::default() };
                    self.ledger += 1;
                }
                self.ledger += u64::from(existing.nodes.insert(*node, *key) != Some(*key));
                if existing.log == *replaces && existing.log != Some(*log) {
                    existing.log = Some(*log);
                    self.ledger += 1;
                }
                Outcome::Done
            }
        }
    }

    fn apply_idempotent(&mut self, key: &IdempotencyKey, operations: &[Operation]) -> Outcome {
        let steady_ms = self.steady_ms();
        let settings = self.settings.idempotency;
        let live = |record: &KeyRecord| steady_ms < record.expires_ms;
        let existing = self.keys.get(&key.id).filter(|record| live(record)).cloned();
        let mut record = match existing {
            Some(record) if record.fingerprint == key.fingerprint => record,
            Some(_) => return Outcome::Rejected(Rejection::KeyReused),
            None => {
                let expires_ms = match key.ttl_ms {
                    Some(ttl_ms) if ttl_ms < settings.retention_ms => steady_ms + ttl_ms,
                    _ => steady_ms + settings.retention_ms,
                };
                KeyRecord {
                    fingerprint: key.fingerprint,
                    client: key.client,
                    expires_ms,
                    removed_ms: KeyUsage::round_expiry(steady_ms, expires_ms),
                    operations: operations.len() as u32,
                    outcomes: BTreeMap::new(),
                }
            }
        };
        let used_capacity = |is_own: bool| -> usize {
            let key_usage = self.key_usage.iter().filter(|(client, until_ms, _)| {
                steady_ms < *until_ms && (*client == record.client) == is_own
            });
            key_usage.map(|(_, _, outcomes)| outcomes).sum()
        };
        let before = record.outcomes.len();
        let is_brief = record.expires_ms.duration_since_ms(steady_ms) <= 600_000;
        let per_unit = if is_brief && self.version >= crate::SINCE_0_7 { 10 } else { 1 };
        let needed = used_capacity(true) + (operations.len() - before).div_ceil(per_unit);
        // A client may use half of the capacity that other clients have left free, rounded up.
        let left = settings.responses_max.saturating_sub(used_capacity(false) as u64);
        if before < operations.len() && needed as u64 > left - left / 2 {
            return Outcome::Rejected(Rejection::KeysFull);
        }
        let results = (0..).zip(operations).map(|(position, operation)| {
            let before = record.outcomes.get(&position).cloned();
            let replayed = before.is_some();
            let outcome = before.unwrap_or_else(|| self.apply_operation(operation));
            let is_kept = match &outcome {
                Outcome::Checked(decision) => decision.limit_decision.allowed,
                other => !matches!(other, Outcome::Rejected(_)),
            };
            if is_kept {
                record.outcomes.insert(position, outcome.clone());
            }
            OperationResult { outcome, replayed }
        });
        let results = results.collect();
        let kept = record.outcomes.len() - before;
        if kept > 0 {
            self.key_usage.push((record.client, record.removed_ms, kept.div_ceil(per_unit)));
            self.keys.insert(key.id, record);
        }
        Outcome::Several(results)
    }

    fn set_policy(&mut self, set: &SetPolicy) -> Outcome {
        let SetPolicy { namespace, type_, limits, confirm, .. } = set;
        let key = (*namespace, type_.clone());
        let removed = if limits.is_none() { self.policies.get(&key) } else { None };
        let removed = removed
            .map(|old| PolicyUse { identifiers: old.terms.len() as u64, ..PolicyUse::default() });
        if let Some(used) = removed.filter(|used| used.identifiers > 0 && !confirm) {
            return Outcome::Rejected(Rejection::PolicyInUse(used));
        }
        let old = self.policies.remove(&key);
        let before = old.as_ref().map(|old| old.limits.clone());
        match (old, limits.clone()) {
            (Some(old), Some(limits)) if old.limits == limits => {
                drop(self.policies.insert(key, old))
            }
            (old, Some(limits)) => {
                let blocks = self.blocks.remove(&key).unwrap_or_default();
                let (plans, terms) =
                    old.map_or((BTreeMap::new(), blocks), |old| (old.plans, old.terms));
                self.policies
                    .insert(key, ModelPolicy { limits, updated_ms: self.now_ms, plans, terms });
                self.had_policies = true;
            }
            (old, None) => self.orphaned += u64::from(old.is_some_and(|old| !old.terms.is_empty())),
        }
        Outcome::PolicySet { before, removed }
    }

    fn set_plan(&mut self, SetPlan { namespace, type_, name, limits, .. }: &SetPlan) -> Outcome {
        let Some(policy) = self.policies.get_mut(&(*namespace, type_.clone())) else {
            return Outcome::Rejected(Rejection::NoPolicy);
        };
        let before = match limits {
            Some(limits) => policy.plans.insert(name.clone(), limits.clone()),
            None if policy.terms.values().any(|terms| terms.plan.as_ref() == Some(name)) => {
                return Outcome::Rejected(Rejection::PlanInUse);
            }
            None => policy.plans.remove(name),
        };
        Outcome::PlanSet { before }
    }

    fn set_terms(&mut self, SetTerms { namespace, change, author }: &SetTerms) -> Outcome {
        let [type_, identifier] =
            [&change.r#type, &change.identifier].map(|it| String::from(it.clone()));
        let key = (*namespace, type_.clone());
        let (plans, terms) = match self.policies.get_mut(&key) {
            Some(policy) => (&policy.plans, &mut policy.terms),
            None if self.version >= SINCE_0_5 && change.changes_only_block() => {
                (&BTreeMap::new(), self.blocks.entry(key).or_default())
            }
            None => return Outcome::Rejected(Rejection::NoPolicy),
        };
        let before = terms.get(&identifier).cloned().unwrap_or_default();
        let mut after = before.clone();
        after.plan.take_if(|_| change.remove.contains(&Term::Plan));
        after.block.take_if(|_| change.remove.contains(&Term::Block));
        for name in &change.remove_overrides {
            after.overrides.remove(&**name);
        }
        after.plan = change.plan.clone().map(String::from).or(after.plan);
        after.block = change.block.or(after.block);
        after.overrides.extend(change.overrides.clone());
        if after.plan.as_ref().is_some_and(|plan| !plans.contains_key(plan)) {
            return Outcome::Rejected(Rejection::UnknownPlan);
        }
        if after != before {
            terms.insert(identifier.clone(), after.clone());
            terms.retain(|_, terms| *terms != IdentifierTerms::default());
            self.had_policies = true;
            let action = Action::Terms {
                before: before.into(),
                after: after.into(),
                author: author.clone(),
            };
            let namespace = hex::encode(namespace.0);
            self.log_usage(&UsageEntry { r#type: type_, action, user_id: identifier, namespace });
        }
        Outcome::Done
    }

    fn create_token(&mut self, NewToken { id, token }: &NewToken) -> Outcome {
        let now_ms = self.now_ms;
        let mut live = self.tokens.clone();
        live.retain(|_, record| !record.token.is_expired(now_ms));
        if live.contains_key(id) || live.values().any(|record| record.token.name == token.name) {
            return Outcome::Rejected(Rejection::TokenExists);
        }
        let record = TokenRecord { token: token.clone(), created_ms: now_ms, last_used_day: None };
        live.insert(*id, record);
        self.tokens = live;
        self.token_changes += 1;
        Outcome::TokenCreated { created_ms: now_ms }
    }

    fn refund(&mut self, refund: &Refund) -> Outcome {
        let now_ms = self.now_ms;
        let id = (refund.object.id, refund.identifier.clone());
        if matches!(refund.scope, RefundScope::Billed { at_ms: Some(_), .. }) {
            // This refund requires a metered limit, and the model's policies never have one.
            return Outcome::Rejected(Rejection::NoPolicy);
        }
        let mut cell = self.cells.get(&id).cloned().unwrap_or_default();
        cell.remove_ended(now_ms);
        let Cost { requests: all, by_name } = &refund.amount;
        let mut unmatched: Vec<_> = by_name.keys().cloned().collect();
        unmatched.retain(|name| !cell.limits.contains_key(&Some(name.clone())));
        let mut requests = 0;
        for (name, history) in &mut cell.limits {
            let own = name.as_ref().and_then(|name| by_name.get(name));
            let amount = *own.unwrap_or(all);
            requests = requests.max(history.refund(amount));
        }
        if requests > 0 {
            cell.remove_ended(now_ms);
            match cell.ends_ms() {
                Some(ends_ms) => {
                    cell.alarm_ms = cell.alarm_ms.min(ends_ms);
                    self.cells.insert(id, cell);
                }
                None => drop(self.cells.remove(&id)),
            }
        }
        Outcome::Refunded { requests, unmatched, metered: BTreeMap::new() }
    }

    fn open_session(&mut self, node: u64) -> Outcome {
        self.sessions_created += 1;
        self.sessions.retain(|_, session| session.node != node);
        let record = SessionRecord { node, used_ms: self.steady_ms(), acked_below: 1 };
        self.sessions.insert(self.sessions_created, record);
        Outcome::SessionOpened { session: self.sessions_created }
    }

    fn check(&mut self, check: &Check, count: CountMode) -> Outcome {
        let is_peek = check.cost.is_zero() && count == CountMode::Checked;
        let before = is_peek.then(|| self.cells.clone());
        let mut outcome = self.decide(check, count);
        if is_peek
            && let rejected @ Outcome::Rejected(_) =
                self.decide(&Check { cost: Cost::new(1), ..check.clone() }, count)
        {
            outcome = rejected;
        }
        self.cells = before.unwrap_or(std::mem::take(&mut self.cells));
        outcome
    }

    fn decide(&mut self, check: &Check, count: CountMode) -> Outcome {
        let (limits, is_blocked) = match &check.limits {
            // The name of no limiter here contains a type.
            CheckLimits::Own(limits) | CheckLimits::Strict(limits, None) => {
                (limits.to_vec(), false)
            }
            // No policy here is metered.
            CheckLimits::OwnWithType(limits, type_)
            | CheckLimits::OwnUnlessMetered(limits, type_)
            | CheckLimits::Strict(limits, Some(type_)) => {
                let key = (check.object.namespace, type_.clone());
                let terms =
                    self.policies.get(&key).map(|policy| &policy.terms).or(self.blocks.get(&key));
                let block = terms.and_then(|terms| terms.get(&check.identifier)?.block);
                (limits.to_vec(), block.is_some() && self.version >= SINCE_0_5)
            }
            CheckLimits::Policy(type_) => {
                match self.policies.get(&(check.object.namespace, type_.clone())) {
                    Some(policy) => policy.resolve(&check.identifier),
                    None => return Outcome::Rejected(Rejection::NoPolicy),
                }
            }
        };
        let Cost { requests: cost, by_name } = &check.cost;
        let now_ms = self.now_ms;
        if by_name.keys().any(|name| limits.iter().all(|limit| limit.name.as_ref() != Some(name))) {
            return Outcome::Rejected(Rejection::UnknownLimit);
        }
        let without_limits = |limit, retry_ms| LimitDecision {
            allowed: limit > 0,
            is_soft: false,
            limit,
            remaining: limit,
            reset_ms: now_ms,
            retry_ms,
            balance: None,
            held: None,
            overage: None,
            reason: (limit == 0).then_some(DenialReason::Blocked),
        };
        if is_blocked && count != CountMode::Charged {
            let limit_decision = without_limits(0, LimitDecision::NEVER_MS);
            return Outcome::Checked(Decision {
                limit_decision,
                limits: Vec::new(),
                skipped: Vec::new(),
                would_deny: false,
                now_ms,
            });
        }
        let costs = limits
            .iter()
            .map(|limit| limit.name.as_ref().and_then(|name| by_name.get(name)).unwrap_or(cost));
        let costs: Vec<u64> = costs.copied().collect();
        let exceeds_limit =
            |(limit, cost): (&Limit, &u64)| !limit.soft && *cost > limit.requests.max(1);
        if count != CountMode::Charged && limits.iter().zip(&costs).any(exceeds_limit) {
            return Outcome::Rejected(Rejection::CostExceedsLimit);
        }
        let id = (check.object.id, check.identifier.clone());
        let before = self.cells.get(&id).cloned();
        let histories = limits.iter().map(|limit| {
            let existing = before.as_ref().and_then(|cell| cell.limits.get(&limit.name)).cloned();
            existing.filter(|existing| existing.is_open(now_ms, limit)).unwrap_or_default()
        });
        let histories: Vec<History> = histories.collect();
        let decide_all = |costs: &[u64]| -> Vec<(History, LimitDecision)> {
            let each = histories.iter().cloned().zip(limits.iter().zip(costs));
            each.map(|(mut history, (limit, cost))| {
                let limit_decision = history.decide(limit, *cost, count, now_ms);
                (history, limit_decision)
            })
            .collect()
        };
        let mut decided = decide_all(&costs);
        if decided.iter().any(|(_, limit)| !limit.allowed && !limit.is_soft) {
            let costs = decided.iter().zip(&costs);
            let costs = costs
                .map(|((_, limit_decision), cost)| if limit_decision.allowed { 0 } else { *cost });
            decided = decide_all(&costs.collect::<Vec<_>>());
        }
        let limit_decisions: Vec<LimitDecision> =
            decided.iter().map(|(_, limit_decision)| *limit_decision).collect();
        let enforced = || limit_decisions.iter().copied().filter(|limit| !limit.is_soft);
        let longest = enforced().filter(|limit| !limit.allowed).max_by_key(|limit| limit.retry_ms);
        let least = enforced().min_by_key(|limit| limit.remaining);
        let names = limits.iter().map(|limit| limit.name.clone());
        let decision = Decision {
            limit_decision: longest.or(least).unwrap_or(without_limits((1 << 53) - 1, now_ms)),
            skipped: Vec::new(),
            would_deny: longest.is_none() && limit_decisions.iter().any(|limit| !limit.allowed),
            limits: if limits.len() > 1 || limits[0].soft {
                names.zip(limit_decisions.clone()).collect()
            } else {
                Vec::new()
            },
            now_ms,
        };
        let changed =
            limits.iter().zip(decided).zip(&histories).filter_map(|((limit, (new, _)), old)| {
                (!new.counted.is_empty() && new != *old).then(|| (limit.name.clone(), new))
            });
        let changed: Vec<_> = changed.collect();
        if changed.is_empty() {
            return Outcome::Checked(decision);
        }
        let mut cell = before.clone().unwrap_or_default();
        cell.remove_ended(now_ms);
        cell.limits.extend(changed);
        let object = &check.object;
        let identifier = &check.identifier;
        if let Some(rejection) = self.check_cell_quota(object, identifier, before.as_ref(), &cell) {
            return Outcome::Rejected(rejection);
        }
        let ends_ms = cell.ends_ms().unwrap();
        cell.alarm_ms = before.map_or(ends_ms, |before| before.alarm_ms.min(ends_ms));
        self.cells.insert(id, cell);
        Outcome::Checked(decision)
    }

    /// Returns a rejection if storing the identifier's new counts would exceed a quota.
    fn check_cell_quota(
        &self,
        object: &ObjectRef,
        identifier: &str,
        before: Option<&ModelCell>,
        after: &ModelCell,
    ) -> Option<Rejection> {
        let bytes = after.bytes(identifier);
        let bytes_before = before.map(|before| before.bytes(identifier));
        if bytes_before.is_some_and(|before| bytes <= before) {
            return None;
        }
        let size = self.sizes().get(&object.id).copied();
        let after = size.unwrap_or(0) + bytes - bytes_before.unwrap_or(0);
        self.check_quota(object, size, after)
    }

    /// The size in bytes of each object that the quota applies to.
    fn sizes(&self) -> BTreeMap<ObjectId, u64> {
        let mut sizes = BTreeMap::new();
        for ((object, identifier), cell) in &self.cells {
            *sizes.entry(*object).or_default() += cell.bytes(identifier);
        }
        for (object, shard) in self.shards.iter().filter(|(_, shard)| !shard.is_usage) {
            let entries = shard.entries.iter().map(|(_, _, body)| 64 + body.len() as u64);
            *sizes.entry(*object).or_default() += entries.sum::<u64>();
        }
        sizes
    }

    /// Returns a rejection if growing the object to `after` bytes would exceed a quota.
    fn check_quota(
        &self,
        object: &ObjectRef,
        before: Option<u64>,
        after: u64,
    ) -> Option<Rejection> {
        let quota = self.settings.quotas.get(&object.namespace)?;
        let objects = self.sizes().len() as u64;
        if quota.exempt == Some(object.id) {
            None
        } else if before.is_none() && quota.objects_max.is_some_and(|max| objects >= max) {
            Some(Rejection::ObjectsFull)
        } else if quota.object_max_bytes.is_some_and(|max| after > max) {
            Some(Rejection::ObjectFull)
        } else {
            None
        }
    }

    fn check_entry_quota(&self, object: &ObjectRef, body: &Bytes) -> Option<Rejection> {
        let before = self.sizes().get(&object.id).copied();
        self.check_quota(object, before, before.unwrap_or(0) + 64 + body.len() as u64)
    }

    /// Returns the shard for a new entry, and creates it if necessary. The first entry of a day seals the shards of
    /// earlier days.
    fn shard(&mut self, object: &ObjectRef, day: Option<u32>) -> &mut ModelShard {
        let today = (self.now_ms / 86_400_000) as u32;
        let is_usage = object.namespace == Namespace::new(BINDING).id();
        let existing = self.shards.get(&object.id);
        let last_ms = existing.and_then(|shard| Some(shard.entries.last()?.0)).unwrap_or(0);
        let own = existing.and_then(|shard| shard.day).or(day);
        if own == Some(today) && last_ms / 86_400_000 < today.into() {
            let before = self
                .shards
                .values_mut()
                .filter(|shard| shard.is_usage == is_usage && shard.day < own);
            for shard in before.filter(|shard| shard.day.is_some() && !shard.is_sealed) {
                (shard.is_sealed, shard.changed_ms) = (true, None);
                self.ledger += 1;
            }
        }
        let created = &mut self.shards_created;
        let ledger = &mut self.ledger;
        let shard = self.shards.entry(object.id).or_insert_with(|| {
            *created += 1;
            *ledger += 1;
            ModelShard { number: *created, is_usage, ..ModelShard::default() }
        });
        *ledger += u64::from(std::mem::take(&mut shard.is_sealed));
        shard.day = shard.day.or(day);
        shard.changed_ms.get_or_insert(self.now_ms);
        shard
    }

    fn next_id(&mut self) -> u128 {
        let number = self.entries_in_current_ms;
        self.entries_in_current_ms += 1;
        let random = self.random.iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte));
        let id = u128::from(self.now_ms) << 80 | 7 << 76 | (number >> 14) << 64 | 2 << 62;
        id | (number & 0x3fff) << 48 | random
    }

    /// Returns the id and the body of a new entry.
    fn new_entry(&mut self, fields: &str) -> (u128, Bytes) {
        let now_ms = self.now_ms;
        let id = self.next_id();
        let digits = format!("{id:032x}");
        let parts = [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]);
        (id, format!(r#"{{"id":"{}","timestamp":{now_ms},{fields}}}"#, parts.join("-")).into())
    }

    fn log_usage(&mut self, entry: &UsageEntry) {
        let now_ms = self.now_ms;
        let (_, body) = self.new_entry(&entry.json_fields());
        let [type_, action, user] =
            [&*entry.r#type, "terms", &*entry.user_id].map(|it| Some(it.into()));
        let today = now_ms / 86_400_000;
        let object = Namespace::new(BINDING).object(DAYS[today as usize]);
        let shard = self.shard(&object, Some(today as u32));
        shard.entries.push((now_ms, [type_, action, user, None, None, None], body));
    }

    fn log(&mut self, entry: &NewEntry) -> Outcome {
        let now_ms = self.now_ms;
        let (id, body) = self.new_entry(&String::from_utf8_lossy(&entry.fields));
        let today = (now_ms / 86_400_000) as usize;
        let object = match &entry.shard {
            ShardRef::Day { .. } => super::batches::namespace().object(DAYS[today]),
            ShardRef::Object { object, .. } => object.clone(),
        };
        let day =
            DAYS.iter().position(|day| super::batches::namespace().object(day).id == object.id);
        if let Some(rejection) = self.check_entry_quota(&object, &body) {
            return Outcome::Rejected(rejection);
        }
        let shard = self.shard(&object, day.map(|day| day as u32));
        shard.entries.push((now_ms, entry.indexed.clone(), body));
        Outcome::Logged { id: id.to_be_bytes() }
    }

    fn import(&mut self, import: &Import) -> Outcome {
        let mut full = BTreeMap::new();
        let import_entry = |entry: &ImportedEntry| {
            let status = self.import_entry(entry, import.keep_expired, &full);
            if let ImportStatus::Rejected(Rejection::ObjectFull | Rejection::ObjectsFull) = status {
                full.insert(entry.object.id, status);
            }
            status
        };
        let status: Vec<_> = import.entries.iter().map(import_entry).collect();
        let added = import
            .entries
            .iter()
            .zip(&status)
            .filter(|(_, status)| **status == ImportStatus::Added);
        for (entry, _) in added {
            let shard = self.shards.get_mut(&entry.object.id).unwrap();
            self.ledger += u64::from(shard.changed_ms.take().is_some());
        }
        Outcome::Imported(status)
    }

    /// Imports one entry. `full` lists the objects that have already hit a quota during this import, each with its
    /// rejection status.
    fn import_entry(
        &mut self,
        entry: &ImportedEntry,
        keep_expired: bool,
        full: &BTreeMap<ObjectId, ImportStatus>,
    ) -> ImportStatus {
        let ImportedEntry { object, day, at_ms, indexed, body } = entry;
        let target = sort_key(*at_ms, body);
        let entries = self.shards.get(&object.id).map_or(&[][..], |shard| &shard.entries);
        if let Some((_, _, stored)) =
            entries.iter().find(|(ms, _, text)| sort_key(*ms, text) == target)
        {
            let is_redacted = stored.windows(10).any(|part| part == br#""payload":"#);
            return match stored == body || is_redacted {
                true => ImportStatus::Present,
                false => ImportStatus::Rejected(Rejection::ImportConflict),
            };
        }
        // The drafts are too short to reach the maximum number of runs.
        let begins_run = entries.last().is_some_and(|(ms, _, text)| sort_key(*ms, text) > target);
        if begins_run && self.version < SINCE_0_6 {
            return ImportStatus::Rejected(Rejection::ImportOrder);
        }
        if *at_ms >= self.now_ms {
            return ImportStatus::Rejected(Rejection::ImportFuture);
        }
        let is_expired = at_ms.saturating_add(self.settings.retention_ms) <= self.now_ms;
        if is_expired && !keep_expired {
            return ImportStatus::Rejected(Rejection::ImportExpired);
        }
        if let Some(status) = full.get(&object.id) {
            return *status;
        }
        if let Some(rejection) = self.check_entry_quota(object, body) {
            return ImportStatus::Rejected(rejection);
        }
        let now_ms = self.now_ms;
        if begins_run {
            let shard = self.shards.get_mut(&object.id).unwrap();
            self.ledger += u64::from(shard.changed_ms.take().is_some());
        }
        let shard = self.shard(object, Some(*day));
        if is_expired {
            shard.postponed_ms = shard.postponed_ms.or(Some(now_ms));
        }
        shard.entries.push((*at_ms, indexed.clone(), body.clone()));
        ImportStatus::Added
    }

    fn redact(&mut self, redact: &Redact) -> Outcome {
        let ledger = self.ledger;
        let results = redact.entries.iter().map(|entry| self.redact_one(redact, entry, ledger));
        let results: Vec<_> = results.collect();
        self.ledger += u64::from(results.contains(&RedactStatus::Now { ledger }));
        Outcome::Redacted(results)
    }

    fn redact_one(
        &mut self,
        redact: &Redact,
        entry: &tallykeep_tlog::RedactedEntry,
        ledger: u64,
    ) -> RedactStatus {
        let found = self.shards.get_mut(&redact.object.id).and_then(|shard| {
            let position = (entry.index as usize).checked_sub(shard.removed)?;
            (entry_id(&shard.entries.get(position)?.2) == entry.id.as_bytes())
                .then_some((shard, position))
        });
        let Some((shard, position)) = found else {
            return RedactStatus::Rejected(Rejection::UnknownEntry);
        };
        let (at_ms, indexed, body) = &mut shard.entries[position];
        let text = String::from_utf8(body.to_vec()).unwrap();
        if let Some((_, rest)) = text.split_once(r#""details":{"ledger":"#) {
            return match rest.split(',').next().unwrap().parse().unwrap() {
                earlier if earlier < ledger => RedactStatus::Earlier { ledger: earlier },
                _ => RedactStatus::Now { ledger },
            };
        }
        if self.holds.values().any(|hold| (hold.start_ms..=hold.end_ms).contains(at_ms)) {
            return RedactStatus::Rejected(Rejection::UnderLegalHold);
        }
        let id = &entry.id;
        let payload = "x".repeat(44);
        let details = format!(r#"{{"ledger":{ledger},"payload":"{payload}"}}"#);
        let fields = format!(r#""type":"redacted","action":"redacted","details":{details}"#);
        *body = format!(r#"{{"id":"{id}","timestamp":{at_ms},{fields}}}"#).into();
        *indexed = [Some("redacted".into()), Some("redacted".into()), None, None, None, None];
        RedactStatus::Now { ledger }
    }

    fn tick(&mut self) -> Outcome {
        let now_ms = self.now_ms;
        let steady_ms = self.steady_ms();
        self.sessions
            .retain(|_, session| steady_ms.duration_since_ms(session.used_ms) < 60 * 60 * 1000);
        let cells = self.cells.len();
        self.cells.retain(|_, cell| {
            if cell.alarm_ms <= now_ms {
                cell.remove_ended(now_ms);
                cell.alarm_ms = cell.ends_ms().unwrap_or_default();
            }
            !cell.limits.is_empty()
        });
        let mut done =
            TickStats { windows: (cells - self.cells.len()) as u64, ..TickStats::default() };
        let mut standing =
            self.demands.values().flatten().filter(|it| !self.overruled.contains(it));
        // With an archive, ticks delete nothing anyway.
        let is_disputed = standing.any(
            |demand| !matches!(demand, Demand::Retention(ms) if *ms <= self.settings.retention_ms),
        );
        self.shards.retain(|_, shard| {
            if self.settings.archive.is_some() || is_disputed || self.is_member_awaited {
                return true;
            }
            let retention_ms = match shard.is_usage {
                true => self.settings.usage_retention_ms,
                false => self.settings.retention_ms,
            };
            let is_due = |at_ms: u64| at_ms.saturating_add(retention_ms) <= now_ms;
            if shard.postponed_ms.take_if(|postponed_ms| is_due(*postponed_ms)).is_none()
                && shard.postponed_ms.is_some()
            {
                return true;
            }
            // Entries expire in the order of their writing: all at once, or one run in each tick.
            let is_sorted = |(ms, _, text): &(_, _, _), (next_ms, _, next): &(_, _, _)| {
                sort_key(*ms, text) <= sort_key(*next_ms, next)
            };
            let runs = Vec::from_iter(shard.entries.chunk_by(is_sorted));
            let due = match shard.entries.iter().all(|entry| is_due(entry.0)) {
                true => shard.entries.len(),
                false => runs[0].iter().filter(|entry| is_due(entry.0)).count(),
            };
            let is_held = |hold: &LegalHold| {
                runs.iter()
                    .any(|run| hold.start_ms <= run[run.len() - 1].0 && hold.end_ms >= run[0].0)
            };
            if due > 0 && self.holds.values().any(is_held) {
                shard.postponed_ms = Some(now_ms - retention_ms + 60 * 60 * 1000);
                return true;
            }
            if due == shard.entries.len() {
                done.shards += 1;
                return false;
            }
            if due > 0 {
                shard.changed_ms.get_or_insert(now_ms);
            }
            shard.entries.drain(..due);
            shard.removed += due;
            done.entries += due as u64;
            true
        });
        self.ledger += done.shards;
        (done.more, self.orphaned) = (self.orphaned > 0, self.orphaned.saturating_sub(1));
        Outcome::Ticked(done)
    }

    /// Panics unless the state machine's tables match the model.
    pub(super) fn assert_equal(&self, machine: &Machine, rows: &Memory) {
        assert_eq!(machine.now_ms(), self.now_ms);
        assert_eq!(machine.version(), self.version.max(VERSION_MIN));
        assert_eq!(Settings::load(rows).unwrap(), self.settings);
        for (key, value) in rows.table(Table::Session) {
            let record: SessionRecord = codec::decode(value).unwrap();
            assert_eq!(Some(&record), self.sessions.get(&keys::parse_sequence(key).unwrap()));
        }
        assert_eq!(rows.table(Table::Session).count(), self.sessions.len());
        let kept = self.applied.iter().filter(|((session, sequence), _)| {
            self.sessions.get(session).is_some_and(|open| *sequence >= open.acked_below)
        });
        let kept: Vec<_> = kept
            .map(|((session, sequence), outcomes)| (*session, *sequence, outcomes.clone()))
            .collect();
        let found: Vec<(u64, u64, Vec<Outcome>)> = rows
            .table(Table::Outcome)
            .map(|(key, value)| {
                (number(key), number(&key[8..]), crate::records::OUTCOMES.decode(value).unwrap())
            })
            .collect();
        assert_eq!(found, kept, "the outcomes that are kept for a retry");

        let expected = self.cells.iter().map(|((object, identifier), cell)| {
            let key = [&super::batches::namespace().id().0[..], &object.0, identifier.as_bytes()];
            let counts = cell
                .limits
                .iter()
                .map(|(name, history)| (name.clone(), (history.count(), history.ends_ms())));
            (key.concat(), (cell.alarm_ms, counts.collect::<BTreeMap<_, _>>()))
        });
        let found = rows.table(Table::Cell).map(|(key, value)| {
            let Cell { alarm_ms, counters, .. } = codec::decode(value).unwrap();
            let counts = counters.0.into_iter();
            let counts = counts.map(|limit| {
                (limit.limit.name, (limit.counter.count_at(0), limit.counter.ends_ms()))
            });
            (key.to_vec(), (alarm_ms.to_unix_ms(0), counts.collect()))
        });
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected.collect(), "the cells");

        let entries = self.shards.values().flat_map(|shard| {
            let entries = shard.entries.iter().zip(shard.removed as u64..);
            entries.map(|(entry, sequence)| ((shard.number, sequence), entry.clone()))
        });
        let (ledger, found): (Vec<_>, Vec<_>) =
            rows.entries().into_iter().partition(|(key, _)| number(key) == ledger::NUMBER);
        assert_eq!(ledger.len() as u64, self.ledger, "the ledger");
        let found = found.iter().map(|(key, value)| {
            let EntryRecord { at_ms, indexed, body, .. } = EntryRecord::decode(value).unwrap();
            let mut body = body.to_vec();
            // A redacted entry contains a salted hash of its original text. The model does not know the salt, so
            // replace the hash with the model's placeholder.
            if body.ends_with(b"=\"}}") {
                let end = body.len() - 3;
                body[end - 44..end].fill(b'x');
            }
            (
                (number(key), number(&key[8..])),
                (at_ms, indexed.map(|value| value.map(Box::from)), Bytes::from(body)),
            )
        });
        let entries: BTreeMap<_, _> = entries.collect();
        assert_eq!(found.collect::<BTreeMap<_, _>>(), entries, "the entries");

        let days: BTreeSet<_> =
            self.shards.iter().filter_map(|(id, shard)| Some((shard.day?, id.0))).collect();
        let found = rows.table(Table::Day).map(|(key, id)| {
            (u32::from_be_bytes(*key.last_chunk().unwrap()), id.try_into().unwrap())
        });
        assert_eq!(found.collect::<BTreeSet<(u32, [u8; 16])>>(), days, "the days");

        let found = policy::list(rows).unwrap().into_iter().map(|stored| {
            let policy::StoredPolicy { namespace, type_, record } = stored;
            let plans = plan::list(rows, record.number).unwrap().into_iter();
            let plans = plans.map(|(name, plan)| (name, plan.limits)).collect();
            let terms = terms::list(rows, &record, "", usize::MAX, self.now_ms).unwrap();
            let limits = record.limits;
            let updated_ms = record.updated_ms;
            let terms = terms.into_iter().collect();
            ((namespace, type_), ModelPolicy { limits, updated_ms, plans, terms })
        });
        assert_eq!(found.collect::<BTreeMap<_, _>>(), self.policies, "the policies");
        assert_eq!(policy::revision(rows).unwrap() > 0, self.had_policies);

        let found = token::list(rows).unwrap().into_iter().map(|stored| (stored.id, stored.record));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), self.tokens, "the tokens");
        assert_eq!(machine.token_changes(), self.token_changes);

        assert_eq!(signers::load_signers(rows).unwrap(), self.signers, "the keys of nodes");
        assert_eq!(witnesses::load_checkpoints(rows, self.witnessed.0).unwrap(), self.witnessed.1);
        assert_eq!(legal_hold::list(rows).unwrap(), self.holds, "the legal holds");

        let sizes = self.sizes();
        let usage = quota::load_sizes(rows).unwrap();
        let usage = usage.get(&super::batches::namespace().id()).copied().unwrap_or_default();
        assert_eq!(usage.objects, sizes.len() as u64, "the number of objects");
        assert_eq!(usage.bytes, sizes.values().sum::<u64>(), "the total size of the objects");

        let live = |(_, record): &(&[u8; 16], &KeyRecord)| self.steady_ms() < record.expires_ms;
        let expected = self.keys.iter().filter(live).map(|(id, record)| (*id, record.clone()));
        let found = rows.table(Table::Key).filter_map(|(id, value)| {
            let record: KeyRecord = codec::decode(value).unwrap();
            (self.steady_ms() < record.expires_ms).then_some((id.try_into().unwrap(), record))
        });
        let expected: BTreeMap<_, _> = expected.collect();
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "the idempotency records");
    }
}

fn number(key: &[u8]) -> u64 {
    u64::from_be_bytes(*key.first_chunk().unwrap())
}

/// Returns what orders the entries of a run. The ids of imported entries have one character.
fn sort_key(at_ms: u64, body: &Bytes) -> (u64, Option<u8>) {
    (at_ms, entry_id(body).first().copied())
}
