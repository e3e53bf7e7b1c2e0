//! The way from a node to a service outside the cluster. It takes time, and during an outage requests or answers are lost.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::environment::bucket;
use crate::environment::lifecycle::Life;
use crate::environment::world::{World, lock};

/// The longest time that a request or an answer takes.
const DELAY_MS_MAX: u64 = 60;
/// After this time, a node gives up on what was lost.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The end of an outage in which nothing gets through. In others, half of the messages do.
pub const FOR_EVER: Duration = Duration::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Witness,
    Bucket,
}

/// Until when each service is out, in the time of the simulation.
#[derive(Default)]
pub struct Outages(pub BTreeMap<Service, Duration>);

/// The way of one process.
#[derive(Clone)]
pub struct Route {
    pub world: Arc<World>,
    pub life: Arc<Life>,
}

impl Route {
    /// Runs `serve` when the request arrives.
    ///
    /// # Errors
    /// If the request or the answer is lost, or the process has ended.
    pub async fn call<T>(&self, service: Service, serve: impl Future<Output = T>) -> io::Result<T> {
        let mut rng = self.world.fork_rng();
        self.travel(service, &mut rng).await?;
        let answer = serve.await;
        self.travel(service, &mut rng).await?;
        Ok(answer)
    }

    async fn travel(&self, service: Service, rng: &mut StdRng) -> io::Result<()> {
        sleep(Duration::from_millis(rng.random_range(1..=DELAY_MS_MAX))).await;
        self.life.check()?;
        let until = lock(&self.world.outages).0.get(&service).copied();
        if until == Some(FOR_EVER) || (until > Some(self.world.now()) && rng.random()) {
            sleep(TIMEOUT).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Causes faults of the services, at any time while the nodes have theirs.
pub async fn cause_faults(world: &World) {
    let mut rng = world.fork_rng();
    loop {
        sleep(Duration::from_millis(rng.random_range(0..=6_000))).await;
        let lasts = Duration::from_millis(rng.random_range(200..=6_000));
        let service =
            match rng.random_range(0..if world.plan.retention_ms.is_some() { 6 } else { 1 }) {
                0 => Service::Witness,
                1 => Service::Bucket,
                _ => {
                    bucket::harm(world, &mut rng, lasts);
                    continue;
                }
            };
        world.fault("outage", format_args!("{service:?} for {lasts:?}"));
        lock(&world.outages).0.insert(service, world.now() + lasts);
    }
}

/// Ends all faults of the services.
pub fn mend(world: &World) {
    lock(&world.outages).0.clear();
    bucket::mend(world);
}
