//! The faults of a run, chosen by its seed, and their end.

pub mod corruption;
pub mod folders;
pub mod lasting;
pub mod membership;
pub mod planted;

use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::environment::disk::Part;
use crate::environment::host::{Host, NODES};
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::folders::{Damage, Operator};
use crate::faults::membership::Plan;

const HOUR_MS: i64 = 60 * 60 * 1000;

/// The faults of a run.
pub struct Faults {
    world: Arc<World>,
    hosts: Arc<Vec<Host>>,
    network: Network,
    rng: StdRng,
    /// Tasks that end the faults that last.
    ends: JoinSet<()>,
    /// Tasks that stop and start processes. They are never interrupted.
    starts: JoinSet<()>,
    changes: JoinSet<()>,
    has_changed: bool,
    operating: Arc<tokio::sync::Mutex<()>>,
}

impl Faults {
    pub fn new(world: Arc<World>, hosts: Arc<Vec<Host>>, network: Network) -> Self {
        let mut rng = world.fork_rng();
        for host in &*hosts {
            host.clock.set_off(rng.random_range(-200..=200));
        }
        Self {
            world,
            hosts,
            network,
            rng,
            ends: JoinSet::new(),
            starts: JoinSet::new(),
            changes: JoinSet::new(),
            has_changed: false,
            operating: Arc::default(),
        }
    }

    /// Causes faults for as long as the plan says, then mends everything. Returns whether the members may have changed.
    pub async fn run(mut self) -> bool {
        let until = self.world.now() + self.world.plan.faulty;
        while self.world.now() < until {
            self.sleep(50, self.world.plan.calm_ms_max).await;
            match self.rng.random_range(0..100) {
                0..4 => self.rot().await,
                4..20 => self.kill(),
                20..24 => self.kill_all(),
                24..30 => self.restart(),
                30..38 => self.isolate(),
                38..41 => self.reject(),
                41..51 => self.cut_one_way(),
                51..56 => self.cut_pair(),
                56..63 => self.slow_network(),
                63..70 => self.reset_connections(),
                70..77 => self.wrong_clock(),
                77..82 => self.slow_disk(),
                82..86 => self.change_members(),
                86..89 => self.wipe(),
                89..92 => self.damage_folder(),
                92..95 => self.roll_back().await,
                95..98 => self.relocate(),
                _ => self.clone_machine().await,
            }
        }
        self.ends.shutdown().await;
        self.network.mend_all();
        for host in &*self.hosts {
            host.clock.set_off(0);
            host.disk.slow_down(0);
        }
        self.changes.shutdown().await;
        while self.starts.join_next().await.is_some() {}
        for host in &*self.hosts {
            host.start().await;
        }
        self.world.note(format_args!("everything is mended"));
        self.has_changed
    }

    async fn sleep(&mut self, from_ms: u64, to_ms: u64) {
        sleep(self.some_ms(from_ms, to_ms)).await;
    }

