//! The replicated state of the audit log's archive. The leader writes and reads the archive's files, and reports each
//! [`ArchiveStep`].
//!
//! Invariants:
//! - If an archive is configured, ticks do not remove audit entries. Only [`ArchiveStep::Expire`] does, which the
//!   leader proposes right after it has read the entries back. The step does not authorize any later removal.
//! - Entries expire only if they are archived, and the archived ledger records that.
//! - A report is valid only within its [generation](ArchiveRecord::generation).

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::{Event, RedactedEntry};

use crate::audit::{self, ledger, legal_hold};
use crate::cluster::settings::Cutoffs;
use crate::error::ApplyResult;
use crate::format::{EXPIRE_ENTRIES_MAX, REDACT_ENTRIES_MAX};
use crate::object::{NamespaceId, ObjectRef, ObjectState, Shard};
use crate::outcome::{self, Outcome, RedactStatus, Rejection, TickStats};
use crate::table::{Table, View, read};
use crate::{ArchivedEntry, Registers, Transaction, keys};

/// The stored state of the archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRecord {
    /// Incremented for each new archive URL and each new incarnation of the cluster. All entries are then archived
    /// again.
    pub generation: u64,
    /// Whether the redactions archived by other incarnations have been applied to this incarnation.
    pub is_replayed: bool,
    /// The ledger's size after the last event that records the archiving of a log or an endorsement. Entries expire only
    /// once the ledger itself is archived up to this size.
    pub ledger_needed: u64,
    /// When the ledger was last archived, in ms since the Unix epoch.
    pub ledger_ms: u64,
    /// Every redaction whose ledger event has a lower sequence number than this has been erased from all archive files.
    pub erased: u64,
    /// Number of times that a node has reported that archive files must be checked for redacted text again; see
    /// [`ArchiveStep::Rewind`].
    pub rewinds: u64,
}

impl ArchiveRecord {
    /// Reads the archive's state.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::ARCHIVE)?.unwrap_or_default())
    }

    /// Returns the sequence number of the shard's first entry that is neither expired nor archived.
    pub fn first_unarchived_sequence(&self, shard: &Shard) -> u64 {
        let archived = if shard.archive_generation == self.generation { shard.archived } else { 0 };
        archived.max(shard.first_sequence)
    }

    fn store(&self, tx: &mut Transaction) {
        tx.rows.write(Table::Register, keys::ARCHIVE.to_vec(), self);
    }
}

/// The leader's report of a completed archiving step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// The [generation](ArchiveRecord::generation) in which the step was started.
    pub generation: u64,
    /// The completed step.
    pub step: ArchiveStep,
}

/// An archiving step that the leader has completed. An outdated step changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveStep {
    /// The entries `from..size` of a log were written to an archive file.
    Written {
        /// The log's object.
        object: ObjectRef,
        /// The log's shard number.
        shard: u64,
        /// The sequence number of the first entry.
        from: u64,
        /// The sequence number after the last entry.
        size: u64,
    },
    /// The leader has verified that the archive contains a log's entries before the sequence number `until`. Removes
    /// those that have expired: the whole shard, or at most [`EXPIRE_ENTRIES_MAX`] entries. The outcome is
    /// [`Outcome::Expired`].
    Expire {
        /// The log's object.
        object: ObjectRef,
        /// The log's shard number.
        shard: u64,
        /// The time under which the shard is scheduled for expiry in the alarm table, in ms since the Unix epoch.
        alarm_ms: u64,
        /// The sequence number after the last entry that may be removed.
        until: u64,
    },
    /// More redactions have been erased from the archive files. Advances [`ArchiveRecord::erased`].
    Erased {
        /// The new value of [`ArchiveRecord::erased`].
        until: u64,
        /// The value of [`ArchiveRecord::rewinds`] before the leader listed the archive files. A different value means
        /// that this step is outdated.
        rewinds: u64,
    },
    /// Lowers [`ArchiveRecord::erased`]. A node lost its leadership while writing a file, so the file may contain text
    /// that the next leader has erased in the meantime.
    Rewind {
        /// The value of [`ArchiveRecord::erased`] when the node started to write.
        to: u64,
    },
    /// The redactions that other incarnations archived have been applied to this one. Sets
    /// [`ArchiveRecord::is_replayed`].
    Replayed,
}

