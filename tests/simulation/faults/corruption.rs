//! Corrupts one node's files while a second node is lagging behind.
//!
//! The corrupt node must keep its data until the other nodes have a leader, because they may still need its vote. It
//! must then rebuild itself from its peers, using the production code in `raft/recovery/corruption.rs`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};

use tallykeep_machine::Operation;
use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_raft::Leadership;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_storage::Quarantine;

use crate::environment::disk::{Disk, DiskPart};
use crate::environment::host::{Host, NODES, STANDBY};
use crate::environment::network::Network;
use crate::environment::world::{World, lock};
use crate::faults::directories::Operator;
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::run::in_simulated_time;
use crate::scenarios::health::{Cluster, run_scenario};
use crate::workload;

/// How long to wait for a node to detect corruption. After this timeout, the simulation undoes the corruption, as if a
/// compaction had replaced the file.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a corrupt node may take to rebuild its data from its peers.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(120);

/// Which files are corrupted.
#[derive(Clone, Copy, Debug)]
enum CorruptionKind {
    /// Reads from this part of the disk fail.
    Rows(DiskPart),
    /// A bit is flipped in the file of the newest snapshot.
    Snapshot,
    /// A file that is read only at startup, such as the write-ahead log, is corrupt.
    Unopenable,
}

const KINDS: [CorruptionKind; 4] = [
    CorruptionKind::Rows(DiskPart::Log),
    CorruptionKind::Rows(DiskPart::State),
    CorruptionKind::Snapshot,
    CorruptionKind::Unopenable,
];

impl Disk {
    /// If `part` is corrupt, notifies `corruption_monitor` and returns an error.
    pub(crate) fn check(
        &self,
        part: DiskPart,
        corruption_monitor: &CorruptionMonitor,
    ) -> io::Result<()> {
        match *lock(&self.corrupt_part) == Some(part) {
            true => {
                Err(corruption_monitor.report_if_corrupt(Corruption::error(format!("{part:?}"))))
            }
            false => Ok(()),
        }
    }
}

impl Operator {
    /// Corrupts the files of `hosts[position]` while `hosts[lagging]` is behind. With a probability of 70%, corrupts
    /// the leader instead.
    pub async fn corrupt_files(mut self, mut position: usize, mut lagging: usize) {
        if !self.wait_until_healthy().await {
            return;
        }
        let hosts = self.hosts.clone();
        if let Some(leader) = hosts.iter().position(is_leader).filter(|_| self.rng.random_bool(0.7))
        {
            lagging = if lagging == leader { position } else { lagging };
            position = leader;
        }
        let kind = KINDS[self.rng.random_range(0..KINDS.len())];
        self.corrupt_and_rebuild(&hosts[position], &hosts[lagging], kind).await;
    }

    /// Corrupts `host` and lets it rebuild itself. Returns whether the corruption was detected.
    async fn corrupt_and_rebuild(
        &mut self,
        host: &Host,
        lagging: &Host,
        kind: CorruptionKind,
    ) -> bool {
        self.world.record_fault("corrupt file", format_args!("node {}: {kind:?}", host.id));
        lagging.kill_and_hold(self.rng.random());
        sleep(self.random_pause()).await;
        let snapshot = newest_snapshot(host.dir());
        match kind {
            CorruptionKind::Rows(part) => *lock(&host.disk.corrupt_part) = Some(part),
            CorruptionKind::Snapshot => {
                snapshot.iter().for_each(|file| flip_bit(file));
                // Wipe the lagging node, so that it needs a snapshot. The cluster keeps its majority, because a corrupt
                // snapshot does not stop `host` from voting.
                self.wipe(lagging);
            }
            CorruptionKind::Unopenable => {}
        }
        let pause = self.random_pause();
        let returning = async {
            sleep(pause).await;
            // A majority runs without both nodes if one of them is the standby.
            let are_voters = host.id != STANDBY && lagging.id != STANDBY;
            if are_voters && host.dir().join("quarantine/1").exists() {
                let details = format!("node {}, while node {} is down", host.id, lagging.id);
                self.world
                    .violate("data is quarantined only while a majority runs without it", details);
            }
            lagging.release().await;
        };
        let rebuilding = async {
            let is_detected = self.handle_corruption(host, kind).await;
            *lock(&host.disk.corrupt_part) = None;
            if is_detected {
                host.quarantine().await;
                host.release().await;
            } else if let CorruptionKind::Snapshot = kind {
                snapshot.iter().for_each(|file| flip_bit(file));
            }
        };
        if timeout(REBUILD_TIMEOUT, async { tokio::join!(returning, rebuilding) }).await.is_err() {
            self.world.violate("a corrupt node rebuilds itself", format!("node {}", host.id));
        }
        // Delete the quarantined data, as an operator would. The directory exists only if the corruption was detected.
        fs::remove_dir_all(host.dir().join("quarantine/1")).is_ok()
    }

