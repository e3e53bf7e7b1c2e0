//! Determines the archiver's work for each log.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use tallykeep_machine::audit::archive::ArchiveRecord;
use tallykeep_machine::audit::legal_hold;
use tallykeep_machine::audit::load_shard;
use tallykeep_machine::audit::{self, EntryReader};
use tallykeep_machine::keys;
use tallykeep_machine::{Cutoffs, ObjectRef, Settings, Shard, Table, View, utc_day};
use tallykeep_tlog::Event;

use super::ledger::ledger_events;
use super::span::find_time;
use crate::bounds::DAY_OVER_MS;
use crate::{Snapshot, inconsistent};

/// The action of [`Event::Archived`].
const ARCHIVED: &str = "archived";
/// Maximum number of ledger events that [`find_archived_ranges`] keeps in memory.
const BATCH_EVENTS_MAX: usize = 10_000;

/// The archiver's pending work for one log.
#[derive(Clone, Debug)]
pub struct ArchiveTask {
    /// The log's object.
    pub object: ObjectRef,
    /// The log's shard.
    pub shard: Shard,
    /// The time under which the shard is listed in the expiry index (the alarm table), in ms since the Unix epoch.
    pub alarm_ms: u64,
    /// The sequence number of the first entry to archive, if any are due.
    pub write_from: Option<u64>,
    /// The sequence number before which entries should expire, if any are due.
    pub expire_until: Option<u64>,
}

impl ArchiveTask {
    /// Returns this log's key in the expiry index. The archiver resumes its sweep over all logs after this key.
    pub fn sweep_key(&self) -> Vec<u8> {
        keys::shard_alarm(self.alarm_ms, &keys::object(&self.object))
    }
}

/// Returns the archiver's tasks for the next `limit` logs after the key `after` (see [`ArchiveTask::sweep_key`]),
/// oldest first, excluding the ledger. `now_ms` is the time on the cluster's clock, in ms since the Unix epoch.
///
/// # Errors
/// If the state cannot be read.
pub fn archive_tasks(
    snapshot: &dyn Snapshot,
    registers: &dyn View,
    after: Option<&[u8]>,
    limit: usize,
    now_ms: u64,
    cutoffs: Cutoffs,
) -> io::Result<Vec<ArchiveTask>> {
    let archive = ArchiveRecord::load(registers)?;
    let (first, to) = keys::shard_alarm_range();
    let from = after.map_or(first, |after| [after, &[0]].concat());
    let alarms = snapshot.scan(Table::Alarm, &from, &to, limit)?;
    let tasks = alarms.iter().map(|(alarm, _)| {
        let (alarm_ms, object, shard) = resolve_alarm(snapshot, alarm)?;
        let cutoff_ms =
            cutoffs.for_namespace(object.namespace).filter(|cutoff_ms| alarm_ms <= *cutoff_ms);
        let is_held = cutoff_ms.is_some()
            && legal_hold::covers_shard(
                &legal_hold::list_for_namespace(registers, object.namespace)?,
                &shard,
            );
        let cutoff_ms = if is_held { None } else { cutoff_ms };
        let until =
            cutoff_ms.map(|cutoff_ms| find_expiry_boundary(snapshot, &shard, now_ms, cutoff_ms));
        let expire_until = until.transpose()?.filter(|until| *until > shard.first_sequence);
        let first = archive.first_unarchived_sequence(&shard);
        let is_written = expire_until > Some(first)
            || has_entries_not_from_today(snapshot, &shard, first, now_ms)?;
        let write_from = is_written.then_some(first);
        Ok(ArchiveTask { object, shard, alarm_ms, write_from, expire_until })
    });
    tasks.collect()
}

/// Decodes a key of the expiry index (the alarm table). Returns the key's time in ms since the Unix epoch, and the
/// object and shard that it refers to.
pub(crate) fn resolve_alarm(
    snapshot: &dyn Snapshot,
    alarm: &[u8],
) -> io::Result<(u64, ObjectRef, Shard)> {
    let orphan = || inconsistent("an alarm refers to a missing shard");
    let (alarm_ms, object) = keys::split_alarm(alarm).ok_or_else(orphan)?;
    let object = keys::split_object(object).ok_or_else(orphan)?;
    let shard = load_shard(snapshot, &object)?.ok_or_else(orphan)?;
    Ok((alarm_ms, object, shard))
}

