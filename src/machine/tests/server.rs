//! Provides `Server`, which lets tests send requests directly to a state machine, and `run_cases`, which runs random
//! test cases.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use tallykeep_primitives::limit::Limits;
use tallykeep_primitives::terms::{LimitChange, LimitChanges, TermsChange};
use tallykeep_primitives::usage::{Action, UsageEntry};

use super::memory::Memory;
use crate::audit::{EntryRecord, ledger};
use crate::*;

pub(super) const TYPE: &str = "type";
pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
/// The age up to which an expired reservation of a metered limit can be committed (rule 12 of `counting.md`).
pub(super) const JOB_MS_MAX: u64 = 35 * DAY_MS;

pub(super) type TestResult<T = ()> = Result<T, TestCaseError>;

/// Runs random cases until they have executed a total of `operations` operations. The environment variable
/// `ORACLE_OPERATIONS` overrides that total. `test` runs one case and returns how many operations it executed.
pub(super) fn run_cases<S: Strategy>(
    operations: u64,
    cases: S,
    test: impl Fn(S::Value) -> TestResult<u64>,
) {
    #[expect(clippy::disallowed_methods, reason = "it only sets the length of a test")]
    let requested = std::env::var("ORACLE_OPERATIONS").ok();
    let wanted = requested.map_or(operations, |text| text.parse().unwrap());
    let config = ProptestConfig { max_shrink_iters: 2000, ..super::seeded::config() };
    let mut runner = TestRunner::new(config);
    let executed = Cell::new(0);
    let mut passed = 0;
    while executed.get() < wanted {
        let case = cases.new_tree(&mut runner).unwrap();
        let count = |case| test(case).map(|operations| executed.set(executed.get() + operations));
        runner.run_one(case, count).unwrap_or_else(|error| panic!("{error}"));
        passed += 1;
    }
    println!("{} operations in {passed} cases", executed.get());
}

pub(super) fn namespace() -> Namespace {
    Namespace::new("oracle")
}

/// Returns the limiter object and the identifier string for the test customer with this number.
pub(super) fn locate(identifier: u8) -> (ObjectRef, String) {
    (namespace().object(&format!("{TYPE}:{identifier}")), identifier.to_string())
}

/// Parses limits that are separated by spaces.
pub(super) fn parse_limits(text: &str) -> Limits {
    Limits::new(text.split(' ').map(|limit| limit.parse().unwrap()).collect()).unwrap()
}

/// Parses a space-separated list of limit changes.
pub(super) fn parse_changes(text: &str) -> LimitChanges {
    text.split_whitespace().map(|change| LimitChange::parse(change).unwrap()).collect()
}

/// Returns a request that leaves all customer terms of an identifier unchanged.
pub(super) fn empty_terms_change(identifier: u8) -> TermsChange {
    TermsChange::new(TYPE.parse().unwrap(), locate(identifier).1.parse().unwrap())
}

#[derive(Clone)]
pub(super) struct Server {
    pub(super) machine: Machine,
    pub(super) rows: Memory,
    pub(super) now_ms: u64,
    /// The number of operations that clients have sent. Ticks are not included.
    pub(super) operations: u64,
    /// The batches that have been applied.
    pub(super) applied: Vec<Batch>,
    /// Whether each check, charge, commit and refund gets an audit entry.
    pub(super) attaches_entries: bool,
    session: u64,
    sequence: u64,
    /// The keys of the entries that [`Self::read_new_usage`] has returned.
    seen_entries: BTreeSet<Vec<u8>>,
}

impl Server {
    pub(super) fn new(start_ms: u64) -> Self {
        let rows = Memory::default();
        let machine = Machine::load(&rows).unwrap();
        let (now_ms, operations, applied, session, sequence, seen_entries) = Default::default();
        let attaches_entries = false;
        let mut server = Self {
            machine,
            rows,
            now_ms,
            operations,
            applied,
            attaches_entries,
            session,
            sequence,
            seen_entries,
        };
        server.apply(Group::outside_session(vec![Command::Raise { version: VERSION_MAX }]));
        server.wait_until(start_ms);
        server
    }

    /// Replaces a row of the register table, and restarts the state machine with it.
    pub(super) fn restart_with_register(&mut self, key: &[u8], value: Vec<u8>) {
        let writes = vec![Write::Put { table: Table::Register, key: key.to_vec(), value }];
        self.rows.apply(&Effects { writes, events: Vec::new() });
        self.machine = Machine::load(&self.rows).unwrap();
    }

    pub(super) fn assert_invariants(&self) {
        super::invariants::assert_invariants(&self.machine, &self.rows);
    }

    pub(super) fn set_policy(&mut self, limits: Option<Limits>) -> Outcome {
        let namespace = namespace().id();
        let type_ = TYPE.into();
        let set =
            SetPolicy { namespace, type_, limits, revision: None, confirm: true, author: None };
        self.send(Operation::SetPolicy(set))
    }

    pub(super) fn set_plan(&mut self, name: &str, limits: Option<LimitChanges>) -> Outcome {
        let namespace = namespace().id();
        let type_ = TYPE.into();
        let name = name.into();
        self.send(Operation::SetPlan(SetPlan { namespace, type_, name, limits, author: None }))
    }

    pub(super) fn set_terms(&mut self, change: TermsChange, author: Option<String>) -> Outcome {
        let set = SetTerms { namespace: namespace().id(), change, author };
        self.send(Operation::SetTerms(set.into()))
    }

