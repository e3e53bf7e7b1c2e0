//! Previews how many client entries new settings would delete, using the expiry rules of a tick
//! ([`tallykeep_machine::audit`]).

use std::io;

use tallykeep_machine::audit::archive::ArchiveRecord;
use tallykeep_machine::audit::{ledger, legal_hold};
use tallykeep_machine::format::HOLD_RECHECK_MS;
use tallykeep_machine::{Settings, Table, keys};

use super::archive::resolve_alarm;
use super::span::SequenceRange;
use crate::{Filter, Snapshot};

/// Number of rows of the expiry index (the alarm table) read per scan.
const ALARMS_READ: usize = 256;

/// Counts of the entries that are older than a retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryPreview {
    /// The latest retention cutoff: entries up to this time may be due, in ms since the Unix epoch.
    pub until_ms: u64,
    /// Number of entries that would be deleted.
    pub entries: u64,
    /// Number of logs that contain these entries.
    pub logs: u64,
    /// Number of entries that would be deleted without being archived.
    pub unarchived: u64,
    /// Number of further due entries that a legal hold protects.
    pub held: u64,
}

/// Counts the entries that `settings` would delete within an hour if they took effect at `now_ms` (ms since the Unix
/// epoch).
///
/// # Errors
/// If the state cannot be read.
pub fn preview_expiry(
    snapshot: &dyn Snapshot,
    settings: &Settings,
    now_ms: u64,
) -> io::Result<ExpiryPreview> {
    let cutoff_ms = |namespace| settings.cutoff_ms(namespace, now_ms).unwrap_or(0);
    // The ledger's namespace has no retention of its own, and so stands for the default.
    let own = settings.list_namespaces_with_retention(settings).into_iter();
    let until_ms = own.map(cutoff_ms).fold(cutoff_ms(ledger::object_ref().namespace), u64::max);
    let archive = ArchiveRecord::load(snapshot)?;
    let mut all = ExpiryPreview { until_ms, ..ExpiryPreview::default() };
    // A tick that had to keep a shard has postponed its alarm by this interval.
    let last_ms = until_ms.saturating_add(HOLD_RECHECK_MS);
    let (mut from, to) = keys::alarm_range(keys::Alarm::Shard, 0, last_ms);
    loop {
        let alarms = snapshot.scan(Table::Alarm, &from, &to, ALARMS_READ)?;
        let Some((last, _)) = alarms.last() else { return Ok(all) };
        from = [last, &[0][..]].concat();
        for (alarm, _) in &alarms {
            let (_, object, shard) = resolve_alarm(snapshot, alarm)?;
            let until_ms = cutoff_ms(object.namespace);
            if shard.sorted_runs().all(|run| run.first_ms > until_ms) {
                continue;
            }
            let filter = Filter { end_ms: Some(until_ms), ..Filter::default() };
            let due: u64 =
                SequenceRange::for_filter(snapshot, &shard, &filter, &(0..u64::MAX), &mut 0)?
                    .into_iter()
                    .map(SequenceRange::len)
                    .sum();
            if legal_hold::covers_shard(
                &legal_hold::list_for_namespace(snapshot, object.namespace)?,
                &shard,
            ) {
                all.held += due;
                continue;
            }
            all.entries += due;
            all.logs += 1;
            if settings.archive.is_none() {
                let archived = archive.first_unarchived_sequence(&shard) - shard.first_sequence;
                all.unarchived += due.saturating_sub(archived);
            }
        }
    }
}
