//! The replicated state machine, without side effects.
//!
//! [`Machine::apply`] accepts a batch and returns outcomes and effects. It uses no clock, no randomness, no floating-point
//! arithmetic, no hash order, and no IO except the [`View`] that it is passed. The time and random bits are part of the
//! batch. So the same log produces the same bytes on every replica, and the [`Machine::hash`] of all effects proves it.
//!
//! To add an operation, add a variant to [`Operation`], a line each to `Operation::describe` and `Operation::execute`,
//! and the function that implements it.
//!
//! Invariants:
//! - Steady time never decreases: a batch with an earlier timestamp is not applied. [`Clock`] converts steady time to
//!   the date.
//! - A group is applied once ([`cluster::session`]), and as a whole.
//! - Everything that [`Machine`] keeps in memory is also in its tables. So a machine that is loaded from a store
//!   continues exactly like the one that wrote it.
//! - An error from [`Machine::apply`] is a local fault, never an outcome. The node must stop, and must not use the
//!   machine again.
//!
//! Deliberately absent: the validation of JSON, HTTP, names of bindings, and every decision about *when* to tick.
#![deny(clippy::disallowed_methods, clippy::disallowed_types, clippy::float_arithmetic)]
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

// `tests/memory` is compiled here and as a separate crate. There it refers to this crate as `machine`.
#[cfg(test)]
extern crate self as tallykeep_machine;

pub mod audit;
pub mod cluster;
mod command;
mod description;
mod encoded;
mod error;
pub mod format;
pub mod keys;
pub mod limits;
pub mod object;
mod outcome;
pub mod records;
mod table;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

pub use audit::entry::{daily_shard, day_name, entry_id, parse_day, utc_day};
pub use audit::fields::{Field, IndexedFields};
pub use audit::legal_hold::{LegalHold, LegalHolds};
pub use cluster::clock::Clock;
pub use cluster::demands::{Demand, DemandReport, Demands};
pub use cluster::quota::{NamespaceSize, Quota, Quotas};
pub use cluster::settings::*;
pub use cluster::steady::SteadyMs;
pub use cluster::token::{NewToken, StoredToken, Token, TokenId, TokenPurpose};
pub use cluster::version::{
    SINCE_0_4, SINCE_0_5, SINCE_0_6, SINCE_0_7, VERSION_MAX, VERSION_MIN, VERSION_SERVED_MIN,
    check_state_version, check_version,
};
pub use command::*;
pub use description::LowDisk;
pub use encoded::EncodedGroup;
pub use limits::domain::{DomainPolicy, SetDomains};
pub use limits::gateway::{GatewayChecks, GatewayMode};
pub use object::*;
pub use outcome::*;
pub use table::*;

use tallykeep_primitives::codec;
use tallykeep_tlog::Salt;

use crate::format::{
    TICK_CATCH_UP_ROWS_MAX, TICK_CATCH_UP_TASKS_MAX, TICK_ROWS_MAX, TICK_TASKS_MAX,
};
use audit::sweep::Sweep;
use audit::{archive, entry, head, import, legal_hold, redaction, signers, witnesses};
use cluster::idempotency::{IdempotencyStore, KeyTotals};
use cluster::quota::StorageUse;
use cluster::session::{GroupStatus, Sessions};
use cluster::token::TokenTotals;
use cluster::{cancellation, clock, settings, token, version};
use error::{ApplyResult, into_outcome};
use limits::itemization::{self, Bill};
use limits::limiter::CountMode;
use limits::reservation::Reservations;
use limits::{billing, domain, gateway, limiter, plan, policy, reservation, schedule, terms};

/// The replicated state machine. This struct is its in-memory state; the rest is in its tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    registers: Registers,
    settings: Settings,
    sessions: Sessions,
    idempotency: IdempotencyStore,
    tokens: TokenTotals,
    usage: StorageUse,
    reservations: Reservations,
    /// The newest format version that the Raft log may use.
    version: u8,
    decoded: DecodedRows,
}

