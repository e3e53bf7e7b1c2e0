//! Data folders that have changed while their node was stopped: a part is lost, or the folder is another node's, an old
//! copy, or that of the cluster before a recovery. Other nodes fail each time as well, so that this node could be the
//! only one that knows something.
//!
//! An old copy is noticed because a peer remembers more. Only if just the leader knew more, and is gone too, it stays
//! unnoticed. In `planted.rs`, peers remember nothing, and the simulation finds the data that is lost then.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use tallykeep_raft::NodeAddress;

use crate::environment::disk::Part;
use crate::environment::host::Host;
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::membership::Steps;

/// Within this time, each node has reported to every other one what it has.
const HEARD: Duration = Duration::from_secs(2);
/// Nodes must be well again after this many polls.
const LOOKS: u32 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A damage to a folder, which its node must refuse.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Lost(Part),
    /// Replaced by that of the host at this position.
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
    /// The node at `position` finds its folder damaged, refuses it, and starts on an empty one.
    pub async fn damage(mut self, position: usize, late: usize, damage: Damage) {
        let id = self.hosts[position].id;
        self.world.fault("damaged folder", format_args!("node {id}: {damage:?}"));
        let others = self.fail(position, late).await;
        let host = &self.hosts[position];
        match damage {
            Damage::Lost(part) => host.disk.lose(part),
            Damage::CopiedFrom(other) => host.disk.put(self.hosts[other].disk.copy()),
        }
        self.hosts[late].release().await;
        host.must_refuse().await;
        self.wipe(host);
        self.come_back(position, others).await;
    }

    /// The node at `position` gets back its disk from before its last start.
    pub async fn roll_back(mut self, position: usize, late: usize) {
        let copy = self.hosts[position].disk.copy();
        let id = self.hosts[position].id;
        self.hosts[position].stop().await;
        self.hosts[position].start().await;
        if !self.are_well().await {
            return;
        }
        sleep(HEARD).await;
        if !self.is_well() {
            return;
        }
        self.world.fault("old disk", format_args!("node {id}"));
        let others = self.fail(position, late).await;
        self.hosts[position].disk.put(copy);
        self.hosts[late].release().await;
        self.come_back(position, others).await;
    }

    /// Clones the machine of the node at `position` and runs both. The one that has to end returns together with a node
    /// that lacks what the other one has acknowledged.
    pub async fn run_twice(mut self, position: usize, late: usize) {
        if !self.are_well().await {
            return;
        }
        let hosts = self.hosts.clone();
        let host = &hosts[position];
        self.world.fault("cloned machine", format_args!("of node {}", host.id));
        if self.rng.random() {
            host.kill_and_hold(self.rng.random());
        }
        let clone = host.cloned();
        tokio::join!(host.release(), clone.start());
        for _ in 0..LOOKS {
            if host.is_superseded() || clone.is_superseded() {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        match (host.is_superseded(), clone.is_superseded()) {
            (true, false) => host.kill_and_hold(false),
            (false, true) => clone.retire(),
            both => {
                let what = format!("node {}: {both:?}", host.id);
                self.world.violate("of two processes of one node the earlier ends", what);
            }
        }
        // One peer may be the only one that knows of both, until the later process has asked it again.
        sleep(HEARD / 4).await;
        let others = self.fail_one(position, late).await;
        clone.retire();
        for gone in &others {
            hosts[*gone].kill_and_hold(self.rng.random());
        }
        hosts[late].release().await;
        self.come_back(position, others).await;
    }

    /// Ends the node at `late`, and later all others: it lacks what they have acknowledged meanwhile. Returns the
    /// positions of all nodes except these two.
    async fn fail(&mut self, position: usize, late: usize) -> Vec<usize> {
        let others = self.fail_one(position, late).await;
        for gone in others.iter().chain([&position]) {
            self.hosts[*gone].kill_and_hold(self.rng.random());
        }
        others
    }

    /// Ends the node at `late` and waits for some time. Returns the positions of all except these two.
    async fn fail_one(&mut self, position: usize, late: usize) -> Vec<usize> {
        self.hosts[late].kill_and_hold(self.rng.random());
        sleep(self.pause()).await;
        (0..self.hosts.len())
            .filter(|other| self.hosts[*other].is_enlisted() && ![position, late].contains(other))
            .collect()
    }

    /// Starts the node at `position`, and some time later the others. Meanwhile, two of three nodes could form a
    /// majority that lacks acknowledged data.
    async fn come_back(&mut self, position: usize, others: Vec<usize>) {
        self.hosts[position].release().await;
        sleep(self.pause()).await;
        for other in others {
            self.hosts[other].release().await;
        }
    }

    /// All nodes are lost except the one with the most data, which continues alone. The others return with empty disks,
    /// and then one of them with its old data.
    pub async fn recover(mut self) -> io::Result<()> {
        self.world.fault("recovery", format_args!("of one node"));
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
            steps.come(*position, None).await;
        }

        let back = &self.hosts[others[0]];
        self.world.fault("old cluster's node", format_args!("node {}", back.id));
        back.kill_and_hold(self.rng.random());
        back.disk.put(old);
        back.release().await;
        self.hosts[survivor].kill(self.rng.random());
        sleep(self.pause()).await;
        self.hosts[survivor].start().await;
        sleep(HEARD).await;
        let back = &self.hosts[others[0]];
        back.kill_and_hold(self.rng.random());
        self.wipe(back);
        back.release().await;
        Ok(())
    }

    /// Restarts nodes at other addresses: all of them, or one, whose own configuration alone has the new address.
    pub async fn relocate(mut self, positions: Vec<usize>) {
        self.world.fault("new address", format_args!("{} nodes", positions.len()));
        for position in &positions {
            self.hosts[*position].kill_and_hold(self.rng.random());
            self.network.relocate(self.hosts[*position].id);
        }
        for position in &positions {
            self.hosts[*position].reconfigure();
            sleep(self.pause() / 4).await;
            self.hosts[*position].release().await;
        }
    }

    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=2_000))
    }

    pub fn wipe(&self, host: &Host) {
        if let Err(error) = host.wipe() {
            self.world.violate("the simulation has a disk", error.to_string());
        }
    }

    fn is_well(&self) -> bool {
        let is_ready =
            |host: &Host| host.process().is_some_and(|process| process.node.ready().is_ok());
        self.network.is_whole() && self.hosts.iter().filter(|host| host.is_enlisted()).all(is_ready)
    }

    /// Waits until all is well. Returns false if it takes too long.
    pub async fn are_well(&self) -> bool {
        for _ in 0..LOOKS {
            if self.is_well() {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}
