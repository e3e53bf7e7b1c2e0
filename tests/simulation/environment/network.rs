//! The simulated network: which directions are cut or slow, and which nodes listen.
//!
//! It behaves like TCP: each connection preserves order, but one connection may overtake another. Data sent during a
//! cut arrives after the cut, unless the connection breaks or is closed first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Ready, ready};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use tallykeep_peer::{Accept, Caller, Connection, Dial, Lookup};

use crate::environment::lifecycle::Lifecycle;
use crate::environment::pipe::{Pipe, Socket};
use crate::environment::world::{World, lock};

/// The network. Clones share it.
#[derive(Clone)]
pub struct Network {
    pub(crate) wires: Arc<Mutex<NetworkState>>,
    pub(crate) world: Arc<World>,
}

/// A connection's number, and whether this is the direction back to the node that opened it.
pub type PipeId = (u64, bool);

/// An MTU that is too small for Ethernet frames, and therefore for status requests.
pub const SMALL_MTU_BYTES: usize = 1_400;
/// An MTU that suffices for status requests, but not for the workload's large entries.
pub const LARGE_MTU_BYTES: usize = 1_900;

/// What a firewall does with connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Their packets are lost.
    Drop,
    /// Existing connections break, and new ones are rejected at once.
    Reject,
    /// Like `Drop`, but existing connections continue.
    DropNew,
    /// Like `Reject`, but existing connections continue.
    RejectNew,
}

pub(crate) struct NetworkState {
    rng: StdRng,
    /// Both directions of every connection that still has an end.
    pub(crate) pipes: BTreeMap<PipeId, Pipe>,
    connections: u64,
    machines: BTreeSet<u64>,
    name_servers: NameServers,
    listeners: BTreeMap<u64, mpsc::UnboundedSender<Socket>>,
    /// Number of address changes of each node. Nothing listens at a node's earlier addresses.
    moves: BTreeMap<u64, u64>,
    /// Machines without power. They do not respond at all, not even to reject a connection.
    dark: BTreeSet<u64>,
    /// Rules for the connections that one node opens to another. Connections in the other direction are unaffected.
    firewall: BTreeMap<(u64, u64), Rule>,
    /// Directed links on which nothing arrives.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    /// Directed links that drop large pieces, with the size of the largest piece that passes.
    narrow: BTreeMap<(u64, u64), usize>,
    /// See [`crate::environment::world::Plan::distance`].
    distance: Duration,
    /// Latencies of directed links, which override `distance`.
    latencies: BTreeMap<(u64, u64), Duration>,
    /// Maximum additional random delay on directed links, in ms.
    slow_ms: BTreeMap<(u64, u64), u64>,
}

impl NetworkState {
    /// How long a piece takes from one node to another.
    pub(crate) fn delay(&mut self, from: u64, to: u64) -> Duration {
        let usual = [0, 0, 0, 0, 1, 1, 1, 2, 3, 5][self.rng.random_range(0..10)];
        let slow = self.slow_ms.get(&(from, to)).copied().unwrap_or(0);
        self.latency(from, to) + Duration::from_millis(usual + self.rng.random_range(0..=slow))
    }

    fn latency(&self, from: u64, to: u64) -> Duration {
        self.latencies.get(&(from, to)).copied().unwrap_or(self.distance)
    }

    fn is_unreachable(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
            || self.cut.contains(&(to, from))
            || self.dark.contains(&to)
            || self.dark.contains(&from)
            || matches!(self.firewall.get(&(from, to)), Some(Rule::Drop | Rule::DropNew))
    }

