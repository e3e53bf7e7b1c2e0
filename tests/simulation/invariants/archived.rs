//! Invariants of the audit log archive:
//!
//! - Every audit entry is in the cluster or in an intact archive file. The only exception is an expired entry whose
//!   archive file was destroyed by an injected fault.
//! - After the last fault, all entries move to the archive within a bounded time.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Read;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use tokio::time::{Instant, sleep};

use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::store;
use tallykeep_machine::{SettingsRecord, Snapshot};
use tallykeep_primitives::usage::UsageEntry;

use crate::environment::host::Host;
use crate::environment::world::{World, lock};
use crate::invariants::trees::{self, ParsedBundle, shard_of};

pub const COMPLETE: &str = "every entry is in the cluster or in the archive";
pub const FINISHES: &str = "archiving finishes";

/// How long an entry may stay in the cluster after its retention ends. This allows for the leader's 10 s pause after
/// each failed attempt to archive.
const ARCHIVING_MAX: Duration = Duration::from_secs(40);
/// The maximum difference between the cluster's clock and the true time, not counting injected clock jumps.
const CLOCK_ERROR_MS: u64 = 2_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The audit entries that an injected fault may have destroyed, each as (shard number, index in the shard).
pub type AllowedLosses = BTreeSet<(u64, u64)>;

/// Decompresses as much of `file` as possible. The flag is true if the whole file was decompressed.
pub fn decompress(file: &[u8]) -> (Vec<u8>, bool) {
    let mut text = Vec::new();
    let is_complete = MultiGzDecoder::new(file).read_to_end(&mut text).is_ok();
    (text, is_complete)
}

fn read(file: &[u8]) -> Option<ParsedBundle> {
    let (text, is_complete) = decompress(file);
    trees::read_bundle(&text).ok().filter(|_| is_complete)
}

/// Records that the expired entries in `file` are allowed to be lost, because the cluster may already have deleted its
/// own copies. Call this when a fault destroys an archive file that a node has verified.
pub fn allow_loss(world: &World, file: &[u8]) {
    let (Some(lines), Some(retention_ms)) = (read(file), world.plan.retention_ms) else { return };
    let now_ms = world.true_ms() + CLOCK_ERROR_MS;
    let kept = now_ms - retention_ms..now_ms;
    let shard = shard_of(&lines.header.signed.checkpoint.origin);
    let due = lines.items.iter().filter(|item| !kept.contains(&item.leaf.at_ms));
    lock(&world.allowed_losses).extend(due.map(|item| (shard, item.index)));
}

/// Returns the position and time of each audit entry, and whether the cluster still stores it. Entries that are exempt
/// from the retention period (ledger events and usage records) are omitted.
async fn entries(world: &World, hosts: &[Host]) -> Result<Vec<((u64, u64), u64, bool)>, String> {
    let process = hosts.iter().find_map(Host::process).ok_or("no node is running")?;
    // List the entries before taking the snapshot, so that an entry missing from the snapshot must have been deleted.
    let all: Vec<_> = lock(&world.trees)
        .entries()
        .iter()
        .filter(|it| UsageEntry::parse(&it.text).is_none())
        .map(|it| (it.position, it.at_ms))
        .collect();
    let snapshot: Box<dyn Snapshot> =
        process.node.reads().snapshot().await.map_err(|error| error.message)?;
    let is_in_cluster =
        |(shard, index)| store::contains(&*snapshot, shard, index).expect("the state is readable");
    let all = all.into_iter().filter(|((shard, _), _)| *shard != ledger::NUMBER);
    Ok(all.map(|(position, at_ms)| (position, at_ms, is_in_cluster(position))).collect())
}

/// Resumes the expiry of audit entries after a disaster recovery.
///
/// If the surviving node's configuration file sets `retention_locked`, expiry is paused until an operator confirms the
/// settings. This function sends that confirmation.
async fn resume_expiry(world: &World, hosts: &[Host]) -> Result<(), Box<dyn Error>> {
    if !world.faults().contains_key("recovery") {
        return Ok(());
    }
    for process in hosts.iter().filter_map(Host::process) {
        let record = SettingsRecord::load(process.node.state())?;
        let warnings = process.proposer.settings_warnings()?;
        let asks_for_lock = warnings.iter().any(|it| it.starts_with("retention_locked is true"));
        if asks_for_lock && record.awaited.contains(&process.node.id()) {
            let SettingsRecord { settings, revision, .. } = record;
            process.proposer.replace_settings(settings, revision, [].into()).await?;
        }
    }
    Ok(())
}

/// Waits until all audit entries logged so far have been deleted from the cluster, and checks that the archive contains
/// them. Call this after the last fault, when the cluster's clock is correct.
///
/// # Errors
/// Returns the violated invariant and an explanation.
pub async fn finish(world: &World, hosts: &[Host]) -> Result<(), (&'static str, String)> {
    resume_expiry(world, hosts).await.map_err(|error| (FINISHES, error.to_string()))?;
    let retention = Duration::from_millis(world.plan.retention_ms.expect("there is an archive"));
    let (until_ms, deadline) = (world.true_ms(), Instant::now() + retention + ARCHIVING_MAX);
    loop {
        let entries = entries(world, hosts).await.map_err(|details| (FINISHES, details))?;
        match entries.iter().find(|(_, at_ms, is_stored)| *is_stored && *at_ms <= until_ms) {
            None => return check(world, hosts).await.map_err(|details| (COMPLETE, details)),
            Some((position, ..)) if Instant::now() > deadline => {
                return Err((FINISHES, format!("entry {position:?} is still in the cluster")));
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn check(world: &World, hosts: &[Host]) -> Result<(), String> {
    let entries = entries(world, hosts).await?;
    let mut accounted_for = lock(&world.allowed_losses).clone();
    for (path, file) in lock(&world.bucket).files() {
        let lines = read(&file).ok_or_else(|| format!("a node has corrupted {path}"))?;
        let checkpoint = &lines.header.signed.checkpoint;
        lock(&world.trees).check(checkpoint)?;
        let texts = lines.items.iter().filter(|item| item.entry.is_some());
        accounted_for.extend(texts.map(|item| (shard_of(&checkpoint.origin), item.index)));
    }
    match entries
        .iter()
        .find(|(position, _, is_stored)| !is_stored && !accounted_for.contains(position))
    {
        Some((position, at_ms, _)) => {
            Err(format!("entry {position:?} with timestamp {at_ms} is lost"))
        }
        None => Ok(()),
    }
}
