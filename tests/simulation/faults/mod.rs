//! Injects the random faults of a run, as chosen by its seed, and heals them afterwards.

pub mod corruption;
pub mod directories;
pub mod lasting;
pub mod membership;
pub mod planted;
pub mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::environment::disk::DiskPart;
use crate::environment::host::{Host, NODES};
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::directories::{DirectoryFault, Operator};
use crate::faults::membership::Plan;
use crate::faults::upgrade::Upgrade;

const HOUR_MS: i64 = 60 * 60 * 1000;

/// Injects the random faults of a run.
pub struct Faults {
    world: Arc<World>,
    hosts: Arc<Vec<Host>>,
    network: Network,
    rng: StdRng,
    /// Tasks that heal temporary faults after a delay.
    healing_tasks: JoinSet<()>,
    /// Tasks that stop and start processes. They are never interrupted.
    restart_tasks: JoinSet<()>,
    membership_tasks: JoinSet<()>,
    membership_changed: bool,
    operator_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Faults {
    pub fn new(world: Arc<World>, hosts: Arc<Vec<Host>>, network: Network) -> Self {
        let mut rng = world.fork_rng();
        for host in &*hosts {
            host.clock.set_offset(rng.random_range(-200..=200));
        }
        Self {
            world,
            hosts,
            network,
            rng,
            healing_tasks: JoinSet::new(),
            restart_tasks: JoinSet::new(),
            membership_tasks: JoinSet::new(),
            membership_changed: false,
            operator_lock: Arc::default(),
        }
    }

    /// Injects faults for the planned duration, then heals them all. Returns whether the membership may have changed.
    pub async fn run(mut self) -> bool {
        let until = self.world.now() + self.world.plan.fault_phase;
        let mut upgrade = if self.world.plan.has_upgrade {
            Upgrade::plan(&self.world, self.enlisted(), &mut self.rng)
        } else {
            Upgrade::default()
        };
        while self.world.now() < until {
            self.sleep(50, self.world.plan.fault_interval_ms_max).await;
            match self.rng.random_range(0..100) {
                0..4 => self.corrupt_files().await,
                4..20 => self.kill(),
                20..24 => self.kill_all(),
                24..30 => self.restart(),
                30..38 => self.isolate(),
                38..41 => self.reject(),
                41..51 => self.cut_one_way(),
                51..56 => self.cut_pair(),
                56..63 => self.slow_network(),
                63..70 => self.reset_connections(),
                70..77 => self.shift_clocks(),
                77..80 => self.slow_disk(),
                80..82 => self.stall_disks(),
                // Without its last old member, the cluster would switch, and rightly reject the nodes that roll back.
                82..86 if !upgrade.is_finished() => {}
                82..86 => self.change_members(),
                86..89 => self.wipe(),
                89..92 => self.corrupt_directory(),
                92..95 => self.roll_back().await,
                95..98 => self.relocate(),
                _ => self.clone_machine().await,
            }
            while upgrade.is_step_due(self.world.now()) {
                self.sleep(50, 300).await;
                upgrade.take_step(&self.world, &self.hosts).await;
            }
        }
        self.healing_tasks.shutdown().await;
        self.network.heal_all();
        for host in &*self.hosts {
            host.clock.set_offset(0);
            host.disk.slow_down(0);
            host.disk.delay_syncs(Duration::ZERO);
        }
        self.membership_tasks.shutdown().await;
        while self.restart_tasks.join_next().await.is_some() {}
        for host in &*self.hosts {
            host.start().await;
        }
        self.world.record_event(format_args!("everything is healed"));
        self.membership_changed
    }

    async fn sleep(&mut self, from_ms: u64, to_ms: u64) {
        sleep(self.random_duration(from_ms, to_ms)).await;
    }

    fn random_duration(&mut self, from_ms: u64, to_ms: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(from_ms..=to_ms))
    }