    /// Whether the next piece in a pipe is currently being dropped. It is retransmitted until it arrives, and later
    /// pieces wait behind it.
    pub(crate) fn is_blocked(&self, id: PipeId) -> bool {
        let Some(pipe) = self.pipes.get(&id) else { return false };
        let link = (pipe.from, pipe.to);
        self.cut.contains(&link)
            || self.firewall.get(&pipe.endpoints(id)) == Some(&Rule::Drop)
            || self.narrow.get(&link).is_some_and(|mtu_bytes| pipe.next_bytes() > *mtu_bytes)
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

/// Parses a resolved address into its node and that node's number of moves.
fn parse_resolved(address: &str) -> Option<(u64, u64)> {
    let address: SocketAddrV4 = address.parse().ok()?;
    Some((address.ip().octets()[3].into(), address.port().into()))
}

/// The behavior of the name servers, which all nodes share.
#[derive(Clone, Copy, Debug)]
pub enum NameServers {
    Healthy,
    /// A lookup takes 5 s, because the first of two servers does not respond.
    Slow,
    /// No server responds, so a lookup fails after 20 s.
    Silent,
    /// A lookup fails at once, with an unknown name.
    Failing,
}

impl Lookup for Network {
    fn lookup(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let (seconds, address) = match lock(&self.wires).name_servers {
            NameServers::Healthy => (0, resolve(name)),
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
        let wires = NetworkState {
            rng: world.fork_rng(),
            pipes: BTreeMap::new(),
            connections: 0,
            machines: BTreeSet::new(),
            name_servers: NameServers::Healthy,
            listeners: BTreeMap::new(),
            moves: BTreeMap::new(),
            dark: BTreeSet::new(),
            firewall: BTreeMap::new(),
            narrow: BTreeMap::new(),
            distance: world.plan.distance,
            latencies: BTreeMap::new(),
            cut: BTreeSet::new(),
            slow_ms: BTreeMap::new(),
        };
        Self { wires: Arc::new(Mutex::new(wires)), world }
    }

    /// The dialer of a process on `node`.
    pub fn dialer(&self, node: u64, lifecycle: Arc<Lifecycle>) -> Dialer {
        Dialer { network: self.clone(), node, lifecycle }
    }

    /// Listens on `node`. Connections from before a power cut break now, so that their other ends notice it.
    pub fn listen(&self, node: u64, lifecycle: Arc<Lifecycle>) -> Listener {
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
        Listener { taken, lifecycle }
    }

    /// Disconnects the process on `node`. Its connections close, or fall silent after a power loss.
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

    /// Whether there are no cuts, slow links or firewall rules.
    pub fn is_healthy(&self) -> bool {
        let wires = lock(&self.wires);
        wires.cut.is_empty() && wires.slow_ms.is_empty() && wires.firewall.is_empty()
    }

    /// Lets nothing through `from` one node `to` another.
    pub fn cut(&self, from: u64, to: u64) {
        lock(&self.wires).cut.insert((from, to));
    }

    /// Sets a firewall rule for the connections that one node opens to another.
    pub fn block(&self, from: u64, to: u64, rule: Rule) {
        let mut wires = lock(&self.wires);
        wires.firewall.insert((from, to), rule);
        if rule == Rule::Reject {
            let made =
                wires.pipes.iter_mut().filter(|(id, pipe)| pipe.endpoints(**id) == (from, to));
            made.for_each(|(_, pipe)| pipe.break_off());
        }
    }

    fn block_all_to(&self, node: u64, rule: Rule) {
        let machines = lock(&self.wires).machines();
        machines.into_iter().for_each(|from| self.block(from, node, rule));
    }

    /// Prevents other nodes from reaching this one, like a firewall or an unknown new address. Its own connections to
    /// others continue.
    pub fn drop_inbound(&self, node: u64) {
        self.block_all_to(node, Rule::Drop);
    }

    /// Rejects all connections to `node` at once, as if its process had exited, until [`Self::accept`] is called.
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

    /// Drops large packets from one node to another, like a misconfigured MTU.
    pub fn drop_large_packets(&self, from: u64, to: u64, mtu_bytes: usize) {
        lock(&self.wires).narrow.insert((from, to), mtu_bytes);
    }

    /// Makes a round trip between two nodes this much longer.
    pub fn set_round_trip(&self, one: u64, other: u64, round_trip: Duration) {
        let links = [(one, other), (other, one)].map(|link| (link, round_trip / 2));
        lock(&self.wires).latencies.extend(links);
    }

    /// Delays everything from one node to another by up to `ms`.
    pub fn slow_down(&self, from: u64, to: u64, ms: u64) {
        lock(&self.wires).slow_ms.insert((from, to), ms);
    }

    pub fn heal(&self, from: u64, to: u64) {
        let mut wires = lock(&self.wires);
        wires.cut.remove(&(from, to));
        wires.slow_ms.remove(&(from, to));
        wires.wake();
    }

    pub fn heal_all(&self) {
        let mut wires = lock(&self.wires);
        wires.cut.clear();
        wires.firewall.clear();
        wires.narrow.clear();
        wires.name_servers = NameServers::Healthy;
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
        for link in [false, true] {
            if let Some(pipe) = wires.pipes.get_mut(&(connection, link)) {
                pipe.break_off();
            }
        }
        Some(connection)
    }

    fn connect(&self, from: (u64, &Arc<Lifecycle>), to: u64) -> io::Result<Socket> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let mut wires = lock(&self.wires);
        let listener = wires.listeners.get(&to).ok_or_else(refused)?.clone();
        wires.connections += 1;
        let connection = wires.connections;
        wires.pipes.insert((connection, false), Pipe::new(from.0, to));
        wires.pipes.insert((connection, true), Pipe::new(to, from.0));
        drop(wires);
        let there = Socket::new(self.clone(), (connection, false), (connection, true));
        listener.send(there).map_err(|_| refused())?;
        let here = Socket::new(self.clone(), (connection, true), (connection, false));
        Ok(here.with_owner(from.1.clone()))
    }
}

/// Opens the connections of one process.
pub struct Dialer {
    network: Network,
    node: u64,
    lifecycle: Arc<Lifecycle>,
}

impl Dial for Dialer {
    fn dial(&self, _: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (network, from, lifecycle) = (self.network.clone(), self.node, self.lifecycle.clone());
        let to = parse_resolved(address);
        Box::pin(async move {
            let (to, moves) = to.ok_or(io::ErrorKind::InvalidInput)?;
            let there = lock(&network.wires).delay(from, to);
            sleep(there).await;
            lifecycle.check()?;
            if lock(&network.wires).is_unreachable(from, to) {
                // The connection is neither accepted nor rejected. The caller has a timeout.
                return std::future::pending().await;
            }
            let (rule, back) = {
                let mut wires = lock(&network.wires);
                (wires.firewall.get(&(from, to)).copied(), wires.delay(to, from))
            };
            let connection = match network.moves(to) == moves && rule.is_none() {
                true => network.connect((from, &lifecycle), to),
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
    taken: mpsc::UnboundedReceiver<Socket>,
    lifecycle: Arc<Lifecycle>,
}

impl Accept for Listener {
    type Connection = Socket;
    type Handshake = Ready<io::Result<(Socket, Caller)>>;

    async fn accept(&mut self) -> io::Result<(Self::Handshake, IpAddr)> {
        match self.taken.recv().await {
            Some(end) => {
                let accepted = (end.with_owner(self.lifecycle.clone()), Caller::Unauthenticated);
                Ok((ready(Ok(accepted)), IpAddr::from([0; 4])))
            }
            // The process was killed, and another may listen in its place.
            None => std::future::pending().await,
        }
    }
}

/// Data in transit: for each piece, when it arrives, and its bytes.
pub(crate) type Pieces = VecDeque<(Instant, Vec<u8>)>;
