//! Properties of the machine that hold for every input.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::invariants::assert_sound;
use super::memory::Memory;
use super::model::Model;
use super::plans::{Sender, TTL_MS, plans};
use crate::*;

/// A machine with its tables.
struct Replica {
    machine: Machine,
    rows: Memory,
}

impl Replica {
    fn new() -> Self {
        let rows = Memory::default();
        Self { machine: Machine::load(&rows).unwrap(), rows }
    }

    fn apply(&mut self, batch: &Batch) -> Vec<GroupOutcome> {
        let (outcomes, effects) = self.machine.apply(&self.rows, batch).unwrap();
        self.rows.make(&effects);
        assert_sound(&self.machine, &self.rows);
        outcomes
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// The answers and tables equal the model's.
    #[test]
    fn the_machine_agrees_with_the_model(plans in plans(2 * TTL_MS)) {
        let (mut model, mut sender) = (Model::default(), Sender::default());
        let mut replica = Replica::new();
        for plan in &plans {
            let batch = sender.batch(plan, model.sessions_made);
            let outcomes = replica.apply(&batch);
            sender.learn(&outcomes);
            prop_assert_eq!(&outcomes, &model.apply(&batch));
            model.assert_equal(&replica.machine, &replica.rows);

        }
    }

    /// Ticks change no answer except that to an import or a redaction, which shows whether an entry still exists. This holds while no
    /// session expires, and without quotas, because ticks free their space.
    #[test]
    fn no_answer_depends_on_ticks(plans in plans(1_000)) {
        let (mut ticked, mut sender) = (Replica::new(), Sender::default());
        let mut unticked = Replica::new();
        for plan in &plans {
            let mut batch = sender.batch(plan, ticked.machine.registers.sessions);
            batch.groups.retain(|group| {
                let commands = group.commands.iter();
                let mut operations = commands.flat_map(Command::operations);
                // A tick gives back what expired reservations have counted.
                !matches!(group.commands[..], [Command::Configure { .. }])
                    && !operations.any(|operation| matches!(operation, Operation::CheckAll(_)))
            });
            let is_tick = |group: &Group| matches!(group.commands[..], [Command::Tick]);
            let kept = |group: &&Group| group.session > 0 || !is_tick(group);
            let groups = batch.groups.iter().filter(kept).cloned().collect();
            let outcomes = batch.groups.iter().zip(ticked.apply(&batch));
            let outcomes: Vec<_> =
                outcomes.filter(|(group, _)| kept(group)).map(|(_, outcome)| outcome).collect();
            let without = unticked.apply(&Batch { groups, ..batch });
            prop_assert_eq!(without_imports(outcomes), without_imports(without));
        }
    }

}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// The tables stay sound however the clock is moved, and a tick is due only if it has something to do.
    #[test]
    fn the_clock_may_be_moved_at_any_time(
        plans in plans(1_000),
        moves in prop::collection::vec(prop::option::of(-300..300i64), 1..20),
        scale_ms in prop::sample::select(&[1i64, 100_000][..]),
    ) {
        let (mut replica, mut sender) = (Replica::new(), Sender::default());
        let outside = |replica: &mut Replica, command| {
            let (at_ms, groups) = (replica.machine.steady_ms(), vec![Group::outside_session(vec![command])]);
            replica.apply(&Batch { at_ms, random: [0; RANDOM_BYTES], groups });
        };
        // A long gap, which leaves room to go back.
        outside(&mut replica, Command::StartClock { at_ms: 100_000_000 });
        for (plan, by) in plans.iter().zip(moves.iter().cycle()) {
            let mut batch = sender.batch(plan, replica.machine.registers.sessions);
            batch.at_ms = batch.at_ms.max(replica.machine.steady_ms());
            if let Some(by) = by {
                let to_ms = replica.machine.now_ms().saturating_add_signed(by * scale_ms);
                let commands = std::sync::Arc::new(vec![Command::One(Operation::SetClock { to_ms })]);
                let (session, sequence) = (replica.machine.registers.sessions, (1 << 32) + batch.at_ms);
                batch.groups.insert(0, Group { session, sequence, answered_below: 0, commands });
            }
            replica.apply(&batch);
        }
        let is_due = |replica: &Replica| {
            let steady_ms = replica.machine.steady_ms();
            next_alarm(&replica.rows, steady_ms).unwrap().is_some_and(|at_ms| at_ms <= steady_ms)
        };
        for ticks in 0.. {
            if !is_due(&replica) {
                break;
            }
            prop_assert!(ticks < 50, "ticks come to an end");
            outside(&mut replica, Command::Tick);
        }
    }
}

/// The outcomes of all commands but imports and redactions.
fn without_imports(mut groups: Vec<GroupOutcome>) -> Vec<GroupOutcome> {
    for group in &mut groups {
        if let GroupOutcome::Done(outcomes) = group {
            outcomes
                .retain(|outcome| !matches!(outcome, Outcome::Imported(_) | Outcome::Redacted(_)));
        }
    }
    groups
}

