//! Tests that the state machine makes the same decisions as the fallback rate limiter in the client libraries. The
//! shared test cases are in `tests/data/vectors.json`.

#[path = "../../../../tests/support/vectors.rs"]
#[allow(dead_code, reason = "these cases have no long values")]
mod file;

use serde_json::{Value, from_value, json};

use super::decisions;
use crate::tests::server::{Server, namespace};
use crate::{Check, CheckLimits, LimitDecision, Operation};

const START_MS: u64 = 1_800_000_000_123;

#[test]
fn state_machine_makes_the_same_decisions_as_the_client_fallback_limiter() {
    for case in file::cases("fallback").iter().filter(|case| case["server"] == true) {
        let mut server = Server::new(START_MS);
        for step in case["steps"].as_array().unwrap() {
            let now_ms = START_MS + step["time_ms"].as_u64().unwrap();
            server.wait_until(now_ms);
            let identifier = step["identifier"].as_str().unwrap().to_owned();
            let limits = step.get("limits").unwrap_or(&case["limits"]).clone();
            let check = Check {
                object: namespace().object(&identifier),
                identifier,
                cost: from_value(step["cost"].clone()).unwrap(),
                limits: CheckLimits::Own(from_value(limits).unwrap()),
                entry: None,
            };
            let limit_decision = decisions(&server.send(Operation::Check(check)))[0].limit_decision;
            let wait_s = || (limit_decision.retry_ms - now_ms).div_ceil(1000).max(1);
            let has_wait =
                !limit_decision.allowed && limit_decision.retry_ms != LimitDecision::NEVER_MS;
            let actual = json!([
                limit_decision.allowed,
                limit_decision.remaining,
                limit_decision.reset_ms - START_MS,
                has_wait.then(wait_s),
            ]);
            let names = ["allowed", "remaining", "reset_ms", "retry_after_s"];
            let expected = Value::from_iter(names.map(|name| step[name].clone()));
            assert_eq!(actual, expected, "{}: {step}", case["name"]);
        }
    }
}
