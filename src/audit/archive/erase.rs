//! Removes the texts of redacted entries from the archive.
//!
//! Files are edited instead of exported again, because the cluster may not have their other entries: these may have
//! expired, or belong to another incarnation or history. There, a different entry may have the same index, so the id
//! must match too. Unsigned files are edited like all others.
//!
//! A corrupt file may still contain a text, or be replaced by a copy that does. So its redaction stays pending, and every
//! leader tries it again, but the archiver does not fail. The same applies to a file in cold storage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tokio::time::Instant;

use tallykeep_machine::audit::archive::ArchiveStep;
use tallykeep_query::audit::tree;
use tallykeep_query::{OpenedLog, find_opened_logs, ledger_events};
use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::bundle::{Item, Line};
use tallykeep_tlog::{Entry, Event, NO_SALT, REDACTED, RedactedEntry, redacted_text};

use super::store::{Download, File, ReadError, Upload, log_dir};
use super::{Archiver, ClusterView, ERRORS_MAX, Failure, Health, RETRY_INTERVAL};

/// Maximum number of redaction events processed per pass.
const PASS_EVENTS_MAX: usize = 256;

/// The redacted entries of one log. Maps each entry's index to its id and to the index of the ledger event that
/// redacted it.
type Redactions = BTreeMap<u64, (String, u64)>;

impl Archiver {
    /// Applies the ledger's next redactions to the archive. A file that cannot be edited does not block the others.
    pub(super) async fn apply_redactions(&mut self, health: &mut Health) -> io::Result<()> {
        let started = Instant::now();
        let attempted = health.unerased.as_ref().and_then(|it| it.attempted);
        if health.erase_errors.is_empty()
            && attempted.is_some_and(|at| started < at + RETRY_INTERVAL)
        {
            return Ok(());
        }
        let ClusterView { snapshot, record, .. } = ClusterView::read(self.node()).await?;
        let from = std::mem::take(&mut self.erase_from).max(record.erased);
        let is_contiguous = from == record.erased;
        if is_contiguous {
            health.erase_errors.clear();
            health.corrupt_files.clear();
        }
        let events = ledger_events(&*snapshot, REDACTED, from, PASS_EVENTS_MAX)?;
        let Some(end) = events.last().map(|(sequence, _)| sequence + 1) else {
            health.unerased = None;
            return Ok(());
        };
        let mut until = end;
        let has_more = !ledger_events(&*snapshot, REDACTED, end, 1)?.is_empty();
        let mut logs = BTreeMap::<u64, Redactions>::new();
        for (sequence, event) in events {
            let Event::Redacted { shard, entries } = event else { continue };
            for RedactedEntry { index, id } in entries {
                logs.entry(shard).or_default().entry(index).or_insert((id, sequence));
            }
        }
        let shards = logs.keys().copied();
        let opened = run_blocking("archive", || find_opened_logs(&*snapshot, shards))?;
        drop(snapshot);
        // Write the ledger first, so that a restored cluster finds the events in any case. This also fails if the
        // directory is not mounted, which would otherwise look like an archive without the texts.
        self.write_ledger().await?;
        for log in opened {
            let redactions = &logs[&log.shard];
            let known = health.erase_errors.len() + health.corrupt_files.len();
            let listed = self.erase_log(&log, redactions, health).await;
            health.erase_errors.extend(listed.err().map(|error| format!("{}: {error}", log.title)));
            if health.erase_errors.len() + health.corrupt_files.len() > known {
                until = redactions.values().map(|(_, event)| *event).fold(until, u64::min);
                health.erase_errors.truncate(ERRORS_MAX);
                health.corrupt_files.truncate(ERRORS_MAX);
            }
        }
        self.sync_ledger().await?;
        if is_contiguous {
            self.propose_progress(ArchiveStep::Erased { until, rewinds: record.rewinds }).await?;
        }
        self.erase_from = if has_more { end } else { 0 };
        if !has_more {
            let errors = health.corrupt_files.clone();
            health.unerased =
                (!errors.is_empty()).then_some(Failure { errors, attempted: Some(started) });
        }
        health.erase_errors.first().map_or(Ok(()), |error| Err(io::Error::other(error.clone())))
    }