/// The properties prove little unless the plans reach every kind of answer.
#[test]
fn the_plans_reach_every_answer() {
    let mut runner = TestRunner::deterministic();
    let strategy = plans(2 * TTL_MS);
    let mut reached = BTreeSet::new();
    for _ in 0..3072 {
        let (mut model, mut sender) = (Model::default(), Sender::default());
        let mut seen = BTreeSet::new();
        for plan in strategy.new_tree(&mut runner).unwrap().current() {
            let batch = sender.batch(&plan, model.sessions_made);
            let outcomes = model.apply(&batch);
            sender.learn(&outcomes);
            for (group, outcome) in batch.groups.iter().zip(outcomes) {
                let GroupOutcome::Done(outcomes) = &outcome else {
                    reached.insert(format!("{outcome:?}"));
                    continue;
                };
                if group.session > 0 && !seen.insert((group.session, group.sequence)) {
                    reached.insert("answered again".to_owned());
                }
                reached.extend(outcomes.iter().flat_map(kinds));
            }
        }
    }
    let expected = [
        "Forgotten",
        "SessionFull",
        "SessionUnknown",
        "Stale",
        "admitted",
        "all admitted",
        "answered again",
        "configured",
        "enrolled",
        "entries removed",
        "import: Added",
        "import: ImportConflict",
        "import: ImportExpired",
        "import: ImportFuture",
        "import: ImportOrder",
        "import: ObjectFull",
        "import: ObjectsFull",
        "import: Present",
        "logged",
        "none admitted",
        "nothing to refund",
        "over the limit",
        "policy set",
        "raised",
        "redacted",
        "redacted earlier",
        "refunded",
        "refused: CostExceedsLimit",
        "refused: Held",
        "refused: KeyReused",
        "refused: KeysFull",
        "refused: LegalHoldNarrowed",
        "refused: Misplaced",
        "refused: NoPolicy",
        "refused: ObjectFull",
        "refused: ObjectsFull",
        "refused: ReservationExpired",
        "refused: ReservationSettled",
        "refused: RetentionLocked",
        "refused: RevisionChanged",
        "refused: TokenExists",
        "refused: UnknownEntry",
        "refused: UnknownLimit",
        "refused: UnknownReservation",
        "replayed",
        "reservation committed",
        "reservation extended",
        "reservation released",
        "reservations expired",
        "reserved",
        "reset",
        "session",
        "shards removed",
        "token created",
        "token revoked",
        "windows ended",
    ];
    assert_eq!(reached.iter().collect::<Vec<_>>(), expected);
}

fn kinds(outcome: &Outcome) -> Vec<String> {
    let kind = match outcome {
        Outcome::Refused(refusal) | Outcome::CheckRefused { refusal, .. } => {
            return vec![format!("refused: {refusal:?}")];
        }
        Outcome::Several(answered) => {
            let kind = |answered: &Answered| match answered.replayed {
                true => vec!["replayed".to_owned()],
                false => kinds(&answered.outcome),
            };
            return answered.iter().flat_map(kind).collect();
        }
        Outcome::Imported(placed) => {
            let kind = |placed: &Placed| match placed {
                Placed::Refused(refusal) => format!("import: {refusal:?}"),
                other => format!("import: {other:?}"),
            };
            return placed.iter().map(kind).collect();
        }
        Outcome::Ticked(Ticked { windows, reservations, entries, shards, .. }) => {
            let done = [
                (windows, "windows ended"),
                (reservations, "reservations expired"),
                (entries, "entries removed"),
                (shards, "shards removed"),
            ];
            let done = done.into_iter().filter(|(count, _)| **count > 0);
            return done.map(|(_, kind)| kind.to_owned()).collect();
        }
        Outcome::SessionOpened { .. } => "session",
        Outcome::Checked(decision) if decision.would_refuse => "admitted by a shadow policy",
        Outcome::Checked(decision) if decision.limit_decision.allowed => "admitted",
        Outcome::CheckedAll { reservation: Some(_), .. } => "reserved",
        Outcome::CheckedAll { decisions, .. } => {
            match decisions.iter().all(|decision| decision.limit_decision.allowed) {
                true => "all admitted",
                false => "none admitted",
            }
        }
        Outcome::Settled(Reservation { state, .. }) => match state {
            ReservationState::Held => "reservation extended",
            ReservationState::Expired => "reservation expired",
            ReservationState::Committed { .. } => "reservation committed",
            ReservationState::Released => "reservation released",
        },
        Outcome::Checked(_) => "over the limit",
        Outcome::Reset { .. } => "reset",
        Outcome::Refunded { requests: 0, .. } => "nothing to refund",
        Outcome::Refunded { .. } => "refunded",
        Outcome::Logged { .. } => "logged",
        Outcome::Configured { .. } => "configured",
        Outcome::Done => "enrolled",
        Outcome::TokenCreated { .. } => "token created",
        Outcome::TokenClaimed { .. } => "token claimed",
        Outcome::TokenRevoked { existed: true } => "token revoked",
        Outcome::TokenRevoked { existed: false } => return Vec::new(),
        Outcome::Set { .. } | Outcome::PolicySet { .. } | Outcome::ExceptionSet { .. } => {
            "policy set"
        }
        Outcome::Raised { .. } => "raised",
        Outcome::Redacted(results) => {
            let kind = |result: &Redacted| match result {
                Redacted::Now { .. } => "redacted".to_owned(),
                Redacted::Earlier { .. } => "redacted earlier".to_owned(),
                Redacted::Refused(refusal) => format!("refused: {refusal:?}"),
            };
            return results.iter().map(kind).collect();
        }
        Outcome::Erasing { .. } => unreachable!("no plan asks for an erasure"),
        Outcome::Recorded { .. } => unreachable!("no plan exports a bundle"),
        Outcome::Expired { .. } => unreachable!("no plan has a leader that archives"),
        Outcome::Hit { .. } => unreachable!("no plan has a gateway"),
    };
    vec![kind.to_owned()]
}
