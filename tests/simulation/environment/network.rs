//! The simulated network between the nodes. Each direction of a link can be cut or slowed down separately.
//!
//! Connections behave like TCP: data stays in order within a connection, but not across connections. Data that is sent
//! over a cut link arrives once the link is healed, unless the connection breaks or is closed first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Ready, ready};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use tallykeep_peer::{Accept, Caller, Connection, Dial, Lookup};

use crate::environment::host::STANDBY;
use crate::environment::lifecycle::Lifecycle;
use crate::environment::pipe::{Pipe, Socket};
use crate::environment::world::{World, lock};

/// A handle to the simulated network. Clones refer to the same network.
#[derive(Clone)]
pub struct Network {
    pub(crate) state: Arc<Mutex<NetworkState>>,
    pub(crate) world: Arc<World>,
}

/// Identifies one direction of a connection, as `(connection number, is_reverse)`. The reverse direction carries data
/// back to the node that opened the connection.
pub type PipeId = (u64, bool);

/// An MTU so small that even the status requests between nodes are dropped.
pub const SMALL_MTU_BYTES: usize = 1_400;
/// An MTU that lets status requests through, but drops packets that carry large entries.
pub const LARGE_MTU_BYTES: usize = 1_900;

/// The default one-way latency between the standby and the other nodes.
const STANDBY_DISTANCE: Duration = Duration::from_millis(40);

/// What a firewall does with connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// All packets of existing and new connections are dropped.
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
    /// Both directions of every connection that still has an open socket.
    pub(crate) pipes: BTreeMap<PipeId, Pipe>,
    connections: u64,
    machines: BTreeSet<u64>,
    name_servers: NameServers,
    listeners: BTreeMap<u64, mpsc::UnboundedSender<Socket>>,
    /// Number of address changes of each node. Nothing listens at a node's earlier addresses.
    moves: BTreeMap<u64, u64>,
    /// Machines without power. They do not respond at all, not even to reject a connection.
    powered_off: BTreeSet<u64>,
    /// Rules for the connections that one node opens to another. Connections in the other direction are unaffected.
    firewall: BTreeMap<(u64, u64), Rule>,
    /// Directed links on which nothing arrives.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    /// The maximum packet size for each `(from, to)` link that has a limit. Larger packets are dropped.
    mtu_bytes: BTreeMap<(u64, u64), usize>,
    /// The default one-way latency between two nodes.
    distance: Duration,
    /// Latencies of directed links, which override `distance`.
    latencies: BTreeMap<(u64, u64), Duration>,
    /// For each directed link with a limit, its bytes per second, and when it will have sent everything in its queue.
    bandwidths: BTreeMap<(u64, u64), (u64, Instant)>,
    /// Maximum additional random delay on directed links, in ms.
    slow_ms: BTreeMap<(u64, u64), u64>,
}

impl NetworkState {
    /// Returns a random transit time for a packet from one node to another.
    pub(crate) fn delay(&mut self, from: u64, to: u64) -> Duration {
        let jitter_ms = [0, 0, 0, 0, 1, 1, 1, 2, 3, 5][self.rng.random_range(0..10)];
        let slow = self.slow_ms.get(&(from, to)).copied().unwrap_or(0);
        self.latency(from, to) + Duration::from_millis(jitter_ms + self.rng.random_range(0..=slow))
    }

    /// Queues the first packet of `bytes` on a link. Returns the packet's size, and how long it takes until it is sent.
    /// All connections share the queue, which has no bound, like that of a router with large buffers.
    pub(crate) fn enqueue(&mut self, from: u64, to: u64, bytes: usize) -> (usize, Duration) {
        let Some((bytes_per_s, idle_at)) = self.bandwidths.get_mut(&(from, to)) else {
            return (bytes, Duration::ZERO);
        };
        let bytes = bytes.min(LARGE_MTU_BYTES);
        let sending = Duration::from_micros(1_000_000 * bytes as u64 / *bytes_per_s);
        *idle_at = Instant::now().max(*idle_at) + sending;
        (bytes, *idle_at - Instant::now())
    }

    fn latency(&self, from: u64, to: u64) -> Duration {
        let usual = if from == STANDBY || to == STANDBY { STANDBY_DISTANCE } else { self.distance };
        self.latencies.get(&(from, to)).copied().unwrap_or(usual)
    }

    fn is_unreachable(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
            || self.cut.contains(&(to, from))
            || self.powered_off.contains(&to)
            || self.powered_off.contains(&from)
            || matches!(self.firewall.get(&(from, to)), Some(Rule::Drop | Rule::DropNew))
    }

    /// Whether a fault currently blocks the pipe's next packet. As in TCP, that packet arrives once the fault ends, and
    /// later packets wait behind it.
    pub(crate) fn is_blocked(&self, id: PipeId) -> bool {
        let Some(pipe) = self.pipes.get(&id) else { return false };
        let link = (pipe.from, pipe.to);
        self.cut.contains(&link)
            || self.firewall.get(&pipe.endpoints(id)) == Some(&Rule::Drop)
            || self.mtu_bytes.get(&link).is_some_and(|mtu_bytes| pipe.next_bytes() > *mtu_bytes)
    }

