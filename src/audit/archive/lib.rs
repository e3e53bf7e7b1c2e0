//! Keeps a copy of every log in a folder or a bucket, as bundles that can be verified without a node.
//!
//! The leader does it, and reports each step to the state machine ([`tallykeep_machine::audit::archive`]). Any step may be done twice, so a
//! crash or a new leader leaves at most files that overlap.
//!
//! | when | what | where |
//! |---|---|---|
//! | an entry's day is over, or the entry is due | its log's new entries are written, as a *segment* | `write.rs` |
//! | after that, after a redaction, and once a day | so are the ledger's | `write.rs` |
//! | entries are due | their files and the ledger's are read back, and written again if need be. Then they expire | `expire.rs` |
//! | an entry was redacted | each file that has it is edited, also those of other incarnations | `erase.rs` |
//! | the cluster was restored | the redactions of other incarnations are applied, before any text is written | `replay.rs` |
//!
//! The archive's URL is a setting of the cluster, so every leader writes to the same place, whatever its own file says.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod erase;
mod expire;
mod location;
mod replay;
mod store;
mod write;

use std::io;
use std::time::Duration;

use object_store::path::Path;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use tallykeep_cosign::Cosign;
use tallykeep_machine::audit::archive::{ArchiveRecord, ArchiveReport, ArchiveStep};
use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::signers::signers;
use tallykeep_machine::{Cutoffs, Operation, Outcome, Settings, Shard, day_at};
use tallykeep_propose::Proposer;
use tallykeep_query::audit::tree;
use tallykeep_query::bounds::DAY_OVER_MS;
use tallykeep_query::{ArchiveTask, Snapshot};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::background::run_blocking;
use tallykeep_runtime::metrics::metrics;
use tallykeep_tlog::Origin;

use expire::Verdicts;
pub use location::Location;
use replay::Replay;
pub use store::Archive;

/// How often the leader looks for redactions, and at the next logs of a sweep.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two sweeps over all logs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How many logs a pass looks at.
const PASS_LOGS_MAX: usize = 256;
/// After this time of writing, or of expiring, a pass leaves its other logs to the next one. So redactions do not wait long.
const PHASE_TIME_MAX: Duration = Duration::from_secs(10);

/// Keeps the archive while this node leads. `open` makes an archive of its URL, or says why not. Runs for ever.
///
/// `failure` contains the last error while the archive keeps failing: from the second failure until a complete sweep
/// succeeds. A single failure is normal when a cluster starts.
pub async fn run(
    cosign: Cosign,
    proposer: Proposer,
    open: impl Fn(&str) -> Result<Archive, String> + Sync,
    failure: watch::Sender<Option<String>>,
) {
    let (mut archiver, mut has_failed) = (None, false);
    loop {
        sleep(POLL_INTERVAL).await;
        let leadership = cosign.node().leadership();
        if !matches!(leadership, Leadership::Local { .. }) {
            archiver = None;
        } else if let Err(error) = lead(&mut archiver, &cosign, &proposer, &open).await
            && cosign.node().leadership() == leadership
        {
            metrics().archive_failures.inc();
            tracing::warn!(%error, "the audit log is not archived yet");
            failure.send_replace(has_failed.then(|| error.to_string()));
            has_failed = true;
            sleep(RETRY_INTERVAL - POLL_INTERVAL).await;
            continue;
        }
        if archiver.as_ref().is_none_or(|it| it.is_sweep_clean && it.position.is_none()) {
            failure.send_replace(None);
            has_failed = false;
        }
    }
}

