//! Nodes that end at any step of their work on disk, killed or by a power cut, and are started again: nothing that was
//! acknowledged is lost or doubled, and no limit is exceeded.
//!
//! By default, a run tries only a few points, which are chosen by a new seed, which it prints. `CRASH_SEED=n` chooses
//! the same points again, `CRASH_POINTS=n` chooses more of them or `all`, and `CRASH_POINT="…"` runs a single one, as
//! printed by a failure. See `steps.c` for what a step is.
//!
//! `steps.c` is a [`Shim`], loaded into a node by `LD_PRELOAD`: it counts the steps, kills the node at one of them, and
//! records what a power cut would undo ([`power`]). A [`Point`] is a step and how the node ends there. A [`Subject`] is
//! tested at one point after another: [`Lane`] is a single node, and a [`Book`] has the responses that a client got
//! from it, which must hold afterwards; [`Joiner`] is a node of three that has lost its data; [`Restorer`] is one that
//! is restored from a backup. [`Results`] has the outcomes of all points.

mod book;
mod joiner;
mod lane;
mod point;
mod power;
mod restorer;
mod results;
mod subject;
mod traces;

use std::rc::Rc;

use tokio::task::{JoinSet, LocalSet};

use joiner::Joiner;
use lane::{Lane, Scenario};
use point::{Plan, Steps};
use restorer::Restorer;
use results::Results;

use crate::support::Shim;
pub use traces::{Traces, borrowed};

/// The library that counts steps.
const STEPS: &str = "resilience/crash_points/steps.c";
/// Single nodes that are tested in parallel, because they mostly wait.
const LANES: usize = 3;
/// Points of a run with a single node.
const POINTS: usize = 18;
/// Points of a run with a node that joins.
const POINTS_JOINING: usize = 6;
/// Points of a run with a node that is restored.
const POINTS_RESTORING: usize = 6;

/// A single node, from its first start on.
#[tokio::test]
async fn a_node_that_ends_at_any_step_keeps_what_it_acknowledged() {
    // Each point runs in its own task, so that a panic ends only that task, and the failure can name the point. Tasks
    // on one thread need not be `Send`.
    LocalSet::new().run_until(by_itself()).await;
}

/// A node of three that has lost its data, while it receives a snapshot and installs it.
#[tokio::test]
async fn a_node_that_ends_at_any_step_of_joining_joins_all_the_same() {
    LocalSet::new().run_until(joining()).await;
}

/// A node that is restored from a backup: it is complete, or it does not start and is restored again.
#[tokio::test]
async fn a_restore_that_ends_at_any_step_is_done_or_done_again() {
    LocalSet::new().run_until(restoring()).await;
}

async fn by_itself() {
    let plan = Plan::read(POINTS);
    let shim = Rc::new(Shim::compile(STEPS));
    let all = [Scenario::First, Scenario::Running];
    let (points, first) = match plan.one(&all.map(Scenario::name)) {
        Some(points) => (points, None),
        None => {
            let mut lane = Lane::start(shim.clone()).await;
            let mut steps = Vec::new();
            for scenario in all {
                let made = lane.steps(scenario).await;
                steps.push(Steps { scenario: scenario.name().to_owned(), made, from: 0 });
            }
            (plan.choose(&steps), Some(lane))
        }
    };
    let lanes = LANES.min(points.len());
    let results = Results::new(points);
    let mut running = JoinSet::new();
    let more = lanes.saturating_sub(usize::from(first.is_some()));
    if let Some(lane) = first {
        running.spawn_local(results.clone().along(lane));
    }
    for _ in 0..more {
        let (shim, results) = (shim.clone(), results.clone());
        running.spawn_local(async move { results.along(Lane::start(shim).await).await });
    }
    running.join_all().await;
    results.conclude();
}

async fn joining() {
    let plan = Plan::read(POINTS_JOINING);
    let mut joiner = Joiner::start(Rc::new(Shim::compile(STEPS))).await;
    let points = match plan.one(&[Joiner::SCENARIO]) {
        Some(points) => points,
        None => {
            let (made, from) = joiner.steps().await;
            plan.choose(&[Steps { scenario: Joiner::SCENARIO.to_owned(), made, from }])
        }
    };
    let results = Results::new(points);
    let joined = results.clone().along(joiner).await;
    results.conclude();
    joined.expect("no point has failed").finish().await;
}

async fn restoring() {
    let plan = Plan::read(POINTS_RESTORING);
    let mut restorer = Restorer::start(Rc::new(Shim::compile(STEPS))).await;
    let points = match plan.one(&[Restorer::SCENARIO]) {
        Some(points) => points,
        None => {
            let made = restorer.steps().await;
            plan.choose(&[Steps { scenario: Restorer::SCENARIO.to_owned(), made, from: 0 }])
        }
    };
    let results = Results::new(points);
    results.clone().along(restorer).await;
    results.conclude();
}