    /// Returns all machines that have ever listened for connections.
    fn machines(&self) -> Vec<u64> {
        self.machines.iter().copied().collect()
    }

    fn wake(&mut self) {
        self.pipes.values_mut().for_each(Pipe::wake);
    }
}

/// Returns the peer address of `node`. `moves` is the number of times that the node has changed its address.
pub fn address(node: u64, moves: u64) -> String {
    format!("node-{node}.{moves}:1")
}

/// Resolves an [`address`] to `10.0.0.<node>:<moves>`.
fn resolve(address: &str) -> Option<SocketAddr> {
    let (name, _) = address.strip_prefix("node-")?.split_once(':')?;
    let (node, moves) = name.split_once('.')?;
    Some(([10, 0, 0, node.parse().ok()?], moves.parse().ok()?).into())
}

/// Parses `10.0.0.<node>:<moves>` into `(node, moves)`.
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
    /// A lookup fails immediately with an "unknown name" error.
    Failing,
}

impl Lookup for Network {
    fn lookup(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let (seconds, address) = match lock(&self.state).name_servers {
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
        let state = NetworkState {
            rng: world.fork_rng(),
            pipes: BTreeMap::new(),
            connections: 0,
            machines: BTreeSet::new(),
            name_servers: NameServers::Healthy,
            listeners: BTreeMap::new(),
            moves: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            firewall: BTreeMap::new(),
            mtu_bytes: BTreeMap::new(),
            distance: world.plan.distance,
            latencies: BTreeMap::new(),
            bandwidths: BTreeMap::new(),
            cut: BTreeSet::new(),
            slow_ms: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), world }
    }

    /// Creates the dialer of a process on `node`.
    pub fn dialer(&self, node: u64, lifecycle: Arc<Lifecycle>) -> Dialer {
        Dialer { network: self.clone(), node, lifecycle }
    }

    /// Listens on `node`. Connections left over from before a power cut are reset now, so that the peers notice the
    /// restart.
    pub fn listen(&self, node: u64, lifecycle: Arc<Lifecycle>) -> Listener {
        let (connections, incoming) = mpsc::unbounded_channel();
        let mut state = lock(&self.state);
        state.listeners.insert(node, connections);
        state.machines.insert(node);
        state.powered_off.remove(&node);
        for pipe in state.pipes.values_mut().filter(|pipe| pipe.is_silent) {
            if pipe.from == node || pipe.to == node {
                pipe.reset();
            }
        }
        Listener { incoming, lifecycle }
    }

    /// Disconnects the process on `node`. A normal kill closes its connections. A power cut (`without_power`) leaves
    /// them open but unresponsive.
    pub fn kill(&self, node: u64, without_power: bool) {
        let mut state = lock(&self.state);
        state.listeners.remove(&node);
        if without_power {
            state.powered_off.insert(node);
        }
        for pipe in state.pipes.values_mut() {
            if pipe.from == node || pipe.to == node {
                pipe.end_at(node, without_power);
            }
        }
    }

    /// Gives `node` a new address. The node uses that address after its next start.
    pub fn relocate(&self, node: u64) {
        *lock(&self.state).moves.entry(node).or_default() += 1;
    }

    /// Returns how many times a node has changed its address.
    pub fn moves(&self, node: u64) -> u64 {
        lock(&self.state).moves.get(&node).copied().unwrap_or(0)
    }

    /// Whether there are no cuts, slow links or firewall rules.
    pub fn is_healthy(&self) -> bool {
        let state = lock(&self.state);
        state.cut.is_empty() && state.slow_ms.is_empty() && state.firewall.is_empty()
    }

    /// Blocks all traffic from one node to another, in that direction only.
    pub fn cut(&self, from: u64, to: u64) {
        lock(&self.state).cut.insert((from, to));
    }

    /// Sets a firewall rule for the connections that one node opens to another.
    pub fn block(&self, from: u64, to: u64, rule: Rule) {
        let mut state = lock(&self.state);
        state.firewall.insert((from, to), rule);
        if rule == Rule::Reject {
            let opened =
                state.pipes.iter_mut().filter(|(id, pipe)| pipe.endpoints(**id) == (from, to));
            opened.for_each(|(_, pipe)| pipe.reset());
        }
    }

    fn block_all_to(&self, node: u64, rule: Rule) {
        let machines = lock(&self.state).machines();
        machines.into_iter().for_each(|from| self.block(from, node, rule));
    }

    /// Drops all packets of the connections that other nodes open to `node`, as a firewall would. The connections that
    /// `node` itself opens keep working.
    pub fn drop_inbound(&self, node: u64) {
        self.block_all_to(node, Rule::Drop);
    }

    /// Refuses every connection to `node`, as if its process had exited. [`Self::accept`] ends this fault.
    pub fn reject(&self, node: u64) {
        self.block_all_to(node, Rule::Reject);
    }

