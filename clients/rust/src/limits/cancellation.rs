//! Which unacknowledged checks are cancelled, the request that cancels them, and what is logged if it fails.

use std::slice;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::api::millis;
use crate::limits::check::Check;
use crate::limits::fallback::FallbackLimiter;
use crate::limits::settlement::SETTLEMENT_TARGET;
use crate::limits::unacknowledged::Undone;
use crate::local_log::{self, CANCELLATIONS, Mark};
use crate::transport::request::Request;
use crate::transport::response::Response;

/// Returns true unless the cluster is known to bill nothing for `item`, the JSON of a check or of an atomic batch.
pub(crate) fn may_be_billed(local: &FallbackLimiter, item: &Value) -> bool {
    let checks = item["checks"].as_array().map_or(slice::from_ref(item), Vec::as_slice);
    checks.iter().filter(|check| check["config"].is_null()).any(|check| {
        let is_metered = |name| local.may_meter(check["type"].as_str(), name);
        match &check["cost"] {
            Value::Object(costs) => {
                costs.iter().any(|(name, cost)| cost != 0 && is_metered(Some(name.as_str())))
            }
            cost => cost != 0 && is_metered(None),
        }
    })
}

/// Turns a batch of `count` checks into the cancellation of those at `positions`.
pub(crate) fn build_request(batch: Request, positions: &[usize], count: usize) -> Request {
    let path = batch.path.replacen("/check/batch", "/check/batch/cancel", 1);
    let items = Vec::from_iter(positions.iter().map(usize::to_string)).join(",");
    Request { path, ..batch }.parameters([("items", (positions.len() < count).then_some(items))])
}

/// Returns true if the result of a cancellation shows that its check is not billed.
pub(crate) fn is_conclusive(result: &Response, may_key_be_expired: bool) -> bool {
    let body: Value = result.json().unwrap_or_default();
    let is_refunded = body["unrefunded"].as_u64().unwrap_or(0) == 0;
    body["found"].as_bool().is_some_and(|is_found| is_found || !may_key_be_expired) && is_refunded
}

/// The checks of a denied call that the cluster may bill. Dropping them before they are cancelled writes them to the
/// application's log, which also happens if the runtime shuts down.
pub(crate) struct DenialsInDoubt {
    lines: Vec<String>,
    undone: Undone,
    /// A killed process drops nothing, so the checks are logged as pending meanwhile.
    _marks: Vec<Mark>,
}

impl DenialsInDoubt {
    pub(crate) fn new(
        local: &FallbackLimiter,
        checks: &[Check<'_>],
        time: SystemTime,
        undone: Undone,
    ) -> Self {
        let time_ms = millis(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        // The fields of a `Value` would be sorted, unlike those in the other clients' lines.
        let describe = |check: Value| {
            let [type_, identifier, cost] = ["type", "identifier", "cost"].map(|name| &check[name]);
            format!(
                r#"{{"type":{type_},"identifier":{identifier},"cost":{cost},"time":{time_ms}}}"#
            )
        };
        let billable = checks.iter().map(|one| json!(one)).filter(|one| may_be_billed(local, one));
        let lines: Vec<_> = billable.map(describe).collect();
        let marks = lines.iter().map(|line| CANCELLATIONS.mark(line)).collect();
        Self { lines, undone, _marks: marks }
    }

    /// Waits until the cancellation has succeeded or failed.
    pub(crate) async fn wait(mut self) {
        let _ = self.undone.wait_for(|is_undone| *is_undone).await;
    }
}

impl Drop for DenialsInDoubt {
    fn drop(&mut self) {
        if *self.undone.borrow() {
            return;
        }
        for json in &self.lines {
            let line = format_args!("tallykeep: a denied check may be billed: {json}");
            local_log::write(SETTLEMENT_TARGET, line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_without_a_decision_is_conclusive_only_before_it_may_have_expired() {
        let result = |is_found| Response::new(200, json!({"found": is_found}).to_string().into());
        assert!(is_conclusive(&result(false), false));
        assert!(!is_conclusive(&result(false), true));
        assert!(is_conclusive(&result(true), true));
    }
}
