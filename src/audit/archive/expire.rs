//! Lets entries expire, once their files have been read back.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use object_store::ObjectMeta;
use object_store::path::Path;

use tallykeep_machine::audit::archive::ArchiveStep;
use tallykeep_machine::audit::ledger;
use tallykeep_machine::{ObjectRef, Outcome, Shard, day_at};
use tallykeep_query::ArchiveTask;
use tallykeep_query::audit::tree;
use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::{Event, Hash, TrustPolicy};

use super::store::{File, Unread, log_folder};
use super::{Archiver, State};

/// What reading a file has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Intact,
    /// The nodes' current keys do not verify it. They may have changed since, so it is kept, but does not count.
    Unsigned,
    /// The file is damaged, for this reason.
    Damaged(String),
}

/// The files of the ledger that were read today. The ledger only grows, and the cluster keeps all of it. So a file that
/// looks unchanged is not read again for each entry that expires.
#[derive(Default)]
pub(super) struct Verdicts {
    /// In days since the Unix epoch.
    day: u32,
    files: BTreeMap<Path, (ObjectMeta, Verdict)>,
    /// How much of the ledger was found intact in this pass.
    pub checked: u64,
}

/// What is wrong with the files of some entries.
struct Faults {
    /// The first entry that the cluster has, and that is missing or in a damaged file.
    from: u64,
    damaged: Vec<File>,
}

impl Archiver {
    /// Removes the entries of a log before `until` from the cluster, if the archive has them and the ledger.
    pub(super) async fn expire(&mut self, task: &ArchiveTask, until: u64) -> io::Result<()> {
        let ArchiveTask { object, shard, .. } = task;
        // Also for the ledger, whose own trust policy has the outside witnesses. A silent one must not fill the disks.
        let policy = self.cosign.policy(shard).await.map_err(io::Error::other)?;
        self.secure(object, shard, &policy, shard.first_sequence..until).await?;
        self.settle_ledger().await?;
        let State { record, ledger, .. } = State::read(self.node()).await?;
        let archived = record.first_unarchived(&ledger);
        if self.ledger_files.checked < archived {
            self.secure(&ledger::object(), &ledger, &policy, 0..archived).await?;
            self.ledger_files.checked = archived;
        }
        let mut next_ms = Some(task.alarm_ms);
        while let Some(alarm_ms) = next_ms {
            let step = ArchiveStep::Expire {
                object: object.clone(),
                shard: shard.number,
                alarm_ms,
                until,
            };
            next_ms = match self.report(step).await? {
                Outcome::Expired { alarm_ms } => alarm_ms,
                other => {
                    return Err(io::Error::other(format!("entries did not expire: {other:?}")));
                }
            };
        }
        Ok(())
    }

    /// Makes sure that intact files have these entries of a log. A damaged file is removed once another has all it had.
    pub(super) async fn secure(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        entries: Range<u64>,
    ) -> io::Result<()> {
        let Some(Faults { from, damaged }) =
            self.read_back(object, shard, policy, &entries).await?
        else {
            return Ok(());
        };
        tracing::warn!(
            log = shard.title,
            from,
            "entries are missing from the archive: writing them again"
        );
        let path = self.write(object, from).await?;
        for file in damaged.iter().filter(|file| file.meta.location != path) {
            self.archive.remove(file).await?;
        }
        match self.read_back(object, shard, policy, &entries).await? {
            None => Ok(()),
            Some(_) => Err(io::Error::other("the archive does not return what was written to it")),
        }
    }

