//! The client's in-process counts.

use serde_json::{Value, json};

use super::vectors;
use crate::check::Check;
use crate::counts::Counts;
use crate::{Algorithm, Cost, Decision, Limit};

const WINDOW: Limit = Limit::new(10, 10_000);

fn of(algorithm: Algorithm) -> Limit {
    let window_ms = if algorithm == Algorithm::Concurrency { 0 } else { WINDOW.window_ms };
    Limit { algorithm, window_ms, ..WINDOW }
}

fn take(counts: &mut Counts, identifier: &str, limit: &Limit, cost: u64, now_ms: u64) -> Decision {
    let check = Check::new(identifier, None).limits(limit.clone()).cost(cost);
    counts.decide(&[(&check, &check.limits)], None, now_ms).remove(0)
}

fn reserve(counts: &mut Counts, id: &str, limit: &Limit, cost: u64, now_ms: u64) -> Decision {
    let check = Check::new("a", None).limits(limit.clone()).cost(cost);
    counts.decide(&[(&check, &check.limits)], Some((id, 5_000)), now_ms).remove(0)
}

#[test]
fn it_decides_as_in_all_clients() {
    for case in vectors::cases("fallback") {
        let mut counts = Counts::default();
        for step in case["steps"].as_array().unwrap() {
            let limits = step.get("limits").unwrap_or(&case["limits"]).clone();
            let limits: Vec<Limit> = serde_json::from_value(limits).unwrap();
            let cost = match step["cost"].clone() {
                named @ Value::Object(_) => Cost::ByName(serde_json::from_value(named).unwrap()),
                number => Cost::All(number.as_u64().unwrap()),
            };
            let identifier = step["identifier"].as_str().unwrap();
            let check = Check::new(identifier, "t").cost(cost);
            let now_ms = step["time_ms"].as_u64().unwrap();
            let got = counts.decide(&[(&check, &limits)], None, now_ms).remove(0);
            for (name, value) in [
                ("allowed", json!(got.allowed)),
                ("remaining", json!(got.remaining)),
                ("reset_ms", json!(got.reset_time_ms)),
                ("retry_after_s", json!(got.retry_after_s)),
            ] {
                let is_right = step.get(name).is_none_or(|expected| *expected == value);
                assert!(is_right, "{}: {step}: {got:?}", case["name"]);
            }
        }
    }
}

#[test]
fn a_settlement_corrects_the_count_once() {
    for limit in [WINDOW, of(Algorithm::TokenBucket)] {
        for (real, remaining) in [(0, 10), (2, 8), (6, 4), (9, 1), (50, 0)] {
            let mut counts = Counts::default();
            assert_eq!(reserve(&mut counts, "r", &limit, 6, 0).remaining, 4);
            for _ in 0..2 {
                counts.settle("r", Some(&real.into()), 0).unwrap();
                assert_eq!(take(&mut counts, "a", &limit, 0, 0).remaining, remaining);
            }
        }
    }
}

#[test]
fn a_late_release_gives_back_nothing_that_others_have_used() {
    for limit in [WINDOW, of(Algorithm::TokenBucket)] {
        let mut counts = Counts::default();
        assert!(reserve(&mut counts, "r", &limit, 10, 0).allowed);
        assert!(take(&mut counts, "a", &limit, 10, 10_000).allowed);
        counts.settle("r", Some(&0.into()), 10_000).unwrap();
        assert!(!take(&mut counts, "a", &limit, 1, 10_000).allowed);
    }
}

#[test]
fn a_concurrent_request_counts_as_one_until_it_is_settled_or_its_time_is_over() {
    let (mut counts, limit) =
        (Counts::default(), Limit { requests: 1, ..of(Algorithm::Concurrency) });
    assert!(reserve(&mut counts, "first", &limit, 500, 0).allowed);
    assert!(!reserve(&mut counts, "second", &limit, 1, 0).allowed);
    counts.settle("first", Some(&700.into()), 0).unwrap();
    assert!(reserve(&mut counts, "third", &limit, 1, 0).allowed);
    assert!(!reserve(&mut counts, "fourth", &limit, 1, 4_999).allowed);
    assert!(reserve(&mut counts, "fifth", &limit, 1, 5_000).allowed);
}

#[test]
fn a_flood_of_identifiers_gets_a_bounded_number_of_counts_and_clears_none() {
    let (mut counts, short, long) = (Counts::default(), Limit::new(1, 1_000), Limit::new(1, 9_000));
    let mut flood = |limit: &Limit, name: &str, count: usize, now_ms| {
        let one =
            |index: &usize| take(&mut counts, &format!("{name}{index}"), limit, 1, now_ms).allowed;
        (0..count).filter(one).count()
    };
    // Each admission needs a count.
    assert_eq!(flood(&long, "victim", 1, 0), 1);
    assert_eq!(flood(&short, "own", 99_999, 0), 99_999);
    assert_eq!(flood(&long, "late", 1, 0), 1);
    assert!((15_000..16_384).contains(&flood(&long, "shared", 60_000, 0)));
    let of_other_limits = (1..=9).map(|ms| flood(&Limit::new(1, 100 + ms), "shared", 20_000, 0));
    assert!((83_616..85_000).contains(&of_other_limits.sum::<usize>()));
    assert_eq!(flood(&long, "victim", 1, 0), 0);

    // There is room again, and what was counted in a shared count is not forgotten.
    assert_eq!(flood(&short, "new", 50_000, 1_000), 50_000);
    assert_eq!(flood(&long, "late", 1, 1_000), 0);
    assert_eq!(flood(&long, "late", 1, 9_000), 1);
}

#[test]
fn expired_reservations_make_room_for_new_ones() {
    let (mut counts, limit) = (Counts::default(), Limit::new(1_000_000, 60_000));
    assert!((0..100_000).all(|id| reserve(&mut counts, &id.to_string(), &limit, 1, 0).allowed));
    assert!(!reserve(&mut counts, "early", &limit, 1, 4_000).allowed);
    assert!(reserve(&mut counts, "late", &limit, 1, 5_000).allowed);
}
