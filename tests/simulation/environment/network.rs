//! The simulated network: which directions are cut or slow, and who listens.
//!
//! It behaves like TCP: a connection keeps its order, but another one may overtake it. Data that is sent during a cut
//! arrives after the cut, unless the connection breaks or is given up before.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Ready, ready};
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use tallykeep_peer::{Accept, Caller, Connection, Dial, Lookup};

use crate::environment::lifecycle::Life;
use crate::environment::pipe::{End, Pipe};
use crate::environment::world::{World, lock};

/// The network. Clones share it.
#[derive(Clone)]
pub struct Network {
    pub(crate) wires: Arc<Mutex<Wires>>,
    pub(crate) world: Arc<World>,
}

/// A connection's number, and whether the direction is back to the node that has made it.
pub type PipeId = (u64, bool);

/// The largest piece that passes where large packets are lost.
const PACKET_BYTES_MAX: usize = 1_400;

/// What a firewall does with connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Their packets are lost.
    Drop,
    /// They break, and new ones are refused at once.
    Reject,
    /// As `Drop`, but those that exist continue.
    DropNew,
    /// As `Reject`, but those that exist continue.
    RejectNew,
}

pub(crate) struct Wires {
    rng: StdRng,
    /// Both directions of every connection that still has an end.
    pub(crate) pipes: BTreeMap<PipeId, Pipe>,
    connections: u64,
    machines: BTreeSet<u64>,
    name_servers: NameServers,
    listeners: BTreeMap<u64, mpsc::UnboundedSender<End>>,
    /// How often a node has moved. Nothing listens at its earlier addresses.
    moves: BTreeMap<u64, u64>,
    /// Machines without power: nothing answers there, not even with a refusal.
    dark: BTreeSet<u64>,
    /// Rules against the connections that one node makes to another. Those in the other direction work.
    firewall: BTreeMap<(u64, u64), Rule>,
    /// From one node to another: nothing arrives.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    /// From one node to another: nothing arrives that is larger than [`PACKET_BYTES_MAX`].
    narrow: BTreeSet<(u64, u64)>,
    /// See [`crate::environment::world::Plan::distance`].
    distance: Duration,
    /// From one node to another: each piece takes this long instead.
    latencies: BTreeMap<(u64, u64), Duration>,
    /// From one node to another: each piece takes up to this number of ms longer.
    slow_ms: BTreeMap<(u64, u64), u64>,
}

impl Wires {
    /// How long a piece takes from one node to another.
    pub(crate) fn delay(&mut self, from: u64, to: u64) -> Duration {
        let usual = [0, 0, 0, 0, 1, 1, 1, 2, 3, 5][self.rng.random_range(0..10)];
        let slow = self.slow_ms.get(&(from, to)).copied().unwrap_or(0);
        self.latency(from, to) + Duration::from_millis(usual + self.rng.random_range(0..=slow))
    }

    fn latency(&self, from: u64, to: u64) -> Duration {
        self.latencies.get(&(from, to)).copied().unwrap_or(self.distance)
    }

    fn is_dark(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
            || self.cut.contains(&(to, from))
            || self.dark.contains(&to)
            || self.dark.contains(&from)
            || matches!(self.firewall.get(&(from, to)), Some(Rule::Drop | Rule::DropNew))
    }

    /// Whether what is next in a pipe is lost for now. It is sent again until it arrives, and all else waits behind it.
    pub(crate) fn holds_back(&self, id: PipeId) -> bool {
        let Some(pipe) = self.pipes.get(&id) else { return false };
        let way = (pipe.from, pipe.to);
        self.cut.contains(&way)
            || self.firewall.get(&pipe.made(id)) == Some(&Rule::Drop)
            || (self.narrow.contains(&way) && pipe.next_bytes() > PACKET_BYTES_MAX)
    }

    /// Every machine that has listened.
    fn machines(&self) -> Vec<u64> {
        self.machines.iter().copied().collect()
    }

    fn wake(&mut self) {
        self.pipes.values_mut().for_each(Pipe::wake);
    }
}

/// A node's address for its peers, after this many moves.
pub fn address(node: u64, moves: u64) -> String {
    format!("node-{node}.{moves}:1")
}

/// What an [`address`] resolves to: the node is in the IP address, and its moves are the port.
fn resolve(address: &str) -> Option<SocketAddr> {
    let (name, _) = address.strip_prefix("node-")?.split_once(':')?;
    let (node, moves) = name.split_once('.')?;
    Some(([10, 0, 0, node.parse().ok()?], moves.parse().ok()?).into())
}

/// The node that has this resolved address, and after how many moves.
fn whose(address: &str) -> Option<(u64, u64)> {
    let address: SocketAddrV4 = address.parse().ok()?;
    Some((address.ip().octets()[3].into(), address.port().into()))
}