    /// Grants credits to identifier 0, or revokes them.
    pub(super) fn change_grant(
        &mut self,
        id: u8,
        action: GrantAction,
        author: Option<String>,
    ) -> Outcome {
        let namespace = namespace().id();
        let type_ = TYPE.into();
        let identifier = locate(0).1;
        let id = id.to_string();
        let change = ChangeGrant { namespace, type_, identifier, id, author, action };
        self.send(Operation::ChangeGrant(change))
    }

    pub(super) fn settle(
        &mut self,
        id: [u8; 16],
        settlement: Settlement,
        author: Option<String>,
    ) -> Outcome {
        let namespace = namespace().id();
        self.send(Operation::Settle(Settle {
            namespace,
            object: None,
            id,
            settlement,
            author,
            entry: None,
        }))
    }

    /// Returns true if a reservation has not been removed yet.
    pub(super) fn has_reservation(&self, id: &[u8; 16]) -> bool {
        limits::reservation::find(&self.rows, namespace().id(), None, id).unwrap().is_some()
    }

    /// Returns the actions that the usage logs have recorded since the last call.
    pub(super) fn read_new_usage(&mut self) -> Vec<Action> {
        let mut entries = self.rows.entries();
        let ledger = keys::entry(ledger::NUMBER, 0)..keys::entry(ledger::NUMBER + 1, 0);
        entries.retain(|key, _| !ledger.contains(key) && self.seen_entries.insert(key.clone()));
        let parse = |row: &Vec<u8>| UsageEntry::parse(EntryRecord::decode(row).unwrap().body);
        let usage = entries.values().filter(|row| parse_bill(row).is_none());
        usage.map(|row| parse(row).unwrap().action).collect()
    }

    pub(super) fn apply(&mut self, group: Group) -> Outcome {
        let batch = Batch {
            at_ms: SteadyMs::new(self.now_ms),
            random: [0; RANDOM_BYTES],
            groups: vec![group],
        };
        let (mut outcomes, effects) = self.machine.apply(&self.rows, &batch).unwrap();
        self.rows.apply(&effects);
        self.applied.push(batch);
        let GroupOutcome::Done(mut outcomes) = outcomes.remove(0) else { panic!("no outcome") };
        outcomes.pop().unwrap()
    }

    /// Advances the time, runs the ticks that are due, and opens a new session in case the old one has expired.
    pub(super) fn wait_until(&mut self, at_ms: u64) {
        self.now_ms = at_ms;
        // Tick repeatedly, as the leader does, because one tick applies only one scheduled change per customer.
        while limits::schedule::next_due_ms(&self.rows, at_ms).unwrap().is_some() {
            self.apply(Group::outside_session(vec![Command::Tick]));
        }
        let commands = vec![Command::Tick, Command::OpenSession { node: 1 }];
        let opened = self.apply(Group::outside_session(commands));
        let Outcome::SessionOpened { session } = opened else { panic!("{opened:?}") };
        (self.session, self.sequence) = (session, 0);
    }

    pub(super) fn send(&mut self, operation: Operation) -> Outcome {
        self.send_with_key(None, operation)
    }

    pub(super) fn send_with_key(
        &mut self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Outcome {
        self.send_command(Command::Several { key, operations: vec![self.attach_entry(operation)] })
    }

    pub(super) fn cancel(&mut self, key: IdempotencyKey, operation: Operation) -> Outcome {
        let operations = vec![self.attach_entry(operation)];
        let cancellation = Cancellation { key, operations, positions: vec![0], author: None };
        self.send_command(Command::Cancel(cancellation.into()))
    }

    fn attach_entry(&self, mut operation: Operation) -> Operation {
        if self.attaches_entries
            && let Operation::Check(Check { entry, .. })
            | Operation::Charge(Charge { check: Check { entry, .. }, .. })
            | Operation::Settle(Settle { entry, .. })
            | Operation::Refund(Refund { entry, .. }) = &mut operation
        {
            *entry = Some(build_entry(&Namespace::new("items")).into());
        }
        operation
    }

    /// Returns the field `_billed` of each entry that has one, in order within each day.
    pub(super) fn list_bills(&self) -> Vec<serde_json::Value> {
        self.rows.entries().values().filter_map(|row| parse_bill(row)).collect()
    }

    pub(super) fn send_command(&mut self, command: Command) -> Outcome {
        self.operations += 1;
        self.sequence += 1;
        let commands = Arc::new(vec![command]);
        let Self { session, sequence, .. } = *self;
        match self.apply(Group { session, sequence, acked_below: sequence, commands }) {
            Outcome::Several(mut results) => results.remove(0).outcome,
            rejected => rejected,
        }
    }
}

/// Builds an entry for the daily log of `namespace`.
pub(super) fn build_entry(namespace: &Namespace) -> NewEntry {
    let indexed = [Some("t".into()), Some("a".into()), None, None, None, None];
    let fields = br#""type":"t","action":"a","details":{}"#[..].into();
    NewEntry { shard: ShardRef::Day { key: *namespace.key() }, indexed, fields }
}

fn parse_bill(row: &[u8]) -> Option<serde_json::Value> {
    let body = EntryRecord::decode(row).unwrap().body;
    serde_json::from_slice::<serde_json::Value>(body).unwrap().get("_billed").cloned()
}