/// The machine's global counters, clock and state hash, stored in one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Registers {
    /// The steady time of the last batch, in ms.
    steady_ms: SteadyMs,
    /// The cluster's clock: the mapping from steady time to Unix time.
    clock: Clock,
    /// The counter in the id of the next audit entry within the current millisecond.
    id_counter: u32,
    /// The number of sessions ever opened, which is the number of the newest session.
    sessions: u64,
    /// The number of audit shards ever created, which is the number of the newest shard.
    shards: u64,
    /// Lower bound for the keys of the alarms that expire limiter cells. See [`keys::alarm_range_from`].
    #[serde(with = "serde_bytes")]
    window_cursor: Vec<u8>,
    /// The work that has arrived since the last tick, if that tick left a backlog.
    arrivals: Option<Arrivals>,
    /// The state of the erasure of redacted texts from the nodes' files.
    erasures: redaction::Erasures,
    /// A BLAKE3 hash chain over the writes of all batches so far.
    #[serde(with = "serde_bytes")]
    hash: [u8; 32],
}

/// The work that clients have caused between two ticks. While there is a backlog, a tick does twice this work in addition
/// to its fixed amount. So the backlog shrinks under load, and a tick is long only if the batches around it are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Arrivals {
    /// The number of checks, entries and other operations.
    operations: u64,
    /// The number of scheduled tasks, minus the cancelled ones. They are counted separately, because few operations cause
    /// one, and one costs as much as ten checks.
    tasks: i64,
}

impl Registers {
    fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::MACHINE)?.unwrap_or_default())
    }

    /// Returns the time of the last batch on the cluster's clock, in ms since the Unix epoch.
    fn now_ms(&self) -> u64 {
        self.clock.to_unix_ms(self.steady_ms)
    }
}

/// The state that the commands of a batch share while the batch is applied.
struct Transaction<'a> {
    rows: Overlay<'a>,
    registers: &'a mut Registers,
    settings: &'a mut Settings,
    tokens: &'a mut TokenTotals,
    usage: &'a mut StorageUse,
    reservations: &'a mut Reservations,
    /// The newest format version that the Raft log may use. If a release changes what an existing command does, the
    /// change applies only from a new version on.
    version: &'a mut u8,
    random: [u8; RANDOM_BYTES],
    /// Caches the daily audit shards, by namespace key and day.
    daily_shards: BTreeMap<([u8; 32], u32), ObjectRef>,
    /// Caches the policies that checks have looked for, by namespace and type.
    policies: RefCell<BTreeMap<NamespaceId, PoliciesByType>>,
    /// Caches the hashes of the types whose accounts were read.
    type_hashes: RefCell<BTreeMap<String, u64>>,
    /// What the current operation has billed, if it has an entry.
    bills: Option<Vec<Bill>>,
    events: Vec<Event>,
}

type PoliciesByType = BTreeMap<String, Option<Rc<policy::CachedPolicy>>>;