/// The time up to which a namespace's entries have expired and remain only in the archive. Times are in ms since the
/// Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Upper bound for the timestamps of expired entries in daily logs.
    pub days_ms: Option<u64>,
    /// The latest day with expired entries, in days since the Unix epoch.
    pub last_day: Option<u32>,
    /// Upper bound for the timestamps of expired entries in all other logs.
    pub others_ms: Option<u64>,
}

impl Watermark {
    /// Reads the watermark of a namespace.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View, namespace: NamespaceId) -> io::Result<Self> {
        Ok(read(view, Table::Register, &keys::watermark_key(namespace))?.unwrap_or_default())
    }
}

/// Returns the highest shard number that the ledger has opened.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn newest_shard(view: &dyn View) -> io::Result<u64> {
    Ok(Registers::load(view)?.shards)
}

/// Records the redaction of the entries that no legal hold covers in one ledger event. See [`Outcome::Redacted`].
pub(crate) fn redact(
    tx: &mut Transaction,
    namespace: Option<NamespaceId>,
    shard: u64,
    all: &[ArchivedEntry],
) -> ApplyResult<Outcome> {
    if !(1..=tx.registers.shards).contains(&shard) || all.len() > REDACT_ENTRIES_MAX {
        return Err(Rejection::UnknownEntry.into());
    }
    let holds = match namespace {
        Some(namespace) => legal_hold::list_for_namespace(&tx.rows, namespace)?,
        None => legal_hold::list(&tx.rows)?,
    };
    let is_free = |it: &&ArchivedEntry| !legal_hold::overlaps_hold(&holds, it.at_ms, it.at_ms);
    let name = |it: &ArchivedEntry| RedactedEntry { index: it.index, id: it.id.clone() };
    let entries: Vec<_> = all.iter().filter(is_free).map(name).collect();
    let held = RedactStatus::Rejected(Rejection::UnderLegalHold);
    if entries.is_empty() {
        return Ok(Outcome::Redacted(vec![held; all.len()]));
    }
    let done = RedactStatus::Now { ledger: ledger::log(tx, &Event::Redacted { shard, entries })? };
    // The nodes' files keep an expired entry until they are compacted.
    tx.registers.erasures.begin();
    Ok(Outcome::Redacted(all.iter().map(|it| if is_free(&it) { done } else { held }).collect()))
}

/// Starts a new archive generation, in which nothing is archived yet.
pub(crate) fn start_generation(tx: &mut Transaction) -> io::Result<()> {
    let generation = ArchiveRecord::load(&tx.rows)?.generation + 1;
    ArchiveRecord { generation, ..ArchiveRecord::default() }.store(tx);
    Ok(())
}

/// Has the leader archive the ledger promptly, up to and including `event`.
pub(crate) fn require_ledger_event(tx: &mut Transaction, event: u64) -> io::Result<()> {
    ArchiveRecord { ledger_needed: event + 1, ..ArchiveRecord::load(&tx.rows)? }.store(tx);
    Ok(())
}

