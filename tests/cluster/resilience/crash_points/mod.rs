//! Crashes a node at a chosen disk operation, with or without a simulated power failure, and
//! restarts it. No acknowledged write may be lost or duplicated, and no rate limit may be exceeded.
//!
//! - `steps.c` is a [`Shim`] that counts a node's disk operations (steps), and kills the node at
//!   one of them.
//! - [`power`] simulates a power failure by undoing unsynced writes.
//! - A [`point::Point`] (crash point) specifies the step and the kind of crash.
//! - [`SingleNode`], [`JoiningNode`] and [`RestoredNode`] are the scenarios (subjects) in which a
//!   node crashes.
//! - [`Results`] runs a scenario at each crash point and collects the outcomes.
//!
//! By default, a fixed seed selects a few crash points. `TEST_SEED=n` selects different ones, and
//! `CRASH_POINTS` sets their number, or `all`. A node's steps depend on timing, so the seed alone
//! may not reproduce a failure. Instead, set `CRASH_POINT="…"` as the failure message shows.

mod history;
mod joining_node;
mod point;
mod power;
mod restored_node;
mod results;
mod single_node;
mod subject;
mod traces;

use std::rc::Rc;

use tokio::task::{JoinSet, LocalSet};

use joining_node::JoiningNode;
use point::{Plan, Steps};
use restored_node::RestoredNode;
use results::Results;
use single_node::{Scenario, SingleNode};
use subject::Subject;

use crate::support::Shim;
pub use traces::{Traces, borrow_environment};

/// The source of the `LD_PRELOAD` library that counts disk operations and crashes the node.
const SHIM_SOURCE: &str = "resilience/crash_points/steps.c";
/// Number of single-node clusters that are tested in parallel. They spend most of their time waiting.
const PARALLEL_NODES: usize = 3;
/// Default number of crash points for a single node.
const POINTS: usize = 18;
/// Default number of crash points for a joining node.
const POINTS_JOINING: usize = 6;
/// Default number of crash points for a restore.
const POINTS_RESTORING: usize = 6;

/// Covers both the first start of a single node and a start with existing data.
#[tokio::test]
async fn acknowledged_writes_survive_a_crash_at_any_disk_operation() {
    // Each crash point runs in its own task, so that a panic can be caught and reported with that
    // point. A `LocalSet` is needed because the tasks are not `Send`.
    LocalSet::new().run_until(crash_single_node()).await;
}

/// A store whose directory was never synced would vanish whole, which the random points seldom show.
#[tokio::test]
async fn new_node_keeps_its_stores_through_a_power_failure() {
    let point = "first power-failure-0 after 20 write log/N.log".parse().expect("a crash point");
    let mut node = SingleNode::start(Rc::new(Shim::compile(SHIM_SOURCE))).await;
    assert!(node.check(&point).await, "the node did not reach {point}");
}

/// One of three nodes has lost its data, and crashes while it receives or installs a snapshot.
#[tokio::test]
async fn node_that_crashes_while_joining_catches_up_after_restart() {
    LocalSet::new().run_until(crash_joining_node()).await;
}

/// A node must not start from a partially restored data directory.
#[tokio::test]
async fn restore_left_incomplete_by_a_crash_succeeds_when_retried() {
    LocalSet::new().run_until(crash_restore()).await;
}

async fn crash_single_node() {
    let plan = Plan::read(POINTS);
    let shim = Rc::new(Shim::compile(SHIM_SOURCE));
    let scenarios = [Scenario::First, Scenario::Running];
    let (points, first) = match plan.requested_points(&scenarios.map(Scenario::name)) {
        Some(points) => (points, None),
        None => {
            let mut node = SingleNode::start(shim.clone()).await;
            let mut steps = Vec::new();
            for scenario in scenarios {
                let labels = node.record_steps(scenario).await;
                steps.push(Steps {
                    scenario: scenario.name().to_owned(),
                    labels,
                    first_eligible: 0,
                });
            }
            (plan.choose(&steps), Some(node))
        }
    };
    let node_count = PARALLEL_NODES.min(points.len());
    let results = Results::new(points);
    let mut running = JoinSet::new();
    let additional = node_count.saturating_sub(usize::from(first.is_some()));
    if let Some(node) = first {
        running.spawn_local(results.clone().check_points(node));
    }
    for _ in 0..additional {
        let (shim, results) = (shim.clone(), results.clone());
        running
            .spawn_local(async move { results.check_points(SingleNode::start(shim).await).await });
    }
    running.join_all().await;
    results.assert_passed();
}

async fn crash_joining_node() {
    let plan = Plan::read(POINTS_JOINING);
    let mut node = JoiningNode::start(Rc::new(Shim::compile(SHIM_SOURCE))).await;
    let points = match plan.requested_points(&[JoiningNode::SCENARIO]) {
        Some(points) => points,
        None => {
            let (labels, first_eligible) = node.record_steps().await;
            plan.choose(&[Steps {
                scenario: JoiningNode::SCENARIO.to_owned(),
                labels,
                first_eligible,
            }])
        }
    };
    let results = Results::new(points);
    let joined = results.clone().check_points(node).await;
    results.assert_passed();
    joined.expect("no point has failed").finish().await;
}

async fn crash_restore() {
    let plan = Plan::read(POINTS_RESTORING);
    let mut node = RestoredNode::start(Rc::new(Shim::compile(SHIM_SOURCE))).await;
    let points = match plan.requested_points(&[RestoredNode::SCENARIO]) {
        Some(points) => points,
        None => {
            let labels = node.record_steps().await;
            plan.choose(&[Steps {
                scenario: RestoredNode::SCENARIO.to_owned(),
                labels,
                first_eligible: 0,
            }])
        }
    };
    let results = Results::new(points);
    results.clone().check_points(node).await;
    results.assert_passed();
}
