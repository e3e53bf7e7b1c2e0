//! One machine of the cluster. Its disk and its clock stay, while its process starts and ends.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;

use tallykeep_archive::{self as archive, Archive};
use tallykeep_cosign::Cosign;
use tallykeep_machine::VERSION_MAX;
use tallykeep_peer::{self as peer, Names, Resolved, Resolving, Router};
use tallykeep_primitives::finding::Finding;
use tallykeep_propose::{self as propose, Proposals, Proposer};
use tallykeep_raft::{Ended, Node, NodeAddress, RaftSettings, Survivor};
use tallykeep_runtime::essential::Tasks;
use tallykeep_storage::Snapshots;

use crate::environment::clock::NodeClock;
use crate::environment::disk::Disk;
use crate::environment::lifecycle::Life;
use crate::environment::log_disk::ProcessLog;
use crate::environment::network::{Network, address};
use crate::environment::outside::Route;
use crate::environment::state_disk::ProcessState;
use crate::environment::world::{World, lock};
use crate::environment::{bucket, witness};
use crate::invariants::{clocks, leaders, settings};

/// Nodes of the cluster in the beginning.
pub const NODES: u64 = 3;
/// Machines that may be added later.
pub const SPARES: u64 = 2;
/// Added to a node's id, this is the number of the machine with a clone of its disk.
const CLONE: u64 = 100;
const CLUSTER: &str = "simulation";
/// How long after a log has changed the ledger gets its head.
const HEAD_INTERVAL_MS: u64 = 2_000;

pub struct Host {
    /// The id of the node that runs on it.
    pub id: u64,
    /// Its own number in the network: the id of its node, except for a clone.
    machine: u64,
    pub disk: Disk,
    pub clock: Arc<NodeClock>,
    world: Arc<World>,
    network: Network,
    dir: PathBuf,
    /// Whether it belongs to the cluster, or is about to.
    is_enlisted: AtomicBool,
    /// Whether an operator works on its disk.
    is_held: AtomicBool,
    /// Its configuration: how often each node had moved when it was written.
    listed: Mutex<BTreeMap<u64, u64>>,
    /// The names of its last process. The program keeps their addresses in a file.
    names: Mutex<Names>,
    state: Mutex<State>,
}

enum State {
    Down,
    /// A process starts or stops, so no other can start.
    Changing(Arc<Life>),
    Up(Arc<Process>),
}

/// A running node, with the product's own code.
pub struct Process {
    pub node: Node,
    pub proposer: Proposer,
    /// `None` unless the plan has evidence.
    pub cosign: Option<Cosign>,
    pub life: Arc<Life>,
    tasks: Mutex<Option<(JoinSet<()>, Tasks)>>,
}

impl Host {
    pub fn new(id: u64, world: Arc<World>, network: Network) -> Self {
        Self::at(id, id, world, network)
    }

    /// Another machine with a copy of this one's disk.
    pub fn cloned(&self) -> Self {
        let clone = Self::at(self.id, CLONE + self.id, self.world.clone(), self.network.clone());
        clone.disk.put(self.disk.copy());
        *lock(&clone.listed) = lock(&self.listed).clone();
        clone.enlist();
        clone
    }

    fn at(id: u64, machine: u64, world: Arc<World>, network: Network) -> Self {
        let disk = Disk::new(machine, world.clone());
        let dir = world.dir.join(machine.to_string());
        let (clock, state) = (Arc::new(NodeClock::new()), Mutex::new(State::Down));
        let is_enlisted = AtomicBool::new(id <= NODES);
        let listed = Mutex::default();
        let names = Mutex::new(Names::new(network.clone(), Resolved::new()));
        let is_held = AtomicBool::new(false);
        Self {
            id,
            machine,
            disk,
            clock,
            world,
            network,
            dir,
            is_enlisted,
            is_held,
            listed,
            names,
            state,
        }
    }

    /// A node's address for clients, where nothing listens.
    pub fn http(id: u64) -> String {
        format!("node-{id}:2")
    }

    /// Its address for peers.
    pub fn peer(&self) -> String {
        address(self.machine, self.network.moves(self.machine))
    }

    /// Writes the current addresses of all nodes into its configuration.
    pub fn reconfigure(&self) {
        let listed = (1..=NODES + SPARES).map(|id| (id, self.network.moves(id)));
        *lock(&self.listed) = listed.collect();
    }

    pub fn is_enlisted(&self) -> bool {
        self.is_enlisted.load(Ordering::Relaxed)
    }

    fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }

    /// Allows it to start from now on.
    pub fn enlist(&self) {
        self.is_enlisted.store(true, Ordering::Relaxed);
    }

    /// Ends the process, and allows no further start.
    pub fn retire(&self) {
        self.is_enlisted.store(false, Ordering::Relaxed);
        self.kill(true);
    }

    /// The process, if it is up.
    pub fn process(&self) -> Option<Arc<Process>> {
        match &*lock(&self.state) {
            State::Up(process) => Some(process.clone()),
            State::Down | State::Changing(_) => None,
        }
    }

    /// Whether the process has noticed that a later one runs as its node. It then ends by itself.
    pub fn is_superseded(&self) -> bool {
        self.process().is_some_and(|process| process.life.is_superseded())
    }

    /// Starts the process, unless it runs already or must not run.
    pub async fn start(&self) {
        let life = Arc::new(Life::new());
        {
            let mut state = lock(&self.state);
            if !matches!(*state, State::Down) || !self.is_enlisted() || self.is_held() {
                return;
            }
            *state = State::Changing(life.clone());
        }
        self.world.note(format_args!("node {} starts on machine {}", self.id, self.machine));
        let opened = tokio::select! {
            biased;
            () = life.ended() => return,
            opened = self.open(life.clone()) => opened,
        };
        match opened {
            Ok(process) => *lock(&self.state) = State::Up(Arc::new(process)),
            Err(error) => {
                self.world.violate("a node can start", format!("node {}: {error}", self.id));
            }
        }
    }

    async fn open(&self, life: Arc<Life>) -> io::Result<Process> {
        fs::create_dir_all(&self.dir)?;
        let world = &self.world;
        let state = ProcessState::open(self.disk.clone(), life.clone());
        let log = ProcessLog::open(self.disk.clone(), life.clone(), &state);
        let snapshots = Snapshots::open(&self.dir)?;
        let dialer = self.dialer(life.clone());
        let listener = self.network.listen(self.machine, life.clone());
        let (clock, log, state) = (self.clock.clone(), Arc::new(log), Arc::new(state));
        let node = Node::start(self.settings(), clock, dialer, log, state, snapshots).await?;
        let Proposals { proposer, leader, tasks: mut essential } =
            propose::start(&node, settings::file(world, self.id));
        let mut router = Router::default();
        propose::calls::route(&mut router, &leader);
        let cosign = if world.plan.has_evidence {
            let route = Route { world: world.clone(), life: life.clone() };
            let cosign = start_evidence(&node, &proposer, route, &mut essential).await?;
            tallykeep_cosign::calls::route(&mut router, &cosign);
            Some(cosign)
        } else {
            None
        };
        let signer = cosign.clone();
        tallykeep_raft::calls::route(&mut router, &node, move || match &signer {
            Some(cosign) => cosign.remember_logs(),
            None => Box::pin(async { Ok(()) }),
        });
        world.planted.replace_handlers(&mut router, leader);

        let mut tasks = JoinSet::new();
        tasks.spawn(peer::listen(listener, node.identity(), router));
        let maintained = node.clone();
        tasks.spawn(async move { maintained.maintain().await });
        tasks.spawn(must_go_on(world.clone(), node.clone(), life.clone()));
        tasks.spawn(must_not_diverge(world.clone(), node.clone()));
        tasks.spawn(leaders::watch(world.clone(), node.clone()));
        tasks.spawn(clocks::watch(world.clone(), node.clone()));
        let tasks = Mutex::new(Some((tasks, essential)));
        Ok(Process { node, proposer, cosign, life, tasks })
    }

    /// The dialer of a new process, which knows the addresses that the last one had resolved.
    fn dialer(&self, life: Arc<Life>) -> Arc<Resolving> {
        let resolved = lock(&self.names).resolved().borrow().clone();
        let names = Names::new(self.network.clone(), resolved);
        *lock(&self.names) = names.clone();
        Arc::new(Resolving { names, dial: Arc::new(self.network.dialer(self.machine, life)) })
    }

    fn settings(&self) -> RaftSettings {
        let moves = |id| lock(&self.listed).get(&id).copied().unwrap_or(0);
        let peer = |id| if id == self.id { self.peer() } else { address(id, moves(id)) };
        let node = |id| (id, NodeAddress { http: Self::http(id), peer: peer(id) });
        // A node that is added later lists itself too.
        let listed = (1..=NODES).chain((self.id > NODES).then_some(self.id));
        RaftSettings {
            bootstrap: true,
            cluster: CLUSTER.to_owned(),
            id: self.id,
            members: listed.map(node).collect::<BTreeMap<_, _>>(),
            dir: self.dir.clone(),
            heartbeat_ms: 50,
            election_min_ms: 250,
            election_max_ms: 450,
            snapshot_log_bytes: self.world.plan.snapshot_log_bytes,
            disk_reserve_bytes: 0,
            version_max: VERSION_MAX,
        }
    }

    /// Ends the process like `kill -9` or a power cut. Returns false if there is none.
    pub fn kill(&self, without_power: bool) -> bool {
        let (life, process) = match std::mem::replace(&mut *lock(&self.state), State::Down) {
            State::Down => return false,
            State::Changing(life) => (life, None),
            State::Up(process) => (process.life.clone(), Some(process)),
        };
        life.end();
        self.network.kill(self.machine, without_power);
        self.disk.crash();
        if let Some(process) = process {
            process.end_tasks();
            let node = process.node.clone();
            // The rest of it ends by itself, because its disk and its network are gone.
            tokio::spawn(async move { node.shutdown().await.err() });
        }
        true
    }

    /// Ends the process like SIGTERM. Returns false if there is none.
    pub async fn stop(&self) -> bool {
        let Some(process) = self.process() else { return false };
        process.node.start_draining();
        process.node.transfer_leadership(Duration::from_secs(1)).await;
        // It may have been killed meanwhile.
        let Some(process) = self.take() else { return false };
        process.end_tasks();
        let stopped = process.node.shutdown().await;
        if process.life.has_ended() {
            // It was killed while it stopped, and another may run by now.
            return true;
        }
        process.life.end();
        *lock(&self.state) = State::Down;
        self.network.kill(self.machine, false);
        if let Err(error) = stopped {
            self.world.violate("a node can stop", format!("node {}: {error}", self.id));
        }
        true
    }

    /// Ends the process, and prevents its start until [`Self::release`].
    pub fn kill_and_hold(&self, without_power: bool) {
        self.is_held.store(true, Ordering::Relaxed);
        self.kill(without_power);
    }

    /// Starts the process, which was held.
    pub async fn release(&self) {
        self.is_held.store(false, Ordering::Relaxed);
        self.start().await;
    }

    /// Its data, for an operator who reads it while the process is held.
    pub fn survivor(&self) -> io::Result<Survivor> {
        let life = Arc::new(Life::new());
        let state = ProcessState::open(self.disk.clone(), life.clone());
        let log = ProcessLog::open(self.disk.clone(), life, &state);
        let snapshots = Snapshots::open(&self.dir)?;
        Ok(Survivor { log: Arc::new(log), state: Arc::new(state), snapshots })
    }

    /// Tries to start it while it is held. It must refuse the data that it finds.
    pub async fn must_refuse(&self) {
        match self.open(Arc::new(Life::new())).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.world.note(format_args!("node {} refuses: {error}", self.id));
            }
            Err(error) => {
                let what = format!("node {} ends with {error}", self.id);
                self.world.violate("a folder is refused with a reason", what);
            }
            Ok(_) => {
                let what = format!("node {} starts", self.id);
                self.world.violate("a folder that lacks a part, or is another's, is refused", what);
            }
        }
        self.disk.crash();
    }

    /// Its data folder, which has the files that are real.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Waits until its marked data may be set aside, and does that. Call this while the process is held.
    pub async fn set_aside(&self) {
        let life = Arc::new(Life::new());
        let dialer = self.dialer(life.clone());
        let waiting = tokio::sync::watch::Sender::default();
        tallykeep_raft::set_aside(&self.settings(), dialer, &waiting).await;
        life.end();
        self.disk.wipe();
    }

    /// Deletes everything on its disk. Call this while the process is down.
    pub fn wipe(&self) -> io::Result<()> {
        self.disk.wipe();
        fs::remove_dir_all(&self.dir)
    }

    fn take(&self) -> Option<Arc<Process>> {
        let mut state = lock(&self.state);
        let State::Up(process) = &*state else { return None };
        let process = process.clone();
        *state = State::Changing(process.life.clone());
        Some(process)
    }
}