/// Makes one pass, if the cluster has an archive. `archiver` is that of the pass before.
async fn lead(
    archiver: &mut Option<Archiver>,
    cosign: &Cosign,
    proposer: &Proposer,
    open: &(impl Fn(&str) -> Result<Archive, String> + Sync),
) -> io::Result<()> {
    let (node, leadership) = (cosign.node(), cosign.node().leadership());
    if Settings::load(node.state())?.archive.is_none() {
        *archiver = None;
        return Ok(());
    }
    // The generation of a restored cluster begins when its first node announces its keys.
    if node.identity().incarnation().map(u128::from) != Some(signers(node.state())?.incarnation) {
        return Ok(());
    }
    let state = State::read(node).await?;
    // Read after the generation, so that nothing counts which goes to an earlier URL.
    let Some(url) = Settings::load(node.state())?.archive else { return Ok(()) };
    let ArchiveRecord { generation, erased, .. } = state.record;
    let origin = cosign.origin(&state.ledger);
    drop(state);
    archiver.take_if(|known| (known.leadership, known.generation) != (leadership, generation));
    let archiver = match archiver {
        Some(known) => known,
        None => {
            let archive = open(url.as_str()).map_err(io::Error::other)?;
            let origin = Origin::parse(&origin).ok_or_else(|| io::Error::other(origin.clone()))?;
            archiver.insert(Archiver {
                cosign: cosign.clone(),
                proposer: proposer.clone(),
                home: archive.incarnation(&origin),
                archive,
                leadership,
                generation,
                position: None,
                next_sweep: Instant::now(),
                is_sweep_clean: false,
                has_written: false,
                owes_ledger: false,
                renew_ledger: None,
                erase_from: 0,
                replay: Replay::Due,
                ledger_files: Verdicts::default(),
            })
        }
    };
    let passed = archiver.pass().await;
    archiver.is_sweep_clean &= passed.is_ok();
    if std::mem::take(&mut archiver.has_written) && archiver.check_leadership().await.is_err() {
        while archiver.report(ArchiveStep::Rewind { to: erased }).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
    passed
}

/// The cluster's state, with everything that was committed before it was read.
struct State {
    snapshot: Box<dyn Snapshot>,
    /// A snapshot has no registers, so this may be newer.
    record: ArchiveRecord,
    ledger: Shard,
}

impl State {
    async fn read(node: &Node) -> io::Result<Self> {
        let snapshot = node.reads().snapshot().await.map_err(io::Error::other)?;
        let ledger = tree::shard(&*snapshot, &ledger::object())?;
        let ledger = ledger.ok_or_else(|| io::Error::other("the cluster has no ledger yet"))?;
        Ok(Self { record: ArchiveRecord::load(node.state())?, ledger, snapshot })
    }
}

/// The work of one leader, in one term and one [generation](ArchiveRecord::generation).
struct Archiver {
    cosign: Cosign,
    proposer: Proposer,
    archive: Archive,
    /// The folder of this incarnation.
    home: Path,
    leadership: Leadership,
    generation: u64,
    /// The last log that the sweep has dealt with; `None` between two sweeps.
    position: Option<Vec<u8>>,
    next_sweep: Instant,
    /// Whether no pass has failed since the last sweep began.
    is_sweep_clean: bool,
    /// Whether this pass has tried to finish a file.
    has_written: bool,
    /// Whether a file may refer to more of the ledger than is archived.
    owes_ledger: bool,
    /// When to archive the ledger again, because outside witnesses had not cosigned its last segment.
    renew_ledger: Option<Instant>,
    /// Where the next pass looks for redactions, if that is behind one that has failed; 0 otherwise.
    erase_from: u64,
    replay: Replay,
    ledger_files: Verdicts,
}

impl Archiver {
    fn node(&self) -> &Node {
        self.cosign.node()
    }

    async fn pass(&mut self) -> io::Result<()> {
        self.archive.check_folder().map_err(io::Error::other)?;
        self.replay().await?;
        // A file that cannot be edited must not stop the expiry of all logs.
        let erased = self.erase().await;
        let swept = self.sweep().await;
        erased.and(swept).and(self.settle_ledger().await)
    }

    /// Archives the ledger if files need it, or if that has not been done today.
    async fn settle_ledger(&mut self) -> io::Result<()> {
        let State { record, ledger, .. } = State::read(self.node()).await?;
        let archived = record.first_unarchived(&ledger);
        let is_behind = archived < record.ledger_needed
            || self.renew_ledger.is_some_and(|at| at <= Instant::now())
            || (self.owes_ledger && archived < ledger.next_sequence);
        let day = |at_ms: u64| day_at(at_ms.saturating_sub(DAY_OVER_MS));
        if is_behind || day(record.ledger_ms) != day(self.node().now_ms()) {
            self.write_ledger().await?;
        }
        self.owes_ledger = false;
        Ok(())
    }

    /// Writes the next logs, and lets their entries expire. After a failure, the sweep goes on behind that log.
    async fn sweep(&mut self) -> io::Result<()> {
        if self.position.is_none() && Instant::now() < self.next_sweep {
            return Ok(());
        }
        self.is_sweep_clean |= self.position.is_none();
        self.ledger_files.checked = 0;
        let mut tasks = self.tasks().await?;
        let (mut is_last, mut result) = (tasks.len() < PASS_LOGS_MAX, Ok(()));
        // All are written first, so that one segment of the ledger covers them.
        for phase in [Phase::Write, Phase::Expire] {
            let deadline = Instant::now() + PHASE_TIME_MAX;
            for (place, task) in tasks.iter_mut().enumerate() {
                let done = match (phase, task.write_from, task.expire_until) {
                    (Phase::Write, Some(from), _) => self.write(&task.object, from).await.map(drop),
                    (Phase::Expire, _, Some(until)) => self.expire(task, until).await,
                    _ => continue,
                };
                if let Err(error) = done {
                    let error = io::Error::other(format!("{}: {error}", task.shard.title));
                    (result, task.expire_until) = (result.and(Err(error)), None);
                } else if Instant::now() < deadline {
                    continue;
                }
                is_last &= place + 1 == tasks.len();
                tasks.truncate(place + 1);
                break;
            }
        }
        self.position = tasks.last().filter(|_| !is_last).map(ArchiveTask::position);
        self.next_sweep = Instant::now() + SWEEP_INTERVAL;
        result
    }

    async fn tasks(&self) -> io::Result<Vec<ArchiveTask>> {
        let State { snapshot, .. } = State::read(self.node()).await?;
        let state = self.node().state();
        let (clock, steady_ms) = (self.node().progress().borrow().clock, self.node().steady_ms());
        let cutoffs = Cutoffs::load(state, clock.confirmed_ms(steady_ms))?;
        let (after, now_ms) = (self.position.as_deref(), clock.date_ms(steady_ms));
        run_blocking("archive", || {
            tallykeep_query::tasks(&*snapshot, state, after, PASS_LOGS_MAX, now_ms, cutoffs)
        })
    }

    /// Checks with a majority that no other node has led since this one began.
    async fn check_leadership(&self) -> io::Result<()> {
        self.node().reads().snapshot().await.map_err(io::Error::other)?;
        match self.node().leadership() == self.leadership {
            true => Ok(()),
            false => Err(io::Error::other("this node is no longer the leader")),
        }
    }

    async fn report(&self, step: ArchiveStep) -> io::Result<Outcome> {
        let report = Operation::Archive(ArchiveReport { generation: self.generation, step });
        Ok(self.proposer.execute(None, report).await.map_err(io::Error::other)?.outcome)
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Write,
    Expire,
}
