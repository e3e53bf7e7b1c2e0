//! Generates random actions of clients and operators. There are few names, windows and identifiers, so that the actions
//! often affect the same counts.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};

use super::terms::{Change, PLANS, change};
use crate::Settlement;
use crate::tests::server::HOUR_MS;

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    /// The start time, in milliseconds since the Unix epoch.
    pub(super) start_ms: u64,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) identifier: u8,
    /// The request's own limits, or `None` to use the stored policy.
    pub(super) config: Option<Limits>,
    pub(super) cost: Cost,
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    Wait {
        ms: u64,
    },
    Check(Request),
    Charge(Request),
    /// Checks several identifiers atomically. If `reserve` is set, reserves the costs with that time to live and expiry
    /// action.
    All {
        requests: Vec<Request>,
        reserve: Option<(u64, OnExpiry)>,
    },
    /// Settles a reservation. `back` is 0 for the newest one, 1 for the one before, and so on.
    Settle {
        back: usize,
        settlement: Settlement,
    },
    /// Sends the request of a reservation again, with the same idempotency key.
    Repeat {
        back: usize,
    },
    Refund {
        identifier: u8,
        amount: Cost,
    },
    Reset {
        identifier: u8,
    },
    Policy(Option<Limits>),
    /// Stores a plan, or deletes the plan if `changes` is `None`.
    Plan {
        name: &'static str,
        changes: Option<String>,
    },
    Terms {
        identifier: u8,
        change: Change,
    },
}

/// Each row is `(limit windows, time unit for waits in ms)`, and each scenario uses one row. The time zones cover three
/// kinds of daylight saving change: at 2:00, at midnight, and by half an hour.
const WINDOWS: [(&[&str], u64); 6] = [
    (&["/1s", "/10s", "/1s,sliding-window", "/1s,token-bucket", ",concurrency", "/month"], 100),
    (&["/1s,token-bucket", "/10s,token-bucket,burst=9"], 30),
    (&["/10s,token-bucket"], 100),
    (&["/1s,sliding-window", "/10s,sliding-window", "/1s"], 100),
    (&["/day,timezone=Europe/Berlin", "/day,timezone=America/Havana", "/day", "/24h"], HOUR_MS),
    (&["/month,timezone=America/Havana", "/day,timezone=Australia/Lord_Howe", "/1s"], HOUR_MS),
];

/// The times at which a scenario can start. All but the last are shortly before a daylight saving change in one of the
/// time zones in [`WINDOWS`].
const STARTS: [&str; 7] = [
    "2027-03-13T12:00Z",
    "2027-03-27T12:00Z",
    "2027-04-03T03:00Z",
    "2027-10-02T03:00Z",
    "2027-10-30T12:00Z",
    "2027-11-06T12:00Z",
    "2027-06-30T23:59:55Z",
];

/// The average number of steps in a scenario.
const STEPS: usize = 100;

pub(super) fn start_ms() -> impl Strategy<Value = u64> {
    select(&STARTS[..]).prop_map(|start| {
        start.parse::<jiff::Timestamp>().unwrap().as_millisecond().cast_unsigned()
    })
}

pub(super) fn scenario() -> impl Strategy<Value = Scenario> {
    // Some scenarios use a single refill rate, because only then can the oracle predict a token bucket exactly after
    // reservations are settled.
    let requests = select(vec![&[6][..], &[0, 3, 6, 20]]);
    (select(&WINDOWS[..]), requests, start_ms()).no_shrink().prop_flat_map(
        |(windows, all, start_ms)| {
            let steps = vec(step(windows, all).no_shrink(), 1..=2 * STEPS);
            let plans = vec(limit_change(windows.0, all), PLANS.len()).no_shrink();
            (limits(windows.0, all), plans, steps).prop_map(move |(limits, plans, steps)| {
                let plans = PLANS.into_iter().zip(plans);
                let plans =
                    plans.map(|(name, changes)| Step::Plan { name, changes: Some(changes) });
                let steps =
                    [Step::Policy(Some(limits))].into_iter().chain(plans).chain(steps).collect();
                Scenario { start_ms, steps }
            })
        },
    )
}

fn limits(windows: &'static [&str], requests: &'static [u64]) -> BoxedStrategy<Limits> {
    let name = select(&["", "", "a=", "b="][..]);
    let soft = prop::bool::weighted(0.15);
    let limit = (name, select(requests), select(windows), soft).prop_map(
        |(name, requests, window, soft)| {
            format!("{name}{requests}{window}{}", if soft { ",soft" } else { "" })
        },
    );
    let limits = vec(limit, 1..3).prop_map(|texts| {
        let limits: Vec<Limit> = texts.iter().map(|text| text.parse().unwrap()).collect();
        Limits::new(limits.clone()).unwrap_or_else(|_| limits[0].clone().into())
    });
    limits.boxed()
}

