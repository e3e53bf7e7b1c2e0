//! The state that all parts of a simulation share: its time, its randomness, and its events.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::auditors::Secrets;
use crate::environment::bucket::Bucket;
use crate::environment::clock;
use crate::environment::host::{Host, NODES};
use crate::environment::outside::Outages;
use crate::environment::witness::Cosigned;
use crate::faults::planted::Planted;
use crate::history::History;
use crate::invariants::archived::AllowedLosses;
use crate::invariants::billing::BillingRecords;
use crate::invariants::leaders::Leaders;
use crate::invariants::replicas::Replicas;
use crate::invariants::settings::InitialSettings;
use crate::invariants::trees::Trees;
use crate::invariants::versions::Switch;

/// The shared state of one simulation run.
pub struct World {
    pub seed: u64,
    /// A temporary directory on the real file system, in which the nodes store files such as snapshots.
    pub dir: PathBuf,
    pub planted: Planted,
    pub plan: Plan,
    pub history: Mutex<History>,
    pub billing: Mutex<BillingRecords>,
    pub replicas: Mutex<Replicas>,
    pub leaders: Mutex<Leaders>,
    pub initial_settings: Mutex<InitialSettings>,
    pub switch: Mutex<Switch>,
    pub trees: Mutex<Trees>,
    pub secrets: Mutex<Secrets>,
    pub outages: Mutex<Outages>,
    pub cosigned: Mutex<Cosigned>,
    pub bucket: Mutex<Bucket>,
    pub allowed_losses: Mutex<AllowedLosses>,
    started: Instant,
    /// How far [`World::skip_time`] has moved the true time.
    skipped: Mutex<Duration>,
    rng: Mutex<StdRng>,
    trace: Mutex<Trace>,
    fault_counts: Mutex<BTreeMap<&'static str, u64>>,
    violation: Mutex<Option<Violation>>,
    tolerated: Mutex<Vec<&'static str>>,
    violated: Notify,
}

/// The parameters of a run, which are derived from its seed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Duration of the fault injection phase.
    pub fault_phase: Duration,
    /// The longest time between two faults.
    pub fault_interval_ms_max: u64,
    /// The number of bytes of new Raft log entries after which a node takes a snapshot.
    pub snapshot_log_bytes: u64,
    pub clients: u64,
    /// The longest time between two requests of a client.
    pub think_ms_max: u64,
    /// The longest time that a sync of a disk takes.
    pub sync_ms_max: u64,
    /// Whether long-lasting faults follow the short ones.
    pub has_lasting_faults: bool,
    /// The id of the node that is configured with the longest audit retention. The cluster must adopt that retention.
    /// See `invariants/settings.rs`.
    pub node_with_retention: u64,
    /// The minimum one-way latency between two nodes.
    pub distance: Duration,
    /// Whether the cluster has a standby at another site.
    pub has_standby: bool,
    /// Whether the cluster starts at the previous command version, is upgraded during the faults, and then caps overage.
    pub has_upgrade: bool,
    /// Whether the run also tests the signing, witnessing and erasure of audit logs.
    pub has_evidence: bool,
    /// The age at which audit entries move to the archive. `None` disables both archiving and expiry.
    pub retention_ms: Option<u64>,
    /// Whether a restarted node's file may name an archive of its own. That pauses the expiry if the cluster has none.
    pub has_stray_archives: bool,
}

/// A violated invariant, with an explanation.
#[derive(Clone, Debug)]
pub struct Violation {
    pub invariant: &'static str,
    pub details: String,
}

/// A running hash of all events. Comparing the hashes of two runs shows whether the runs were identical.
struct Trace {
    hash: DefaultHasher,
    events: u64,
    is_printed: bool,
}