    pub fn accept(&self, node: u64) {
        let mut state = lock(&self.state);
        state.firewall.retain(|(_, to), _| *to != node);
        state.wake();
    }

    pub fn set_name_servers(&self, name_servers: NameServers) {
        lock(&self.state).name_servers = name_servers;
    }

    /// Drops large packets from one node to another, like a misconfigured MTU.
    pub fn drop_large_packets(&self, from: u64, to: u64, mtu_bytes: usize) {
        lock(&self.state).mtu_bytes.insert((from, to), mtu_bytes);
    }

    /// Sets the round-trip time between two nodes, excluding random delays.
    pub fn set_round_trip(&self, one: u64, other: u64, round_trip: Duration) {
        let links = [(one, other), (other, one)].map(|link| (link, round_trip / 2));
        lock(&self.state).latencies.extend(links);
    }

    /// Limits the rate at which one node can send to another.
    pub fn limit_bandwidth(&self, from: u64, to: u64, bytes_per_s: u64) {
        lock(&self.state).bandwidths.insert((from, to), (bytes_per_s, Instant::now()));
    }

    /// Delays everything from one node to another by up to `ms`.
    pub fn slow_down(&self, from: u64, to: u64, ms: u64) {
        lock(&self.state).slow_ms.insert((from, to), ms);
    }

    pub fn heal(&self, from: u64, to: u64) {
        let mut state = lock(&self.state);
        state.cut.remove(&(from, to));
        state.slow_ms.remove(&(from, to));
        state.wake();
    }

    pub fn heal_all(&self) {
        let mut state = lock(&self.state);
        state.cut.clear();
        state.firewall.clear();
        state.mtu_bytes.clear();
        state.name_servers = NameServers::Healthy;
        state.latencies.clear();
        state.slow_ms.clear();
        state.wake();
    }

    /// Breaks one connection and discards its data in transit. Returns the connection's number, or `None` if none is
    /// open.
    pub fn reset_one(&self) -> Option<u64> {
        let mut state = lock(&self.state);
        let all: BTreeSet<u64> = state.pipes.keys().map(|(connection, _)| *connection).collect();
        let chosen = state.rng.random_range(0..all.len().max(1));
        let connection = *all.iter().nth(chosen)?;
        for link in [false, true] {
            if let Some(pipe) = state.pipes.get_mut(&(connection, link)) {
                pipe.reset();
            }
        }
        Some(connection)
    }

    fn connect(&self, from: (u64, &Arc<Lifecycle>), to: u64) -> io::Result<Socket> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let mut state = lock(&self.state);
        let listener = state.listeners.get(&to).ok_or_else(refused)?.clone();
        state.connections += 1;
        let connection = state.connections;
        state.pipes.insert((connection, false), Pipe::new(from.0, to));
        state.pipes.insert((connection, true), Pipe::new(to, from.0));
        drop(state);
        let remote = Socket::new(self.clone(), (connection, false), (connection, true));
        listener.send(remote).map_err(|_| refused())?;
        let local = Socket::new(self.clone(), (connection, true), (connection, false));
        Ok(local.with_owner(from.1.clone()))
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
            let outbound_delay = lock(&network.state).delay(from, to);
            sleep(outbound_delay).await;
            lifecycle.check()?;
            if lock(&network.state).is_unreachable(from, to) {
                // The connection is neither accepted nor rejected, so hang until the caller times out.
                return std::future::pending().await;
            }
            let (rule, return_delay) = {
                let mut state = lock(&network.state);
                (state.firewall.get(&(from, to)).copied(), state.delay(to, from))
            };
            let connection = match network.moves(to) == moves && rule.is_none() {
                true => network.connect((from, &lifecycle), to),
                false => Err(io::ErrorKind::ConnectionRefused.into()),
            };
            sleep(return_delay).await;
            let connection = connection?;
            // Simulate the extra round trip of the TLS handshake.
            let round_trip = 2 * lock(&network.state).latency(from, to);
            sleep(round_trip).await;
            Ok(Box::new(connection) as Box<dyn Connection>)
        })
    }
}

/// Accepts the connections to one process.
pub struct Listener {
    incoming: mpsc::UnboundedReceiver<Socket>,
    lifecycle: Arc<Lifecycle>,
}

impl Accept for Listener {
    type Connection = Socket;
    type Handshake = Ready<io::Result<(Socket, Caller)>>;

    async fn accept(&mut self) -> io::Result<(Self::Handshake, IpAddr)> {
        match self.incoming.recv().await {
            Some(end) => {
                let accepted = (end.with_owner(self.lifecycle.clone()), Caller::Unauthenticated);
                Ok((ready(Ok(accepted)), IpAddr::from([0; 4])))
            }
            // The process was killed, so this listener never accepts another connection.
            None => std::future::pending().await,
        }
    }
}

/// The packets in transit, each as `(arrival time, bytes)`.
pub(crate) type Packets = VecDeque<(Instant, Vec<u8>)>;
