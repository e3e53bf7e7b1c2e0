//! Runs one simulation on one thread. The seed determines the cluster's settings, the clients' requests and the faults.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use tallykeep_api_types::Change;
use tallykeep_runtime::metrics::metrics;

use crate::customers::BillingClients;
use crate::environment::host::{Host, STANDBY};
use crate::environment::network::Network;
use crate::environment::world::{Violation, World, lock};
use crate::environment::{entropy, outside, witness};
use crate::faults::Faults;
use crate::faults::planted::Planted;
use crate::faults::{lasting, membership, upgrade};
use crate::history::Response;
use crate::invariants::{
    archived, billing, clocks, limits, linearizable, liveness, once, reserved, search, versions,
};
use crate::{auditors, clients, workload};

/// How long the cluster is observed after the last fault.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);
/// The real-time limit for a run. A normal run takes less than a tenth of this limit.
const REAL_TIME_MAX: Duration = Duration::from_secs(150);

/// The result of a run.
#[derive(Debug)]
pub struct RunResult {
    pub trace: u64,
    pub events: u64,
    pub simulated: Duration,
    pub operations: u64,
    pub acknowledged: u64,
    pub unknown: u64,
    pub entries: u64,
    pub terms: u64,
    pub abandoned_searches: u64,
    pub faults: BTreeMap<&'static str, u64>,
    pub billing_cases: BTreeMap<String, u64>,
    pub violation: Option<Violation>,
}

/// Runs `seed` on a thread of its own.
pub fn run(seed: u64, planted: Planted) -> RunResult {
    init_logging();
    watch_panics();
    watch_real_time(seed);
    in_simulated_time(seed, move |dir| simulate(seed, planted, dir))
}

/// Runs `body` on a separate thread, with simulated time and randomness. `body` receives a temporary directory.
pub fn in_simulated_time<T: Send + 'static, F: Future<Output = T>>(
    seed: u64,
    body: impl FnOnce(PathBuf) -> F + Send + 'static,
) -> T {
    let dir = tempfile::Builder::new().prefix("tallykeep-simulation-").tempdir_in(memory_dir());
    let dir = dir.expect("a temporary directory");
    let path = dir.path().to_owned();
    let thread = std::thread::Builder::new().name(format!("seed {seed}")).spawn(move || {
        entropy::seed_this_thread(seed);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(body(path))
    });
    thread.expect("a thread").join().expect("the simulation itself does not panic")
}

/// The first panic of any task. It is recorded here because tokio catches the panics of spawned tasks.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

fn watch_panics() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(panic.to_string());
        default_hook(panic);
    }));
}

/// Aborts the process after [`REAL_TIME_MAX`]. A timeout in simulated time would not work, because a task that never
/// yields stops the simulated clock.
fn watch_real_time(seed: u64) {
    std::thread::spawn(move || {
        std::thread::sleep(REAL_TIME_MAX);
        eprintln!("seed {seed}: still running after {REAL_TIME_MAX:?}");
        std::process::abort();
    });
}

/// Returns a memory-backed directory if there is one, because snapshot files are synced often.
fn memory_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() { memory } else { std::env::temp_dir() }
}

/// Writes the nodes' logs to standard error if `SIMULATION_LOG` is set to a filter, such as
/// `openraft=debug,tallykeep=debug`.
fn init_logging() {
    if let Ok(filter) = std::env::var("SIMULATION_LOG") {
        let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
        logs.init();
    }
}

async fn simulate(seed: u64, planted: Planted, dir: PathBuf) -> RunResult {
    let world = Arc::new(World::new(seed, planted, dir));
    let abandoned = tokio::select! {
        biased;
        _ = world.wait_for_violation() => 0,
        ended = run_phases(&world) => ended.unwrap_or_else(|(invariant, details)| {
            world.violate(invariant, details);
            0
        }),
    };
    if let Some(panic) = PANIC.lock().unwrap_or_else(PoisonError::into_inner).take() {
        world.violate("nothing panics", panic);
    }
    let history = lock(&world.history);
    let count = |predicate: fn(&Response) -> bool| {
        history.calls.iter().filter(|call| predicate(&call.response)).count() as u64
    };
    let billing = lock(&world.billing);
    let (trace, events) = world.trace();
    RunResult {
        trace,
        events,
        simulated: world.now(),
        operations: history.calls.len() as u64,
        acknowledged: count(|response| {
            !matches!(response, Response::Unknown | Response::Unchanged(_))
        }),
        unknown: count(|response| *response == Response::Unknown),
        entries: lock(&world.replicas).entries() as u64,
        terms: lock(&world.leaders).terms() as u64,
        abandoned_searches: abandoned,
        faults: world.faults(),
        billing_cases: billing.cases.clone(),
        violation: world.violation(),
    }
}