/// How the name servers answer. All nodes share them.
#[derive(Clone, Copy, Debug)]
pub enum NameServers {
    Well,
    /// After 5 s, because the first of two is silent.
    Slow,
    /// Not at all: a lookup fails after 20 s.
    Silent,
    /// At once, that they do not know the name.
    Failing,
}

impl Lookup for Network {
    fn lookup(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let (seconds, address) = match lock(&self.wires).name_servers {
            NameServers::Well => (0, resolve(name)),
            NameServers::Slow => (5, resolve(name)),
            NameServers::Silent => (20, None),
            NameServers::Failing => (0, None),
        };
        Box::pin(async move {
            sleep(Duration::from_secs(seconds)).await;
            Ok(vec![address.ok_or(io::ErrorKind::NotFound)?])
        })
    }
}

impl Network {
    pub fn new(world: Arc<World>) -> Self {
        let wires = Wires {
            rng: world.fork_rng(),
            pipes: BTreeMap::new(),
            connections: 0,
            machines: BTreeSet::new(),
            name_servers: NameServers::Well,
            listeners: BTreeMap::new(),
            moves: BTreeMap::new(),
            dark: BTreeSet::new(),
            firewall: BTreeMap::new(),
            narrow: BTreeSet::new(),
            distance: world.plan.distance,
            latencies: BTreeMap::new(),
            cut: BTreeSet::new(),
            slow_ms: BTreeMap::new(),
        };
        Self { wires: Arc::new(Mutex::new(wires)), world }
    }

    /// The dialer of a process on `node`.
    pub fn dialer(&self, node: u64, life: Arc<Life>) -> Dialer {
        Dialer { network: self.clone(), node, life }
    }

    /// Listens on `node`. Connections from before a power cut break now, so that their other ends notice it.
    pub fn listen(&self, node: u64, life: Arc<Life>) -> Listener {
        let (connections, taken) = mpsc::unbounded_channel();
        let mut wires = lock(&self.wires);
        wires.listeners.insert(node, connections);
        wires.machines.insert(node);
        wires.dark.remove(&node);
        for pipe in wires.pipes.values_mut().filter(|pipe| pipe.is_silent) {
            if pipe.from == node || pipe.to == node {
                pipe.break_off();
            }
        }
        Listener { taken, life }
    }

    /// Ends the process on `node`: its connections end, or fall silent if the power is gone.
    pub fn kill(&self, node: u64, without_power: bool) {
        let mut wires = lock(&self.wires);
        wires.listeners.remove(&node);
        if without_power {
            wires.dark.insert(node);
        }
        for pipe in wires.pipes.values_mut() {
            if pipe.from == node || pipe.to == node {
                pipe.end_at(node, without_power);
            }
        }
    }

    /// From its next start on, a node has another address.
    pub fn relocate(&self, node: u64) {
        *lock(&self.wires).moves.entry(node).or_default() += 1;
    }

    /// How often a node has moved.
    pub fn moves(&self, node: u64) -> u64 {
        lock(&self.wires).moves.get(&node).copied().unwrap_or(0)
    }

    /// Whether every node reaches every other one without delay.
    pub fn is_whole(&self) -> bool {
        let wires = lock(&self.wires);
        wires.cut.is_empty() && wires.slow_ms.is_empty() && wires.firewall.is_empty()
    }

    /// Lets nothing through `from` one node `to` another.
    pub fn cut(&self, from: u64, to: u64) {
        lock(&self.wires).cut.insert((from, to));
    }

    /// Sets a rule against the connections that one node makes to another.
    pub fn block(&self, from: u64, to: u64, rule: Rule) {
        let mut wires = lock(&self.wires);
        wires.firewall.insert((from, to), rule);
        if rule == Rule::Reject {
            let made = wires.pipes.iter_mut().filter(|(id, pipe)| pipe.made(**id) == (from, to));
            made.for_each(|(_, pipe)| pipe.break_off());
        }
    }

    fn block_all_to(&self, node: u64, rule: Rule) {
        let machines = lock(&self.wires).machines();
        machines.into_iter().for_each(|from| self.block(from, node, rule));
    }

    /// Prevents other nodes from reaching this one, like a firewall or an unknown new address. Its own connections to
    /// others continue.
    pub fn shut_off(&self, node: u64) {
        self.block_all_to(node, Rule::Drop);
    }

    /// The same, but the others are refused at once, as if the process had ended. Until [`Self::accept`].
    pub fn reject(&self, node: u64) {
        self.block_all_to(node, Rule::Reject);
    }