    /// Waits for the node to detect the corruption. Then marks the data directory as untrusted and stops the node, as
    /// the real server does. Returns false if the corruption is not detected.
    async fn handle_corruption(&self, host: &Host, kind: CorruptionKind) -> bool {
        let Some(process) = host.process() else { return false };
        let (node, quarantine) = (&process.node, Quarantine::new(host.dir()));
        let fault = match kind {
            CorruptionKind::Unopenable => IntegrityFault::Corrupt("it cannot be opened".to_owned()),
            _ => match timeout(DETECTION_TIMEOUT, node.corruption_monitor().wait_for_fault()).await
            {
                Ok(fault) => fault,
                Err(_) => return false,
            },
        };
        self.world.record_fault("corruption found", format_args!("by node {}: {kind:?}", host.id));
        if let Err(error) = quarantine.mark_untrusted(&fault) {
            self.world.violate("the simulation's files are accessible", error.to_string());
        }
        if !matches!(kind, CorruptionKind::Unopenable) {
            tokio::select! {
                biased;
                _ = node.wait_until_stopped() => {}
                () = node.wait_until_safe_to_stop() => {}
            }
        }
        host.kill_and_hold(false);
        true
    }
}

fn is_leader(host: &Host) -> bool {
    host.process().is_some_and(|it| matches!(it.node.leadership(), Leadership::Local { .. }))
}

/// Finds the newest snapshot in the directory `data`, and returns the path of its `rows` file.
fn newest_snapshot(data: &Path) -> Option<PathBuf> {
    let names = fs::read_dir(data.join("snapshots")).ok()?.flatten();
    let newest = names.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok()).max()?;
    Some(data.join(format!("snapshots/{newest}/rows")))
}

/// Flips one bit in `file`. Does nothing if a newer snapshot has replaced the file.
fn flip_bit(file: &Path) {
    if let Ok(mut bytes) = fs::read(file) {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(file, bytes).expect("the file is accessible");
    }
}

