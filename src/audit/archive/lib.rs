//! Archives every log in a directory or a bucket, as bundles that can be verified without a node.
//!
//! The leader runs the archiver, and reports each step to the state machine ([`tallykeep_machine::audit::archive`]).
//! Every step can be repeated, so a crash or a leader change causes at worst overlapping files.
//!
//! | when | what | where |
//! |---|---|---|
//! | an entry's day is over, or the entry is due | its log's new entries are written, as a *segment* | `write.rs` |
//! | after that, after a redaction, and once a day | the ledger's new events are written | `write.rs` |
//! | entries are due | their files and the ledger's are read back, and written again if need be. Then they expire | `expire.rs` |
//! | an entry was redacted | each file that contains it is edited, including those of other incarnations | `erase.rs` |
//! | the cluster was restored | the redactions of other incarnations are applied, before any text is written | `replay.rs` |
//! | a file of a ledger appears or changes | it is reported if it is forged, or left by a takeover | `survey.rs` |
//!
//! The archive's URL is a cluster setting, so every leader writes to the same location, regardless of its configuration
//! file.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod bucket;
mod erase;
mod expire;
mod export;
mod health;
mod listing;
mod location;
mod replay;
mod search;
mod store;
mod survey;
mod transport;
mod trust;
mod write;

use std::io;
use std::time::Duration;

use object_store::path::Path;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use tallykeep_custody::Custodian;
use tallykeep_machine::audit::archive::{ArchiveRecord, ArchiveReport, ArchiveStep};
use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::signers::load_signers;
use tallykeep_machine::{Cutoffs, Operation, Outcome, Settings, Shard, utc_day};
use tallykeep_propose::Proposer;
use tallykeep_query::audit::tree;
use tallykeep_query::bounds::DAY_OVER_MS;
use tallykeep_query::{ArchiveTask, Snapshot};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::background::run_blocking;
use tallykeep_runtime::metrics::metrics;

use expire::VerdictCache;
pub use export::Export;
pub use health::{ERRORS_MAX, Failure, Health};
pub use listing::Listing;
pub use location::Location;
use replay::Replay;
pub use search::{Criteria, Search};
pub use store::Archive;
use survey::Survey;
pub use transport::UPLOAD_PARTS_MAX;

/// How often the leader checks for new redactions, and archives the next batch of logs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two sweeps over all logs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of logs that the archiver processes in one pass of its loop.
const PASS_LOGS_MAX: usize = 256;
/// Maximum time that one pass of the archiver spends on writing files, and again on expiring entries. Remaining logs
/// wait for the next pass, so that redactions are not delayed for long.
const PHASE_TIME_MAX: Duration = Duration::from_secs(10);

/// Maintains the archive while this node is the leader. `open` opens the archive at a URL. Never returns.
pub async fn run(
    custodian: Custodian,
    proposer: Proposer,
    open: impl Fn(&str) -> Result<Archive, String> + Sync,
    published: watch::Sender<Health>,
) {
    let mut archiver = None;
    let mut health = Health::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let leadership = custodian.node().leadership();
        let started = Instant::now();
        if !matches!(leadership, Leadership::Local { .. }) {
            archiver = None;
        } else if let Err(error) =
            run_as_leader(&mut archiver, &mut health, &custodian, &proposer, &open).await
            && custodian.node().leadership() == leadership
        {
            metrics().archive_failures.inc();
            tracing::warn!(%error, "the audit log is not archived yet");
            let has_backlog = archiver.as_ref().is_some_and(|it| it.erase_from > 0);
            health.record_failure(&error, (!has_backlog).then_some(started));
            published.send_replace(health.clone());
            sleep(RETRY_INTERVAL - POLL_INTERVAL).await;
            continue;
        }
        match &archiver {
            None => health = Health::default(),
            Some(Archiver { position: None, .. }) => health.record_complete_sweep(),
            Some(_) => {}
        }
        published.send_replace(health.clone());
    }
}