impl Transaction<'_> {
    /// Returns the time of the batch on the cluster's clock, in ms since the Unix epoch.
    fn now_ms(&self) -> u64 {
        self.registers.now_ms()
    }

    /// Returns the steady time of the batch, in ms.
    fn steady_ms(&self) -> SteadyMs {
        self.registers.steady_ms
    }

    /// Returns the time that governs deletion, in ms since the Unix epoch: the cluster's clock, minus any skipped time
    /// that no operator has confirmed.
    fn confirmed_ms(&self) -> u64 {
        self.clock().to_confirmed_ms(self.steady_ms())
    }

    fn clock(&self) -> &Clock {
        &self.registers.clock
    }

    /// Runs `work`, and rolls its writes back if it is rejected. `steps` is the number of steps in `work`. A single step
    /// needs no savepoint, because it counts nothing when it fails.
    fn run_atomically<T>(
        &mut self,
        steps: usize,
        work: impl FnOnce(&mut Self) -> ApplyResult<T>,
    ) -> ApplyResult<T> {
        self.run_tentatively(steps, work, |_| true)
    }

    /// Runs `work` like [`Self::run_atomically`], but also rolls it back if `should_keep` returns false for its result.
    /// A single step is never rolled back: a denied check counts nothing, and its side effects are meant to remain.
    fn run_tentatively<T>(
        &mut self,
        steps: usize,
        work: impl FnOnce(&mut Self) -> ApplyResult<T>,
        should_keep: impl FnOnce(&T) -> bool,
    ) -> ApplyResult<T> {
        if steps == 1 {
            return work(self);
        }
        self.run_with_savepoint(work, should_keep)
    }

    /// Runs `work`, and rolls its writes back unless it succeeds and `should_keep` returns true for its result.
    fn run_with_savepoint<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> ApplyResult<T>,
        should_keep: impl FnOnce(&T) -> bool,
    ) -> ApplyResult<T> {
        let usage = self.usage.clone();
        let shards = self.registers.shards;
        self.rows.set_savepoint();
        let result = work(self);
        let is_kept = result.as_ref().is_ok_and(should_keep);
        self.rows.end_savepoint(is_kept);
        if !is_kept {
            self.usage.restore(usage);
            self.registers.shards = shards;
            self.policies.get_mut().clear();
        }
        result
    }

    /// Generates the id of a new audit entry.
    fn next_entry_id(&mut self) -> [u8; 16] {
        let number = self.registers.id_counter;
        self.registers.id_counter = number.wrapping_add(1);
        self.build_id(self.now_ms(), number)
    }

    /// Generates the id of a new reservation. The id contains a counter that may wrap around, but not among reservations
    /// that expire at the same time.
    fn next_reservation_id(&mut self, expires_ms: SteadyMs) -> [u8; 16] {
        let number = self.reservations.next_number();
        self.build_id(expires_ms.get(), number as u32)
    }

    fn build_id(&self, at_ms: u64, number: u32) -> [u8; 16] {
        let (random, _) = self.random.split_first_chunk().expect("more than 6 bytes");
        entry::build_uuid_v7(at_ms, number, *random)
    }

    /// Derives the salt of the entry with this body.
    fn entry_salt(&self, body: &[u8]) -> Salt {
        entry::derive_salt(self.random.last_chunk().expect("more than 16 bytes"), body)
    }

    /// Returns the key of an identifier's account. Each type is hashed only once in a batch.
    fn account_key(&self, namespace: NamespaceId, type_: &str, identifier: &str) -> Vec<u8> {
        let mut hashes = self.type_hashes.borrow_mut();
        let hash = match hashes.get(type_) {
            Some(hash) => *hash,
            None => *hashes.entry(type_.to_owned()).or_insert(keys::type_hash(type_)),
        };
        keys::account_key(namespace, hash, identifier)
    }

    /// Returns the audit shard for the day of `at_ms` and that day, for the namespace with this key.
    fn daily_shard(&mut self, key: &[u8; 32], at_ms: u64) -> (ObjectRef, u32) {
        let day = utc_day(at_ms);
        let shard = self.daily_shards.entry((*key, day));
        (shard.or_insert_with(|| daily_shard(&Namespace::from_key(*key), at_ms).0).clone(), day)
    }
}

impl Operation {
    /// Applies the operation. A rejection is returned as its outcome.
    fn apply(&self, tx: &mut Transaction) -> io::Result<Outcome> {
        into_outcome(match self.has_attached_entry() {
            true => itemization::execute(tx, self),
            false => self.execute(tx),
        })
    }

