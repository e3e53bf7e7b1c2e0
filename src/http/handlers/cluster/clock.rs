//! `/admin/clock`: shows the cluster's clock, sets it, and confirms it.

use axum::extract::State;
use axum::response::Response;
use serde_json::json;

use tallykeep_api_types::ConfirmClock;
use tallykeep_machine::format::CLOCK_SET_SINCE_MS;
use tallykeep_machine::{Operation, Outcome};
use tallykeep_primitives::bounds::CLOCK_SKEW_MS_MAX;
use tallykeep_primitives::error::{Code, Error};
use tallykeep_runtime::deadline;

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::middleware::auth::set_audit_details;

/// `GET /admin/clock`: reports the cluster's clock and the wall clocks. Works without a leader.
pub(crate) async fn show(State(api): ApiState) -> Response {
    json_response(&api.cluster.clock_report())
}

/// `POST /admin/clock/set`: sets the cluster's clock to the wall-clock time on which a majority agrees.
pub(crate) async fn set(State(api): ApiState) -> HttpResult {
    api.cluster.reads().barrier(deadline::current()).await?;
    let before = api.cluster.fresh_clock_report().await;
    let Some(to_ms) = before.majority_time.filter(|ms| *ms >= CLOCK_SET_SINCE_MS) else {
        let why = "no majority of the nodes' wall clocks is set and agrees within 5 s: correct them first";
        return Err(Problem(Error::new(Code::ClocksDisagree, why)));
    };
    // Slewing removes a small difference, without a step back.
    if to_ms.abs_diff(before.time) <= CLOCK_SKEW_MS_MAX {
        return Ok(json_response(&before));
    }
    set_audit_details(json!({"fromTime": before.time, "toTime": to_ms}));
    change_clock(&api, Operation::SetClock { to_ms }).await
}

/// `POST /admin/clock/confirm`: confirms a forward jump of the cluster's clock, so that deletion resumes.
pub(crate) async fn confirm(State(api): ApiState, body: Payload) -> HttpResult {
    let asked: ConfirmClock = body.parse_strict()?;
    set_audit_details(json!(asked));
    change_clock(&api, Operation::ConfirmClock { at_ms: asked.time.get() }).await
}

/// Executes a clock operation, and responds with the resulting clock report.
async fn change_clock(api: &Api, operation: Operation) -> HttpResult {
    match api.proposer.execute(None, operation).await?.outcome {
        Outcome::Done => {}
        other => return Err(Problem(error::from_outcome(&other))),
    }
    api.cluster.reads().barrier(deadline::current()).await.map_err(|_| Error::unknown_outcome())?;
    Ok(json_response(&api.cluster.clock_report()))
}