/// Applies an archiving step that the leader has reported.
pub(crate) fn apply_report(tx: &mut Transaction, report: &ArchiveReport) -> ApplyResult<Outcome> {
    let before = ArchiveRecord::load(&tx.rows)?;
    let is_current = tx.settings.archive.is_some() && report.generation == before.generation;
    let mut record = before;
    match report.step {
        // A rewind also applies across generations, because the next generation may use the same files.
        ArchiveStep::Rewind { to } => {
            record.erased = record.erased.min(to);
            record.rewinds += 1;
        }
        ArchiveStep::Expire { .. } if !is_current => {
            return Ok(Outcome::Expired { alarm_ms: None });
        }
        _ if !is_current => {}
        ArchiveStep::Written { ref object, shard, from, size } => {
            mark_archived(tx, &mut record, object, shard, from, size)?;
        }
        ArchiveStep::Expire { ref object, shard, alarm_ms, until } => {
            let alarm_ms = expire_archived(tx, &record, object, shard, alarm_ms, until)?;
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

fn mark_archived(
    tx: &mut Transaction,
    archive: &mut ArchiveRecord,
    object: &ObjectRef,
    shard_number: u64,
    from: u64,
    size: u64,
) -> io::Result<()> {
    let Some(mut record) = audit::find_object(&tx.rows, object)? else { return Ok(()) };
    let ObjectState::Shard(shard) = &mut record.state else { return Ok(()) };
    let unarchived = archive.first_unarchived_sequence(shard);
    if shard.number != shard_number || from > unarchived || size > shard.next_sequence {
        return Ok(());
    }
    if shard_number == ledger::NUMBER {
        archive.ledger_ms = tx.now_ms();
    }
    if size <= unarchived {
        return Ok(());
    }
    shard.archive_generation = archive.generation;
    shard.archived = size;
    tx.rows.write(Table::Object, keys::object(object), &record);
    // Logging an event for the ledger itself would make the ledger unarchived again.
    if shard_number != ledger::NUMBER {
        archive.ledger_needed =
            ledger::log(tx, &Event::Archived { shard: shard_number, from, size })? + 1;
    }
    Ok(())
}

/// Removes a shard's expired entries before the sequence number `until`, if they are archived. If some were removed and
/// others before `until` remain, returns the new time under which the shard is scheduled for expiry.
fn expire_archived(
    tx: &mut Transaction,
    archive: &ArchiveRecord,
    object: &ObjectRef,
    shard_number: u64,
    alarm_ms: u64,
    until: u64,
) -> io::Result<Option<u64>> {
    let Some(cutoff_ms) =
        Cutoffs::load(&tx.rows, tx.confirmed_ms())?.for_namespace(object.namespace)
    else {
        return Ok(None);
    };
    let Some(shard) = audit::load_shard(&tx.rows, object)? else { return Ok(None) };
    let Some(ledger) = audit::load_shard(&tx.rows, &ledger::object_ref())? else { return Ok(None) };
    let alarm = keys::shard_alarm(alarm_ms, &keys::object(object));
    let is_due = alarm_ms <= cutoff_ms && tx.rows.get(Table::Alarm, &alarm)?.is_some();
    let is_archived = shard.number == shard_number
        && (shard.first_sequence + 1..=archive.first_unarchived_sequence(&shard)).contains(&until)
        && archive.first_unarchived_sequence(&ledger) >= archive.ledger_needed;
    let holds = legal_hold::list_for_namespace(&tx.rows, object.namespace)?;
    if !is_due || !is_archived || legal_hold::covers_shard(&holds, &shard) {
        return Ok(None);
    }
    let mut done = TickStats::default();
    let budget = EXPIRE_ENTRIES_MAX;
    let alarm_ms = audit::expire_shard(tx, &alarm, cutoff_ms, until, budget, &mut done)?;
    if done.entries + done.shards == 0 {
        return Ok(None);
    }
    // The cutoff underestimates the timestamps only for a run that lies in the future.
    let last_ms = shard.sorted_runs().map(|run| run.last_ms.min(cutoff_ms)).max();
    let mut watermark = Watermark::load(&tx.rows, object.namespace)?;
    let until_ms =
        if shard.day.is_some() { &mut watermark.days_ms } else { &mut watermark.others_ms };
    *until_ms = last_ms.max(*until_ms);
    watermark.last_day = watermark.last_day.max(shard.day);
    tx.rows.write(Table::Register, keys::watermark_key(object.namespace), &watermark);
    tx.events.push(outcome::Event::Ticked(done));
    let has_more = shard.first_sequence + done.entries < until;
    Ok(if has_more { alarm_ms } else { None })
}
