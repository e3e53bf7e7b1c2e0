//! Data directories that change while their node is stopped: a part is lost, or the directory is replaced by another
//! node's, by an old copy, or by one from before a recovery. Other nodes fail at the same time, so that this node could
//! be the only one that stores some data.
//!
//! An old copy is detected because a peer remembers the node's later progress. It goes undetected only if the leader
//! alone knew of that progress and is gone too. In `planted.rs`, peers remember nothing, and the simulation detects the
//! resulting data loss.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use tallykeep_raft::NodeAddress;

use crate::environment::disk::DiskPart;
use crate::environment::host::Host;
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::membership::Steps;

/// Within this time, each node has reported its progress to every peer.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Nodes must be healthy again after this many polls.
const POLLS_MAX: u32 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A change to a data directory that its node must reject at startup.
#[derive(Clone, Copy, Debug)]
pub enum DirectoryFault {
    Lost(DiskPart),
    /// The directory is replaced by that of the host at this position.
    CopiedFrom(usize),
}

/// An operator of the machines.
pub struct Operator {
    pub world: Arc<World>,
    pub hosts: Arc<Vec<Host>>,
    pub network: Network,
    pub rng: StdRng,
    /// Only one operator works at a time, because they would start each other's machines.
    pub _turn: OwnedMutexGuard<()>,
}

impl Operator {
    /// Corrupts the data directory of the node at `position`. The node must reject it, and then restarts with an empty
    /// directory.
    pub async fn corrupt_directory(mut self, position: usize, late: usize, fault: DirectoryFault) {
        let id = self.hosts[position].id;
        self.world.record_fault("corrupt directory", format_args!("node {id}: {fault:?}"));
        let others = self.fail(position, late).await;
        let host = &self.hosts[position];
        match fault {
            DirectoryFault::Lost(part) => host.disk.lose(part),
            DirectoryFault::CopiedFrom(other) => host.disk.restore(self.hosts[other].disk.copy()),
        }
        self.hosts[late].release().await;
        host.expect_startup_error().await;
        self.wipe(host);
        self.restart_staggered(position, others).await;
    }

    /// Restores the disk of the node at `position` to a copy from before its last start.
    pub async fn roll_back(mut self, position: usize, late: usize) {
        let copy = self.hosts[position].disk.copy();
        let id = self.hosts[position].id;
        self.hosts[position].stop().await;
        self.hosts[position].start().await;
        if !self.wait_until_healthy().await {
            return;
        }
        sleep(REPORT_DELAY).await;
        if !self.is_healthy() {
            return;
        }
        self.world.record_fault("old disk", format_args!("node {id}"));
        let others = self.fail(position, late).await;
        self.hosts[position].disk.restore(copy);
        self.hosts[late].release().await;
        self.restart_staggered(position, others).await;
    }