    fn execute(&self, tx: &mut Transaction) -> ApplyResult<Outcome> {
        match self {
            Self::Check(check) => {
                limiter::check(tx, check, CountMode::Checked).and_then(|checked| {
                    billing::notify_denial(tx, check, &checked.decision)?;
                    Ok(Outcome::Checked(checked.decision))
                })
            }
            Self::Charge(Charge { check, at_ms: Some(at_ms), author }) => {
                billing::charge_late(tx, check, *at_ms, author.as_deref())
            }
            Self::Charge(Charge { check, at_ms: None, .. }) => {
                limiter::check(tx, check, CountMode::Charged)
                    .map(|checked| Outcome::Checked(checked.decision))
            }
            Self::CheckAll(all) => reservation::check_all(tx, all),
            Self::Hit(hits) => gateway::check_all(tx, hits),
            Self::Settle(settle) => reservation::settle(tx, settle),
            Self::Reset(reset) => limiter::reset(tx, reset),
            Self::Refund(refund) => limiter::refund(tx, refund),
            Self::ChangeGrant(change) => billing::change_grant(tx, change),
            Self::Log(entry) => audit::log(tx, entry),
            Self::Import(import) => Ok(Outcome::Imported(import::import(tx, import)?)),
            Self::SetPolicy(set) => policy::set(tx, set),
            Self::SetPlan(set) => plan::set(tx, set),
            Self::SetTerms(set) => terms::set(tx, set),
            Self::SetDomains(set) => domain::set(tx, set),
            Self::SetLegalHold(set) => legal_hold::set(tx, set),
            Self::Redact(redact) => redaction::redact(tx, redact),
            Self::RedactArchived(shard, entries) => archive::redact(tx, None, *shard, entries),
            Self::RedactArchivedIn(namespace, shard, entries) => {
                archive::redact(tx, Some(*namespace), *shard, entries)
            }
            Self::Erase => Ok(redaction::ensure_erasure(tx)),
            Self::CreateToken(new) => token::create(tx, new),
            Self::ClaimToken(claim) => token::claim_join_token(tx, claim),
            Self::RevokeToken(id) => token::revoke(tx, *id),
            Self::RecordTokenUses(uses) => token::record_uses(tx, uses),
            Self::Archive(report) => archive::apply_report(tx, report),
            Self::RecordHead(object) => head::record_log_head(tx, object),
            Self::RecordHeads { until_ms } => head::record_due_heads(tx, *until_ms),
            Self::Enroll(enroll) => signers::register_node_key(tx, enroll),
            Self::AnnounceSigners(voters) => signers::announce(tx, voters),
            Self::Endorse(endorsement) => signers::endorse(tx, endorsement),
            Self::Witnessed(witnessed) => witnesses::store_checkpoints(tx, witnessed),
            Self::SetClock { to_ms } => clock::set(tx, *to_ms),
            Self::ConfirmClock { at_ms } => clock::confirm_skipped_time(tx, *at_ms),
        }
    }
}

