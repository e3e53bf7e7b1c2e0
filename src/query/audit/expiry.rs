//! Counts the entries of clients that other settings would delete, by the rules of a tick ([`tallykeep_machine::audit`]).

use std::io;

use tallykeep_machine::audit::archive::ArchiveRecord;
use tallykeep_machine::audit::legal_hold;
use tallykeep_machine::format::KEPT_INTERVAL_MS;
use tallykeep_machine::{Settings, Table, keys};

use super::archive::of_alarm;
use super::span::SequenceRange;
use crate::{Filter, Snapshot};

/// How many alarms are read at once.
const ALARMS_READ: usize = 256;

/// The entries that are past a retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiring {
    /// Entries up to this time are, in ms since the Unix epoch.
    pub until_ms: u64,
    /// How many of them are deleted.
    pub entries: u64,
    /// The number of logs that have these entries.
    pub logs: u64,
    /// How many of the deleted entries are in no archive, and will not be.
    pub unarchived: u64,
    /// How many others a legal hold keeps.
    pub held: u64,
}

/// What `settings` delete within an hour, if they are in force from `now_ms`, in ms since the Unix epoch.
///
/// # Errors
/// If the state cannot be read.
pub fn expiring(snapshot: &dyn Snapshot, settings: &Settings, now_ms: u64) -> io::Result<Expiring> {
    let until_ms = settings.cutoff_ms(now_ms).unwrap_or(0);
    let (archive, holds) = (ArchiveRecord::load(snapshot)?, legal_hold::list(snapshot)?);
    let mut all = Expiring { until_ms, ..Expiring::default() };
    // A tick that had to keep a shard has put its alarm off by this interval.
    let last_ms = until_ms.saturating_add(KEPT_INTERVAL_MS);
    let (mut from, to) = keys::shard_alarms(false, last_ms);
    loop {
        let alarms = snapshot.scan(Table::Alarm, &from, &to, ALARMS_READ)?;
        let Some((last, _)) = alarms.last() else { return Ok(all) };
        from = [last, &[0][..]].concat();
        for (alarm, _) in &alarms {
            let (_, _, shard) = of_alarm(snapshot, alarm)?;
            if shard.runs().all(|run| run.first_ms > until_ms) {
                continue;
            }
            let filter = Filter { end_ms: Some(until_ms), ..Filter::default() };
            let due: u64 =
                SequenceRange::within(snapshot, &shard, &filter, &(0..u64::MAX), &mut 0)?
                    .into_iter()
                    .map(SequenceRange::len)
                    .sum();
            if legal_hold::keeps(&holds, &shard) {
                all.held += due;
                continue;
            }
            all.entries += due;
            all.logs += 1;
            if settings.archive.is_none() {
                let archived = archive.first_unarchived(&shard) - shard.first_sequence;
                all.unarchived += due.saturating_sub(archived);
            }
        }
    }
}
