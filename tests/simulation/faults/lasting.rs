//! Injects long-lasting faults into a minority of the voters. The invariant is that the healthy, connected majority
//! keeps serving requests:
//!
//! - At all times, more than half of the nodes have each acknowledged a write within the last [`PAUSE_MAX`].
//! - A node that stays ready for [`PAUSE_MAX`] must acknowledge a write during that time.
//! - The Raft term grows by at most [`TERMS_MAX`] for each faulty node, and not at all if the leader is healthy.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{Instant, sleep};

use tallykeep_raft::Leadership;

use crate::clients::send_request;
use crate::environment::host::Host;
use crate::environment::network::{NameServers, Network, Rule, SMALL_MTU_BYTES};
use crate::environment::world::{World, lock};
use crate::history::{Request, Response};
use crate::invariants::liveness::{OBSERVER, RECOVERY_TIMEOUT};

/// The longest allowed gap between acknowledged writes. If the leader is faulty, this much time is allowed for each
/// faulty node, because the faulty nodes may lead one after another.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The number of Raft terms that one election may take, allowing for a few split votes.
const TERMS_MAX: u64 = 4;
/// The highest round-trip time between nodes at which the cluster must still work normally.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay between a node's response and the next write sent to it.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Injects random long-lasting faults, checks that the healthy majority keeps serving, and then heals the faults.
///
/// # Errors
/// If the invariant does not hold.
pub async fn run(world: &World, hosts: &[Host], network: &Network) -> Result<(), String> {
    let mut rng = world.fork_rng();
    let mut hosts: Vec<&Host> = hosts.iter().filter(|host| host.is_enlisted()).collect();
    wait_until_stable(&hosts).await?;
    // An interrupted membership change may have left a learner. Exclude it, because only voters count toward a
    // majority.
    let voters = hosts[0].process().ok_or("a node is down")?.node.voters();
    hosts.retain(|host| voters.contains(&host.id));
    hosts.shuffle(&mut rng);
    if rng.random_ratio(2, 3) {
        hosts.sort_by_key(|host| !is_leader(host));
    }
    let faulty = &hosts[..(hosts.len() - 1) / 2];
    let duration = PAUSE_MAX * faulty.len() as u32 + Duration::from_secs(rng.random_range(5..=20));
    let monitor = AvailabilityMonitor::new(world, &hosts, faulty);
    let mut faults = Faults { world, network, hosts: &hosts, rng, duration };
    faults.inject_global();
    for host in faulty {
        for _ in 0..faults.rng.random_range(1..=3) {
            faults.inject(host).await;
        }
    }
    monitor.run(duration).await?;
    network.heal_all();
    for host in &hosts {
        host.start().await;
    }
    world.record_event(format_args!("the long-lasting faults are healed"));
    Ok(())
}

/// Waits until all nodes have been ready for two seconds without a change of the Raft term. After that, earlier faults
/// can no longer cause an election.
async fn wait_until_stable(hosts: &[&Host]) -> Result<(), String> {
    let (started_at, mut since, mut last) = (Instant::now(), Instant::now(), 0);
    while since.elapsed() < Duration::from_secs(2) {
        let now = highest_term(hosts);
        if std::mem::replace(&mut last, now) != now || !hosts.iter().all(|host| is_ready(host)) {
            since = Instant::now();
        }
        if started_at.elapsed() > RECOVERY_TIMEOUT {
            return Err("the cluster does not stabilize without faults".to_owned());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

struct Faults<'a> {
    world: &'a World,
    network: &'a Network,
    hosts: &'a [&'a Host],
    rng: StdRng,
    duration: Duration,
}

impl Faults<'_> {
    /// Randomly injects DNS failures and higher latency into the whole cluster. Every node must tolerate these faults.
    fn inject_global(&mut self) {
        if self.rng.random_ratio(1, 3) {
            let kinds = [NameServers::Slow, NameServers::Silent, NameServers::Failing];
            let kind = *kinds.choose(&mut self.rng).expect("there are kinds");
            self.world.record_fault("name servers", format_args!("{kind:?}"));
            self.network.set_name_servers(kind);
        }
        if self.rng.random_ratio(1, 4) {
            let round_trip = self.rng.random_range(ROUND_TRIP_MAX / 5..=ROUND_TRIP_MAX);
            self.world.record_fault("long round trips", format_args!("{round_trip:?}"));
            for one in self.hosts {
                for other in self.hosts {
                    self.network.set_round_trip(one.id, other.id, round_trip);
                }
            }
        }
    }

    /// Injects one fault into `host` or some of its links.
    async fn inject(&mut self, host: &Host) {
        let (id, world, network) = (host.id, self.world, self.network);
        let links = self.random_links(id);
        match self.rng.random_range(0..12) {
            0..2 => {
                world.record_fault("lasting cut", format_args!("{links:?}"));
                links.iter().for_each(|(from, to)| network.cut(*from, *to));
            }
            2..6 => {
                let rules = [Rule::Drop, Rule::Reject, Rule::DropNew, Rule::RejectNew];
                let rule = *rules.choose(&mut self.rng).expect("there are rules");
                world.record_fault("firewall", format_args!("{rule:?} {links:?}"));
                links.iter().for_each(|(from, to)| network.block(*from, *to, rule));
            }
            6..8 => {
                world.record_fault("large packets lost", format_args!("{links:?}"));
                links
                    .iter()
                    .for_each(|(from, to)| network.drop_large_packets(*from, *to, SMALL_MTU_BYTES));
            }
            8 => {
                let round_trip = self.rng.random_range(ROUND_TRIP_MAX..=10 * ROUND_TRIP_MAX);
                world.record_fault("distant node", format_args!("{links:?}, {round_trip:?}"));
                links.iter().for_each(|(from, to)| network.set_round_trip(*from, *to, round_trip));
            }
            9 => {
                world.record_fault("hanging disk", format_args!("node {id}"));
                host.disk.stall(self.duration);
            }
            _ => {
                let (without_power, restarts) = (self.rng.random(), self.rng.random_ratio(3, 4));
                world.record_fault(
                    "lasting kill",
                    format_args!("node {id}, back at once: {restarts}"),
                );
                host.kill(without_power);
                if restarts {
                    host.start().await;
                }
            }
        }
    }

    /// Returns the (from, to) links between node `id` and randomly chosen peers. The direction is also random:
    /// outgoing, incoming or both.
    fn random_links(&mut self, id: u64) -> Vec<(u64, u64)> {
        let others = self.hosts.iter().map(|host| host.id).filter(|other| *other != id);
        let mut others: Vec<u64> = others.collect();
        if self.rng.random_ratio(1, 3) {
            others.shuffle(&mut self.rng);
            others.truncate(self.rng.random_range(1..others.len()));
        }
        let directions = [0..1, 1..2, 0..2][self.rng.random_range(0..3)].clone();
        let links = |other| [(id, other), (other, id)][directions.clone()].to_vec();
        others.into_iter().flat_map(links).collect()
    }
}

