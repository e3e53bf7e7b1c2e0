//! Properties of the machine that hold for every input. `.ci/full long` tries many more cases.

use proptest::prelude::*;

use super::batches::{BILLED, Sender, TTL_MS, drafts};
use super::invariants::assert_sound;
use super::memory::Memory;
use super::model::Model;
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
        self.rows.apply(&effects);
        assert_sound(&self.machine, &self.rows);
        outcomes
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The machine's outcomes and tables equal the model's.
    #[test]
    fn the_machine_agrees_with_the_model(drafts in drafts(2 * TTL_MS)) {
        let (mut model, mut sender) = (Model::default(), Sender::default());
        let mut replica = Replica::new();
        for draft in &drafts {
            let mut batch = sender.batch(draft, model.sessions_made);
            batch.groups.retain(is_modelled);
            prop_assert_eq!(replica.apply(&batch), model.apply(&batch));
            model.assert_equal(&replica.machine, &replica.rows);
        }
    }

    /// The invariants of the tables also hold while reservations are made, settled and expired.
    #[test]
    fn the_tables_stay_sound(drafts in drafts(2 * TTL_MS)) {
        let (mut replica, mut sender) = (Replica::new(), Sender::default());
        for draft in &drafts {
            let batch = sender.batch(draft, replica.machine.registers.sessions);
            sender.learn(&replica.apply(&batch));
        }
    }

    /// Ticks change no outcome except that of an import or a redaction, which shows whether an entry still exists. This
    /// holds while no session expires, and without quotas, because ticks free storage.
    #[test]
    fn no_outcome_depends_on_ticks(drafts in drafts(1_000)) {
        let (mut ticked, mut sender) = (Replica::new(), Sender::default());
        let mut unticked = Replica::new();
        for draft in &drafts {
            let mut batch = sender.batch(draft, ticked.machine.registers.sessions);
            batch.groups.retain(|group| {
                let commands = group.commands.iter();
                let mut operations = commands.flat_map(Command::operations);
                // A tick refunds what expired reservations have counted, and fixes the allowance that late usage finds.
                // It also rewrites the terms that name a previous plan, which can be deleted only then, and it ends the terms
                // and periods for which the deletion of a policy needs a confirmation.
                !matches!(group.commands[..], [Command::Configure { .. }])
                    && !operations.any(|operation| {
                        matches!(
                            operation,
                            Operation::CheckAll(_)
                                | Operation::Charge(Charge { at_ms: Some(_), .. })
                                | Operation::SetPlan(SetPlan { limits: None, .. })
                                | Operation::SetPolicy(SetPolicy { limits: None, confirm: false, .. })
                        )
                    })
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

    /// The tables stay sound however the clock is moved, and a tick is due only if it has something to do.
    #[test]
    fn the_clock_may_be_moved_at_any_time(
        drafts in drafts(1_000),
        moves in prop::collection::vec(prop::option::of(-300..300i64), 1..20),
        scale_ms in prop::sample::select(&[1i64, 100_000][..]),
    ) {
        let (mut replica, mut sender) = (Replica::new(), Sender::default());
        let outside = |replica: &mut Replica, command| {
            let (at_ms, groups) = (replica.machine.steady_ms(), vec![Group::outside_session(vec![command])]);
            replica.apply(&Batch { at_ms, random: [0; RANDOM_BYTES], groups });
        };
        // A long gap, which leaves room to go back.
        outside(&mut replica, Command::StartClock { at_ms: 100_000_000, incarnation: None });
        for (draft, by) in drafts.iter().zip(moves.iter().cycle()) {
            let mut batch = sender.batch(draft, replica.machine.registers.sessions);
            batch.at_ms = batch.at_ms.max(replica.machine.steady_ms());
            if let Some(by) = by {
                let to_ms = replica.machine.now_ms().saturating_add_signed(by * scale_ms);
                let commands = std::sync::Arc::new(vec![Command::One(Operation::SetClock { to_ms })]);
                let (session, sequence) = (replica.machine.registers.sessions, (1 << 32) + batch.at_ms);
                batch.groups.insert(0, Group { session, sequence, acked_below: 0, commands });
            }
            sender.learn(&replica.apply(&batch));
            sender.offset_ms = replica.machine.clock().offset_ms;
        }
        let is_due = |replica: &Replica| {
            let steady_ms = replica.machine.steady_ms();
            next_tick_ms(&replica.rows, steady_ms).unwrap().is_some_and(|at_ms| at_ms <= steady_ms)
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

/// Whether a group is free of atomic checks, reservations and metered limits, which are left to the oracle.
fn is_modelled(group: &Group) -> bool {
    group.commands.iter().flat_map(Command::operations).all(|operation| match operation {
        Operation::CheckAll(_)
        | Operation::Settle(_)
        | Operation::Hit(_)
        | Operation::ChangeGrant(_) => false,
        Operation::SetPolicy(set) => set.type_ != BILLED,
        Operation::SetPlan(set) => set.type_ != BILLED,
        Operation::SetTerms(set) => &*set.change.r#type != BILLED,
        _ => true,
    })
}

/// The outcomes of all commands but imports and redactions. Entry ids are cleared, because statements use up ids too,
/// and so is the use of a deleted policy, which includes expired terms until the next tick.
fn without_imports(mut groups: Vec<GroupOutcome>) -> Vec<GroupOutcome> {
    for group in &mut groups {
        if let GroupOutcome::Done(outcomes) = group {
            outcomes
                .retain(|outcome| !matches!(outcome, Outcome::Imported(_) | Outcome::Redacted(_)));
            outcomes.iter_mut().for_each(clear_effects_of_ticks);
        }
    }
    groups
}

fn clear_effects_of_ticks(outcome: &mut Outcome) {
    match outcome {
        Outcome::Logged { id } => *id = [0; 16],
        Outcome::PolicySet { removed, .. } => *removed = None,
        Outcome::Several(results) => {
            results.iter_mut().for_each(|one| clear_effects_of_ticks(&mut one.outcome))
        }
        _ => {}
    }
}