/// Runs all phases of a simulation. Returns the number of abandoned linearizability searches, or the violated invariant
/// with an explanation.
async fn run_phases(world: &Arc<World>) -> Result<u64, (&'static str, String)> {
    let violates = |invariant| move |details| (invariant, details);
    let network = Network::new(world.clone());
    let hosts = (1..=STANDBY).map(|id| Host::new(id, world.clone(), network.clone()));
    let hosts: Arc<Vec<Host>> = Arc::new(hosts.collect());
    if world.plan.has_upgrade {
        upgrade::pin_members(world, &hosts);
    }
    for host in &*hosts {
        host.start().await;
    }
    liveness::wait_for_service(world, &hosts).await.map_err(violates("a cluster starts"))?;
    if world.plan.has_standby {
        add_standby(&hosts).await.map_err(violates("a standby joins"))?;
        liveness::wait_for_service(world, &hosts).await.map_err(violates("a standby joins"))?;
    }

    let mut billing_clients = BillingClients::start(world, &hosts).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut client_tasks = JoinSet::new();
    for client in 1..=world.plan.clients {
        let rng = world.fork_rng();
        client_tasks.spawn(clients::run(world.clone(), hosts.clone(), client, rng, stop.clone()));
    }
    for _ in 0..if world.plan.has_evidence { auditors::AUDITORS } else { 0 } {
        client_tasks.spawn(auditors::run(
            world.clone(),
            hosts.clone(),
            world.fork_rng(),
            stop.clone(),
        ));
    }
    let membership_changed = tokio::select! {
        biased;
        changed = Faults::new(world.clone(), hosts.clone(), network.clone()).run() => changed,
        () = outside::inject_faults(world), if world.plan.has_evidence => unreachable!("the loop never ends"),
    };
    outside::heal(world);
    if membership_changed {
        membership::settle(&hosts).await.map_err(violates("the membership stabilizes"))?;
    }

    if world.plan.has_lasting_faults {
        liveness::wait_for_service(world, &hosts).await.map_err(violates("service returns"))?;
        lasting::run(world, &hosts, &network)
            .await
            .map_err(violates("a healthy majority serves"))?;
    }

    let first =
        liveness::wait_for_service(world, &hosts).await.map_err(violates("service returns"))?;
    versions::wait_for_switch(&hosts).await.map_err(violates(versions::INVARIANT))?;
    // The billing clients stop during the observation, so that waiting for them does not lengthen the run.
    let (stopped, ()) = tokio::join!(billing_clients.stop(), sleep(OBSERVATION_TIME));
    stopped.map_err(violates("service returns"))?;
    let last =
        liveness::wait_for_service(world, &hosts).await.map_err(violates("service continues"))?;
    stop.store(true, Ordering::Relaxed);
    while client_tasks.join_next().await.is_some() {}
    if world.plan.has_evidence {
        auditors::finish(world, &hosts).await?;
    }
    liveness::wait_for_agreement(&hosts).await.map_err(violates("the nodes converge"))?;
    let end = liveness::read_final_state(&hosts)
        .await
        .map_err(violates("the final state is readable"))?;

    clocks::check_advances(first, last).map_err(violates("the clock advances"))?;
    let abandoned_searches = check_history(world, &end)?;
    clocks::check_accuracy(world, &hosts, &end)
        .await
        .map_err(violates("the clock is eventually correct"))?;
    if world.plan.retention_ms.is_some() {
        archived::finish(world, &hosts).await?;
    }
    billing_clients.finish().await.map_err(violates(billing::INVARIANT))?;
    check_alarms(world).map_err(violates("no false alarm"))?;
    Ok(abandoned_searches)
}

/// Checks that no node has falsely reported tampering with an audit log. Reading the global metrics is safe, because
/// each run has its own process.
fn check_alarms(world: &World) -> Result<(), String> {
    let conflicts = metrics().witness_requests.with_label_values(&[witness::NAME, "conflict"]);
    if conflicts.get() > 0 {
        return Err("a node has reported a conflict with the witness".to_owned());
    }
    // Injected file corruption also increments `audit_differences`, so ignore the metric in runs with that fault.
    if metrics().audit_differences.get() > 0 && !world.faults().contains_key("corrupt file") {
        return Err("a node has reported that an audit log differs".to_owned());
    }
    Ok(())
}

/// Checks the responses that the clients received. Returns the number of abandoned linearizability searches, or the
/// violated invariant with an explanation.
fn check_history(world: &World, end: &liveness::FinalState) -> Result<u64, (&'static str, String)> {
    let violates = |invariant| move |details| (invariant, details);
    let history = lock(&world.history);
    clocks::check_order(&history).map_err(violates("the clock never goes back"))?;
    limits::check(&history).map_err(violates("no limit is exceeded"))?;
    once::check_counts(&history, &end.counts).map_err(violates("exactly once"))?;
    for (stored, steady_ms) in &end.reserved {
        reserved::check(&history, stored, *steady_ms).map_err(violates("settled exactly once"))?;
    }
    // In a run with an archive, the nodes delete old audit entries, so their final state is incomplete. Check the
    // simulation's record of all written entries instead. `invariants/archived.rs` checks the archive itself.
    let logged = world.plan.retention_ms.map(|_| logged_by_clients(world));
    for (node, entries) in &end.entries {
        let entries = logged.as_ref().unwrap_or(entries);
        once::check_entries(&history, *node, entries).map_err(violates("exactly once"))?;
    }
    linearizable::check_counters(&history).map_err(violates("linearizable"))?;
    linearizable::check_reads_of_entries(&history).map_err(violates("linearizable"))?;
    search::check(&history).map_err(violates("linearizable"))
}

/// Returns the text of every audit entry that the clients logged, oldest first. Entries that the nodes have since
/// deleted are included.
fn logged_by_clients(world: &World) -> Vec<Bytes> {
    let trees = lock(&world.trees);
    let texts = trees.entries().iter().map(|entry| entry.text.clone());
    texts.filter(|text| workload::entry_number(text).is_some()).collect()
}

/// Starts the standby, and adds it without delay, because the customers must sign up before the first period ends.
async fn add_standby(hosts: &[Host]) -> Result<(), String> {
    let standby = hosts.last().expect("the standby has the highest id");
    standby.enlist();
    standby.start().await;
    let add =
        Change::Add { id: STANDBY, http: Host::http(STANDBY), peer: standby.peer(), standby: true };
    let voter = hosts[0].process().ok_or("node 1 is not running")?;
    voter.node.change_membership(add).await.map(drop).map_err(|error| error.message)
}
