//! Properties of the state machine that hold for every input. `.ci/full long` tries many more cases.

use proptest::prelude::*;

use super::batches::{BILLED, Sender, TTL_MS, drafts};
use super::invariants::assert_invariants;
use super::memory::Memory;
use super::model::Model;
use crate::*;

/// A state machine with its tables.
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
        assert_invariants(&self.machine, &self.rows);
        outcomes
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..super::seeded::config() })]

    /// After each batch, the state machine and the model must have the same outcomes and the same state.
    #[test]
    fn state_machine_matches_the_reference_model(drafts in drafts(2 * TTL_MS)) {
        let mut model = Model::default();
        let mut sender = Sender::default();
        let mut replica = Replica::new();
        for draft in &drafts {
            let mut batch = sender.batch(draft, model.sessions_created);
            batch.groups.retain(is_modelled);
            prop_assert_eq!(replica.apply(&batch), model.apply(&batch));
            model.assert_equal(&replica.machine, &replica.rows);
        }
    }

    /// The replica asserts the invariants in `invariants.rs` after each batch.
    #[test]
    fn state_machine_reloads_identically_from_its_tables_after_random_command_batches(drafts in drafts(2 * TTL_MS)) {
        let mut replica = Replica::new();
        let mut sender = Sender::default();
        for draft in &drafts {
            let batch = sender.batch(draft, replica.machine.registers.sessions);
            sender.record_reservations(&replica.apply(&batch));
        }
    }

    /// Ticks only remove expired data, so they must not change the outcomes of requests. The test excludes imports,
    /// redactions, expired sessions and quotas, because their outcomes do depend on whether expired data is still
    /// stored.
    #[test]
    fn request_outcomes_are_the_same_with_and_without_cleanup_ticks(drafts in drafts(1_000)) {
        let mut ticked = Replica::new();
        let mut sender = Sender::default();
        let mut unticked = Replica::new();
        for draft in &drafts {
            let mut batch = sender.batch(draft, ticked.machine.registers.sessions);
            batch.groups.retain(|group| {
                let commands = group.commands.iter();
                let mut operations = commands.flat_map(Command::operations);
                // Skip the operations whose outcomes legitimately depend on ticks:
                // - Reservations, because a tick refunds them when they expire.
                // - Backdated charges, because a tick finalizes the allowance of a past billing period.
                // - Deleting a plan, because the plan is in use until a tick applies its customers' scheduled plan
                //   changes.
                // - Deleting a policy without confirmation, because the policy is in use until a tick removes its
                //   expired customer terms and closes its billing periods.
                !matches!(group.commands[..], [Command::Configure { .. } | Command::ConfigureAndOverrule { .. }])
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
            let is_kept = |group: &&Group| group.session > 0 || !is_tick(group);
            let groups = batch.groups.iter().filter(is_kept).cloned().collect();
            let outcomes = batch.groups.iter().zip(ticked.apply(&batch));
            let outcomes: Vec<_> =
                outcomes.filter(|(group, _)| is_kept(group)).map(|(_, outcome)| outcome).collect();
            let unticked_outcomes = unticked.apply(&Batch { groups, ..batch });
            prop_assert_eq!(normalize_outcomes(outcomes), normalize_outcomes(unticked_outcomes));
        }
    }

    /// Moves the clock forward and back at random between batches. Then checks that a bounded number of ticks finishes
    /// all due work, so that a real leader would not tick forever.
    #[test]
    fn state_machine_reloads_identically_from_its_tables_after_random_clock_changes(
        drafts in drafts(1_000),
        moves in prop::collection::vec(prop::option::of(-300..300i64), 1..20),
        scale_ms in prop::sample::select(&[1i64, 100_000][..]),
    ) {
        let mut replica = Replica::new();
        let mut sender = Sender::default();
        let apply_outside_session = |replica: &mut Replica, command| {
            let at_ms = replica.machine.steady_ms();
            let groups = vec![Group::outside_session(vec![command])];
            replica.apply(&Batch { at_ms, random: [0; RANDOM_BYTES], groups });
        };
        // Start with a large jump forward, so that the clock can be set back.
        apply_outside_session(&mut replica, Command::StartClock { at_ms: 100_000_000, incarnation: None });
        for (draft, shift) in drafts.iter().zip(moves.iter().cycle()) {
            let mut batch = sender.batch(draft, replica.machine.registers.sessions);
            batch.at_ms = batch.at_ms.max(replica.machine.steady_ms());
            if let Some(shift) = shift {
                let to_ms = replica.machine.now_ms().saturating_add_signed(shift * scale_ms);
                let commands = std::sync::Arc::new(vec![Command::One(Operation::SetClock { to_ms })]);
                let session = replica.machine.registers.sessions;
                let sequence = (1 << 32) + batch.at_ms.get();
                batch.groups.insert(0, Group { session, sequence, acked_below: 0, commands });
            }
            sender.record_reservations(&replica.apply(&batch));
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
            prop_assert!(ticks < 50, "a tick is still due after 50 ticks");
            apply_outside_session(&mut replica, Command::Tick);
        }
    }
}

/// Whether the reference model supports all commands in `group`. The model lacks atomic checks, reservations and
/// metered limits.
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

/// Removes the parts of outcomes that legitimately depend on ticks, so that runs with and without ticks can be
/// compared. For example, entry ids differ because ticks also log billing statements.
fn normalize_outcomes(mut groups: Vec<GroupOutcome>) -> Vec<GroupOutcome> {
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
            results.iter_mut().for_each(|result| clear_effects_of_ticks(&mut result.outcome))
        }
        _ => {}
    }
}
