//! The route from a node to an external service. It delays every message. During an outage, it also loses messages.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::environment::bucket;
use crate::environment::lifecycle::Lifecycle;
use crate::environment::world::{World, lock};

/// Maximum latency of a request or a response.
const DELAY_MS_MAX: u64 = 60;
/// Time after which a node stops waiting for a lost message.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The end time of a permanent outage. A permanent outage loses every message, whereas a temporary one loses about
/// half.
pub const FOREVER: Duration = Duration::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Witness,
    Bucket,
}

/// The simulation time at which each service's outage ends.
#[derive(Default)]
pub struct Outages(pub BTreeMap<Service, Duration>);

/// One process's route to the external services.
#[derive(Clone)]
pub struct Route {
    pub world: Arc<World>,
    pub lifecycle: Arc<Lifecycle>,
}

impl Route {
    /// Simulates a call to `service`: delays the request, runs `serve` to produce the response, and delays the
    /// response.
    ///
    /// # Errors
    /// If the request or the response is lost, or the process has exited.
    pub async fn call<T>(&self, service: Service, serve: impl Future<Output = T>) -> io::Result<T> {
        let mut rng = self.world.fork_rng();
        self.travel(service, &mut rng).await?;
        let response = serve.await;
        self.travel(service, &mut rng).await?;
        Ok(response)
    }

    async fn travel(&self, service: Service, rng: &mut StdRng) -> io::Result<()> {
        sleep(Duration::from_millis(rng.random_range(1..=DELAY_MS_MAX))).await;
        self.lifecycle.check()?;
        let until = lock(&self.world.outages).0.get(&service).copied();
        if until == Some(FOREVER) || (until > Some(self.world.now()) && rng.random()) {
            sleep(TIMEOUT).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Injects faults into the external services, independently of the nodes' faults.
pub async fn inject_faults(world: &World) {
    let mut rng = world.fork_rng();
    loop {
        sleep(Duration::from_millis(rng.random_range(0..=6_000))).await;
        let duration = Duration::from_millis(rng.random_range(200..=6_000));
        let service =
            match rng.random_range(0..if world.plan.retention_ms.is_some() { 6 } else { 1 }) {
                0 => Service::Witness,
                1 => Service::Bucket,
                _ => {
                    bucket::inject_fault(world, &mut rng, duration);
                    continue;
                }
            };
        world.record_fault("outage", format_args!("{service:?} for {duration:?}"));
        lock(&world.outages).0.insert(service, world.now() + duration);
    }
}

/// Ends all faults of the services.
pub fn heal(world: &World) {
    lock(&world.outages).0.clear();
    bucket::heal(world);
}
