//! Writes scheduled backups to a directory or a bucket, and finds the newest one for a restore.
//!
//! Each node ensures that its backup location contains a verified backup from the current interval. The nodes do not
//! know whether they share the location, and do not coordinate. When a backup is due, they check in turns: a node that
//! finds the backup complete or in progress does nothing. So a shared location gets one backup, and each node-local
//! location gets one too.
//!
//! A node counts and removes only files of its own incarnation. So a new or restored cluster never removes the backups
//! of its predecessor.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod file;
mod find;
mod name;
mod prune;
mod reuse;
mod schedule;
mod signature;
mod store;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use tallykeep_api_types::cluster::backup::{BackupManifest, File, SharedCopy};
use tallykeep_machine::audit::signers::load_signers;
use tallykeep_raft::Node;
use tallykeep_runtime::background::{self, blocking};
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{DiskSpace, disk_space, is_on_network_file_system};
use tallykeep_tls::PeerTls;

pub use file::BackupFile;
pub use find::find;
use name::{Name, sanitize_cluster};
use prune::Fault;
use schedule::Listing;
pub use schedule::Schedule;
pub use signature::sign;
pub use store::with_context;
use store::{Source, Store};

/// How often a newly started node checks whether it is ready.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of [turns](Schedule::stagger_interval) (the time that each node gets to start a due backup) that a node waits
/// after a failed backup.
const RETRY_TURNS: u32 = 3;
/// How often a node checks between backups whether the disk is short of space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for the list of backups.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The scheduled backups of a node.
pub struct Backups {
    store: Store,
    schedule: Schedule,
    /// The key that signs backups and the CAs that verify them, if the node has TLS.
    tls: Option<Arc<PeerTls>>,
    /// The node's data directory.
    data: PathBuf,
    /// Number of bytes that must remain free after a backup is written to a directory.
    free_bytes_min: u64,
    started: Instant,
    status: Mutex<Status>,
}

/// What the node knows about its backups. Most of it is reported in [`tallykeep_api_types::Backups`].
#[derive(Clone, Default)]
struct Status {
    is_remote: bool,
    newest_ms: Option<u64>,
    error: Option<String>,
    deleted_for_space: bool,
    /// The kept backups that were found broken when garbage was last collected, by their file names.
    broken: BTreeMap<String, Fault>,
    /// The size of the state when this node last began a backup.
    state_bytes: u64,
    /// The backups that existed when garbage was last collected, unless this node has begun one since.
    collected: Option<Listing>,
    /// Since when this node has found no backup of the current period.
    missing_since: Option<Instant>,
}

impl Backups {
    /// Creates the scheduler for backups to `url`, without accessing that location. `data` is the node's data
    /// directory, and `disk_reserve_bytes` is the disk space that the node keeps free.
    ///
    /// # Errors
    /// If the URL is invalid, see [`tallykeep_archive::Location`].
    pub fn new(
        url: &str,
        schedule: Schedule,
        data: PathBuf,
        disk_reserve_bytes: u64,
    ) -> Result<Self, String> {
        Ok(Self {
            store: Store::from_url(url)?,
            schedule,
            tls: None,
            data,
            // The directory may share its disk with the data. With only the reserve left, the next write would be
            // rejected.
            free_bytes_min: disk_reserve_bytes.saturating_mul(2),
            started: Instant::now(),
            status: Mutex::default(),
        })
    }

    /// Makes a node with TLS sign its backups, and count only those that a node of its cluster has signed.
    pub fn with_tls(self, tls: Option<Arc<PeerTls>>) -> Self {
        Self { tls, ..self }
    }

    /// Returns the backup directory, or `None` if backups go to a bucket.
    pub fn dir(&self) -> Option<&Path> {
        self.store.dir()
    }

    /// Returns true if the backups are stored in a bucket or on a network file system.
    pub async fn is_remote(&self) -> bool {
        let Some(dir) = self.dir().map(Path::to_owned) else { return true };
        blocking(move || Ok(is_on_network_file_system(&dir))).await.unwrap_or(false)
    }