/// Runs one pass of the archiver, if an archive is configured. `archiver` keeps the progress between passes.
async fn run_as_leader(
    archiver: &mut Option<Archiver>,
    health: &mut Health,
    custodian: &Custodian,
    proposer: &Proposer,
    open: &(impl Fn(&str) -> Result<Archive, String> + Sync),
) -> io::Result<()> {
    let node = custodian.node();
    let leadership = custodian.node().leadership();
    if Settings::load(node.state())?.archive.is_none() {
        *archiver = None;
        return Ok(());
    }
    // The generation of a restored cluster begins when its first node announces its keys.
    if node.identity().incarnation().map(u128::from)
        != Some(load_signers(node.state())?.incarnation)
    {
        return Ok(());
    }
    let state = ClusterView::read(node).await?;
    // Read the URL after the generation, so that writes to an earlier URL do not count for the new generation.
    let Some(url) = Settings::load(node.state())?.archive else { return Ok(()) };
    let ArchiveRecord { generation, erased, .. } = state.record;
    let origin = custodian.origin(&state.ledger);
    drop(state);
    archiver.take_if(|known| (known.leadership, known.generation) != (leadership, generation));
    let archiver = match archiver {
        Some(known) => known,
        None => {
            health.forget_files();
            let archive = open(url.as_str()).map_err(io::Error::other)?;
            archiver.insert(Archiver {
                custodian: custodian.clone(),
                proposer: proposer.clone(),
                home: archive.incarnation_dir(&origin)?,
                archive,
                leadership,
                generation,
                position: None,
                next_sweep: Instant::now(),
                has_written: false,
                needs_ledger: false,
                renew_ledger: None,
                erase_from: 0,
                survey: Survey::default(),
                replay: Replay::Due,
                ledger_files: VerdictCache::default(),
            })
        }
    };
    let passed = archiver.run_pass(health).await;
    health.is_sweep_clean &= passed.is_ok();
    if std::mem::take(&mut archiver.has_written) && archiver.check_leadership().await.is_err() {
        while archiver.propose_progress(ArchiveStep::Rewind { to: erased }).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
    passed
}

/// A linearizable view of the cluster's state.
struct ClusterView {
    snapshot: Box<dyn Snapshot>,
    /// The archive's progress. Database snapshots do not include this record, so it is read from the live state and may
    /// be newer than `snapshot`.
    record: ArchiveRecord,
    ledger: Shard,
}

impl ClusterView {
    async fn read(node: &Node) -> io::Result<Self> {
        let snapshot = node.reads().snapshot().await.map_err(io::Error::other)?;
        let ledger = tree::load_shard(&*snapshot, &ledger::object_ref())?;
        let ledger = ledger.ok_or_else(|| io::Error::other("the cluster has no ledger yet"))?;
        Ok(Self { record: ArchiveRecord::load(node.state())?, ledger, snapshot })
    }
}

/// The archiving state of one leader, for one term and one [generation](ArchiveRecord::generation).
struct Archiver {
    custodian: Custodian,
    proposer: Proposer,
    archive: Archive,
    /// The directory of the cluster's current incarnation.
    home: Path,
    leadership: Leadership,
    generation: u64,
    /// The key of the last log processed in the current sweep over all logs, or `None` between sweeps.
    position: Option<Vec<u8>>,
    next_sweep: Instant,
    /// Whether the archiver has tried to complete a file upload during its current pass.
    has_written: bool,
    /// Whether an archive file may refer to ledger events that are not archived yet.
    needs_ledger: bool,
    /// When to archive the ledger again, because outside witnesses had not cosigned its last segment.
    renew_ledger: Option<Instant>,
    /// The index of the ledger event at which the archiver resumes applying redactions, or 0 if it has tried all.
    erase_from: u64,
    survey: Survey,
    replay: Replay,
    ledger_files: VerdictCache,
}

impl Archiver {
    fn node(&self) -> &Node {
        self.custodian.node()
    }

    async fn run_pass(&mut self, health: &mut Health) -> io::Result<()> {
        self.archive.check_dir().map_err(io::Error::other)?;
        self.reapply_redactions().await?;
        // A file that cannot be edited must not stop the expiry of all logs.
        let erased = self.apply_redactions(health).await;
        let swept = self.sweep_logs(health).await;
        let synced = self.sync_ledger().await;
        erased.and(swept).and(synced).and(self.survey_ledgers(health).await)
    }

    /// Archives the ledger if other files depend on its new events, or if it has not been archived today.
    async fn sync_ledger(&mut self) -> io::Result<()> {
        let ClusterView { record, ledger, .. } = ClusterView::read(self.node()).await?;
        let archived = record.first_unarchived_sequence(&ledger);
        let is_behind = archived < record.ledger_needed
            || self.renew_ledger.is_some_and(|at| at <= Instant::now())
            || (self.needs_ledger && archived < ledger.next_sequence);
        let day = |at_ms: u64| utc_day(at_ms.saturating_sub(DAY_OVER_MS));
        if is_behind || day(record.ledger_ms) != day(self.node().now_ms()) {
            self.write_ledger().await?;
        }
        self.needs_ledger = false;
        Ok(())
    }

    /// Archives the next batch of logs, and removes their expired entries from the cluster. If one log fails, the next
    /// call resumes with the following log.
    async fn sweep_logs(&mut self, health: &mut Health) -> io::Result<()> {
        if self.position.is_none() && Instant::now() < self.next_sweep {
            return Ok(());
        }
        health.is_sweep_clean |= self.position.is_none();
        self.ledger_files.checked = 0;
        let mut tasks = self.next_tasks().await?;
        let mut is_last = tasks.len() < PASS_LOGS_MAX;
        let mut result = Ok(());
        // All are written first, so that one segment of the ledger covers them.
        for phase in [Phase::Write, Phase::Expire] {
            let deadline = Instant::now() + PHASE_TIME_MAX;
            for (index, task) in tasks.iter_mut().enumerate() {
                let done = match (phase, task.write_from, task.expire_until) {
                    (Phase::Write, Some(from), _) => {
                        self.write_file(&task.object, from).await.map(drop)
                    }
                    (Phase::Expire, _, Some(until)) => self.expire_entries(task, until).await,
                    _ => continue,
                };
                if let Err(error) = done {
                    let error = io::Error::other(format!("{}: {error}", task.shard.title));
                    result = result.and(Err(error));
                    task.expire_until = None;
                } else if Instant::now() < deadline {
                    continue;
                }
                is_last &= index + 1 == tasks.len();
                tasks.truncate(index + 1);
                break;
            }
        }
        self.position = if is_last { None } else { tasks.last().map(ArchiveTask::sweep_key) };
        self.next_sweep = Instant::now() + SWEEP_INTERVAL;
        result
    }

    async fn next_tasks(&self) -> io::Result<Vec<ArchiveTask>> {
        let ClusterView { snapshot, .. } = ClusterView::read(self.node()).await?;
        let state = self.node().state();
        let (clock, steady_ms) = self.node().read_clock();
        let cutoffs = Cutoffs::load(state, clock.to_confirmed_ms(steady_ms))?;
        let after = self.position.as_deref();
        let now_ms = clock.to_unix_ms(steady_ms);
        run_blocking("archive", || {
            tallykeep_query::archive_tasks(&*snapshot, state, after, PASS_LOGS_MAX, now_ms, cutoffs)
        })
    }

    /// Confirms with a majority that this node has been the leader since the archiver was created.
    async fn check_leadership(&self) -> io::Result<()> {
        self.node().reads().snapshot().await.map_err(io::Error::other)?;
        match self.node().leadership() == self.leadership {
            true => Ok(()),
            false => Err(io::Error::other("this node is no longer the leader")),
        }
    }

    async fn propose_progress(&self, step: ArchiveStep) -> io::Result<Outcome> {
        let report = Operation::Archive(ArchiveReport { generation: self.generation, step });
        Ok(self.proposer.execute(None, report).await.map_err(io::Error::other)?.outcome)
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Write,
    Expire,
}
