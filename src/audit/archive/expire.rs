//! Expires entries from the cluster once their archive files have been read back and verified.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use object_store::ObjectMeta;
use object_store::path::Path;

use tallykeep_machine::audit::archive::ArchiveStep;
use tallykeep_machine::audit::ledger;
use tallykeep_machine::{ObjectRef, Outcome, Shard, utc_day};
use tallykeep_query::ArchiveTask;
use tallykeep_query::audit::tree;
use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::{Hash, SignedCheckpoint, TrustPolicy};

use super::store::{File, ReadError, log_dir};
use super::trust::Verified;
use super::{Archiver, ClusterView};

/// The result of verifying an archive file.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Intact,
    /// The nodes' current keys do not verify the file's signatures. The keys may have changed, so the file is kept, but
    /// its entries are not considered archived.
    Unsigned,
    /// The file is corrupt, for this reason.
    Corrupt(String),
}

/// Caches today's verification results for the ledger's archive files. The ledger is append-only and never expires, so
/// a file with unchanged metadata need not be read again each time entries expire.
#[derive(Default)]
pub(super) struct VerdictCache {
    /// The day of the cached verdicts, in days since the Unix epoch.
    day: u32,
    files: BTreeMap<Path, (ObjectMeta, Verdict)>,
    /// Number of ledger events whose archive files were verified during the archiver's current pass.
    pub checked: u64,
}

/// The missing or corrupt parts of a log's archive.
struct Faults {
    /// The index of the first entry to archive again: the cluster still stores it, but no intact archive file does.
    from: u64,
    corrupt: Vec<File>,
}

impl Archiver {
    /// Removes a log's entries before `until` from the cluster, once they and the ledger are verified to be archived.
    pub(super) async fn expire_entries(
        &mut self,
        task: &ArchiveTask,
        until: u64,
    ) -> io::Result<()> {
        let ArchiveTask { object, shard, .. } = task;
        // Use this policy for the ledger too. Its own policy requires the external witnesses, and an unavailable
        // witness must not cause the disks to fill up.
        let policy = self.custodian.trust_policy(shard).await.map_err(io::Error::other)?;
        self.ensure_archived(object, shard, &policy, shard.first_sequence..until).await?;
        self.sync_ledger().await?;
        let ClusterView { record, ledger, .. } = ClusterView::read(self.node()).await?;
        let archived = record.first_unarchived_sequence(&ledger);
        if self.ledger_files.checked < archived {
            self.ensure_archived(&ledger::object_ref(), &ledger, &policy, 0..archived).await?;
            self.ledger_files.checked = archived;
        }
        let mut next_ms = Some(task.alarm_ms);
        while let Some(alarm_ms) = next_ms
            && self.proposer.report_demands().await
        {
            let object = object.clone();
            let step = ArchiveStep::Expire { object, shard: shard.number, alarm_ms, until };
            next_ms = match self.propose_progress(step).await? {
                Outcome::Expired { alarm_ms } => alarm_ms,
                other => {
                    return Err(io::Error::other(format!("entries did not expire: {other:?}")));
                }
            };
        }
        Ok(())
    }

    /// Ensures that intact files contain these entries of a log. A corrupt file is removed once its replacement is
    /// written.
    pub(super) async fn ensure_archived(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        entries: Range<u64>,
    ) -> io::Result<()> {
        let faults = self.find_invalid_files(object, shard, policy, &entries).await?;
        let Some(Faults { from, corrupt }) = faults else {
            return Ok(());
        };
        tracing::warn!(
            log = shard.title,
            from,
            "entries are missing from the archive: writing them again"
        );
        let path = self.write_file(object, from).await?;
        for file in corrupt.iter().filter(|file| file.meta.location != path) {
            self.archive.remove(file).await?;
        }
        match self.find_invalid_files(object, shard, policy, &entries).await? {
            None => Ok(()),
            Some(_) => Err(io::Error::other("the archive does not return what was written to it")),
        }
    }

