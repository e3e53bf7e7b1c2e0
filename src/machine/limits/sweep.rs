//! Removes exceptions in steps, so that no command works on more than [`SWEEP_ROWS_MAX`] of them.
//!
//! - Each new exception triggers a round-robin scan of a few others, which removes the expired ones.
//! - Ticks remove the exceptions of deleted policies. Until then, they are ignored, and the type cannot get a new
//!   policy.
//!
//! Neither happens while all exceptions fit into one step.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;

use super::policy::{Exceptions, PolicyRecord};
use crate::format::SWEEP_ROWS_MAX;
use crate::limits::policy;
use crate::object::NamespaceId;
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// The progress of the incremental removal of exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SweepRecord {
    /// The key at which [`remove_expired`] resumes; `None` for the first exception.
    next: Option<Vec<u8>>,
    /// The namespaces and types of the deleted policies whose exceptions are still stored.
    pub(crate) deleted: BTreeSet<(NamespaceId, String)>,
}

impl SweepRecord {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::SWEEP)?.unwrap_or_default())
    }

    pub(crate) fn store(&self, tx: &mut Transaction) {
        tx.rows.write(Table::Register, keys::SWEEP.to_vec(), self);
    }
}

/// Scans the exceptions of the next `count` identifiers, and removes those that have expired.
pub(crate) fn remove_expired(tx: &mut Transaction, count: usize) -> io::Result<()> {
    let mut sweep = SweepRecord::load(&tx.rows)?;
    let (first, to) = keys::all_exceptions_range();
    let mut rows = tx.rows.scan(Table::Register, &sweep.next.unwrap_or(first), &to, count + 1)?;
    sweep.next = rows.get(count).map(|(key, _)| key.clone());
    rows.truncate(count);
    for (key, value) in rows {
        let exceptions: Exceptions = codec::decode_stored(&value)?;
        if exceptions.without_expired(tx.confirmed_ms()).layers.is_empty() {
            remove_exception_row(tx, key)?;
        }
    }
    sweep.store(tx);
    Ok(())
}

/// Removes some exceptions of a deleted policy. Returns whether there may be more.
pub(crate) fn remove_orphaned_exceptions(tx: &mut Transaction) -> io::Result<bool> {
    let mut sweep = SweepRecord::load(&tx.rows)?;
    let Some((namespace, type_)) = sweep.deleted.first() else { return Ok(false) };
    let (from, to) = keys::exception_range(*namespace, type_);
    let rows = tx.rows.scan(Table::Register, &from, &to, SWEEP_ROWS_MAX)?;
    if rows.len() < SWEEP_ROWS_MAX {
        sweep.deleted.pop_first();
        sweep.store(tx);
    }
    rows.into_iter().try_for_each(|(key, _)| remove_exception_row(tx, key))?;
    Ok(!sweep.deleted.is_empty())
}

