//! Upgrades the nodes one at a time, between the other faults. A lower `version_max` stands for the previous release.

use std::collections::VecDeque;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use tallykeep_machine::{VERSION_MAX, VERSION_SERVED_MIN};

use crate::environment::host::{Host, NODES, STANDBY};
use crate::environment::world::{World, lock};
use crate::invariants::versions::Switch;

/// Limits the initial members to the previous version. Call this before they start.
pub fn pin_members(world: &World, hosts: &[Host]) {
    *lock(&world.switch) = Switch::Postponed;
    for host in hosts.iter().filter(|host| host.id <= NODES || host.id == STANDBY) {
        host.set_version_max(VERSION_SERVED_MIN);
    }
}

/// The remaining steps of a rolling upgrade.
#[derive(Default)]
pub struct Upgrade {
    /// For each restart, the position of the host and its new `version_max`.
    steps: VecDeque<(usize, u8)>,
    next_step_at: Duration,
    interval: Duration,
}

impl Upgrade {
    /// Plans the upgrade of the hosts at `positions`, so that it ends well before the faults do.
    pub fn plan(world: &World, mut positions: Vec<usize>, rng: &mut StdRng) -> Self {
        positions.shuffle(rng);
        let (last, others) = positions.split_last().expect("a cluster has members");
        let mut steps: VecDeque<_> =
            others.iter().map(|position| (*position, VERSION_MAX)).collect();
        // Rolling back is safe only while another member still prevents the switch.
        if rng.random() {
            steps.extend([(others[0], VERSION_SERVED_MIN), (others[0], VERSION_MAX)]);
        }
        steps.push_back((*last, VERSION_MAX));
        let duration = world.plan.fault_phase.mul_f64(rng.random_range(0.2..0.7));
        let interval = duration / u32::try_from(steps.len()).expect("there are few steps");
        Self { steps, next_step_at: world.now() + interval, interval }
    }

    pub fn is_finished(&self) -> bool {
        self.steps.is_empty()
    }

    pub fn is_step_due(&self, now: Duration) -> bool {
        !self.is_finished() && now >= self.next_step_at
    }

    /// Restarts the next node with its new version.
    pub async fn take_step(&mut self, world: &World, hosts: &[Host]) {
        let (position, version) = self.steps.pop_front().expect("a step is due");
        self.next_step_at += self.interval;
        let host = &hosts[position];
        let kind = if version == VERSION_MAX { "upgrade" } else { "downgrade" };
        world.record_fault(kind, format_args!("of node {}", host.id));

        host.set_version_max(version);
        if self.is_finished() {
            *lock(&world.switch) = Switch::Allowed;
        }
        if !host.stop().await {
            // A process that is still starting has already read the old setting.
            host.kill(false);
        }
        host.start().await;
    }
}