    /// Verifies the files that contain any of these entries. Returns `None` if nothing needs repair.
    async fn find_invalid_files(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        entries: &Range<u64>,
    ) -> io::Result<Option<Faults>> {
        let mut files =
            self.archive.list_files(&log_dir(&self.home, &shard.title, shard.number)?).await?;
        files.retain(|file| file.entries.start < entries.end && entries.start < file.entries.end);
        let mut covered = entries.start;
        let mut from = None::<u64>;
        let mut corrupt = Vec::new();
        for file in files {
            match self.verify_file_cached(object, shard, policy, &file).await? {
                Some(Verdict::Intact) if file.entries.start <= covered => {
                    covered = covered.max(file.entries.end);
                }
                Some(Verdict::Corrupt(why)) => {
                    let path = &file.meta.location;
                    tracing::error!(%path, why, "a file of the archive is corrupt");
                    // Otherwise the file contains the remains of entries that the cluster no longer has.
                    if file.entries.start >= shard.first_sequence {
                        from = from.or(Some(file.entries.start));
                        corrupt.push(file);
                    }
                }
                _ => {}
            }
        }
        let from = from.into_iter().chain((covered < entries.end).then_some(covered)).min();
        Ok(from.map(|from| Faults { from, corrupt }))
    }

    /// Verifies an archive file, or returns the cached result. Returns `None` for a file that is kept, but does not
    /// count: it is in cold storage, or its tree is not a prefix of the cluster's log, as after a disk rollback.
    async fn verify_file_cached(
        &mut self,
        object: &ObjectRef,
        shard: &Shard,
        policy: &TrustPolicy,
        file: &File,
    ) -> io::Result<Option<Verdict>> {
        let today = utc_day(self.node().now_ms());
        let known = &mut self.ledger_files;
        if std::mem::replace(&mut known.day, today) != today {
            known.files.clear();
        }
        if let Some((meta, verdict)) = known.files.get(&file.meta.location)
            && *meta == file.meta
        {
            return Ok(Some(verdict.clone()));
        }
        let root = self.read_root_hash(object, shard.number, file.entries.end).await?;
        let Some(root) = root.filter(|root| file.matches_root(root)) else { return Ok(None) };
        let is_trusted = |signed: &SignedCheckpoint| policy.check(signed).is_ok();
        let origin = self.custodian.origin(shard);
        let verdict = match self.archive.verify(file, shard.number, &root, is_trusted).await {
            // Once the entries have expired, an auditor has only the file's own signatures.
            Ok(Verified { signed, .. })
                if signed.checkpoint.origin == origin && is_trusted(&signed) =>
            {
                Verdict::Intact
            }
            Ok(_) | Err(ReadError::Unsigned) => Verdict::Unsigned,
            Err(ReadError::Corrupt(why)) => Verdict::Corrupt(why),
            Err(ReadError::Cold) => return Ok(None),
            Err(ReadError::Io(error)) => return Err(error),
        };
        if shard.number == ledger::NUMBER {
            let known = (file.meta.clone(), verdict.clone());
            self.ledger_files.files.insert(file.meta.location.clone(), known);
        }
        Ok(Some(verdict))
    }

    /// Returns the root hash of the first `size` entries of the cluster's copy of a log, if it has that many.
    pub(super) async fn read_root_hash(
        &self,
        object: &ObjectRef,
        number: u64,
        size: u64,
    ) -> io::Result<Option<Hash>> {
        let ClusterView { snapshot, .. } = ClusterView::read(self.node()).await?;
        let shard = tree::load_shard(&*snapshot, object)?;
        let shard = shard.filter(|shard| shard.number == number && size <= shard.next_sequence);
        let root = |shard| run_blocking("archive", || tree::open(&*snapshot, &shard, size).root());
        shard.map(root).transpose()
    }
}
