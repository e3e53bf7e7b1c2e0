//! What the cluster knows of its archive. The leader writes and reads the files, and reports each [`ArchiveStep`].
//!
//! Invariants:
//! - With an archive, no tick removes audit entries. Only [`ArchiveStep::Expire`] does, which the leader proposes right after
//!   it has read them back. It leaves no permission behind.
//! - Entries expire only if they are archived, and the archived ledger says so.
//! - What was reported counts only in its [generation](ArchiveRecord::generation).

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::Event;

use crate::audit::{self, ledger, legal_hold};
use crate::cluster::settings::Cutoffs;
use crate::format::EXPIRE_ENTRIES_MAX;
use crate::object::{NamespaceId, ObjectRef, ObjectState, Shard};
use crate::outcome::{self, Outcome, Ticked};
use crate::table::{Table, View, read};
use crate::{Transaction, keys};

/// The row of the archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRecord {
    /// Grows with each new URL and each new incarnation of the cluster. Everything is then archived again.
    pub generation: u64,
    /// Whether the redactions that other incarnations have archived were applied to this one.
    pub is_replayed: bool,
    /// The size of the ledger after its last event `archived`. The files need that much of it.
    pub ledger_needed: u64,
    /// When the ledger was last archived, in ms since the Unix epoch.
    pub ledger_ms: u64,
    /// No file has a text that an event of the ledger before this sequence number has redacted.
    pub erased: u64,
    /// The number of [`ArchiveStep::Rewind`]s.
    pub rewinds: u64,
}

impl ArchiveRecord {
    /// Reads the row.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::ARCHIVE)?.unwrap_or_default())
    }

    /// The sequence number of the first entry of a shard that has neither expired nor been archived.
    pub fn first_unarchived(&self, shard: &Shard) -> u64 {
        let archived = if shard.archive_generation == self.generation { shard.archived } else { 0 };
        archived.max(shard.first_sequence)
    }

    fn store(&self, tx: &mut Transaction) {
        tx.rows.write(Table::Register, keys::ARCHIVE.to_vec(), self);
    }
}

/// The leader has done something in the archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// The [generation](ArchiveRecord::generation) in which it has begun.
    pub generation: u64,
    /// What it has done.
    pub step: ArchiveStep,
}

/// See [`ArchiveReport`]. A step that is out of date changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveStep {
    /// A file has the entries `from..size` of a log.
    Written {
        /// The log's object.
        object: ObjectRef,
        /// The number of its shard.
        shard: u64,
        /// The sequence number of the first entry.
        from: u64,
        /// The sequence number after the last entry.
        size: u64,
    },
    /// The entries of a log before `until` were read back just now. Removes those that are due, at most
    /// [`EXPIRE_ENTRIES_MAX`] unless all are. The outcome is [`Outcome::Expired`].
    Expire {
        /// The log's object.
        object: ObjectRef,
        /// The number of its shard.
        shard: u64,
        /// The time in its alarm, in ms since the Unix epoch.
        alarm_ms: u64,
        /// The sequence number after the last entry that may go.
        until: u64,
    },
    /// Advances [`ArchiveRecord::erased`].
    Erased {
        /// Its new value.
        until: u64,
        /// [`ArchiveRecord::rewinds`] before the files were listed.
        rewinds: u64,
    },
    /// Sets [`ArchiveRecord::erased`] back. A node has lost its leadership while it wrote a file, which may have a text that
    /// its successor has erased meanwhile.
    Rewind {
        /// Its value when the node began.
        to: u64,
    },
    /// Sets [`ArchiveRecord::is_replayed`].
    Replayed,
}

/// Up to when the entries of a namespace have expired into an archive. Times are in ms since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// No such entry of a day's log is later.
    pub days_ms: Option<u64>,
    /// The last of these days, in days since the Unix epoch.
    pub last_day: Option<u32>,
    /// No such entry of another log is later.
    pub others_ms: Option<u64>,
}

impl Watermark {
    /// Reads the watermark of a namespace.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View, namespace: NamespaceId) -> io::Result<Self> {
        Ok(read(view, Table::Register, &keys::watermark(namespace))?.unwrap_or_default())
    }
}

/// Begins a generation, in which nothing is archived yet.
pub(crate) fn begin(tx: &mut Transaction) -> io::Result<()> {
    let generation = ArchiveRecord::load(&tx.rows)?.generation + 1;
    ArchiveRecord { generation, ..ArchiveRecord::default() }.store(tx);
    Ok(())
}