/// Returns the sequence number before which entries can expire now. Unless all entries are old enough, only the shard's
/// first run (entries in timestamp order) is considered.
fn find_expiry_boundary(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    now_ms: u64,
    cutoff_ms: u64,
) -> io::Result<u64> {
    let runs = audit::cutoffs_per_run(shard, now_ms, cutoff_ms);
    if runs.iter().all(|(run, due_ms)| run.last_ms <= *due_ms) {
        return Ok(shard.next_sequence);
    }
    let (run, due_ms) = runs[0];
    let sequences = run.first_sequence..run.next_sequence;
    find_time(snapshot, &mut EntryReader::new(shard.number), sequences, due_ms + 1, &mut 0)
}

/// Returns true if an entry from `first` onward is dated on a past day, or on a future day because the clock was ahead.
/// The log's name does not show this, because a client can write to any day's log by name.
fn has_entries_not_from_today(
    view: &dyn View,
    shard: &Shard,
    first: u64,
    now_ms: u64,
) -> io::Result<bool> {
    if first >= shard.next_sequence {
        return Ok(false);
    }
    let first_ms = EntryReader::new(shard.number).time_ms(view, first)?;
    let later_runs = shard.sorted_runs().filter(|run| run.first_sequence > first);
    let at_ms = later_runs.map(|run| run.first_ms).fold(first_ms, u64::min);
    // An entry can still be logged to the day before, if the next leader's clock is behind.
    let is_past = utc_day(at_ms) < utc_day(now_ms.saturating_sub(DAY_OVER_MS));
    // `verify` goes by the corrected clock, and would miss the entry until its date has come.
    Ok(is_past || utc_day(at_ms) > utc_day(now_ms))
}

/// Returns true if the cluster has an archive to which some redactions have not been applied yet. `view` must be
/// the live state.
///
/// # Errors
/// If the state cannot be read.
pub fn has_pending_archive_erasure(snapshot: &dyn Snapshot, view: &dyn View) -> io::Result<bool> {
    let erased = ArchiveRecord::load(view)?.erased;
    Ok(Settings::load(view)?.archive.is_some()
        && !ledger_events(snapshot, tallykeep_tlog::REDACTED, erased, 1)?.is_empty())
}

/// Returns true if the cluster has ever written an entry to an archive, even if it has none now.
///
/// # Errors
/// If the state cannot be read.
pub fn has_archived(snapshot: &dyn Snapshot) -> io::Result<bool> {
    Ok(!ledger_events(snapshot, ARCHIVED, 0, 1)?.is_empty())
}

/// Returns the indexes of the entries that were written to this archive or a former one, by shard number. The ranges
/// may overlap.
///
/// # Errors
/// If the state cannot be read.
pub fn find_archived_ranges(snapshot: &dyn Snapshot) -> io::Result<BTreeMap<u64, Vec<Range<u64>>>> {
    let mut logs = BTreeMap::<_, Vec<Range<u64>>>::new();
    let mut next = Some(0);
    while let Some(first) = next.take() {
        for (sequence, event) in ledger_events(snapshot, ARCHIVED, first, BATCH_EVENTS_MAX)? {
            next = Some(sequence + 1);
            let Event::Archived { shard, from, size } = event else { continue };
            let ranges = logs.entry(shard).or_default();
            let start = ranges.pop_if(|last| last.end == from).map_or(from, |last| last.start);
            ranges.push(start..size);
        }
    }
    Ok(logs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::log::Log;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    #[test]
    fn archiving_is_deferred_only_for_entries_of_the_current_day() {
        let mut log = Log::default();
        log.append(30, 30 * DAY_MS, [Some("t"), Some("a"), None, None]);
        let shard = log.shard(30).unwrap();
        let is_written =
            |day| has_entries_not_from_today(&log.rows, &shard, 0, day * DAY_MS + DAY_MS / 2);
        assert_eq!([2, 30, 31].map(|day| is_written(day).unwrap()), [true, false, true]);
    }
}
