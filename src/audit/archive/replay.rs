//! Applies redactions again that the cluster has lost: it was restored from an earlier backup, or its disks have gone back
//! in time. The archived ledgers of the other incarnations and histories still have them.

use std::collections::BTreeMap;
use std::io;

use tallykeep_machine::audit::archive::ArchiveStep;
use tallykeep_machine::audit::{ledger, legal_hold};
use tallykeep_machine::format::REDACT_ENTRIES_MAX;
use tallykeep_machine::{LegalHolds, Operation, Outcome, Redact, Redacted, Refusal, Settings};
use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::{Event, LEDGER, RedactedEntry};

use super::store::{File, Unread, log_folder};
use super::{Archiver, State};

/// The ids of entries, by the numbers of their logs and their indexes.
type Entries = BTreeMap<u64, BTreeMap<u64, String>>;

/// How far a leader is with the redactions that its cluster may have lost.
pub(super) enum Replay {
    Due,
    /// One of these legal holds keeps a text. The ledger had `archived` events in the archive before.
    Held {
        holds: LegalHolds,
        archived: u64,
    },
    Done,
}

impl Archiver {
    /// Succeeds once the cluster has none of these texts any more, except under a legal hold.
    pub(super) async fn replay(&mut self) -> io::Result<()> {
        let State { record, ledger, .. } = State::read(self.node()).await?;
        let holds = legal_hold::list(self.node().state())?;
        let archived = match &self.replay {
            Replay::Due => record.first_unarchived(&ledger),
            Replay::Held { holds: known, archived } if *known != holds => *archived,
            Replay::Held { .. } | Replay::Done => return Ok(()),
        };
        let mut files = self.forks(archived).await?;
        if !record.is_replayed {
            // It has no texts. That fails if the folder is not mounted, which would look like an archive without redactions.
            self.write_ledger().await?;
            for other in self.archive.incarnations(&self.home).await? {
                if other != self.home {
                    files.extend(
                        self.archive.files(&log_folder(&other, LEDGER, ledger::NUMBER)?).await?,
                    );
                }
            }
        }
        let mut entries = Entries::new();
        for file in &files {
            self.collect(file, &mut entries).await.map_err(|error| error.of(file))?;
        }
        let is_complete = self.redact(&entries).await?;
        if is_complete && !record.is_replayed {
            self.report(ArchiveStep::Replayed).await?;
        }
        self.replay = if is_complete { Replay::Done } else { Replay::Held { holds, archived } };
        Ok(())
    }

    /// The files of this incarnation's ledger that have other events than the cluster, after the first `archived`.
    async fn forks(&self, archived: u64) -> io::Result<Vec<File>> {
        let mut forks = Vec::new();
        let files = self.archive.files(&log_folder(&self.home, LEDGER, ledger::NUMBER)?).await?;
        for file in files.into_iter().filter(|file| file.entries.end > archived) {
            let root = self.own_root(&ledger::object(), ledger::NUMBER, file.entries.end).await?;
            if !root.is_some_and(|root| file.is_named_for(&root)) {
                let path = &file.meta.location;
                tracing::error!(%path, "the archive has a different history of the ledger: keeping it");
                forks.push(file);
            }
        }
        Ok(forks)
    }

    /// Adds the entries that a file of a ledger has redacted, and whose texts the cluster has.
    async fn collect(&self, file: &File, found: &mut Entries) -> Result<(), Unread> {
        let mut download = self.archive.read(file).await?;
        while let Some(chunk) = download.next().await? {
            run_blocking("archive", || {
                for entry in chunk.items.into_iter().filter_map(|item| item.entry) {
                    let Some((_, Event::Redacted { shard, entries })) = Event::parse(&entry.text)
                    else {
                        continue;
                    };
                    for entry in entries {
                        if tallykeep_query::has_text(self.node().state(), shard, &entry)? {
                            found.entry(shard).or_default().insert(entry.index, entry.id);
                        }
                    }
                }
                io::Result::Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns `false` if a legal hold keeps any of the entries.
    async fn redact(&self, entries: &Entries) -> io::Result<bool> {
        let State { snapshot, .. } = State::read(self.node()).await?;
        let quotas = Settings::load(self.node().state())?.quotas;
        let logs = run_blocking("archive", || {
            tallykeep_query::opened(&*snapshot, entries.keys().copied())
        })?;
        drop(snapshot);
        let mut is_complete = true;
        for log in logs {
            // No cluster has redacted its admin audit log, whatever a file says.
            let quota = quotas.get(&log.object.namespace);
            if quota.is_some_and(|quota| quota.exempt == Some(log.object.id)) {
                continue;
            }
            let mut rest = entries[&log.shard].iter();
            while rest.len() > 0 {
                let entries = rest
                    .clone()
                    .take(REDACT_ENTRIES_MAX)
                    .map(|(&index, id)| RedactedEntry { index, id: id.clone() })
                    .collect();
                let redact = Redact { object: log.object.clone(), entries };
                let done = self.proposer.execute(None, Operation::Redact(redact)).await;
                let results = match done.map_err(io::Error::other)?.outcome {
                    Outcome::Redacted(results) if !results.is_empty() => results,
                    other => return Err(io::Error::other(format!("not redacted: {other:?}"))),
                };
                if results.contains(&Redacted::Refused(Refusal::Held)) {
                    is_complete = false;
                    tracing::warn!(log = log.title, "a legal hold keeps texts that were redacted");
                }
                rest.nth(results.len() - 1);
            }
            tracing::info!(log = log.title, "reapplying redactions from the archive");
        }
        Ok(is_complete)
    }
}