impl Machine {
    /// Loads the machine from its tables. An empty view results in a new machine.
    ///
    /// # Errors
    /// If the view cannot be read or contains data that this build cannot decode.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(Self {
            version: version::load(view)?,
            registers: Registers::load(view)?,
            settings: Settings::load(view)?,
            sessions: Sessions::load(view)?,
            idempotency: IdempotencyStore::load(view)?,
            tokens: TokenTotals::load(view)?,
            usage: StorageUse::load(view)?,
            reservations: Reservations::load(view)?,
            decoded: DecodedRows::default(),
        })
    }

    /// Returns the newest format version that the Raft log may currently use, at least [`VERSION_MIN`].
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Returns a counter that increases whenever a token is stored, changed or revoked.
    pub fn token_changes(&self) -> u64 {
        self.tokens.changes
    }

    /// Returns the time of the last batch on the cluster's clock, in ms since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.registers.now_ms()
    }

    /// Returns the steady time of the last batch, in ms.
    pub fn steady_ms(&self) -> SteadyMs {
        self.registers.steady_ms
    }

    /// Returns the cluster's clock: the mapping between steady time and Unix time.
    pub fn clock(&self) -> Clock {
        self.registers.clock
    }

    /// Returns the BLAKE3 hash chain over all effects so far. It is equal on replicas that applied the same log.
    pub fn hash(&self) -> [u8; 32] {
        self.registers.hash
    }

    /// Applies one log entry to the state in `view`. The caller must write the effects to the view before the next
    /// call.
    ///
    /// Returns one outcome for each group, in order.
    ///
    /// # Errors
    /// A local fault: the view cannot be read or is corrupt.
    pub fn apply(
        &mut self,
        view: &dyn View,
        batch: &Batch,
    ) -> io::Result<(Vec<GroupOutcome>, Effects)> {
        if batch.at_ms < self.registers.steady_ms {
            let stale = batch.groups.iter().map(|_| GroupOutcome::Stale).collect();
            return Ok((stale, Effects::default()));
        }
        if batch.at_ms > self.registers.steady_ms {
            self.registers.steady_ms = batch.at_ms;
            self.registers.id_counter = self.registers.clock.first_id_counter();
        }
        let commands = batch.groups.iter().flat_map(|group| group.commands.iter());
        let operations = commands.map(|command| command.operations().len()).sum();
        let rows = Overlay::new(view, operations).with_decoded(std::mem::take(&mut self.decoded));
        let (mut tx, sessions, idempotency) = self.begin(rows, batch.random);
        let mut outcomes = Vec::with_capacity(batch.groups.len());
        for group in &batch.groups {
            outcomes.push(match group.session {
                NO_SESSION => {
                    let commands = group.commands.iter();
                    let done = commands.map(|command| {
                        into_outcome(apply_system_command(&mut tx, sessions, idempotency, command))
                    });
                    GroupOutcome::Done(done.collect::<io::Result<_>>()?)
                }
                _ => apply_session_group(&mut tx, sessions, idempotency, group)?,
            });
            // Flushed after each group, so that the rows do not depend on how groups are batched.
            idempotency.write_pending(&mut tx.rows);
        }
        let Transaction { mut rows, registers, usage, reservations, mut events, .. } = tx;
        reservations.write_changes(&mut rows);
        events.extend(usage.finish_batch(&mut rows).map(Event::NearQuota));
        let (mut writes, decoded) = rows.finish(&mut registers.hash, batch.at_ms);
        self.decoded = decoded;
        writes.push(Write::Put {
            table: Table::Register,
            key: keys::MACHINE.to_vec(),
            value: codec::encode(&self.registers),
        });
        Ok((outcomes, Effects { writes, events }))
    }

    /// Starts a transaction. Also returns the sessions and idempotency keys, which single operations do not access.
    fn begin<'a>(
        &'a mut self,
        rows: Overlay<'a>,
        random: [u8; RANDOM_BYTES],
    ) -> (Transaction<'a>, &'a mut Sessions, &'a mut IdempotencyStore) {
        let Self {
            registers,
            settings,
            sessions,
            idempotency,
            tokens,
            usage,
            reservations,
            version,
            decoded: _,
        } = self;
        let tx = Transaction {
            rows,
            registers,
            settings,
            tokens,
            usage,
            reservations,
            version,
            random,
            daily_shards: BTreeMap::new(),
            policies: RefCell::default(),
            type_hashes: RefCell::default(),
            bills: None,
            events: Vec::new(),
        };
        (tx, sessions, idempotency)
    }
}

/// Applies a group of clients' operations, unless it was applied before.
fn apply_session_group(
    tx: &mut Transaction,
    sessions: &mut Sessions,
    idempotency: &mut IdempotencyStore,
    group: &Group,
) -> io::Result<GroupOutcome> {
    let Group { session, sequence, acked_below, commands } = group;
    sessions.acknowledge(&mut tx.rows, *session, *acked_below);
    let status = sessions.group_status(&tx.rows, *session, *sequence)?;
    if !matches!(status, GroupStatus::New) {
        tx.registers.erasures.track_unstored_entries(commands, &[]);
    }
    match status {
        GroupStatus::New => {}
        GroupStatus::Applied(outcomes) => return Ok(GroupOutcome::Done(outcomes)),
        GroupStatus::Unknown => return Ok(GroupOutcome::SessionUnknown),
        GroupStatus::Acknowledged => return Ok(GroupOutcome::Acknowledged),
        GroupStatus::Full => return Ok(GroupOutcome::SessionFull),
    }
    if let Some(arrivals) = &mut tx.registers.arrivals {
        arrivals.operations += commands.iter().map(Command::weight).sum::<usize>() as u64;
    }
    let mut outcomes = Vec::with_capacity(commands.len());
    let mut row = records::OUTCOMES.encode_head(&Vec::new(), commands.len());
    for command in commands.iter() {
        outcomes.push(apply_session_command(tx, idempotency, command, &mut row)?);
    }
    tx.registers.erasures.track_unstored_entries(commands, &outcomes);
    let steady_ms = tx.steady_ms();
    sessions.store_outcomes(&mut tx.rows, steady_ms, *session, *sequence, row);
    Ok(GroupOutcome::Done(outcomes))
}