/// Checks that a healthy majority keeps serving.
pub struct AvailabilityMonitor<'a> {
    world: &'a World,
    hosts: &'a [&'a Host],
    pause_max: Duration,
    term_max: u64,
}

impl<'a> AvailabilityMonitor<'a> {
    /// Creates a monitor. Call this before injecting faults into `faulty`, which must be a minority of `hosts`.
    pub fn new(world: &'a World, hosts: &'a [&'a Host], faulty: &[&Host]) -> Self {
        let turns = if faulty.iter().any(|host| is_leader(host)) { faulty.len() as u32 } else { 0 };
        let term_max = highest_term(hosts) + TERMS_MAX * u64::from(turns);
        Self { world, hosts, pause_max: PAUSE_MAX * turns.max(1), term_max }
    }

    /// Sends writes to every node for `duration`, and checks that a majority keeps acknowledging them without needless
    /// elections.
    ///
    /// # Errors
    /// If the invariant does not hold.
    pub async fn run(&self, duration: Duration) -> Result<(), String> {
        let served: Vec<_> = self.hosts.iter().map(|_| Mutex::new(Instant::now())).collect();
        let until = Instant::now() + duration;
        let writers = self.hosts.iter().zip(&served).map(|(host, at)| self.write(host, at, until));
        tokio::select! {
            biased;
            Err(details) = self.check(&served, until) => Err(details),
            _ = join_all(writers) => Ok(()),
        }
    }

    /// Sends writes to `host` until the time `until`, and stores the time of the latest acknowledgement in `served`.
    async fn write(&self, host: &Host, served: &Mutex<Instant>, until: Instant) {
        while Instant::now() < until {
            let number = lock(&self.world.history).next_number();
            if send_request(self.world, host, OBSERVER, Request::Log { number }).await
                == Some(Response::Logged)
            {
                *lock(served) = Instant::now();
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    async fn check(&self, served: &[Mutex<Instant>], until: Instant) -> Result<(), String> {
        let Self { hosts, pause_max, term_max, .. } = *self;
        let mut unready = vec![Instant::now(); hosts.len()];
        while Instant::now() < until {
            let mut serving = BTreeSet::new();
            for ((host, served), unready) in hosts.iter().zip(served).zip(&mut unready) {
                if !is_ready(host) {
                    *unready = Instant::now();
                }
                if lock(served).elapsed() <= pause_max {
                    serving.insert(host.id);
                } else if unready.elapsed() > pause_max {
                    let id = host.id;
                    return Err(format!("node {id} was ready for {pause_max:?} without a write"));
                }
            }
            if serving.len() <= hosts.len() / 2 {
                return Err(format!("only the nodes {serving:?} had a write within {pause_max:?}"));
            }
            if highest_term(hosts) > term_max {
                return Err(format!(
                    "the term is {}, but should be at most {term_max}",
                    highest_term(hosts)
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns the highest Raft term among the running nodes.
pub fn highest_term(hosts: &[&Host]) -> u64 {
    let processes = hosts.iter().filter_map(|host| host.process());
    processes.map(|process| process.node.term()).max().unwrap_or(0)
}

fn is_leader(host: &Host) -> bool {
    let leadership = host.process().map(|process| process.node.leadership());
    matches!(leadership, Some(Leadership::Local { .. }))
}

fn is_ready(host: &Host) -> bool {
    host.process().is_some_and(|process| process.node.ready().is_ok())
}
