//! Damage to one kind of a node's files, while another node has to catch up. The node must keep its data while the others
//! have no leader, and then rebuild itself, by the product's own decisions (`raft/recovery/corruption.rs`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use tokio::time::{sleep, timeout};

use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::finding::Finding;
use tallykeep_raft::Leadership;
use tallykeep_runtime::damage::Damage;
use tallykeep_storage::Quarantine;

use crate::environment::disk::{Disk, Part};
use crate::environment::host::{Host, NODES};
use crate::environment::network::Network;
use crate::environment::world::{World, lock};
use crate::faults::folders::Operator;
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::run::in_simulated_time;
use crate::scenarios::health::{Cluster, happen};
use crate::workload;

/// How long damage has to be found. After that it is undone, as if a compaction had replaced the file.
const FOUND_WITHIN: Duration = Duration::from_secs(6);
/// How long a node may take to rebuild itself once the others run.
const REBUILT_WITHIN: Duration = Duration::from_secs(120);

/// What is damaged.
#[derive(Clone, Copy, Debug)]
enum Rot {
    /// Reads of it fail.
    Rows(Part),
    /// A bit of the real file is flipped.
    Snapshot,
    /// What is read only at a start, such as the write-ahead log.
    Unopenable,
}

const KINDS: [Rot; 4] =
    [Rot::Rows(Part::Log), Rot::Rows(Part::State), Rot::Snapshot, Rot::Unopenable];

impl Disk {
    /// Fails, and reports it, if `part` is damaged.
    pub(crate) fn check(&self, part: Part, damage: &Damage) -> io::Result<()> {
        match *lock(&self.rotten) == Some(part) {
            true => Err(damage.note(Corruption::error(format!("{part:?}")))),
            false => Ok(()),
        }
    }
}

impl Operator {
    /// Damages the files of the node at `position`, while the one at `late` falls behind or loses its disk.
    pub async fn rot(mut self, mut position: usize, mut late: usize) {
        if !self.are_well().await {
            return;
        }
        let hosts = self.hosts.clone();
        if let Some(leader) = hosts.iter().position(leads).filter(|_| self.rng.random_bool(0.7)) {
            late = if late == leader { position } else { late };
            position = leader;
        }
        let rot = KINDS[self.rng.random_range(0..KINDS.len())];
        self.harm(&hosts[position], &hosts[late], rot).await;
    }

    /// Returns whether the damage was found.
    async fn harm(&mut self, host: &Host, late: &Host, rot: Rot) -> bool {
        self.world.fault("damaged file", format_args!("node {}: {rot:?}", host.id));
        late.kill_and_hold(self.rng.random());
        sleep(self.pause()).await;
        let snapshot = newest_snapshot(host.dir());
        match rot {
            Rot::Rows(part) => *lock(&host.disk.rotten) = Some(part),
            Rot::Snapshot => {
                snapshot.iter().for_each(|file| flip(file));
                // Only a node that can go on voting bears the loss of a second disk.
                self.wipe(late);
            }
            Rot::Unopenable => {}
        }
        let pause = self.pause();
        let returning = async {
            sleep(pause).await;
            if host.dir().join("set-aside/1").exists() {
                let what = format!("node {}, while node {} is down", host.id, late.id);
                self.world.violate("data is set aside only while a majority runs without it", what);
            }
            late.release().await;
        };
        let rebuilding = async {
            let is_found = self.step_down_after_damage(host, rot).await;
            *lock(&host.disk.rotten) = None;
            if is_found {
                host.set_aside().await;
                host.release().await;
            } else if let Rot::Snapshot = rot {
                snapshot.iter().for_each(|file| flip(file));
            }
        };
        if timeout(REBUILT_WITHIN, async { tokio::join!(returning, rebuilding) }).await.is_err() {
            self.world.violate("a damaged node rebuilds itself", format!("node {}", host.id));
        }
        // As the alert asks.
        fs::remove_dir_all(host.dir().join("set-aside/1")).is_ok()
    }

    /// Does what `server.rs` does until its process ends. Returns false if the damage is not found.
    async fn step_down_after_damage(&self, host: &Host, rot: Rot) -> bool {
        let Some(process) = host.process() else { return false };
        let (node, quarantine) = (&process.node, Quarantine::of(host.dir()));
        let finding = match rot {
            Rot::Unopenable => Finding::Damaged("it cannot be opened".to_owned()),
            _ => match timeout(FOUND_WITHIN, node.damage().found()).await {
                Ok(finding) => finding,
                Err(_) => return false,
            },
        };
        self.world.fault("damage found", format_args!("by node {}: {rot:?}", host.id));
        if let Err(error) = quarantine.mark(&finding) {
            self.world.violate("the simulation has a disk", error.to_string());
        }
        if !matches!(rot, Rot::Unopenable) {
            tokio::select! {
                biased;
                _ = node.stopped() => {}
                () = node.step_down_after_damage() => {}
            }
        }
        host.kill_and_hold(false);
        true
    }
}

fn leads(host: &Host) -> bool {
    host.process().is_some_and(|it| matches!(it.node.leadership(), Leadership::Local { .. }))
}