impl Process {
    fn end_tasks(&self) {
        let tasks = lock(&self.tasks).take();
        drop(tasks);
    }
}

/// Starts what signs, erases and archives, as `server.rs` does.
async fn start_evidence(
    node: &Node,
    proposer: &Proposer,
    route: Route,
    tasks: &mut Tasks,
) -> io::Result<Cosign> {
    let witnesses = vec![witness::reached_by(route.clone())];
    let cosign = Cosign::start(node, proposer.clone(), HEAD_INTERVAL_MS, witnesses, tasks).await?;
    let store = Arc::new(bucket::Client(route));
    let open = move |_: &str| Ok(Archive::in_store(store.clone()));
    tasks
        .spawn("archive", archive::run(cosign.clone(), proposer.clone(), open, Default::default()));
    Ok(cosign)
}

async fn must_not_diverge(world: Arc<World>, node: Node) {
    let id = node.id();
    match node.damage().found().await {
        Finding::Diverged(what) => {
            world.violate("no node finds that it has diverged", format!("node {id}: {what}"));
        }
        Finding::Damaged(what) if what.contains("audit log") => {
            world.violate("no node takes its audit log for altered", format!("node {id}: {what}"));
        }
        _ => {}
    }
}

/// A node may stop only because a later process runs as the same node, never because of the network or a crash.
async fn must_go_on(world: Arc<World>, node: Node, life: Arc<Life>) {
    tokio::select! {
        biased;
        ended = node.join() => match ended {
            Ok(Ended { why, .. }) if world.faults().contains_key("cloned machine") => {
                world.fault("superseded", format_args!("node {}: {why}", node.id()));
                life.supersede();
            }
            other => world.violate("a node stays in its cluster", format!("node {}: {other:?}", node.id())),
        },
        why = node.stopped() => {
            if node.damage().finding().is_none() {
                world.violate("a node goes on", format!("node {}: {why}", node.id()));
            }
        }
    }
}