/// Generates a change to one limit, for use in a plan or an override. The change may name a limit that is not in the
/// policy.
fn limit_change(windows: &[&str], requests: &'static [u64]) -> BoxedStrategy<String> {
    let unnamed = windows.iter().map(|window| format!("1{window}").parse::<Limit>().unwrap());
    let keys =
        unnamed.map(|limit| limit.key().into_owned()).chain(["a", "a", "b"].map(str::to_owned));
    let amount = (select(requests), select(&["", "", ",soft", ",hard", ",burst=4"][..]))
        .prop_map(|(requests, more)| format!("{requests}{more}"));
    let change =
        prop_oneof![4 => amount, 1 => select(&["soft", "hard"][..]).prop_map(str::to_owned)];
    (select(Vec::from_iter(keys)), change)
        .prop_map(|(key, change)| format!("{key}={change}"))
        .boxed()
}

fn cost() -> impl Strategy<Value = Cost> {
    let named = (0..6u64).prop_map(|cost| format!("a={cost}").parse().unwrap());
    prop_oneof![8 => select(&[0, 1, 1, 2, 3, 5][..]).prop_map(Cost::new), 1 => named]
}

fn step((windows, unit_ms): (&'static [&str], u64), all: &'static [u64]) -> BoxedStrategy<Step> {
    let identifier = || select(&[0, 0, 0, 1][..]);
    // Keep an unnamed fixed-window limit in a request only if its window is one second. Unnamed limits with different
    // windows would share one count, and the oracle does not model that.
    let is_long_unnamed_window = |limits: &Limits| matches!(&limits[..], [limit] if *limit == Limit::new(limit.requests, limit.window_ms) && limit.window_ms > 1000);
    let config =
        prop::option::weighted(if windows.len() == 1 { 0.01 } else { 0.2 }, limits(windows, all))
            .prop_map(move |config| config.filter(|limits| !is_long_unnamed_window(limits)));
    let request = (identifier(), config, cost())
        .prop_map(|(identifier, config, cost)| Request { identifier, config, cost })
        .boxed();
    let span_ms = move || {
        let units = select(&[0, 0, 1, 1, 2, 3, 5, 10, 24][..]);
        (units, 0..3u64).prop_map(move |(units, ms)| units * unit_ms + ms)
    };
    let on_expiry = select(&[OnExpiry::Release, OnExpiry::Charge][..]);
    let reserve = prop::option::weighted(0.9, (span_ms().prop_map(|ms| 3 * ms + 1), on_expiry));
    let together =
        (prop_oneof![3 => vec(request.clone(), 1), 2 => vec(request.clone(), 2..4)], reserve)
            .prop_map(|(requests, reserve)| Step::All { requests, reserve });
    let real_cost = prop::option::of((0..8u64).prop_map(Cost::new));
    let settlement = prop_oneof![
        3 => (real_cost, any::<bool>()).prop_map(|(cost, is_failed)| Settlement::Commit { cost, is_failed }),
        3 => Just(Settlement::Release),
        1 => span_ms().prop_map(|ms| Settlement::Extend { ttl_ms: Some(ms + 1) }),
        1 => Just(Settlement::Extend { ttl_ms: None }),
    ];
    let change = change(limit_change(windows, all), span_ms().prop_map(|ms| ms + 1).boxed());
    let plan = prop::option::weighted(
        0.9,
        vec(limit_change(windows, all), 0..4).prop_map(|all| all.join(" ")),
    );
    let policy = prop::option::weighted(0.95, limits(windows, all));
    prop_oneof![
        20 => span_ms().prop_map(|ms| Step::Wait { ms }),
        25 => request.clone().prop_map(Step::Check),
        3 => request.prop_map(Step::Charge),
        20 => together,
        17 => (0..4usize, settlement).prop_map(|(back, settlement)| Step::Settle { back, settlement }),
        2 => (0..4usize).prop_map(|back| Step::Repeat { back }),
        3 => (identifier(), cost()).prop_map(|(identifier, amount)| Step::Refund { identifier, amount: amount.zero_unnamed_limits() }),
        1 => identifier().prop_map(|identifier| Step::Reset { identifier }),
        3 => policy.prop_map(Step::Policy),
        2 => (select(&PLANS[..]), plan).prop_map(|(name, changes)| Step::Plan { name, changes }),
        8 => (identifier(), change).prop_map(|(identifier, change)| Step::Terms { identifier, change }),
    ]
    .boxed()
}
