//! One run: a cluster, its clients and its faults, all from one seed, on one thread.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use tallykeep_runtime::metrics::metrics;

use crate::environment::host::{Host, NODES, SPARES};
use crate::environment::network::Network;
use crate::environment::world::{Violation, World, lock};
use crate::environment::{entropy, outside, witness};
use crate::faults::Faults;
use crate::faults::planted::Planted;
use crate::faults::{lasting, membership};
use crate::history::Told;
use crate::invariants::{archived, clocks, limits, linearizable, liveness, once, reserved, search};
use crate::{auditors, clients, workload};

/// How long the cluster is watched after the last fault.
const WATCHED: Duration = Duration::from_secs(5);
/// The longest real time of a run. Runs take less than a tenth of it.
const REAL_TIME_MAX: Duration = Duration::from_secs(150);

/// The result of a run.
#[derive(Debug)]
pub struct Ran {
    pub trace: u64,
    pub events: u64,
    pub simulated: Duration,
    pub operations: u64,
    pub acknowledged: u64,
    pub unknown: u64,
    pub entries: u64,
    pub terms: u64,
    pub searches_given_up: u64,
    pub faults: BTreeMap<&'static str, u64>,
    pub violation: Option<Violation>,
}

/// Runs `seed` on a thread of its own.
pub fn run(seed: u64, planted: Planted) -> Ran {
    log();
    watch_panics();
    watch_real_time(seed);
    in_simulated_time(seed, move |dir| simulate(seed, planted, dir))
}

/// Runs `happen` on a thread of its own, with simulated time and randomness. It gets a folder for its files.
pub fn in_simulated_time<T: Send + 'static, F: Future<Output = T>>(
    seed: u64,
    happen: impl FnOnce(PathBuf) -> F + Send + 'static,
) -> T {
    let dir = tempfile::Builder::new().prefix("tallykeep-simulation-").tempdir_in(memory_dir());
    let dir = dir.expect("a temporary folder");
    let path = dir.path().to_owned();
    let thread = std::thread::Builder::new().name(format!("seed {seed}")).spawn(move || {
        entropy::seed_this_thread(seed);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(happen(path))
    });
    thread.expect("a thread").join().expect("the simulation itself does not panic")
}

/// The first panic of any task, because tokio would not report it.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

fn watch_panics() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(panic.to_string());
        usual(panic);
    }));
}

/// Ends the process if simulated time stands still, because a task runs forever without waiting.
fn watch_real_time(seed: u64) {
    std::thread::spawn(move || {
        std::thread::sleep(REAL_TIME_MAX);
        eprintln!("seed {seed}: no end after {REAL_TIME_MAX:?}");
        std::process::abort();
    });
}

/// A folder in memory, if there is one, because the files of snapshots are synced many times.
fn memory_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() { memory } else { std::env::temp_dir() }
}

/// Writes the nodes' logs to standard error, with the filter in `SIMULATION_LOG`: `openraft=debug,tallykeep=debug`.
fn log() {
    if let Ok(filter) = std::env::var("SIMULATION_LOG") {
        let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
        logs.init();
    }
}

async fn simulate(seed: u64, planted: Planted, dir: PathBuf) -> Ran {
    let world = Arc::new(World::new(seed, planted, dir));
    let given_up = tokio::select! {
        biased;
        _ = world.violated() => 0,
        ended = go_through(&world) => ended.unwrap_or_else(|(invariant, what)| {
            world.violate(invariant, what);
            0
        }),
    };
    if let Some(panic) = PANIC.lock().unwrap_or_else(PoisonError::into_inner).take() {
        world.violate("nothing panics", panic);
    }
    let history = lock(&world.history);
    let count =
        |is: fn(&Told) -> bool| history.calls.iter().filter(|call| is(&call.told)).count() as u64;
    let (trace, events) = world.trace();
    Ran {
        trace,
        events,
        simulated: world.now(),
        operations: history.calls.len() as u64,
        acknowledged: count(|told| !matches!(told, Told::Unknown | Told::Unchanged(_))),
        unknown: count(|told| *told == Told::Unknown),
        entries: lock(&world.replicas).entries() as u64,
        terms: lock(&world.leaders).terms() as u64,
        searches_given_up: given_up,
        faults: world.faults(),
        violation: world.violation(),
    }
}

