//! Work on accounts and terms that is due at a date. Ticks run it by the confirmed date, because it cannot be undone if
//! the clock turns out to be wrong.
//!
//! The row [`keys::SCHEDULE`] contains a lower bound for the keys of all tasks. [`keys::alarm_range_from`] explains why.

use std::io;

use super::{billing, caps, terms};
use crate::Transaction;
use crate::keys::{self, Alarm};
use crate::table::{Row, Table, View, corrupt};

/// What to do with the row that a task names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Expires an account's grants, and writes its statements.
    UpdateAccount,
    /// Removes a closed period, which can get no more late usage.
    RemovePeriod,
    /// Removes a finished grant after the usage retention.
    RemoveGrant,
    /// Applies the next change of an identifier's terms, or removes their row. The task's value is the key of the policy.
    UpdateTerms,
    /// Removes some terms of a deleted policy.
    RemoveOrphans,
    /// Counts the caps in some terms of a policy. The task names the policy by its number.
    CountCaps,
    /// Removes a grant's history after the usage retention. The task's value is the key of the account.
    RemoveHistory,
}

impl Task {
    /// All tasks, in the order of their numbers.
    const ALL: [Self; 7] = [
        Self::UpdateAccount,
        Self::RemovePeriod,
        Self::RemoveGrant,
        Self::UpdateTerms,
        Self::RemoveOrphans,
        Self::CountCaps,
        Self::RemoveHistory,
    ];

    /// Returns the key of the alarm that runs this task on `row` at `at_ms`, in ms since the Unix epoch.
    pub fn alarm_key(self, at_ms: u64, row: &[u8]) -> Vec<u8> {
        keys::alarm(Alarm::Task, at_ms, &[&[self as u8], row].concat())
    }

    /// Splits a key of [`Self::alarm_key`] into the task and the key of its row.
    pub fn parse(alarm: &[u8]) -> Option<(Self, &[u8])> {
        let (_, subject) = keys::split_alarm(alarm)?;
        let (number, row) = subject.split_first()?;
        let task = Self::ALL.get(usize::from(*number))?;
        Some((*task, row))
    }

    /// Schedules this task for `row`.
    pub(super) fn schedule(
        self,
        tx: &mut Transaction,
        at_ms: u64,
        row: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        let alarm = self.alarm_key(at_ms, row);
        let lower_bound = tx.rows.get(Table::Register, keys::SCHEDULE)?;
        if lower_bound.is_none_or(|bound| alarm < bound) {
            tx.rows.put(Table::Register, keys::SCHEDULE.to_vec(), alarm.clone());
        }
        tx.rows.put(Table::Alarm, alarm, value.to_vec());
        // A period was counted when it was opened. Counting it again would lengthen the ticks at the end of a month,
        // when every returning customer closes one.
        if let Some(arrivals) = &mut tx.registers.arrivals
            && self != Self::RemovePeriod
        {
            arrivals.tasks += 1;
        }
        Ok(())
    }

    /// Cancels this task for `row`, if it was scheduled.
    pub(super) fn cancel(self, tx: &mut Transaction, at_ms: Option<u64>, row: &[u8]) {
        if let Some(at_ms) = at_ms {
            tx.rows.delete(Table::Alarm, self.alarm_key(at_ms, row));
            if let Some(arrivals) = &mut tx.registers.arrivals {
                arrivals.tasks -= 1;
            }
        }
    }
}

fn scan_due(view: &dyn View, until_ms: u64, limit: usize) -> io::Result<Vec<Row>> {
    let (_, to) = keys::alarm_range(Alarm::Task, 0, until_ms);
    match view.get(Table::Register, keys::SCHEDULE)? {
        Some(from) if from < to => view.scan(Table::Alarm, &from, &to, limit),
        _ => Ok(Vec::new()),
    }
}

/// Returns when the first task is due, or `None` if that is after `until_ms`. Both are in ms since the Unix epoch.
///
/// # Errors
/// If the view cannot be read.
pub fn next_due_ms(view: &dyn View, until_ms: u64) -> io::Result<Option<u64>> {
    let due = scan_due(view, until_ms, 1)?;
    let first = due.first().and_then(|(alarm, _)| keys::split_alarm(alarm));
    Ok(first.map(|(at_ms, _)| at_ms))
}

/// Runs at most `max` tasks. Returns whether more may be due.
pub(crate) fn run_due(tx: &mut Transaction, max: usize) -> io::Result<bool> {
    let due = scan_due(&tx.rows, tx.confirmed_ms(), max)?;
    // All earlier tasks have run, so the lower bound can advance.
    if let Some((first, _)) = due.first() {
        tx.rows.put(Table::Register, keys::SCHEDULE.to_vec(), first.clone());
    }
    for (alarm, value) in &due {
        let (task, row) = Task::parse(alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
        tx.rows.delete(Table::Alarm, alarm.clone());
        match task {
            Task::UpdateAccount => billing::update_account(tx, row)?,
            Task::RemovePeriod => tx.rows.delete(Table::Billing, row.to_vec()),
            Task::RemoveGrant => billing::remove_finished_grant(tx, row)?,
            Task::RemoveHistory => billing::remove_history(tx, row, value)?,
            Task::UpdateTerms => terms::update(tx, row, value)?,
            // This is a whole tick's work, and may cancel other tasks in `due`.
            Task::RemoveOrphans => {
                terms::remove_orphans(tx, row)?;
                return Ok(true);
            }
            // This is a whole tick's work too.
            Task::CountCaps => {
                caps::continue_counting(tx, row)?;
                return Ok(true);
            }
        }
    }
    Ok(due.len() == max)
}