/// Runs `scenario` on a cluster with a steady write load and no random faults. First waits until every node has purged
/// part of its Raft log, so that a wiped node can catch up only from a snapshot.
fn run_with_operator<F: Future<Output = ()>>(
    scenario: impl FnOnce(Operator) -> F + Send + 'static,
) {
    let violation = in_simulated_time(1, |dir| async move {
        let world = Arc::new(World::new(1, Planted::default(), dir));
        let network = Network::new(world.clone());
        let hosts = (1..=NODES).map(|id| Host::new(id, world.clone(), network.clone()));
        let hosts: Arc<Vec<_>> = Arc::new(hosts.collect());
        for host in &*hosts {
            host.start().await;
        }
        let _guard = Arc::new(tokio::sync::Mutex::new(())).lock_owned().await;
        let (rng, writers) = (world.fork_rng(), hosts.clone());
        let operator = Operator { world: world.clone(), hosts, network, rng, _guard };
        assert!(operator.wait_until_healthy().await);
        while writers.iter().any(|host| lock(&host.disk.log).read.purged.is_none()) {
            write(&writers[0]).await;
        }
        let writing = async {
            for host in writers.iter().cycle() {
                write(host).await;
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            biased;
            violation = world.wait_for_violation() => Some(violation),
            () = scenario(operator) => world.violation(),
            () = writing => unreachable!("the loop never ends"),
        }
    });
    assert!(violation.is_none(), "{violation:?}");
}

/// Sends a rate limit check to `host` as a test write. Returns whether the write was acknowledged.
async fn write(host: &Host) -> bool {
    let Some(process) = host.process() else { return false };
    process.proposer.execute(None, Operation::Check(workload::count_check(0))).await.is_ok()
}

#[test]
fn corrupt_leader_rebuilds_itself_without_corrupting_a_lagging_follower() {
    run_with_operator(async |mut operator: Operator| {
        let hosts = operator.hosts.clone();
        for kind in [
            CorruptionKind::Snapshot,
            CorruptionKind::Rows(DiskPart::State),
            CorruptionKind::Unopenable,
        ] {
            let leader = hosts.iter().position(is_leader).expect("the cluster is healthy");
            let lagging = &hosts[(leader + 1) % hosts.len()];
            assert!(
                operator.corrupt_and_rebuild(&hosts[leader], lagging, kind).await,
                "{kind:?} was not detected"
            );
            assert!(operator.wait_until_healthy().await, "after {kind:?}");
        }
    });
}

#[test]
fn two_corrupt_nodes_stop_serving_but_keep_their_data_and_keep_voting() {
    run_with_operator(async |operator: Operator| {
        let [intact, corrupt @ ..] = &operator.hosts[..] else { unreachable!("three nodes") };
        let nodes =
            corrupt.iter().map(|host| host.process().expect("the node is running").node.clone());
        let nodes: Vec<_> = nodes.collect();
        nodes.iter().for_each(|node| {
            node.corruption_monitor().report(IntegrityFault::Corrupt("a test".to_owned()))
        });
        tokio::select! {
            biased;
            () = nodes[0].wait_until_safe_to_stop() => panic!("the other nodes are not a majority"),
            () = nodes[1].wait_until_safe_to_stop() => panic!("the other nodes are not a majority"),
            () = async {
                sleep(Duration::from_secs(10)).await;
                assert!(is_leader(intact) && write(intact).await);
                for (host, node) in corrupt.iter().zip(&nodes) {
                    assert!(!write(host).await && node.read(|_| Ok(())).await.is_err());
                    assert!(node.ready().unwrap_err().contains("is corrupt: a test"));
                }
            } => {}
        }
    });
}

#[test]
fn follower_stops_appending_raft_log_entries_once_its_state_has_diverged() {
    run_with_operator(async |operator: Operator| {
        let follower =
            operator.hosts.iter().find(|host| !is_leader(host)).expect("there are two followers");
        let node = follower.process().expect("the node is running").node.clone();
        let last = || lock(&follower.disk.log).read.entries.keys().next_back().copied();
        operator.world.tolerate("no node reports divergence");
        node.corruption_monitor().report(IntegrityFault::Diverged("a test".to_owned()));
        // Wait briefly, because an entry that Raft accepted earlier may still be written.
        sleep(Duration::from_millis(10)).await;
        let before = last();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(last(), before);
    });
}

/// Models an operator who deletes snapshots to free disk space. The state databases are intact.
#[test]
fn snapshots_are_rebuilt_after_deletion_on_all_nodes() {
    run_scenario(async |cluster: Cluster| {
        let proposer = cluster.leader().process().expect("the node is running").proposer.clone();
        for number in 0..1500 {
            proposer.execute(None, workload::log(number)).await.expect("all nodes are running");
        }
        sleep(Duration::from_secs(2)).await;
        for host in &*cluster.hosts {
            let snapshot = newest_snapshot(host.dir()).expect("a snapshot");
            fs::remove_dir_all(snapshot.parent().expect("its directory"))
                .expect("the directory is accessible");
        }
        sleep(Duration::from_secs(2)).await;
        let emptied = cluster.followers().next().expect("there are two followers");
        emptied.kill(false);
        emptied.wipe().expect("the directory is accessible");
        emptied.start().await;
        liveness::wait_for_service(&cluster.world, &cluster.hosts).await.expect("all nodes serve");
        liveness::wait_for_agreement(&cluster.hosts).await.expect("all nodes agree");
    });
}