impl World {
    pub fn new(seed: u64, planted: Planted, dir: PathBuf) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let plan = Plan {
            fault_phase: Duration::from_secs(rng.random_range(10..=25)),
            fault_interval_ms_max: rng.random_range(400..=3_000),
            snapshot_log_bytes: rng.random_range(20_000..=200_000),
            clients: rng.random_range(3..=8),
            think_ms_max: rng.random_range(30..=250),
            sync_ms_max: rng.random_range(1..=5),
            has_lasting_faults: rng.random(),
            node_with_retention: rng.random_range(1..=NODES),
            distance: Duration::from_millis(if seed % 3 == 2 { 5 } else { 0 }),
            has_standby: seed % 5 >= 3,
            has_upgrade: seed % 7 >= 5,
            has_evidence: seed % 4 == 2,
            retention_ms: (seed % 8 == 2).then(|| rng.random_range(3_000..=10_000)),
            has_stray_archives: seed.is_multiple_of(2),
        };
        let is_printed = std::env::var_os("SIMULATION_TRACE").is_some();
        Self {
            seed,
            dir,
            planted,
            plan,
            history: Mutex::default(),
            billing: Mutex::default(),
            replicas: Mutex::default(),
            leaders: Mutex::default(),
            initial_settings: Mutex::default(),
            switch: Mutex::default(),
            trees: Mutex::default(),
            secrets: Mutex::default(),
            outages: Mutex::default(),
            cosigned: Mutex::default(),
            bucket: Mutex::default(),
            allowed_losses: Mutex::default(),
            started: Instant::now(),
            skipped: Mutex::default(),
            rng: Mutex::new(rng),
            trace: Mutex::new(Trace { hash: DefaultHasher::new(), events: 0, is_printed }),
            fault_counts: Mutex::default(),
            violation: Mutex::default(),
            tolerated: Mutex::default(),
            violated: Notify::new(),
        }
    }

    /// Returns the time since the simulation began.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the true time, in ms since the Unix epoch.
    pub fn true_ms(&self) -> u64 {
        clock::true_ms(self.now() + *lock(&self.skipped))
    }

    /// Moves the true time and the clocks of all hosts forward. Unlike sleeping, this simulates no heartbeats, so it costs
    /// nothing. Call this after the last fault, because it also corrects the wall clocks.
    pub fn skip_time(&self, hosts: &[Host], duration: Duration) {
        let to_ms =
            |time: Duration| i64::try_from(time.as_millis()).expect("a simulation is short");
        let mut skipped = lock(&self.skipped);
        *skipped += duration;
        for host in hosts {
            host.clock.advance_monotonic(to_ms(duration));
            host.clock.set_offset(to_ms(*skipped));
        }
    }

    /// Creates a random number generator for one component. Drawing from it does not affect any other component.
    pub fn fork_rng(&self) -> StdRng {
        StdRng::seed_from_u64(lock(&self.rng).random())
    }

    /// Records an event, which becomes part of the run's hash.
    pub fn record_event(&self, event: fmt::Arguments<'_>) {
        let now_ms = self.now().as_millis();
        let mut trace = lock(&self.trace);
        let text = event.to_string();
        (now_ms, &text).hash(&mut trace.hash);
        trace.events += 1;
        if trace.is_printed {
            println!("{now_ms:>6} {text}");
        }
    }

    /// Records a fault of `kind`, and counts it.
    pub fn record_fault(&self, kind: &'static str, event: fmt::Arguments<'_>) {
        *lock(&self.fault_counts).entry(kind).or_default() += 1;
        self.record_event(format_args!("{kind}: {event}"));
    }

    /// Ignores violations of `invariant` from now on. Call this before injecting a fault that is expected to violate
    /// it.
    pub fn tolerate(&self, invariant: &'static str) {
        lock(&self.tolerated).push(invariant);
    }

    /// Records a violation of `invariant`. The first violation ends the run.
    pub fn violate(&self, invariant: &'static str, details: String) {
        if lock(&self.tolerated).contains(&invariant) {
            return;
        }
        self.record_event(format_args!("VIOLATION of {invariant}: {details}"));
        lock(&self.violation).get_or_insert(Violation { invariant, details });
        self.violated.notify_one();
    }

    pub fn violation(&self) -> Option<Violation> {
        lock(&self.violation).clone()
    }

    /// Waits until an invariant is violated.
    pub async fn wait_for_violation(&self) -> Violation {
        loop {
            if let Some(violation) = self.violation() {
                return violation;
            }
            self.violated.notified().await;
        }
    }

    /// Returns `(hash, count)` for the events recorded so far.
    pub fn trace(&self) -> (u64, u64) {
        let trace = lock(&self.trace);
        (trace.hash.finish(), trace.events)
    }

    /// Returns the number of faults of each kind so far.
    pub fn faults(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.fault_counts).clone()
    }
}

/// Locks `mutex` without waiting. The lock is always free, because the simulation has one thread and no task holds a
/// lock across an await.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock().expect("one thread, and no lock is taken twice")
}
