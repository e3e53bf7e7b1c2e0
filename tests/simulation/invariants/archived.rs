//! Invariants: with an archive, every entry is in the cluster or in an intact file, unless a fault has destroyed that file
//! after the entry was due. After the last fault, all entries move to the archive within a bounded time.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Read;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use tokio::time::{Instant, sleep};

use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::store;
use tallykeep_machine::{SettingsRecord, Snapshot};

use crate::environment::host::Host;
use crate::environment::world::{World, lock};
use crate::invariants::trees::{self, ParsedBundle, shard_of};

pub const COMPLETE: &str = "every entry is in the cluster or in the archive";
pub const FINISHES: &str = "archiving finishes";

/// How long an entry may stay in the cluster after it is due. A leader that has failed waits 10 s.
const ARCHIVING_MAX: Duration = Duration::from_secs(40);
/// How far the cluster's clock may be from the true time, unless it has jumped.
const CLOCK_ERROR_MS: u64 = 2_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The entries that a fault may have destroyed, as pairs of shard number and index.
pub type Excused = BTreeSet<(u64, u64)>;

/// Decompresses as much of `file` as possible. The flag is true if the whole file was decompressed.
pub fn decompress(file: &[u8]) -> (Vec<u8>, bool) {
    let mut text = Vec::new();
    let is_whole = MultiGzDecoder::new(file).read_to_end(&mut text).is_ok();
    (text, is_whole)
}

fn read(file: &[u8]) -> Option<ParsedBundle> {
    let (text, is_whole) = decompress(file);
    trees::read_bundle(&text).ok().filter(|_| is_whole)
}

/// Records that a fault destroys a file that a node has already read back. The file's due entries may then be lost,
/// because the node may have deleted them.
pub fn allow_loss(world: &World, file: &[u8]) {
    let (Some(lines), Some(retention_ms)) = (read(file), world.plan.retention_ms) else { return };
    let now_ms = world.true_ms() + CLOCK_ERROR_MS;
    let kept = now_ms - retention_ms..now_ms;
    let shard = shard_of(&lines.header.signed.checkpoint.origin);
    let due = lines.items.iter().filter(|item| !kept.contains(&item.leaf.at_ms));
    lock(&world.excused).extend(due.map(|item| (shard, item.index)));
}

/// Returns the entries of all logs except the ledger: the position and time of each, and whether the cluster still
/// stores it.
async fn entries(world: &World, hosts: &[Host]) -> Result<Vec<((u64, u64), u64, bool)>, String> {
    let process = hosts.iter().find_map(Host::process).ok_or("no node runs")?;
    // Listed before the snapshot is taken, so that all of them were applied before the snapshot.
    let all: Vec<_> = lock(&world.trees).entries().iter().map(|it| (it.place, it.at_ms)).collect();
    let snapshot: Box<dyn Snapshot> =
        process.node.reads().snapshot().await.map_err(|error| error.message)?;
    let has = |(shard, index)| store::contains(&*snapshot, shard, index).expect("memory");
    let all = all.into_iter().filter(|((shard, _), _)| *shard != ledger::NUMBER);
    Ok(all.map(|(place, at_ms)| (place, at_ms, has(place))).collect())
}

/// Confirms the settings as an operator would. After a recovery, no entry expires until then if the survivor's
/// configuration file asks for a retention lock. A pause for any other reason remains, and fails the run.
async fn resume_expiry(world: &World, hosts: &[Host]) -> Result<(), Box<dyn Error>> {
    if !world.faults().contains_key("recovery") {
        return Ok(());
    }
    for process in hosts.iter().filter_map(Host::process) {
        let record = SettingsRecord::load(process.node.state())?;
        let warnings = process.proposer.settings_warnings()?;
        let asks_for_lock = warnings.iter().any(|it| it.starts_with("retention_locked is true"));
        if asks_for_lock && record.awaited.contains(&process.node.id()) {
            process.proposer.replace_settings(record.settings, record.revision).await?;
        }
    }
    Ok(())
}

/// Waits until all past entries have left the cluster, and checks that the archive contains them. Call this after the
/// last fault, when the cluster's clock is correct.
///
/// # Errors
/// The invariant and an explanation.
pub async fn finish(world: &World, hosts: &[Host]) -> Result<(), (&'static str, String)> {
    resume_expiry(world, hosts).await.map_err(|error| (FINISHES, error.to_string()))?;
    let retention = Duration::from_millis(world.plan.retention_ms.expect("there is an archive"));
    let (until_ms, deadline) = (world.true_ms(), Instant::now() + retention + ARCHIVING_MAX);
    loop {
        let entries = entries(world, hosts).await.map_err(|details| (FINISHES, details))?;
        match entries.iter().find(|(_, at_ms, is_there)| *is_there && *at_ms <= until_ms) {
            None => return check(world, hosts).await.map_err(|details| (COMPLETE, details)),
            Some((place, ..)) if Instant::now() > deadline => {
                return Err((FINISHES, format!("entry {place:?} is still in the cluster")));
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn check(world: &World, hosts: &[Host]) -> Result<(), String> {
    let entries = entries(world, hosts).await?;
    let mut safe = lock(&world.excused).clone();
    for (path, file) in lock(&world.bucket).files() {
        let lines = read(&file).ok_or_else(|| format!("a node has corrupted {path}"))?;
        let checkpoint = &lines.header.signed.checkpoint;
        lock(&world.trees).check(checkpoint)?;
        let texts = lines.items.iter().filter(|item| item.entry.is_some());
        safe.extend(texts.map(|item| (shard_of(&checkpoint.origin), item.index)));
    }
    match entries.iter().find(|(place, _, is_there)| !is_there && !safe.contains(place)) {
        Some((place, at_ms, _)) => Err(format!("entry {place:?} of the time {at_ms} is lost")),
        None => Ok(()),
    }
}
