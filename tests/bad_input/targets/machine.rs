//! Fuzzes the state machine with any input that decodes as batches, including invalid commands and extreme timestamps.

use serde_bytes::ByteArray;

use tallykeep_machine::Clock;
use tallykeep_machine::cluster::{quota, token};
use tallykeep_machine::limits::policy;
use tallykeep_machine::{Batch, GroupOutcome, Machine, SteadyMs, Table, View, keys, next_tick_ms};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;

use super::allocation::{VALUE, with_memory_limit};
use super::{Verdict, is_invalid_data};

/// Decodes a list of batches in the Raft log's encoding, and asserts that they are applied deterministically.
pub fn batches(input: &[u8]) -> Verdict {
    match with_memory_limit(input, VALUE, || codec::decode_versioned::<Vec<Batch>>(1, input)) {
        Ok(batches) => {
            assert_deterministic(&batches);
            Verdict::Accepted
        }
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            Verdict::Rejected
        }
    }
}

/// Applies batches in three ways: directly, reloading the state machine before each batch, and one
/// command group at a time. Returns the result of the direct run.
///
/// # Panics
/// If a run fails, or if the results differ.
pub fn assert_deterministic(batches: &[Batch]) -> (Machine, Memory) {
    let mut reference = Replica::new();
    let mut restarting = Replica::new();
    let mut piecewise = Replica::new();
    for batch in batches {
        let outcomes = reference.apply(batch);
        restarting.machine = Machine::load(&restarting.store).expect("the state can be reloaded");
        assert_eq!(restarting.apply(batch), outcomes, "a restart changes an outcome");
        assert_eq!(restarting.store, reference.store, "a restart changes the state");
        assert_eq!(restarting.machine, reference.machine);

        let pieces = batch.groups.iter().map(|group| vec![group.clone()]);
        // Keep a batch that has no commands, because it still advances the clock.
        let pieces = pieces.chain(batch.groups.is_empty().then(Vec::new));
        let outcomes_of_pieces: Vec<GroupOutcome> =
            pieces.flat_map(|groups| piecewise.apply(&Batch { groups, ..*batch })).collect();
        assert_eq!(outcomes_of_pieces, outcomes, "how groups are batched changes an outcome");
        assert_eq!(piecewise.registers(), reference.registers());
        let keys = |replica: &Replica| replica.store.get(Table::Register, keys::KEYS).ok();
        assert_eq!(keys(&piecewise), keys(&reference));
        let policies = |replica: &Replica| policy::list(&replica.store).expect("the policies");
        assert_eq!(policies(&piecewise), policies(&reference));
        let tokens = |replica: &Replica| token::list(&replica.store).expect("the tokens");
        assert_eq!(tokens(&piecewise), tokens(&reference));
        let usage =
            |replica: &Replica| quota::load_sizes(&replica.store).expect("the namespace sizes");
        assert_eq!(usage(&piecewise), usage(&reference));
        for table in Table::ALL.into_iter().filter(|table| *table != Table::Register) {
            let [actual, expected] = [&piecewise, &reference]
                .map(|replica| replica.store.table(table).collect::<Vec<_>>());
            assert_eq!(actual, expected, "how groups are batched changes {table:?}");
        }
    }
    (reference.machine, reference.store)
}

struct Replica {
    machine: Machine,
    store: Memory,
}

impl Replica {
    fn new() -> Self {
        let store = Memory::default();
        Self { machine: Machine::load(&store).expect("an empty store"), store }
    }

    fn apply(&mut self, batch: &Batch) -> Vec<GroupOutcome> {
        let before = self.machine.steady_ms();
        next_tick_ms(&self.store, SteadyMs::new(u64::MAX)).expect("the alarms can be read");
        let applied = self.machine.apply(&self.store, batch);
        let (outcomes, effects) = applied.expect("no batch causes a storage error");
        self.store.apply(&effects);
        assert_eq!(outcomes.len(), batch.groups.len(), "each group must have one outcome");
        for (group, outcome) in batch.groups.iter().zip(&outcomes) {
            if let GroupOutcome::Done(outcomes) = outcome
                && group.session == 0
            {
                assert_eq!(
                    outcomes.len(),
                    group.commands.len(),
                    "each command must have one outcome"
                );
            }
        }
        assert!(self.machine.steady_ms() >= before, "steady time decreased");
        outcomes
    }

    /// Returns the state machine's global fields. Omits the state hash, because the hash depends on
    /// how commands were batched.
    fn registers(&self) -> Option<Registers> {
        let value = self
            .store
            .get(Table::Register, keys::MACHINE)
            .expect("reading from memory cannot fail")?;
        let (registers, _): (Registers, ByteArray<32>) =
            codec::decode_versioned(1, &value).expect("the registers");
        Some(registers)
    }
}

/// The state machine's global fields in the order in which they are encoded, without the final
/// state hash.
type Registers = (SteadyMs, Clock, u32, u64, u64, Vec<u8>, Option<(u64, i64)>, (u64, bool));