/// The file with the rows of the newest snapshot in a data folder.
fn newest_snapshot(data: &Path) -> Option<PathBuf> {
    let names = fs::read_dir(data.join("snapshots")).ok()?.flatten();
    let newest = names.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok()).max()?;
    Some(data.join(format!("snapshots/{newest}/rows")))
}

/// Does nothing if a newer snapshot has replaced the file.
fn flip(file: &Path) {
    if let Ok(mut bytes) = fs::read(file) {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(file, bytes).expect("a file of ours");
    }
}

/// Runs `scenario` with the operator of a cluster without random faults, whose nodes have purged a part of their logs.
fn operate<F: Future<Output = ()>>(scenario: impl FnOnce(Operator) -> F + Send + 'static) {
    let violation = in_simulated_time(1, |dir| async move {
        let world = Arc::new(World::new(1, Planted::default(), dir));
        let network = Network::new(world.clone());
        let hosts = (1..=NODES).map(|id| Host::new(id, world.clone(), network.clone()));
        let hosts: Arc<Vec<_>> = Arc::new(hosts.collect());
        for host in &*hosts {
            host.start().await;
        }
        let _turn = Arc::new(tokio::sync::Mutex::new(())).lock_owned().await;
        let (rng, writers) = (world.fork_rng(), hosts.clone());
        let operator = Operator { world: world.clone(), hosts, network, rng, _turn };
        assert!(operator.are_well().await);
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
            violation = world.violated() => Some(violation),
            () = scenario(operator) => world.violation(),
            () = writing => unreachable!("it runs for ever"),
        }
    });
    assert!(violation.is_none(), "{violation:?}");
}

/// Returns whether the node has acknowledged it.
async fn write(host: &Host) -> bool {
    let Some(process) = host.process() else { return false };
    process.proposer.check(None, workload::count_check(0)).await.is_ok()
}

#[test]
fn a_leader_rebuilds_itself_after_damage_that_a_catch_up_would_spread() {
    operate(async |mut operator: Operator| {
        let hosts = operator.hosts.clone();
        for rot in [Rot::Snapshot, Rot::Rows(Part::State), Rot::Unopenable] {
            let leader = hosts.iter().position(leads).expect("the cluster is well");
            let late = &hosts[(leader + 1) % hosts.len()];
            assert!(operator.harm(&hosts[leader], late, rot).await, "{rot:?} is not found");
            assert!(operator.are_well().await, "after {rot:?}");
        }
    });
}

#[test]
fn two_damaged_nodes_serve_nobody_and_keep_their_data_and_their_votes() {
    operate(async |operator: Operator| {
        let [intact, damaged @ ..] = &operator.hosts[..] else { unreachable!("three nodes") };
        let nodes = damaged.iter().map(|host| host.process().expect("it runs").node.clone());
        let nodes: Vec<_> = nodes.collect();
        nodes.iter().for_each(|node| node.damage().report(Finding::Damaged("a test".to_owned())));
        tokio::select! {
            biased;
            () = nodes[0].step_down_after_damage() => panic!("the others are no majority"),
            () = nodes[1].step_down_after_damage() => panic!("the others are no majority"),
            () = async {
                sleep(Duration::from_secs(10)).await;
                assert!(leads(intact) && write(intact).await);
                for (host, node) in damaged.iter().zip(&nodes) {
                    assert!(!write(host).await && node.read(|_| Ok(())).await.is_err());
                    assert!(node.ready().unwrap_err().contains("is damaged: a test"));
                }
            } => {}
        }
    });
}

#[test]
fn a_node_that_has_diverged_takes_no_further_entry() {
    operate(async |operator: Operator| {
        let follower = operator.hosts.iter().find(|host| !leads(host)).expect("two followers");
        let node = follower.process().expect("it runs").node.clone();
        let last = || lock(&follower.disk.log).read.entries.keys().next_back().copied();
        operator.world.tolerate("no node finds that it has diverged");
        node.damage().report(Finding::Diverged("a test".to_owned()));
        // An entry that Raft has taken before may still be written.
        sleep(Duration::from_millis(10)).await;
        let before = last();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(last(), before);
    });
}

/// As somebody does who needs room. The states are intact.
#[test]
fn snapshots_that_were_deleted_on_all_nodes_are_made_again() {
    happen(async |cluster: Cluster| {
        let proposer = cluster.leader().process().expect("the node runs").proposer.clone();
        for number in 0..1500 {
            proposer.execute(None, workload::log(number)).await.expect("all nodes run");
        }
        sleep(Duration::from_secs(2)).await;
        for host in &*cluster.hosts {
            let snapshot = newest_snapshot(host.dir()).expect("a snapshot");
            fs::remove_dir_all(snapshot.parent().expect("its folder")).expect("a folder of ours");
        }
        sleep(Duration::from_secs(2)).await;
        let emptied = cluster.followers().next().expect("two followers");
        emptied.kill(false);
        emptied.wipe().expect("a folder of ours");
        emptied.start().await;
        liveness::service(&cluster.world, &cluster.hosts).await.expect("all nodes serve");
        liveness::agreement(&cluster.hosts).await.expect("all nodes agree");
    });
}
