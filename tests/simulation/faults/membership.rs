//! Changes the cluster's membership while clients and other faults are active. Either one node replaces another, or two
//! nodes are added and two removed.
//!
//! A fault may interrupt a change halfway, so [`settle`] asks the cluster which members it ended up with.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use tallykeep_api_types::Change;
use tallykeep_raft::Leadership;

use crate::environment::host::{Host, STANDBY};
use crate::environment::world::World;
use crate::invariants::liveness::RECOVERY_TIMEOUT;

/// Maximum number of attempts for one membership request, such as adding or promoting a node.
const ATTEMPTS: u32 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A membership change to perform.
pub enum Plan {
    /// The host at `joining` replaces the host at `leaving`. If `is_dead` is set, the leaving host is first killed
    /// permanently.
    Replace { leaving: usize, joining: usize, is_dead: bool },
    /// Two nodes are added, and then two others are removed.
    GrowAndShrink { joining: [usize; 2], leaving: [usize; 2] },
}

/// Executes `plan`. If the cluster does not confirm a step, the membership change is left incomplete.
pub async fn execute(world: Arc<World>, hosts: Arc<Vec<Host>>, mut rng: StdRng, plan: Plan) {
    let mut steps = Steps { world: &world, hosts: hosts.clone(), rng: &mut rng };
    match plan {
        Plan::Replace { leaving, joining, is_dead } => {
            let leaving_id = hosts[leaving].id;
            world
                .record_fault("replacement", format_args!("of node {leaving_id}, dead: {is_dead}"));
            if is_dead {
                hosts[leaving].retire();
            }
            if steps.add_voter(joining, Some(leaving_id)).await {
                hosts[leaving].retire();
            }
        }
        Plan::GrowAndShrink { joining, leaving } => {
            world.record_fault("growth", format_args!("by two, and back"));
            for position in joining {
                if !steps.add_voter(position, None).await {
                    return;
                }
            }
            for position in leaving {
                let id = hosts[position].id;
                if steps.step(|_| Change::Remove { id, force: false }).await {
                    hosts[position].retire();
                }
            }
        }
    }
}

/// Requests membership changes.
pub struct Steps<'a> {
    pub world: &'a World,
    pub hosts: Arc<Vec<Host>>,
    pub rng: &'a mut StdRng,
}

impl Steps<'_> {
    /// Adds `hosts[position]` to the cluster and promotes it to a voter. Returns whether the cluster confirmed both
    /// steps.
    pub async fn add_voter(&mut self, position: usize, instead_of: Option<u64>) -> bool {
        let id = self.hosts[position].id;
        self.add_learner(position).await
            && self.step(|_| Change::Promote { id, instead_of, force: false }).await
    }

    /// Adds `hosts[position]` to the cluster without a vote, and as a standby if its id is [`STANDBY`]. Returns whether
    /// the cluster confirmed that.
    pub async fn add_learner(&mut self, position: usize) -> bool {
        self.hosts[position].enlist();
        let (hosts, id) = (self.hosts.clone(), self.hosts[position].id);
        // Start the node in a separate task, so that the start completes even if this future is cancelled.
        if tokio::spawn(async move { hosts[position].start().await }).await.is_err() {
            return false;
        }
        // Build the request for each attempt, because the node's address may change between attempts.
        let add = |hosts: &[Host]| Change::Add {
            id,
            http: Host::http(id),
            peer: hosts[position].peer(),
            standby: id == STANDBY,
        };
        self.step(add).await
    }

    /// Sends one membership request to random nodes until one confirms it. Returns false if none does.
    async fn step(&mut self, change: impl Fn(&[Host]) -> Change) -> bool {
        for _ in 0..ATTEMPTS {
            let change = change(&self.hosts);
            let host = &self.hosts[self.rng.random_range(0..self.hosts.len())];
            if let Some(process) = host.process() {
                let result = tokio::select! {
                    biased;
                    () = process.lifecycle.wait_for_end() => None,
                    result = process.node.change_membership(change.clone()) => Some(result),
                };
                if let Some(result) = result {
                    let is_done = result.is_ok();
                    let code = result.err().map(|error| error.code);
                    self.world
                        .record_event(format_args!("{change:?} at node {}: {code:?}", host.id));
                    if is_done {
                        return true;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}

/// Waits until the membership has been stable for several seconds. Then starts the hosts that are members, and stops
/// all other hosts permanently. Call this after the last fault.
///
/// # Errors
/// If this takes longer than [`RECOVERY_TIMEOUT`].
pub async fn settle(hosts: &[Host]) -> Result<(), String> {
    let settled = async {
        let (mut before, mut unchanged_polls) = (BTreeSet::new(), 0);
        while unchanged_polls < 4 {
            sleep(Duration::from_secs(1)).await;
            let members = members(hosts).await.unwrap_or_default();
            unchanged_polls =
                if !members.is_empty() && members == before { unchanged_polls + 1 } else { 0 };
            before = members;
        }
        before
    };
    let members = timeout(RECOVERY_TIMEOUT, settled).await;
    let members = members.map_err(|_| "the membership does not stabilize".to_owned())?;
    for host in hosts {
        if members.contains(&host.id) {
            host.enlist();
            host.start().await;
        } else {
            host.retire();
        }
    }
    Ok(())
}

/// Returns the ids of the members, as reported by the leader.
async fn members(hosts: &[Host]) -> Option<BTreeSet<u64>> {
    for process in hosts.iter().filter_map(Host::process) {
        if matches!(process.node.leadership(), Leadership::Local { .. }) {
            let no_op = Change::Lead { id: process.node.id() };
            let changed = process.node.change_membership(no_op).await.ok()?;
            return Some(changed.members.iter().map(|member| member.id).collect());
        }
    }
    None
}