    /// Returns the backup status that is shown to operators.
    pub fn status_report(&self) -> tallykeep_api_types::Backups {
        let Status { is_remote, newest_ms, error, deleted_for_space, broken, .. } =
            self.status.lock().clone();
        let url = self.store.url.clone();
        let interval_ms = self.schedule.interval_ms;
        tallykeep_api_types::Backups {
            url,
            remote: is_remote,
            newest_time: newest_ms,
            interval_ms,
            error,
            deleted_for_space,
            broken: broken.iter().map(|(name, it)| format!("{name}: {}", it.reason)).collect(),
        }
    }

    /// Returns the age of the newest backup, or the node's uptime if no backup was found. `now_ms` is the time on the
    /// cluster's clock.
    pub fn newest_age_ms(&self, now_ms: u64) -> u64 {
        let uptime_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        // A backup from the future must not hide that later ones fail.
        self.status.lock().newest_ms.map_or(uptime_ms, |ms| ms.abs_diff(now_ms))
    }

    /// Returns the URL of each backup of the cluster, with the time at which its rotation is due, in ms since the Unix
    /// epoch. Unreadable backups and those of other incarnations have no such time. If the listing fails, returns the
    /// location's URL.
    pub async fn list_rotations(&self, node: &Node) -> BTreeMap<String, Option<u64>> {
        let cluster = sanitize_cluster(node.cluster());
        let listed = timeout(LIST_TIMEOUT, self.store.list(|name| name.cluster == cluster)).await;
        let Ok(Ok(mut own)) = listed else { return [(self.store.url.clone(), None)].into() };
        let others = own.verified.extract_if(.., |it| Some(it.incarnation) != incarnation(node));
        // No node removes the shared files of another incarnation, and the texts are in those.
        let url = self.store.url.trim_end_matches('/');
        let others = others.flat_map(|name| {
            [self.store.url_of(&name), format!("{url}/files/{:032x}_*", name.incarnation)]
        });
        let others: Vec<_> = others.map(|url| (url, None)).collect();
        let broken = self.status.lock().broken.clone();
        let mut newer = 0;
        let rotations = own.verified.iter().rev().map(|name| {
            let fault = broken.get(&name.to_string());
            let due_ms = self.schedule.rotation_ms(&own, newer, node.now_ms());
            newer += usize::from(fault.is_none());
            (self.store.url_of(name), fault.is_none_or(|it| it.is_understood).then_some(due_ms))
        });
        rotations.chain(others).collect()
    }

    /// Runs the schedule forever. After each backup, calls `record_audit` with an entry for the admin audit log.
    pub async fn run<F: Future<Output = ()>>(
        &self,
        node: &Node,
        record_audit: impl Fn(Value) -> F,
    ) {
        let turn = self.schedule.stagger_interval();
        let until_ready = async {
            while !can_back_up(node) {
                sleep(START_POLL_INTERVAL).await;
            }
        };
        // A node that does not become ready still reports the backups that it has.
        let _ = timeout(turn, until_ready).await;
        let mut due_since = None;
        loop {
            match self.run_once(node, &mut due_since).await {
                Ok(entry) => {
                    if let Some(entry) = entry {
                        record_audit(entry).await;
                    }
                    self.pause(node, turn / 2).await;
                }
                Err(error) => {
                    metrics().backup_failures.inc();
                    tracing::warn!(url = self.store.url, %error, "a scheduled backup failed");
                    self.status.lock().error = Some(error.to_string());
                    self.pause(node, turn * RETRY_TURNS).await;
                }
            }
        }
    }