    fn some_ms(&mut self, from_ms: u64, to_ms: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(from_ms..=to_ms))
    }

    /// The positions of the hosts that belong to the cluster.
    fn enlisted(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|position| self.hosts[*position].is_enlisted()).collect()
    }

    /// The position of one of them.
    fn some_host(&mut self) -> usize {
        let enlisted = self.enlisted();
        enlisted[self.rng.random_range(0..enlisted.len())]
    }

    fn two_hosts(&mut self) -> (u64, u64) {
        let (from, to) = self.two_positions();
        (self.hosts[from].id, self.hosts[to].id)
    }

    /// Whether all nodes are ready, and the cluster is as it was in the beginning.
    fn is_well(&self) -> bool {
        !self.has_changed && self.are_all_ready()
    }

    fn are_all_ready(&self) -> bool {
        let is_ready =
            |host: &Host| host.process().is_some_and(|process| process.node.ready().is_ok());
        self.hosts.iter().filter(|host| host.is_enlisted()).all(is_ready)
    }

    fn start_after(&mut self, position: usize, pause: Duration) {
        let hosts = self.hosts.clone();
        self.starts.spawn(async move {
            sleep(pause).await;
            hosts[position].start().await;
        });
    }

    fn kill(&mut self) {
        let (position, without_power) = (self.some_host(), self.rng.random());
        let pause = self.some_ms(0, 4_000);
        let id = self.hosts[position].id;
        let kind = if without_power { "power cut" } else { "kill" };
        self.world.fault(kind, format_args!("node {id}, back after {pause:?}"));
        self.hosts[position].kill(without_power);
        self.start_after(position, pause);
    }

    fn kill_all(&mut self) {
        self.world.fault("all killed", format_args!("at once"));
        let without_power = self.rng.random();
        for position in self.enlisted() {
            self.hosts[position].kill(without_power);
            let pause = self.some_ms(0, 2_000);
            self.start_after(position, pause);
        }
    }

    fn restart(&mut self) {
        let position = self.some_host();
        self.world.fault("restart", format_args!("node {}", self.hosts[position].id));
        let hosts = self.hosts.clone();
        self.starts.spawn(async move {
            if hosts[position].stop().await {
                hosts[position].start().await;
            }
        });
    }

    fn isolate(&mut self) {
        let position = self.some_host();
        let (id, lasts) = (self.hosts[position].id, self.some_ms(200, 6_000));
        self.world.fault("isolation", format_args!("node {id} for {lasts:?}"));
        let others: Vec<u64> =
            self.hosts.iter().map(|host| host.id).filter(|other| *other != id).collect();
        let ways = others.iter().flat_map(|other| [(id, *other), (*other, id)]).collect();
        self.cut(ways, lasts);
    }

    /// The others take the node for dead, even if it leads.
    fn reject(&mut self) {
        let position = self.some_host();
        let (id, lasts) = (self.hosts[position].id, self.some_ms(10, 2_000));
        self.world.fault("rejection", format_args!("of connections to node {id} for {lasts:?}"));
        self.network.reject(id);
        let network = self.network.clone();
        self.ends.spawn(async move {
            sleep(lasts).await;
            network.accept(id);
        });
    }

    fn cut_one_way(&mut self) {
        let ((from, to), lasts) = (self.two_hosts(), self.some_ms(200, 5_000));
        self.world.fault("one-way cut", format_args!("{from} to {to} for {lasts:?}"));
        self.cut(vec![(from, to)], lasts);
    }

    fn cut_pair(&mut self) {
        let ((from, to), lasts) = (self.two_hosts(), self.some_ms(200, 5_000));
        self.world.fault("two-way cut", format_args!("{from} and {to} for {lasts:?}"));
        self.cut(vec![(from, to), (to, from)], lasts);
    }

    fn cut(&mut self, ways: Vec<(u64, u64)>, lasts: Duration) {
        ways.iter().for_each(|(from, to)| self.network.cut(*from, *to));
        self.mend_after(ways, lasts);
    }

    fn mend_after(&mut self, ways: Vec<(u64, u64)>, lasts: Duration) {
        let network = self.network.clone();
        self.ends.spawn(async move {
            sleep(lasts).await;
            ways.iter().for_each(|(from, to)| network.mend(*from, *to));
        });
    }

    fn slow_network(&mut self) {
        let ((from, to), lasts) = (self.two_hosts(), self.some_ms(200, 5_000));
        let ms = self.rng.random_range(10..=400);
        self.world.fault("slow network", format_args!("{from} to {to}, {ms} ms, for {lasts:?}"));
        self.network.slow_down(from, to, ms);
        self.mend_after(vec![(from, to)], lasts);
    }

    fn reset_connections(&mut self) {
        for _ in 0..self.rng.random_range(1..=6) {
            if let Some(connection) = self.network.reset_one() {
                self.world.fault("reset", format_args!("connection {connection}"));
            }
        }
    }

    /// Puts the wall clocks of one, several or all nodes off by the same time: for a moment, or until all faults end.
    fn wrong_clock(&mut self) {
        let mut positions = self.enlisted();
        positions.shuffle(&mut self.rng);
        positions.truncate(self.rng.random_range(1..=positions.len()));
        let hours = self.rng.random_range(1..=5) * if self.rng.random() { 1 } else { -1 };
        let lasts = self.rng.random_ratio(2, 3).then(|| self.some_ms(100, 8_000));
        let ids: Vec<u64> = positions.iter().map(|position| self.hosts[*position].id).collect();
        self.world.fault("clock jump", format_args!("nodes {ids:?} by {hours} h for {lasts:?}"));
        positions.iter().for_each(|position| self.hosts[*position].clock.set_off(hours * HOUR_MS));
        let (hosts, Some(lasts)) = (self.hosts.clone(), lasts) else { return };
        self.ends.spawn(async move {
            sleep(lasts).await;
            positions.iter().for_each(|position| hosts[*position].clock.set_off(0));
        });
    }

    fn slow_disk(&mut self) {
        let (position, lasts) = (self.some_host(), self.some_ms(300, 5_000));
        let ms = self.rng.random_range(20..=600);
        let id = self.hosts[position].id;
        self.world.fault("slow disk", format_args!("node {id}, {ms} ms, for {lasts:?}"));
        self.hosts[position].disk.slow_down(ms);
        let hosts = self.hosts.clone();
        self.ends.spawn(async move {
            sleep(lasts).await;
            hosts[position].disk.slow_down(0);
        });
    }

    /// Adds and removes machines, once in a run.
    fn change_members(&mut self) {
        if !self.is_well() {
            return;
        }
        if self.rng.random_range(0..4) == 0 {
            return self.recover();
        }
        self.has_changed = true;
        let spares = [self.hosts.len() - 2, self.hosts.len() - 1];
        let going = self.some_host();
        let another = (going + 1) % (self.hosts.len() - 2);
        let plan = match self.rng.random_range(0..3) {
            0 => Plan::GrowAndShrink { coming: spares, going: [going, another] },
            kind => Plan::Replace { going, coming: spares[0], is_dead: kind == 1 },
        };
        let (world, hosts, rng) = (self.world.clone(), self.hosts.clone(), self.world.fork_rng());
        self.changes.spawn(membership::execute(world, hosts, rng, plan));
    }

    /// An operator of the machines, unless one is already at work.
    fn operator(&self) -> Option<Operator> {
        let turn = self.operating.clone().try_lock_owned().ok()?;
        let (world, hosts) = (self.world.clone(), self.hosts.clone());
        Some(Operator {
            rng: world.fork_rng(),
            world,
            hosts,
            network: self.network.clone(),
            _turn: turn,
        })
    }

    /// The positions of two hosts that belong to the cluster.
    fn two_positions(&mut self) -> (usize, usize) {
        let enlisted = self.enlisted();
        let one = self.rng.random_range(0..enlisted.len());
        let other = (one + self.rng.random_range(1..enlisted.len())) % enlisted.len();
        (enlisted[one], enlisted[other])
    }

    /// Damages a node's data folder. Only while all nodes are well, because this node loses its disk.
    fn damage_folder(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_well()) else { return };
        let (position, another) = self.two_positions();
        let damage = match self.rng.random_range(0..3) {
            0 => Damage::Lost(Part::Log),
            1 => Damage::Lost(Part::State),
            _ => Damage::CopiedFrom(another),
        };
        self.starts.spawn(operator.damage(position, another, damage));
    }

    /// Gives a node an old copy of its disk. No other fault happens before that, so that the other nodes know what it
    /// had.
    async fn roll_back(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_well()) else { return };
        let (position, another) = self.two_positions();
        operator.roll_back(position, another).await;
    }

    /// Damages a node's files. No other fault begins meanwhile, because this node loses its disk.
    async fn rot(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_well()) else { return };
        let (position, another) = self.two_positions();
        operator.rot(position, another).await;
    }

    /// Runs two processes as the same node. No other fault happens meanwhile, so that the other nodes know of both.
    async fn clone_machine(&mut self) {
        let Some(operator) = self.operator().filter(|_| self.is_well()) else { return };
        let (position, another) = self.two_positions();
        operator.run_twice(position, another).await;
    }

    /// Restarts nodes at other addresses.
    fn relocate(&mut self) {
        // No other node's file lists a node that was added. If it moves, and the others move before the log has its new
        // address, nobody can know where anybody is.
        let are_all_listed = self.enlisted().iter().all(|at| self.hosts[*at].id <= NODES);
        let operator = self.operator().filter(|_| are_all_listed || self.are_all_ready());
        let Some(operator) = operator else { return };
        let positions = match self.rng.random_range(0..3) {
            0 => self.enlisted(),
            _ => vec![self.some_host()],
        };
        self.starts.spawn(operator.relocate(positions));
    }

    /// Lets one node continue alone.
    fn recover(&mut self) {
        let Some(operator) = self.operator() else { return };
        self.has_changed = true;
        let world = self.world.clone();
        self.starts.spawn(async move {
            if let Err(error) = operator.recover().await {
                world.violate("a survivor can go on alone", error.to_string());
            }
        });
    }

    /// Wipes a node's disk. Only while all nodes are well, because data that two disks lose is lost.
    fn wipe(&mut self) {
        if !self.is_well() {
            return;
        }
        let position = self.some_host();
        let pause = self.some_ms(0, 2_000);
        let host = &self.hosts[position];
        self.world.fault("lost disk", format_args!("node {}, back after {pause:?}", host.id));
        host.kill(self.rng.random());
        if let Err(error) = host.wipe() {
            self.world.violate("the simulation has a disk", error.to_string());
        }
        self.start_after(position, pause);
    }
}