    /// Returns the indexes in `hosts` of the cluster's members.
    fn enlisted(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|position| self.hosts[*position].is_enlisted()).collect()
    }

    /// Returns the position of a random host that belongs to the cluster.
    fn random_host(&mut self) -> usize {
        let enlisted = self.enlisted();
        enlisted[self.rng.random_range(0..enlisted.len())]
    }

    fn two_hosts(&mut self) -> (u64, u64) {
        let (from, to) = self.two_positions();
        (self.hosts[from].id, self.hosts[to].id)
    }

    /// Whether all nodes are ready and the membership is unchanged.
    fn is_healthy(&self) -> bool {
        !self.membership_changed && self.are_all_ready()
    }

    fn are_all_ready(&self) -> bool {
        let is_ready =
            |host: &Host| host.process().is_some_and(|process| process.node.ready().is_ok());
        self.hosts.iter().filter(|host| host.is_enlisted()).all(is_ready)
    }

    fn start_after(&mut self, position: usize, pause: Duration) {
        let hosts = self.hosts.clone();
        self.restart_tasks.spawn(async move {
            sleep(pause).await;
            hosts[position].start().await;
        });
    }

    fn kill(&mut self) {
        let (position, without_power) = (self.random_host(), self.rng.random());
        let pause = self.random_duration(0, 4_000);
        let id = self.hosts[position].id;
        let kind = if without_power { "power cut" } else { "kill" };
        self.world.record_fault(kind, format_args!("node {id}, back after {pause:?}"));
        self.hosts[position].kill(without_power);
        self.start_after(position, pause);
    }

    fn kill_all(&mut self) {
        self.world.record_fault("all killed", format_args!("at once"));
        let without_power = self.rng.random();
        for position in self.enlisted() {
            self.hosts[position].kill(without_power);
            let pause = self.random_duration(0, 2_000);
            self.start_after(position, pause);
        }
    }

    fn restart(&mut self) {
        let position = self.random_host();
        self.world.record_fault("restart", format_args!("node {}", self.hosts[position].id));
        let hosts = self.hosts.clone();
        self.restart_tasks.spawn(async move {
            if hosts[position].stop().await {
                hosts[position].start().await;
            }
        });
    }

    fn isolate(&mut self) {
        let position = self.random_host();
        let (id, duration) = (self.hosts[position].id, self.random_duration(200, 6_000));
        self.world.record_fault("isolation", format_args!("node {id} for {duration:?}"));
        let others: Vec<u64> =
            self.hosts.iter().map(|host| host.id).filter(|other| *other != id).collect();
        let links = others.iter().flat_map(|other| [(id, *other), (*other, id)]).collect();
        self.cut(links, duration);
    }

    /// Temporarily rejects all connections to a random node, so that its peers consider it dead. The node may be the
    /// leader.
    fn reject(&mut self) {
        let position = self.random_host();
        let (id, duration) = (self.hosts[position].id, self.random_duration(10, 2_000));
        self.world.record_fault(
            "rejection",
            format_args!("of connections to node {id} for {duration:?}"),
        );
        self.network.reject(id);
        let network = self.network.clone();
        self.healing_tasks.spawn(async move {
            sleep(duration).await;
            network.accept(id);
        });
    }

    fn cut_one_way(&mut self) {
        let ((from, to), duration) = (self.two_hosts(), self.random_duration(200, 5_000));
        self.world.record_fault("one-way cut", format_args!("{from} to {to} for {duration:?}"));
        self.cut(vec![(from, to)], duration);
    }

    fn cut_pair(&mut self) {
        let ((from, to), duration) = (self.two_hosts(), self.random_duration(200, 5_000));
        self.world.record_fault("two-way cut", format_args!("{from} and {to} for {duration:?}"));
        self.cut(vec![(from, to), (to, from)], duration);
    }

    fn cut(&mut self, links: Vec<(u64, u64)>, duration: Duration) {
        links.iter().for_each(|(from, to)| self.network.cut(*from, *to));
        self.heal_after(links, duration);
    }

    fn heal_after(&mut self, links: Vec<(u64, u64)>, duration: Duration) {
        let network = self.network.clone();
        self.healing_tasks.spawn(async move {
            sleep(duration).await;
            links.iter().for_each(|(from, to)| network.heal(*from, *to));
        });
    }

    fn slow_network(&mut self) {
        let ((from, to), duration) = (self.two_hosts(), self.random_duration(200, 5_000));
        let ms = self.rng.random_range(10..=400);
        self.world.record_fault(
            "slow network",
            format_args!("{from} to {to}, {ms} ms, for {duration:?}"),
        );
        self.network.slow_down(from, to, ms);
        self.heal_after(vec![(from, to)], duration);
    }

    fn reset_connections(&mut self) {
        for _ in 0..self.rng.random_range(1..=6) {
            if let Some(connection) = self.network.reset_one() {
                self.world.record_fault("reset", format_args!("connection {connection}"));
            }
        }
    }

    /// Shifts the wall clocks of one, several or all nodes by the same offset, either briefly or until all faults end.
    fn shift_clocks(&mut self) {
        let mut positions = self.enlisted();
        positions.shuffle(&mut self.rng);
        positions.truncate(self.rng.random_range(1..=positions.len()));
        let hours = self.rng.random_range(1..=5) * if self.rng.random() { 1 } else { -1 };
        let duration = self.rng.random_ratio(2, 3).then(|| self.random_duration(100, 8_000));
        let ids: Vec<u64> = positions.iter().map(|position| self.hosts[*position].id).collect();
        self.world.record_fault(
            "clock jump",
            format_args!("nodes {ids:?} by {hours} h for {duration:?}"),
        );
        positions
            .iter()
            .for_each(|position| self.hosts[*position].clock.set_offset(hours * HOUR_MS));
        let (hosts, Some(duration)) = (self.hosts.clone(), duration) else { return };
        self.healing_tasks.spawn(async move {
            sleep(duration).await;
            positions.iter().for_each(|position| hosts[*position].clock.set_offset(0));
        });
    }

    fn slow_disk(&mut self) {
        let (position, duration) = (self.random_host(), self.random_duration(300, 5_000));
        let ms = self.rng.random_range(20..=600);
        let id = self.hosts[position].id;
        self.world.record_fault("slow disk", format_args!("node {id}, {ms} ms, for {duration:?}"));
        self.hosts[position].disk.slow_down(ms);
        let hosts = self.hosts.clone();
        self.healing_tasks.spawn(async move {
            sleep(duration).await;
            hosts[position].disk.slow_down(0);
        });
    }

    /// Slows down every sync of one disk, or of all disks alike, as shared storage does.
    fn stall_disks(&mut self) {
        let (delay, duration) =
            (self.random_duration(80, 1_000), self.random_duration(1_000, 10_000));
        let only = self.rng.random_bool(0.5).then(|| self.random_host());
        let kind = if only.is_some() { "one disk slow" } else { "all disks slow" };
        self.world.record_fault(kind, format_args!("{delay:?}, for {duration:?}"));
        let slow = only.map_or(&self.hosts[..], |position| &self.hosts[position..=position]);
        slow.iter().for_each(|host| host.disk.delay_syncs(delay));
        let hosts = self.hosts.clone();
        self.healing_tasks.spawn(async move {
            sleep(duration).await;
            hosts.iter().for_each(|host| host.disk.delay_syncs(Duration::ZERO));
        });
    }

    /// Changes the cluster's membership, at most once per run.
    fn change_members(&mut self) {
        if !self.is_healthy() {
            return;
        }
        if self.rng.random_range(0..4) == 0 {
            return self.recover();
        }
        self.membership_changed = true;
        let voters = NODES as usize;
        let spares = [voters, voters + 1];
        let leaving = self.rng.random_range(0..voters);
        let another = (leaving + 1) % voters;
        let plan = match self.rng.random_range(0..3) {
            0 => Plan::GrowAndShrink { joining: spares, leaving: [leaving, another] },
            kind => Plan::Replace { leaving, joining: spares[0], is_dead: kind == 1 },
        };
        let (world, hosts, rng) = (self.world.clone(), self.hosts.clone(), self.world.fork_rng());
        self.membership_tasks.spawn(membership::execute(world, hosts, rng, plan));
    }

    /// Creates an [`Operator`], the helper that stops hosts and tampers with their disks. Returns `None` if another
    /// fault is still using one.
    fn operator(&self) -> Option<Operator> {
        let guard = self.operator_lock.clone().try_lock_owned().ok()?;
        let (world, hosts) = (self.world.clone(), self.hosts.clone());
        Some(Operator {
            rng: world.fork_rng(),
            world,
            hosts,
            network: self.network.clone(),
            _guard: guard,
        })
    }

    /// Returns the positions of two hosts that belong to the cluster.
    fn two_positions(&mut self) -> (usize, usize) {
        let enlisted = self.enlisted();
        let one = self.rng.random_range(0..enlisted.len());
        let other = (one + self.rng.random_range(1..enlisted.len())) % enlisted.len();
        (enlisted[one], enlisted[other])
    }

    /// Corrupts a node's data directory. The node must then fetch all data from its peers, so this fault runs only if
    /// every node is healthy.
    fn corrupt_directory(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_healthy()) else { return };
        let (position, another) = self.two_positions();
        let fault = match self.rng.random_range(0..3) {
            0 => DirectoryFault::Lost(DiskPart::Log),
            1 => DirectoryFault::Lost(DiskPart::State),
            _ => DirectoryFault::CopiedFrom(another),
        };
        self.restart_tasks.spawn(operator.corrupt_directory(position, another, fault));
    }

    /// Rolls a node's disk back to an old copy. No other fault starts meanwhile, because the peers must learn the
    /// node's latest progress in order to detect the rollback.
    async fn roll_back(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_healthy()) else { return };
        let (position, another) = self.two_positions();
        operator.roll_back(position, another).await;
    }

    /// Corrupts a node's files. No other fault starts meanwhile, because the node needs healthy peers to rebuild its
    /// data.
    async fn corrupt_files(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_healthy()) else { return };
        let (position, another) = self.two_positions();
        operator.corrupt_files(position, another).await;
    }

    /// Runs two processes with the same node id. No other fault starts meanwhile, because the peers can detect the
    /// duplicate only if both processes reach them.
    async fn clone_machine(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_healthy()) else { return };
        let (position, another) = self.two_positions();
        operator.run_twice(position, another).await;
    }

    /// Restarts nodes at other addresses.
    fn relocate(&mut self) {
        // If a node has been added to the cluster, change addresses only while all nodes are ready. The added node is
        // missing from its peers' configuration files, so it could lose contact with the peers when they move.
        let are_all_listed = self.enlisted().iter().all(|at| self.hosts[*at].id <= NODES);
        let operator = self.operator().filter(|_| are_all_listed || self.are_all_ready());
        let Some(operator) = operator else { return };
        let positions = match self.rng.random_range(0..3) {
            0 => self.enlisted(),
            _ => vec![self.random_host()],
        };
        self.restart_tasks.spawn(operator.relocate(positions));
    }

    /// Simulates disaster recovery, in which one surviving node forms a new cluster.
    fn recover(&mut self) {
        let Some(operator) = self.operator() else { return };
        self.membership_changed = true;
        let world = self.world.clone();
        self.restart_tasks.spawn(async move {
            if let Err(error) = operator.recover().await {
                world.violate("a surviving node can form a new cluster", error.to_string());
            }
        });
    }

    /// Wipes a node's disk, but only if all nodes are healthy. If another node were still recovering, this disk might
    /// hold the only copy of an acknowledged write.
    fn wipe(&mut self) {
        if !self.is_healthy() {
            return;
        }
        let position = self.random_host();
        let pause = self.random_duration(0, 2_000);
        let host = &self.hosts[position];
        self.world
            .record_fault("lost disk", format_args!("node {}, back after {pause:?}", host.id));
        host.kill(self.rng.random());
        if let Err(error) = host.wipe() {
            self.world.violate("the simulation's files are accessible", error.to_string());
        }
        self.start_after(position, pause);
    }
}