    /// Waits for `duration`. Meanwhile, old backups give way to a state that grows on the same disk.
    async fn pause(&self, node: &Node, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            // The next backup reports an error that persists.
            let _ = self.make_room(node, 0, &[]).await;
            sleep_until(end.min(Instant::now() + SPACE_POLL_INTERVAL)).await;
        }
    }

    /// Lists the backups and removes obsolete ones. If a backup is due, and the nodes ahead of this one have not
    /// created it in time, creates the backup and returns its admin audit log entry.
    async fn run_once(
        &self,
        node: &Node,
        due_since: &mut Option<Instant>,
    ) -> io::Result<Option<Value>> {
        let Some(incarnation) = incarnation(node) else { return Ok(None) };
        // The file system may be mounted after the node has started.
        let is_remote = self.is_remote().await;
        self.status.lock().is_remote = is_remote;
        self.store.create_dir().await?;
        let own = self.list_until_newest_genuine(incarnation).await?;
        self.status.lock().newest_ms = own.verified.last().map(|newest| newest.time_ms);
        if !can_back_up(node) {
            *due_since = None;
            return Ok(None);
        }
        // A file that cannot be removed must not stop the backups.
        let removed = self.remove_obsolete(node, incarnation).await;
        if !self.is_due(node, &own) {
            *due_since = None;
        } else if due_since.get_or_insert_with(Instant::now).elapsed() >= self.stagger_delay(node) {
            let entry = self.back_up(node, incarnation, own.verified.last()).await;
            // The marker of a failed backup would keep the other nodes from stepping in.
            let _ = self.remove_obsolete(node, incarnation).await;
            let entry = entry?;
            *due_since = None;
            return Ok(entry);
        } else {
            return Ok(None);
        }
        removed?;
        self.status.lock().error.take_if(|_| self.schedule.has_current_backup(&own, node.now_ms()));
        Ok(None)
    }

    async fn list(&self, incarnation: u128) -> io::Result<Listing> {
        self.store.list(|name| name.incarnation == incarnation).await
    }

    /// Lists the backups up to the newest genuine one, so that other files cannot affect the schedule.
    async fn list_until_newest_genuine(&self, incarnation: u128) -> io::Result<Listing> {
        let mut listing = self.list(incarnation).await?;
        while let Some(name) = listing.verified.last()
            && !matches!(self.read(name).await, Ok((_, None)))
        {
            listing.verified.pop();
        }
        Ok(listing)
    }

    /// Returns the manifest of a backup, and the reason why it may be forged, if there is one.
    async fn read(&self, name: &Name) -> io::Result<(BackupManifest, Option<&'static str>)> {
        let (manifest, digests) = self.store.read(name).await?;
        let doubt = self.tls.as_ref().and_then(|tls| {
            self.store.file(name).verify_signature(&tls.verifier(), &manifest, &digests).err()
        });
        Ok((manifest, doubt))
    }

    fn is_due(&self, node: &Node, listing: &Listing) -> bool {
        let now_ms = node.now_ms();
        let mut status = self.status.lock();
        if self.schedule.has_current_backup(listing, now_ms) {
            status.missing_since = None;
            return false;
        }
        // Markers can be forged, so a series of them delays a backup no longer than one does.
        let waited = status.missing_since.get_or_insert_with(Instant::now).elapsed();
        waited >= Duration::from_millis(self.schedule.interval_ms / 2)
            || !self.schedule.is_peer_writing(listing, node.id(), now_ms)
    }

    /// Returns how long this node waits for other nodes to create a due backup. The order is fixed, because only the
    /// backups of one node share files. The highest id comes first, because the lowest is usually the first leader.
    /// Standbys come last, because they may lag, and may be far from the backup location.
    fn stagger_delay(&self, node: &Node) -> Duration {
        let standbys = node.standbys();
        let turn = |id: u64| (standbys.contains(&id), Reverse(id));
        let before = node.members().into_iter().filter(|id| turn(*id) < turn(node.id()));
        before.map(|_| self.schedule.stagger_interval()).sum()
    }

    async fn remove_obsolete(&self, node: &Node, incarnation: u128) -> io::Result<()> {
        let listing = self.list(incarnation).await?;
        let wanted = self.schedule.keep + self.status.lock().broken.len();
        self.status.lock().deleted_for_space &= listing.verified.len() < wanted;
        let mut result = Ok(());
        for name in &listing.partial {
            if self.schedule.is_abandoned(name, node.id(), node.now_ms()) {
                result = result.and(self.store.remove_marker(name).await);
            }
        }
        if self.status.lock().collected.as_ref() != Some(&listing) {
            let left = self.prune((incarnation, node.id()), self.schedule.keep, None, &[]).await?;
            self.status.lock().collected = left;
        }
        result
    }

    /// Returns the space on the disk of the backup directory, or `None` for a bucket.
    async fn measure_space(&self) -> io::Result<Option<DiskSpace>> {
        let dir = self.dir().map(Path::to_owned);
        blocking(move || dir.as_deref().map(disk_space).transpose()).await
    }

    /// Returns true if the backup directory is on the same file system as the node's data.
    async fn shares_disk_with_data(&self) -> io::Result<bool> {
        let Some(dir) = self.dir().map(Path::to_owned) else { return Ok(false) };
        let data = self.data.clone();
        blocking(move || Ok(dir.metadata()?.dev() == data.metadata()?.dev())).await
    }

    /// Removes the oldest backups until the data disk has room for `bytes` more. Never removes the newest intact one, or
    /// the copies of the `pending` files. Does nothing on another disk, where a lack of space cannot stop the node.
    async fn make_room(&self, node: &Node, bytes: u64, pending: &[File]) -> io::Result<()> {
        let Some(incarnation) = incarnation(node) else { return Ok(()) };
        while self.shares_disk_with_data().await?
            && let Some(DiskSpace { free, size }) = self.measure_space().await?
        {
            // Compactions can rewrite the state faster than backups are removed, while a snapshot and a backup's
            // checkpoint each keep older files.
            let headroom = (2 * self.status.lock().state_bytes).min(size / 3);
            if free >= self.free_bytes_min.saturating_add(bytes + headroom) {
                break;
            }
            let Listing { mut verified, partial } = self.list(incarnation).await?;
            let broken = self.status.lock().broken.clone();
            verified.retain(|name| broken.get(&name.to_string()).is_none_or(|it| it.is_understood));
            let [oldest, _, ..] = &verified[..] else { break };
            // The copies of a peer that is writing are not collected, so removing its backups would free nothing.
            if oldest.node != node.id() && partial.iter().any(|it| it.node == oldest.node) {
                break;
            }
            self.prune((incarnation, node.id()), 1, Some(oldest), pending).await?;
            if self.list(incarnation).await?.verified.contains(oldest) {
                break;
            }
            tracing::warn!(file = %oldest, free, "removed the oldest backup to free disk space");
            self.status.lock().deleted_for_space = true;
        }
        Ok(())
    }

    /// Fails unless enough space remains after `bytes` more are written.
    async fn check_space(&self, bytes: u64) -> io::Result<()> {
        let free = self.measure_space().await?.map_or(u64::MAX, |space| space.free);
        if free >= bytes.saturating_add(self.free_bytes_min) {
            return Ok(());
        }
        let [bytes, free_min, free] =
            [bytes, self.free_bytes_min, free].map(|it| it.div_ceil(1 << 20));
        let message = format!(
            "not enough disk space: the backup needs at least {bytes} MiB and must leave {free_min} MiB, but {free} MiB \
             are free"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    /// Writes the copies that are missing or corrupt, and then the backup that refers to them. Returns the backup's id
    /// and the number of bytes written. Notifies `progress` after each copy. An error leaves a partial backup behind.
    async fn write(
        &self,
        node: &Node,
        name: &Name,
        mut contents: BackupManifest,
        source: Source,
        progress: &Notify,
    ) -> io::Result<(String, u64)> {
        self.status.lock().collected = None;
        self.status.lock().state_bytes = contents.state_size();
        let previous = self.store.begin(name).await?;
        let new_bytes = self.assign_copies(name, previous.as_ref(), &mut contents, &source).await?;
        let pending = contents.files.clone();
        let mut written = 0;
        for file in &mut contents.files {
            let Some(copy) = file.shared.clone() else { continue };
            let left = new_bytes.saturating_sub(written);
            // A backup that cannot be removed matters only if the new one does not fit.
            let _ = self.make_room(node, left, &pending).await;
            let target = self.store.file(name).locate(&copy);
            let (stored, bytes, known) = (target.clone(), file.bytes, copy.clone());
            let verify = move || stored.read_back(bytes, &known.sha256, known.etag.as_deref());
            let etag = match background::run("backup", verify).await {
                Ok(etag) => etag,
                // A corrupt copy keeps its name, which repairs the older backups too.
                Err(error) => {
                    if copy.name != name.copy_name(&copy.sha256) {
                        tracing::warn!(%error, "replacing a damaged file of earlier backups");
                    }
                    self.check_space(left.max(bytes)).await?;
                    written += bytes;
                    store::write_file(target, source.open(file)?, bytes, copy.sha256.clone())
                        .await?
                }
            };
            file.shared = Some(SharedCopy { etag, ..copy });
            progress.notify_one();
        }
        contents.files.extend(self.tls.is_some().then(File::signature));
        let id = self.store.finish(name, &contents, self.tls.as_deref()).await?;
        Ok((id, written + contents.tar_size()))
    }

    /// Creates a backup, and returns its admin audit log entry. `newest` is the latest existing backup. Returns `None`
    /// if another node has started a backup meanwhile.
    async fn back_up(
        &self,
        node: &Node,
        incarnation: u128,
        newest: Option<&Name>,
    ) -> io::Result<Option<Value>> {
        // On a low disk, the checkpoint of a hopeless attempt would keep the files of expired entries.
        let _ = self.make_room(node, 0, &[]).await;
        self.check_space(1).await?;
        let time_ms = node.now_ms();
        // This contacts the leader first, so a partitioned or lagging node never writes an old state under a new name.
        let backup = Arc::new(node.backup().await.map_err(io::Error::other)?);
        let contents = backup.manifest().clone();
        let applied = contents.applied;
        let bytes = contents.tar_size();
        if let Some(newest) = newest.filter(|newest| newest.applied > applied) {
            return Err(io::Error::other(format!(
                "{newest} is ahead of the cluster, which is at entry {applied}: the nodes may run on old copies of \
                 their data"
            )));
        }
        if !self.is_due(node, &self.list_until_newest_genuine(incarnation).await?) {
            return Ok(None);
        }
        let cluster = sanitize_cluster(node.cluster());
        let name = Name { cluster, time_ms, incarnation, applied, node: node.id() };
        let (source, progress) = (Source(Arc::downgrade(&backup)), Notify::new());
        let mut written = pin!(self.write(node, &name, contents, source, &progress));
        let limit = self.schedule.write_timeout();
        let in_time = wait_while_progressing(&mut written, &progress, limit).await;
        // The checkpoint pins disk space, and prevents redacted texts from being erased.
        background::spawn("backup", move || drop(backup));
        let (id, written) = match in_time {
            Some(written) => written?,
            None => {
                let limit = humantime::format_duration(limit);
                self.status.lock().error = Some(format!("{name} has made no progress for {limit}"));
                // A thread cannot be cancelled, and each new attempt would hang in another one.
                written.await?
            }
        };
        metrics().backups.inc();
        self.status.lock().newest_ms = Some(time_ms);
        self.status.lock().error = None;
        let file = self.store.url_of(&name);
        tracing::info!(file, bytes, written, "created a scheduled backup");
        let details = json!({"node": node.id(), "file": file, "id": id, "bytes": bytes, "bytesWritten": written});
        Ok(Some(json!({"type": "admin", "action": "backup.scheduled", "details": details})))
    }
}

/// Returns the result of `work`, or `None` once `progress` has not been notified for `limit`. A limit on the whole work
/// would keep a large state from ever being backed up over a slow link.
async fn wait_while_progressing<T>(
    work: impl Future<Output = T>,
    progress: &Notify,
    limit: Duration,
) -> Option<T> {
    let stalled = async { while timeout(limit, progress.notified()).await.is_ok() {} };
    tokio::select! {
        biased;
        result = work => Some(result),
        () = stalled => None,
    }
}

fn incarnation(node: &Node) -> Option<u128> {
    node.identity().incarnation().map(u128::from)
}

/// Returns true if the node is ready, and the cluster has written to its state in the current incarnation. Until then,
/// the cluster's clock is not valid.
fn can_back_up(node: &Node) -> bool {
    let has_begun =
        || load_signers(node.state()).is_ok_and(|it| Some(it.incarnation) == incarnation(node));
    node.ready().is_ok() && has_begun()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_from_the_future_does_not_count_as_recent() {
        let schedule = Schedule { interval_ms: 1000, keep: 1 };
        let backups = Backups::new("file:///backups", schedule, "data".into(), 0).unwrap();
        backups.status.lock().newest_ms = Some(9000);
        assert_eq!((backups.newest_age_ms(9500), backups.newest_age_ms(1000)), (500, 8000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_may_take_longer_than_the_write_timeout_but_one_file_may_not() {
        let progress = Notify::new();
        let write = async |files_s: [u64; 3]| {
            for file_s in files_s {
                sleep(Duration::from_secs(file_s)).await;
                progress.notify_one();
            }
        };
        let limit = Duration::from_secs(10);
        assert_eq!(wait_while_progressing(write([9, 9, 9]), &progress, limit).await, Some(()));
        assert_eq!(wait_while_progressing(write([1, 11, 1]), &progress, limit).await, None);
    }
}