    /// Edits the files of one log, and adds those that fail to `health`.
    async fn erase_log(
        &mut self,
        log: &OpenedLog,
        redactions: &Redactions,
        health: &mut Health,
    ) -> io::Result<()> {
        for incarnation in self.archive.list_incarnations(&self.home).await? {
            let dir = log_dir(&incarnation, &log.title, log.shard)?;
            self.archive.remove_unfinished(&dir)?;
            for file in self.archive.list_files(&dir).await? {
                if redactions.range(file.entries.clone()).next().is_none() {
                    continue;
                }
                let Err(error) = self.redact_file(&file, redactions).await else { continue };
                if matches!(error, ReadError::Corrupt(_)) && incarnation == self.home {
                    // If that succeeds, the next pass finds an intact file instead.
                    let replaced = self.replace_corrupt(log, &file).await;
                    health.erase_errors.extend(replaced.err().map(|error| error.to_string()));
                }
                let needs_operator = matches!(error, ReadError::Cold)
                    || self.archive.is_permanent(&error, &file).await;
                let errors = match needs_operator {
                    true => &mut health.corrupt_files,
                    false => &mut health.erase_errors,
                };
                errors.push(error.into_io(&file).to_string());
            }
        }
        Ok(())
    }

    /// Rewrites a corrupt file, if the cluster still has all of its entries.
    async fn replace_corrupt(&mut self, log: &OpenedLog, file: &File) -> io::Result<()> {
        let shard =
            tree::load_shard(&*ClusterView::read(self.node()).await?.snapshot, &log.object)?;
        match shard.filter(|shard| {
            shard.number == log.shard
                && shard.first_sequence <= file.entries.start
                && file.entries.end <= shard.next_sequence
        }) {
            Some(shard) => {
                let policy = self.custodian.trust_policy(&shard).await.map_err(io::Error::other)?;
                self.ensure_archived(&log.object, &shard, &policy, file.entries.clone()).await
            }
            None => Ok(()),
        }
    }

    /// Replaces a file with a redacted copy, if it contains any of the redacted texts.
    async fn redact_file(&mut self, file: &File, redactions: &Redactions) -> Result<(), ReadError> {
        let download = self.archive.download(file).await?;
        let mut upload = self.archive.start_upload(file.meta.location.clone());
        let copied = self.copy_redacted(download, &mut upload, redactions).await;
        if !matches!(copied, Ok(true)) {
            upload.abort().await;
            return copied.map(drop);
        }
        self.needs_ledger = true;
        Ok(self.commit_upload(upload).await?)
    }

    /// Copies a file while applying `redactions`. Returns true if the copy differs from the original.
    async fn copy_redacted(
        &self,
        mut download: Download,
        upload: &mut Upload,
        redactions: &Redactions,
    ) -> Result<bool, ReadError> {
        upload.write(&[download.header().to_bytes()]).await?;
        let mut events = BTreeSet::new();
        let mut receipts = Vec::new();
        while let Some(chunk) = download.next().await? {
            let lines = chunk.items.into_iter().map(|Item { index, leaf, entry }| {
                let Some(mut entry) = entry else { return Line::Expired(leaf).to_bytes() };
                if let Some((id, event)) = redactions.get(&index)
                    && *id == leaf.id
                    && entry.redaction_event().is_none()
                {
                    let text = redacted_text(id, leaf.at_ms, *event, &leaf.payload).into();
                    entry = Entry { salt: NO_SALT, text, ..entry };
                    events.insert(*event);
                }
                Line::Entry(entry).to_bytes()
            });
            upload.write(&lines.collect::<Vec<_>>()).await?;
            receipts.extend(chunk.receipts);
        }
        for event in &events {
            receipts.push(self.custodian.prove_event(*event).await.map_err(io::Error::other)?);
        }
        receipts.sort_by_key(|receipt| receipt.index);
        for receipt in receipts {
            upload.write(&[Line::Event(receipt).to_bytes()]).await?;
        }
        Ok(!events.is_empty())
    }
}