/// Removes the row of an identifier's exceptions, and decrements the totals.
fn remove_exception_row(tx: &mut Transaction, key: Vec<u8>) -> io::Result<()> {
    let owner =
        keys::exception_to_policy_key(&key).ok_or_else(|| corrupt("invalid exception key"))?;
    if let Some(mut policy) = read::<PolicyRecord>(&tx.rows, Table::Register, &owner)? {
        policy.exceptions -= 1;
        tx.rows.write(Table::Register, owner, &policy);
    }
    let mut all = policy::load_totals(&tx.rows)?;
    all.exceptions -= 1;
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    tx.rows.delete(Table::Register, key);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use tallykeep_primitives::limit::Limits;

    use super::*;
    use crate::format::EXCEPTIONS_MAX;
    use crate::limits::policy::{Exception, PolicyTotals};
    use crate::tests::memory::Memory;
    use crate::*;

    const NAMESPACE: NamespaceId = NamespaceId([1; 8]);

    struct Replica {
        rows: Memory,
        now_ms: u64,
        sequence: u64,
    }

    impl Replica {
        /// Creates a replica with the policy `t`, and as many exceptions as fit into one step. They expire at
        /// `until_ms`.
        fn full(until_ms: Option<u64>) -> Self {
            let mut replica = Self { rows: Memory::default(), now_ms: 1, sequence: 0 };
            replica.system(Command::OpenSession { node: 1 });
            replica.policy(true);
            assert_eq!(replica.add_exceptions(0..10_000, until_ms), 10_000);
            replica
        }

        /// The machine is loaded anew each time, as after a restart.
        fn apply(&mut self, group: Group) -> Vec<Outcome> {
            let batch =
                Batch { at_ms: self.now_ms, random: [0; RANDOM_BYTES], groups: vec![group] };
            let mut machine = Machine::load(&self.rows).unwrap();
            let (mut outcomes, effects) = machine.apply(&self.rows, &batch).unwrap();
            self.rows.apply(&effects);
            let Some(GroupOutcome::Done(outcomes)) = outcomes.pop() else { panic!("not applied") };
            outcomes
        }

        fn system(&mut self, command: Command) {
            self.apply(Group::outside_session(vec![command]));
        }

        fn execute(&mut self, operations: impl Iterator<Item = Operation>) -> Vec<Outcome> {
            self.sequence += 1;
            let (sequence, commands) = (self.sequence, operations.map(Command::One).collect());
            let commands = Arc::new(commands);
            self.apply(Group { session: 1, sequence, acked_below: sequence, commands })
        }

        fn policy(&mut self, is_stored: bool) -> Outcome {
            let policy = is_stored.then_some(NewPolicy { limits: Limits::NONE, is_shadow: false });
            let set = SetPolicy { namespace: NAMESPACE, type_: "t".into(), policy, revision: None };
            self.execute([Operation::SetPolicy(set)].into_iter()).remove(0)
        }

        /// Stores an exception for each identifier, and returns how many were accepted.
        fn add_exceptions(&mut self, identifiers: Range<u32>, until_ms: Option<u64>) -> usize {
            let outcomes = self.execute(identifiers.map(|identifier| {
                Operation::SetException(SetException {
                    namespace: NAMESPACE,
                    type_: "t".into(),
                    identifier: format!("{identifier:05}"),
                    exception: Some(Exception::Unlimited),
                    until_ms,
                    revision: None,
                })
            }));
            outcomes.iter().filter(|outcome| !matches!(outcome, Outcome::Rejected(_))).count()
        }

        /// Returns the number of exceptions by three sources: the rows, the totals, and the policy.
        fn counts(&self) -> [u64; 3] {
            let rows = self.rows.table(Table::Register);
            let rows = rows.filter(|(key, _)| key.starts_with(b"except")).count() as u64;
            let policy = policy::find(&self.rows, NAMESPACE, "t").unwrap();
            let total = policy::load_totals(&self.rows).unwrap().exceptions;
            [rows, total, policy.map_or(0, |policy| policy.exceptions)]
        }
    }

    #[test]
    fn the_number_of_exceptions_is_bounded() {
        let mut replica = Replica::full(None);
        assert_eq!(replica.add_exceptions(10_000..10_002, None), 2);
        assert_eq!(replica.counts(), [10_002; 3]);

        let all = policy::load_totals(&replica.rows).unwrap();
        let nearly_full = PolicyTotals { exceptions: EXCEPTIONS_MAX - 1, ..all };
        replica.rows.put(Table::Register, keys::POLICIES.to_vec(), codec::encode(&nearly_full));
        assert_eq!(replica.add_exceptions(10_002..10_004, None), 1);
    }

    #[test]
    fn new_exceptions_remove_those_that_are_over() {
        let mut replica = Replica::full(Some(100));
        replica.add_exceptions(10_000..10_200, None);
        assert_eq!(replica.counts(), [10_200; 3]);
        replica.now_ms = 100;
        replica.add_exceptions(10_200..10_400, None);
        let [rows, ..] = replica.counts();
        assert!((9_900..=10_000).contains(&rows), "{rows}");
        assert_eq!(replica.counts(), [rows; 3]);
        let page = policy::list_exceptions(&replica.rows, NAMESPACE, "t", ("", 10_000), 100);
        assert_eq!(page.unwrap().unwrap().exceptions.len(), 400);
    }

    #[test]
    fn ticks_remove_the_exceptions_of_a_deleted_policy_before_it_can_come_back() {
        let mut replica = Replica::full(None);
        replica.add_exceptions(10_000..10_005, None);
        replica.policy(false);
        for left in [10_005, 5] {
            assert_eq!(replica.counts(), [left, left, 0]);
            assert_eq!(replica.policy(true), Outcome::Rejected(Rejection::ExceptionsLeft));
            assert_eq!(next_tick_ms(&replica.rows, 1).unwrap(), Some(1));
            replica.system(Command::Tick);
        }
        assert_eq!(next_tick_ms(&replica.rows, 1).unwrap(), None);
        assert_eq!(replica.policy(true), Outcome::PolicySet { before: None });
        assert_eq!(replica.counts(), [0; 3]);
    }
}