    /// Reads the files that have any of these entries. `None` if there is nothing to mend.
    async fn read_back(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        entries: &Range<u64>,
    ) -> io::Result<Option<Faults>> {
        let mut files =
            self.archive.files(&log_folder(&self.home, &shard.title, shard.number)?).await?;
        files.retain(|file| file.entries.start < entries.end && entries.start < file.entries.end);
        let (mut covered, mut from, mut damaged) = (entries.start, None::<u64>, Vec::new());
        for file in files {
            match self.verdict(object, shard, policy, &file).await? {
                Some(Verdict::Intact) if file.entries.start <= covered => {
                    covered = covered.max(file.entries.end);
                }
                Some(Verdict::Damaged(why)) => {
                    let path = &file.meta.location;
                    tracing::error!(%path, why, "a file of the archive is damaged");
                    // Otherwise it has the remains of entries that the cluster does not have.
                    if file.entries.start >= shard.first_sequence {
                        from = from.or(Some(file.entries.start));
                        damaged.push(file);
                    }
                }
                _ => {}
            }
        }
        let from = from.into_iter().chain((covered < entries.end).then_some(covered)).min();
        Ok(from.map(|from| Faults { from, damaged }))
    }

    /// `None` for a file of another history: a disk has gone back in time.
    async fn verdict(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        file: &File,
    ) -> io::Result<Option<Verdict>> {
        let today = day_at(self.node().now_ms());
        let known = &mut self.ledger_files;
        if std::mem::replace(&mut known.day, today) != today {
            known.files.clear();
        }
        if let Some((meta, verdict)) = known.files.get(&file.meta.location)
            && *meta == file.meta
        {
            return Ok(Some(verdict.clone()));
        }
        let root = self.own_root(object, shard.number, file.entries.end).await?;
        let Some(root) = root.filter(|root| file.is_named_for(root)) else { return Ok(None) };
        let verdict = match self.check(file, shard, policy, &root).await {
            Ok(verdict) => verdict,
            Err(Unread::Damaged(why)) => Verdict::Damaged(why),
            Err(Unread::Failed(error)) => return Err(error),
        };
        if shard.number == ledger::NUMBER {
            let known = (file.meta.clone(), verdict.clone());
            self.ledger_files.files.insert(file.meta.location.clone(), known);
        }
        Ok(Some(verdict))
    }

    /// The root of the first `size` entries of a log in the cluster, if it has that many.
    pub(super) async fn own_root(
        &self,
        object: &ObjectRef,
        number: u64,
        size: u64,
    ) -> io::Result<Option<Hash>> {
        let State { snapshot, .. } = State::read(self.node()).await?;
        let shard = tree::shard(&*snapshot, object)?;
        let shard = shard.filter(|shard| shard.number == number && size <= shard.next_sequence);
        let root = |shard| run_blocking("archive", || tree::tree(&*snapshot, &shard, size).root());
        shard.map(root).transpose()
    }

    /// Reads a file, and compares it with the cluster's tree, which has this root.
    async fn check(
        &self,
        file: &File,
        shard: &Shard,
        policy: &TrustPolicy,
        root: &Hash,
    ) -> Result<Verdict, Unread> {
        let mut download = self.archive.read(file).await?;
        let signed = &download.header().signed;
        if signed.checkpoint.root != *root {
            return Err(Unread::damaged("its tree differs from the cluster's"));
        }
        let mut is_signed =
            signed.checkpoint.origin == self.cosign.origin(shard) && policy.check(signed).is_ok();
        // The events that must be proven, each with an entry that it must name.
        let mut unproven = BTreeSet::new();
        while let Some(chunk) = download.next().await? {
            for item in chunk.items {
                let entry =
                    item.entry.ok_or_else(|| Unread::damaged("an entry's text is missing"))?;
                unproven.extend(entry.redaction().map(|event| (event, item.index)));
            }
            for receipt in chunk.receipts {
                is_signed &= policy.check(&receipt.signed).is_ok();
                let entries = match receipt.verify_event() {
                    Ok(Event::Redacted { shard: number, entries }) if number == shard.number => {
                        entries
                    }
                    _ => return Err(Unread::damaged("invalid receipt")),
                };
                for entry in entries {
                    unproven.remove(&(receipt.index, entry.index));
                }
            }
        }
        if !unproven.is_empty() {
            return Err(Unread::damaged("an entry is marked as redacted, but was not redacted"));
        }
        Ok(if is_signed { Verdict::Intact } else { Verdict::Unsigned })
    }
}
