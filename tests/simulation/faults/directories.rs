//! Faults that change a node's data directory while the node is stopped:
//!
//! - The Raft log or the state is lost.
//! - The directory is replaced by that of another node.
//! - The directory is replaced by an old copy, possibly from before a disaster recovery.
//!
//! Other nodes are killed at the same time, so the cluster could lose acknowledged writes if it trusted the changed
//! directory.
//!
//! Nodes remember each other's progress, so a node learns from its peers that its directory is an old copy. The old
//! copy goes undetected only if the leader is down and no other peer saw the lost progress. The planted bug
//! `forgets_peer_progress` disables the detection, to show that the simulation notices the resulting data loss.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use tallykeep_raft::NodeAddress;

use crate::environment::disk::DiskPart;
use crate::environment::host::{Host, STANDBY};
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::membership::Steps;

/// A delay that is long enough for each node to report its progress to every peer.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of polls while waiting for the nodes to become healthy.
const POLLS_MAX: u32 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A way to damage a data directory. The node must then refuse to start.
#[derive(Clone, Copy, Debug)]
pub enum DirectoryFault {
    Lost(DiskPart),
    /// The directory is replaced by a copy from another host. The value is that host's index in `hosts`.
    CopiedFrom(usize),
}

/// A simulated operator who stops hosts and manipulates their data directories.
pub struct Operator {
    pub world: Arc<World>,
    pub hosts: Arc<Vec<Host>>,
    pub network: Network,
    pub rng: StdRng,
    /// Ensures that only one `Operator` exists at a time. A second one could restart a host that must stay down.
    pub _guard: OwnedMutexGuard<()>,
}

impl Operator {
    /// Corrupts the data directory of `hosts[position]` and checks that the node refuses to start. Then wipes the
    /// directory and restarts the node.
    pub async fn corrupt_directory(
        mut self,
        position: usize,
        lagging: usize,
        fault: DirectoryFault,
    ) {
        let id = self.hosts[position].id;
        self.world.record_fault("corrupt directory", format_args!("node {id}: {fault:?}"));
        let others = self.fail(position, lagging).await;
        let host = &self.hosts[position];
        match fault {
            DirectoryFault::Lost(part) => host.disk.lose(part),
            DirectoryFault::CopiedFrom(other) => host.disk.restore(self.hosts[other].disk.copy()),
        }
        self.hosts[lagging].release().await;
        host.expect_startup_error().await;
        self.wipe(host);
        self.restart_staggered(position, others).await;
    }

    /// Copies the disk of `hosts[position]`, restarts the node and lets it run. Then rolls the disk back to the copy.
    pub async fn roll_back(mut self, position: usize, lagging: usize) {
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
        let others = self.fail(position, lagging).await;
        self.hosts[position].disk.restore(copy);
        self.hosts[lagging].release().await;
        self.restart_staggered(position, others).await;
    }

    /// Clones `hosts[position]`, so that two processes have the same node id. Both run until the older process detects
    /// the newer one.
    ///
    /// Then kills the clone, and keeps only `hosts[position]` and `hosts[lagging]` running for a while. Both may lack
    /// acknowledged writes, so electing either as leader could lose data.
    pub async fn run_twice(mut self, position: usize, lagging: usize) {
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
                self.world.violate("the older of two processes of the same node exits", details);
            }
        }
        // Give every peer time to learn about the newer process, because some peers are killed below.
        sleep(REPORT_DELAY / 4).await;
        let others = self.fail_one(position, lagging).await;
        clone.retire();
        for other in &others {
            hosts[*other].kill_and_hold(self.rng.random());
        }
        hosts[lagging].release().await;
        self.restart_staggered(position, others).await;
    }

    /// Kills the node at `lagging` first and all other nodes after a pause, so that the lagging node misses some
    /// writes. Returns the positions of all nodes except `position` and `lagging`.
    async fn fail(&mut self, position: usize, lagging: usize) -> Vec<usize> {
        let others = self.fail_one(position, lagging).await;
        for other in others.iter().chain([&position]) {
            self.hosts[*other].kill_and_hold(self.rng.random());
        }
        others
    }

    /// Kills the node at `lagging` and pauses. Returns the positions of all nodes except `position` and `lagging`.
    async fn fail_one(&mut self, position: usize, lagging: usize) -> Vec<usize> {
        self.hosts[lagging].kill_and_hold(self.rng.random());
        sleep(self.random_pause()).await;
        (0..self.hosts.len())
            .filter(|other| {
                self.hosts[*other].is_enlisted() && ![position, lagging].contains(other)
            })
            .collect()
    }

    /// Starts `hosts[position]`, pauses, and then starts `others`. The caller has already started the lagging node, so
    /// a majority with stale data runs during the pause. The cluster must still keep every acknowledged write.
    async fn restart_staggered(&mut self, position: usize, others: Vec<usize>) {
        self.hosts[position].release().await;
        sleep(self.random_pause()).await;
        for other in others {
            self.hosts[other].release().await;
        }
    }

    /// Simulates disaster recovery: the node with the most data forms a new cluster alone. The other nodes rejoin with
    /// empty disks, and then one of them restarts with its data from before the recovery.
    pub async fn recover(mut self) -> io::Result<()> {
        self.world.record_fault("recovery", format_args!("of one node"));
        let enlisted: Vec<usize> =
            (0..self.hosts.len()).filter(|position| self.hosts[*position].is_enlisted()).collect();
        for position in &enlisted {
            self.hosts[*position].kill_and_hold(self.rng.random());
        }
        let mut most_recent = None;
        // A takeover by the standby would end with four voters. `scenarios/standby.rs` tests it.
        for position in enlisted.iter().filter(|position| self.hosts[**position].id != STANDBY) {
            let last_entry = self.hosts[*position].survivor()?.last_entry().await?;
            most_recent = most_recent.max(Some((last_entry.term, last_entry.index, *position)));
        }
        let (_, _, survivor) = most_recent.ok_or_else(|| io::Error::other("there are no nodes"))?;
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
            match self.hosts[*position].id {
                STANDBY => steps.add_learner(*position).await,
                _ => steps.add_voter(*position, None).await,
            };
        }

        let returning = &self.hosts[others[0]];
        self.world.record_fault("old cluster's node", format_args!("node {}", returning.id));
        returning.kill_and_hold(self.rng.random());
        returning.disk.restore(old);
        returning.release().await;
        self.hosts[survivor].kill(self.rng.random());
        sleep(self.random_pause()).await;
        self.hosts[survivor].start().await;
        sleep(REPORT_DELAY).await;
        let returning = &self.hosts[others[0]];
        returning.kill_and_hold(self.rng.random());
        self.wipe(returning);
        returning.release().await;
        Ok(())
    }

    /// Restarts the hosts at `positions` with new addresses. The configuration files of the other hosts are not
    /// updated.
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
            self.world.violate("the simulation's files are accessible", error.to_string());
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