/// Applies a command of a session's group, and appends its outcome to `encoded`.
fn apply_session_command(
    tx: &mut Transaction,
    idempotency: &mut IdempotencyStore,
    command: &Command,
    encoded: &mut Vec<u8>,
) -> io::Result<Outcome> {
    let result = match command {
        Command::One(operation) => Ok(operation.apply(tx)?),
        Command::Several { key: Some(key), operations } => {
            match idempotency.open_key(tx, key, operations) {
                Ok(record) => return idempotency.apply_once(tx, key, record, operations, encoded),
                Err(error) => Err(error),
            }
        }
        Command::Several { key: None, operations } => {
            let mut results = Vec::with_capacity(operations.len());
            for operation in operations {
                results.push(OperationResult { outcome: operation.apply(tx)?, replayed: false });
            }
            Ok(Outcome::Several(results))
        }
        Command::Cancel(cancelled) => cancellation::cancel(tx, idempotency, cancelled),
        Command::Seed(seed) => settings::apply_seed(tx, seed),
        Command::Configure { settings, revision } => {
            settings::configure(tx, settings, *revision, &BTreeSet::new())
        }
        Command::ConfigureAndOverrule { settings, revision, overruled } => {
            settings::configure(tx, settings, *revision, overruled)
        }
        Command::OpenSession { .. }
        | Command::Tick
        | Command::Raise { .. }
        | Command::StartClock { .. }
        | Command::ReportDemands(_) => Err(Rejection::Misplaced.into()),
    };
    let outcome = into_outcome(result)?;
    codec::encode_into(&outcome, encoded);
    Ok(outcome)
}

/// Applies a command outside a session. Such commands are safe to apply twice. A second tick finds nothing left to do,
/// and a repeated `Seed` changes nothing. A second `OpenSession` closes the first session, and the node then opens
/// another.
fn apply_system_command(
    tx: &mut Transaction,
    sessions: &mut Sessions,
    idempotency: &mut IdempotencyStore,
    command: &Command,
) -> ApplyResult<Outcome> {
    let steady_ms = tx.steady_ms();
    match command {
        Command::OpenSession { node } => {
            tx.registers.sessions += 1;
            let session = tx.registers.sessions;
            sessions.open(&mut tx.rows, steady_ms, session, *node);
            Ok(Outcome::SessionOpened { session })
        }
        Command::Tick => {
            sessions.expire(&mut tx.rows, steady_ms);
            tick(tx, idempotency)
        }
        Command::Seed(seed) => settings::apply_seed(tx, seed),
        Command::Configure { settings, revision } => {
            settings::configure(tx, settings, *revision, &BTreeSet::new())
        }
        Command::ConfigureAndOverrule { settings, revision, overruled } => {
            settings::configure(tx, settings, *revision, overruled)
        }
        Command::StartClock { at_ms, incarnation } => {
            let to_ms = tx.now_ms().max(*at_ms);
            billing::detect_restore(tx, *incarnation, to_ms)?;
            clock::set(tx, to_ms)
        }
        Command::Raise { version } => version::raise(tx, *version),
        Command::ReportDemands(report) => settings::apply_demand_report(tx, report),
        Command::One(_) | Command::Several { .. } | Command::Cancel(_) => {
            Err(Rejection::Misplaced.into())
        }
    }
}