    pub fn accept(&self, node: u64) {
        let mut wires = lock(&self.wires);
        wires.firewall.retain(|(_, to), _| *to != node);
        wires.wake();
    }

    pub fn set_name_servers(&self, name_servers: NameServers) {
        lock(&self.wires).name_servers = name_servers;
    }

    /// Loses large packets from one node to another, like a wrong MTU.
    pub fn narrow(&self, from: u64, to: u64) {
        lock(&self.wires).narrow.insert((from, to));
    }

    /// Makes a round trip between two nodes this much longer.
    pub fn set_round_trip(&self, one: u64, other: u64, round_trip: Duration) {
        let ways = [(one, other), (other, one)].map(|way| (way, round_trip / 2));
        lock(&self.wires).latencies.extend(ways);
    }

    /// Delays everything from one node to another by up to `ms`.
    pub fn slow_down(&self, from: u64, to: u64, ms: u64) {
        lock(&self.wires).slow_ms.insert((from, to), ms);
    }

    pub fn mend(&self, from: u64, to: u64) {
        let mut wires = lock(&self.wires);
        wires.cut.remove(&(from, to));
        wires.slow_ms.remove(&(from, to));
        wires.wake();
    }

    pub fn mend_all(&self) {
        let mut wires = lock(&self.wires);
        wires.cut.clear();
        wires.firewall.clear();
        wires.narrow.clear();
        wires.name_servers = NameServers::Well;
        wires.latencies.clear();
        wires.slow_ms.clear();
        wires.wake();
    }

    /// Breaks one connection and loses its data in transit. Returns its number, if there is one.
    pub fn reset_one(&self) -> Option<u64> {
        let mut wires = lock(&self.wires);
        let all: BTreeSet<u64> = wires.pipes.keys().map(|(connection, _)| *connection).collect();
        let chosen = wires.rng.random_range(0..all.len().max(1));
        let connection = *all.iter().nth(chosen)?;
        for way in [false, true] {
            if let Some(pipe) = wires.pipes.get_mut(&(connection, way)) {
                pipe.break_off();
            }
        }
        Some(connection)
    }

    fn connect(&self, from: (u64, &Arc<Life>), to: u64) -> io::Result<End> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let mut wires = lock(&self.wires);
        let listener = wires.listeners.get(&to).ok_or_else(refused)?.clone();
        wires.connections += 1;
        let connection = wires.connections;
        wires.pipes.insert((connection, false), Pipe::new(from.0, to));
        wires.pipes.insert((connection, true), Pipe::new(to, from.0));
        drop(wires);
        let there = End::new(self.clone(), (connection, false), (connection, true));
        listener.send(there).map_err(|_| refused())?;
        let here = End::new(self.clone(), (connection, true), (connection, false));
        Ok(here.of(from.1.clone()))
    }
}

/// Opens the connections of one process.
pub struct Dialer {
    network: Network,
    node: u64,
    life: Arc<Life>,
}

impl Dial for Dialer {
    fn dial(&self, _: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (network, from, life) = (self.network.clone(), self.node, self.life.clone());
        let to = whose(address);
        Box::pin(async move {
            let (to, moves) = to.ok_or(io::ErrorKind::InvalidInput)?;
            let there = lock(&network.wires).delay(from, to);
            sleep(there).await;
            life.check()?;
            if lock(&network.wires).is_dark(from, to) {
                // There is neither a connection nor a refusal. The caller has a timeout.
                return std::future::pending().await;
            }
            let (rule, back) = {
                let mut wires = lock(&network.wires);
                (wires.firewall.get(&(from, to)).copied(), wires.delay(to, from))
            };
            let connection = match network.moves(to) == moves && rule.is_none() {
                true => network.connect((from, &life), to),
                false => Err(io::ErrorKind::ConnectionRefused.into()),
            };
            sleep(back).await;
            let connection = connection?;
            // The handshake of TLS.
            let round_trip = 2 * lock(&network.wires).latency(from, to);
            sleep(round_trip).await;
            Ok(Box::new(connection) as Box<dyn Connection>)
        })
    }
}

/// Accepts the connections to one process.
pub struct Listener {
    taken: mpsc::UnboundedReceiver<End>,
    life: Arc<Life>,
}

impl Accept for Listener {
    type Connection = End;
    type Handshake = Ready<io::Result<(End, Caller)>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        match self.taken.recv().await {
            Some(end) => Ok(ready(Ok((end.of(self.life.clone()), Caller::Unauthenticated)))),
            // The process was killed, and another may listen in its place.
            None => std::future::pending().await,
        }
    }
}

/// Data in transit: for each piece, when it arrives, and its bytes.
pub(crate) type Pieces = VecDeque<(Instant, Vec<u8>)>;