/// Applies a step.
pub(crate) fn report(tx: &mut Transaction, report: &ArchiveReport) -> io::Result<Outcome> {
    let before = ArchiveRecord::load(&tx.rows)?;
    let is_current = tx.settings.archive.is_some() && report.generation == before.generation;
    let mut record = before;
    match report.step {
        // The next generation may have the same files.
        ArchiveStep::Rewind { to } => {
            (record.erased, record.rewinds) = (record.erased.min(to), record.rewinds + 1);
        }
        ArchiveStep::Expire { .. } if !is_current => {
            return Ok(Outcome::Expired { alarm_ms: None });
        }
        _ if !is_current => {}
        ArchiveStep::Written { ref object, shard, from, size } => {
            written(tx, &mut record, object, shard, from, size)?;
        }
        ArchiveStep::Expire { ref object, shard, alarm_ms, until } => {
            let alarm_ms = expire(tx, &record, object, shard, alarm_ms, until)?;
            return Ok(Outcome::Expired { alarm_ms });
        }
        ArchiveStep::Erased { until, rewinds } if rewinds == record.rewinds => {
            record.erased = record.erased.max(until);
        }
        ArchiveStep::Erased { .. } => {}
        ArchiveStep::Replayed => record.is_replayed = true,
    }
    if record != before {
        record.store(tx);
    }
    Ok(Outcome::Done)
}

fn written(
    tx: &mut Transaction,
    archive: &mut ArchiveRecord,
    object: &ObjectRef,
    number: u64,
    from: u64,
    size: u64,
) -> io::Result<()> {
    let Some(mut record) = audit::find(&tx.rows, object)? else { return Ok(()) };
    let ObjectState::Shard(shard) = &mut record.state else { return Ok(()) };
    let unarchived = archive.first_unarchived(shard);
    if shard.number != number || from > unarchived || size > shard.next_sequence {
        return Ok(());
    }
    if number == ledger::NUMBER {
        archive.ledger_ms = tx.now_ms();
    }
    if size <= unarchived {
        return Ok(());
    }
    (shard.archive_generation, shard.archived) = (archive.generation, size);
    tx.rows.write(Table::Object, keys::object(object), &record);
    // An event about the ledger would leave it unarchived again.
    if number != ledger::NUMBER {
        archive.ledger_needed =
            ledger::log(tx, &Event::Archived { shard: number, from, size })? + 1;
    }
    Ok(())
}

/// Returns the time in the shard's new alarm, if entries were removed and some before `until` are left.
fn expire(
    tx: &mut Transaction,
    archive: &ArchiveRecord,
    object: &ObjectRef,
    number: u64,
    alarm_ms: u64,
    until: u64,
) -> io::Result<Option<u64>> {
    let Some(cutoff_ms) = Cutoffs::load(&tx.rows, tx.confirmed_ms())?.of(object.namespace) else {
        return Ok(None);
    };
    let Some(shard) = audit::find_shard(&tx.rows, object)? else { return Ok(None) };
    let Some(ledger) = audit::find_shard(&tx.rows, &ledger::object())? else { return Ok(None) };
    let alarm = keys::shard_alarm(alarm_ms, &keys::object(object));
    let is_due = alarm_ms <= cutoff_ms && tx.rows.get(Table::Alarm, &alarm)?.is_some();
    let is_archived = shard.number == number
        && (shard.first_sequence + 1..=archive.first_unarchived(&shard)).contains(&until)
        && archive.first_unarchived(&ledger) >= archive.ledger_needed;
    let holds = legal_hold::list(&tx.rows)?;
    if !is_due || !is_archived || legal_hold::keeps(&holds, &shard) {
        return Ok(None);
    }
    let mut done = Ticked::default();
    let budget = EXPIRE_ENTRIES_MAX;
    let alarm_ms = audit::expire(tx, &alarm, &holds, cutoff_ms, until, budget, &mut done)?;
    if done.entries + done.shards == 0 {
        return Ok(None);
    }
    // The cutoff is too early only for a run from the future.
    let last_ms = shard.runs().map(|run| run.last_ms.min(cutoff_ms)).max();
    let mut mark = Watermark::load(&tx.rows, object.namespace)?;
    let until_ms = if shard.day.is_some() { &mut mark.days_ms } else { &mut mark.others_ms };
    *until_ms = last_ms.max(*until_ms);
    mark.last_day = mark.last_day.max(shard.day);
    tx.rows.write(Table::Register, keys::watermark(object.namespace), &mark);
    tx.events.push(outcome::Event::Ticked(done));
    Ok(alarm_ms.filter(|_| shard.first_sequence + done.entries < until))
}