/// Returns how many searches were given up, or the violated invariant with an explanation.
async fn go_through(world: &Arc<World>) -> Result<u64, (&'static str, String)> {
    let of = |invariant| move |what| (invariant, what);
    let network = Network::new(world.clone());
    let hosts = (1..=NODES + SPARES).map(|id| Host::new(id, world.clone(), network.clone()));
    let hosts: Arc<Vec<Host>> = Arc::new(hosts.collect());
    for host in &*hosts {
        host.start().await;
    }
    liveness::service(world, &hosts).await.map_err(of("a cluster starts"))?;

    let stop = Arc::new(AtomicBool::new(false));
    let mut asking = JoinSet::new();
    for client in 1..=world.plan.clients {
        let rng = world.fork_rng();
        asking.spawn(clients::run(world.clone(), hosts.clone(), client, rng, stop.clone()));
    }
    for _ in 0..if world.plan.has_evidence { auditors::AUDITORS } else { 0 } {
        asking.spawn(auditors::run(world.clone(), hosts.clone(), world.fork_rng(), stop.clone()));
    }
    let has_changed = tokio::select! {
        biased;
        has_changed = Faults::new(world.clone(), hosts.clone(), network.clone()).run() => has_changed,
        () = outside::cause_faults(world), if world.plan.has_evidence => unreachable!("it runs for ever"),
    };
    outside::mend(world);
    if has_changed {
        membership::settle(&hosts).await.map_err(of("the members come to rest"))?;
    }

    if world.plan.has_lasting_faults {
        liveness::service(world, &hosts).await.map_err(of("service returns"))?;
        lasting::run(world, &hosts, &network).await.map_err(of("a healthy majority serves"))?;
    }

    let first = liveness::service(world, &hosts).await.map_err(of("service returns"))?;
    sleep(WATCHED).await;
    let last = liveness::service(world, &hosts).await.map_err(of("service goes on"))?;
    stop.store(true, Ordering::Relaxed);
    while asking.join_next().await.is_some() {}
    if world.plan.has_evidence {
        auditors::finish(world, &hosts).await?;
    }
    liveness::agreement(&hosts).await.map_err(of("the nodes come to agree"))?;
    let end = liveness::end(&hosts).await.map_err(of("everything can be read"))?;

    clocks::check_goes_on(first, last).map_err(of("the clock goes on"))?;
    let searches_given_up = check_history(world, &end)?;
    clocks::check_right(world, &hosts, &end).await.map_err(of("the clock is right in the end"))?;
    if world.plan.retention_ms.is_some() {
        archived::finish(world, &hosts).await?;
    }
    check_alarms(world).map_err(of("no false alarm"))?;
    Ok(searches_given_up)
}

/// Checks that no node has reported a forgery. The counters are those of the process, which has only this run.
fn check_alarms(world: &World) -> Result<(), String> {
    let conflicts = metrics().witness_requests.with_label_values(&[witness::NAME, "conflict"]);
    if conflicts.get() > 0 {
        return Err("a node has reported a conflict with the witness".to_owned());
    }
    // A file that cannot be read is reported in the same way.
    if metrics().audit_differences.get() > 0 && !world.faults().contains_key("damaged file") {
        return Err("a node has reported that an audit log differs".to_owned());
    }
    Ok(())
}

/// Checks what the clients were told. Returns as [`go_through`].
fn check_history(world: &World, end: &liveness::End) -> Result<u64, (&'static str, String)> {
    let of = |invariant| move |what| (invariant, what);
    let history = lock(&world.history);
    clocks::check_order(&history).map_err(of("the clock never goes back"))?;
    limits::check(&history).map_err(of("never over a limit"))?;
    once::check_counts(&history, &end.counts).map_err(of("exactly once"))?;
    for (stored, now_ms) in &end.reserved {
        reserved::check(&history, stored, *now_ms).map_err(of("settled exactly once"))?;
    }
    // With an archive, entries have left the nodes. `archived.rs` checks where they are.
    let logged = world.plan.retention_ms.map(|_| logged_by_clients(world));
    for (node, entries) in &end.entries {
        let entries = logged.as_ref().unwrap_or(entries);
        once::check_entries(&history, *node, entries).map_err(of("exactly once"))?;
    }
    linearizable::check_counters(&history).map_err(of("linearizable"))?;
    linearizable::check_reads_of_entries(&history).map_err(of("linearizable"))?;
    search::check(&history).map_err(of("linearizable"))
}

/// The texts of the clients' entries that were ever on a disk, oldest first.
fn logged_by_clients(world: &World) -> Vec<Bytes> {
    let trees = lock(&world.trees);
    let texts = trees.entries().iter().map(|entry| entry.text.clone());
    texts.filter(|text| workload::number_in(text).is_some()).collect()
}