    /// Clones the machine of the node at `position` and runs both. The superseded machine later returns together with a
    /// node that lacks what the other machine has acknowledged.
    pub async fn run_twice(mut self, position: usize, late: usize) {
        if !self.wait_until_healthy().await {
            return;
        }
        let hosts = self.hosts.clone();
        let host = &hosts[position];
        self.world.record_fault("cloned machine", format_args!("of node {}", host.id));
        if self.rng.random() {
            host.kill_and_hold(self.rng.random());
        }
        let clone = host.clone_machine();
        tokio::join!(host.release(), clone.start());
        for _ in 0..POLLS_MAX {
            if host.is_superseded() || clone.is_superseded() {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        match (host.is_superseded(), clone.is_superseded()) {
            (true, false) => host.kill_and_hold(false),
            (false, true) => clone.retire(),
            both => {
                let details = format!("node {}: {both:?}", host.id);
                self.world.violate("of two processes of one node the earlier ends", details);
            }
        }
        // A single peer may be the only one that knows of both processes, until the later process has polled it again.
        sleep(REPORT_DELAY / 4).await;
        let others = self.fail_one(position, late).await;
        clone.retire();
        for gone in &others {
            hosts[*gone].kill_and_hold(self.rng.random());
        }
        hosts[late].release().await;
        self.restart_staggered(position, others).await;
    }

    /// Kills the node at `late` and, after a pause, all others, so that it lacks what they acknowledged meanwhile.
    /// Returns the positions of all nodes except `position` and `late`.
    async fn fail(&mut self, position: usize, late: usize) -> Vec<usize> {
        let others = self.fail_one(position, late).await;
        for gone in others.iter().chain([&position]) {
            self.hosts[*gone].kill_and_hold(self.rng.random());
        }
        others
    }

    /// Kills the node at `late` and pauses. Returns the positions of all nodes except `position` and `late`.
    async fn fail_one(&mut self, position: usize, late: usize) -> Vec<usize> {
        self.hosts[late].kill_and_hold(self.rng.random());
        sleep(self.random_pause()).await;
        (0..self.hosts.len())
            .filter(|other| self.hosts[*other].is_enlisted() && ![position, late].contains(other))
            .collect()
    }

    /// Starts the node at `position`, and some time later the others. Meanwhile, two of three nodes could form a
    /// majority that lacks acknowledged data.
    async fn restart_staggered(&mut self, position: usize, others: Vec<usize>) {
        self.hosts[position].release().await;
        sleep(self.random_pause()).await;
        for other in others {
            self.hosts[other].release().await;
        }
    }

    /// All nodes are lost except the one with the most data, which continues alone. The others return with empty disks,
    /// and then one of them with its old data.
    pub async fn recover(mut self) -> io::Result<()> {
        self.world.record_fault("recovery", format_args!("of one node"));
        let enlisted: Vec<usize> =
            (0..self.hosts.len()).filter(|position| self.hosts[*position].is_enlisted()).collect();
        for position in &enlisted {
            self.hosts[*position].kill_and_hold(self.rng.random());
        }
        let mut most = None;
        for position in &enlisted {
            let held = self.hosts[*position].survivor()?.last_entry().await?;
            most = most.max(Some((held.term, held.index, *position)));
        }
        let (_, _, survivor) = most.ok_or_else(|| io::Error::other("there are no nodes"))?;
        let id = self.hosts[survivor].id;
        let node = NodeAddress { http: Host::http(id), peer: self.hosts[survivor].peer() };
        self.hosts[survivor].survivor()?.force_new_cluster(id, node).await?;
        self.hosts[survivor].disk.crash();
        self.hosts[survivor].release().await;

        let others: Vec<usize> = enlisted.into_iter().filter(|other| *other != survivor).collect();
        let old = self.hosts[others[0]].disk.copy();
        for position in &others {
            self.wipe(&self.hosts[*position]);
            self.hosts[*position].release().await;
            let mut steps =
                Steps { world: &self.world, hosts: self.hosts.clone(), rng: &mut self.rng };
            steps.add_voter(*position, None).await;
        }

        let back = &self.hosts[others[0]];
        self.world.record_fault("old cluster's node", format_args!("node {}", back.id));
        back.kill_and_hold(self.rng.random());
        back.disk.restore(old);
        back.release().await;
        self.hosts[survivor].kill(self.rng.random());
        sleep(self.random_pause()).await;
        self.hosts[survivor].start().await;
        sleep(REPORT_DELAY).await;
        let back = &self.hosts[others[0]];
        back.kill_and_hold(self.rng.random());
        self.wipe(back);
        back.release().await;
        Ok(())
    }

    /// Restarts all nodes, or a single one, at new addresses. If a single node moves, only its own configuration lists
    /// the new address.
    pub async fn relocate(mut self, positions: Vec<usize>) {
        self.world.record_fault("new address", format_args!("{} nodes", positions.len()));
        for position in &positions {
            self.hosts[*position].kill_and_hold(self.rng.random());
            self.network.relocate(self.hosts[*position].id);
        }
        for position in &positions {
            self.hosts[*position].reconfigure();
            sleep(self.random_pause() / 4).await;
            self.hosts[*position].release().await;
        }
    }

    pub fn random_pause(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=2_000))
    }

    pub fn wipe(&self, host: &Host) {
        if let Err(error) = host.wipe() {
            self.world.violate("the simulation has a disk", error.to_string());
        }
    }

    fn is_healthy(&self) -> bool {
        let is_ready =
            |host: &Host| host.process().is_some_and(|process| process.node.ready().is_ok());
        self.network.is_healthy()
            && self.hosts.iter().filter(|host| host.is_enlisted()).all(is_ready)
    }

    /// Waits until the network and all nodes are healthy. Returns false on timeout.
    pub async fn wait_until_healthy(&self) -> bool {
        for _ in 0..POLLS_MAX {
            if self.is_healthy() {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}