/// Removes expired data, up to the limits of one tick.
fn tick(tx: &mut Transaction, idempotency: &mut IdempotencyStore) -> ApplyResult<Outcome> {
    let steady_ms = tx.steady_ms();
    let Arrivals { operations, tasks } = tx.registers.arrivals.take().unwrap_or_default();
    // Ticks may visit a row twice: they expire a reservation and later remove it, and do the same with a period.
    let rows_max = TICK_ROWS_MAX + (2 * operations).min(TICK_CATCH_UP_ROWS_MAX) as usize;
    let tasks_max = TICK_TASKS_MAX + (2 * tasks).clamp(0, TICK_CATCH_UP_TASKS_MAX) as usize;
    let mut stats = TickStats::default();
    limiter::expire_cells(tx, rows_max, &mut stats)?;
    reservation::expire_due(tx, rows_max, &mut stats)?;
    stats.more |= reservation::remove_abandoned(tx, rows_max)?;
    stats.more |= schedule::run_due(tx, tasks_max)?;
    audit::remove_expired(tx, rows_max, &mut stats)?;
    stats.more |= idempotency.remove_expired(&mut tx.rows, steady_ms, rows_max)?;
    tx.registers.arrivals = stats.more.then(Arrivals::default);
    tx.events.push(Event::Ticked(stats));
    Ok(Outcome::Ticked(stats))
}

/// Returns when the next tick is due, in ms of steady time, or `None` if none is due by `until_ms`. The scan stops at
/// `until_ms`, to avoid stepping over deleted rows beyond it.
///
/// # Errors
/// If the view cannot be read.
pub fn next_tick_ms(view: &dyn View, until_ms: SteadyMs) -> io::Result<Option<SteadyMs>> {
    let first = |(from, to): (Vec<u8>, Vec<u8>)| -> io::Result<Option<u64>> {
        let rows = view.scan(Table::Alarm, &from, &to, 1)?;
        let at_ms = rows.first().and_then(|(key, _)| keys::split_alarm(key));
        Ok(at_ms.map(|(at_ms, _)| at_ms))
    };
    let first_steady = |range| first(range).map(|at_ms| at_ms.map(SteadyMs::new));
    let Registers { window_cursor, clock, .. } = Registers::load(view)?;
    let window =
        first_steady(keys::alarm_range_from(keys::SteadyAlarm::Window, &window_cursor, until_ms))?;
    let confirmed_ms = clock.to_confirmed_ms(until_ms);
    let when_confirmed =
        |at_ms: u64| clock.to_steady_ms(at_ms.saturating_add(clock.unconfirmed_ms));
    // Shard alarms are dates.
    let mut shards = Vec::new();
    for sweep in Sweep::list(&SettingsRecord::load(view)?) {
        let alarms = sweep.scan(view, confirmed_ms.saturating_sub(sweep.retention_ms), 1)?;
        let oldest = alarms.first().and_then(|(key, _)| keys::split_alarm(key));
        shards.push(
            oldest.map(|(at_ms, _)| when_confirmed(at_ms.saturating_add(sweep.retention_ms))),
        );
    }
    let task = schedule::next_due_ms(view, confirmed_ms)?.map(when_confirmed);
    let known = KeyTotals::load(view)?;
    let key = match known.alarms {
        0 => None,
        _ => first_steady(keys::alarm_range_from(keys::SteadyAlarm::Key, &known.cursor, until_ms))?,
    };
    let reserved = reservation::load_totals(view)?;
    let reservations = match reserved.reservations {
        0 => [None, None],
        _ => [
            reservation::next_scan_due_ms(view, &reserved, until_ms)?,
            first_steady(keys::steady_alarm_range(
                keys::SteadyAlarm::Reservation,
                reserved.from_ms,
                until_ms,
            ))?,
        ],
    };
    let deadline =
        reservation::next_deadline_ms(view, &reserved, confirmed_ms)?.map(when_confirmed);
    Ok([window, task, key, deadline].into_iter().chain(shards).chain(reservations).flatten().min())
}
