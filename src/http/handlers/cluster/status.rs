//! `/healthz`, `/readyz`, `/admin/cluster`, `/admin/hash` and `/admin/members`.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use tallykeep_api_types::{Change, Health, StateHash};
use tallykeep_primitives::error::{Code, Error, Result};

use super::health;
use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::base::response::json_response;
use crate::context::api::Api;
use crate::middleware::auth::with_details;

/// `GET /healthz`: the process is alive.
pub(crate) async fn healthz() -> Response {
    json_response(&Health { status: "ok" })
}

/// `GET /readyz`: the node can serve requests, or an error says why not.
pub(crate) async fn readyz(State(api): State<Arc<Api>>) -> Result<Response, Problem> {
    api.cluster.ready().map_err(Error::unavailable)?;
    api.guard.ready()?;
    Ok(json_response(&Health { status: "ready" }))
}

/// `GET /admin/cluster`: the cluster as this node sees it, and what only this node knows of itself.
pub(crate) async fn cluster(State(api): State<Arc<Api>>) -> Response {
    json_response(&health::report(&api).await)
}

/// `POST /admin/members`: one step of a membership change, see [`Change`]. Returns the members after that step.
pub(crate) async fn members(
    State(api): State<Arc<Api>>,
    body: Payload,
) -> Result<Response, Problem> {
    let change: Change = body.read_exactly()?;
    tallykeep_raft::check_change(&change).map_err(|why| Error::new(Code::InvalidChange, why))?;
    let what = json!(change);
    let changed = api.cluster.change(change).await;
    Ok(with_details(changed.map(|changed| json_response(&changed)), what))
}

/// `GET /admin/hash`: SHA-256 of this node's whole state, and the log index up to which it was applied. This is a full
/// scan: for comparing replicas, not for health probes.
pub(crate) async fn hash(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
) -> Result<Response, Problem> {
    let turn = api.work.hashes.turn(client_budget.client).await?;
    let cluster = api.cluster.clone();
    let work = |is_gone: CancellationToken| async move {
        cluster.content_hash(move || !is_gone.is_cancelled()).await
    };
    let (applied, hash) = turn.run(work).await?;
    Ok(json_response(&StateHash { applied, hash }))
}
