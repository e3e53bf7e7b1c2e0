//! `/healthz`, `/readyz`, `/admin/cluster`, `/admin/hash` and `/admin/members`.

use axum::extract::State;
use axum::response::Response;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use tallykeep_api_types::{Change, Health, StateHash};
use tallykeep_primitives::error::Error;

use super::health;
use crate::base::body::Payload;
use crate::base::error::HttpResult;
use crate::base::response::json_response;
use crate::context::api::{ApiState, ClientApi};
use crate::middleware::auth::set_audit_details;

/// `GET /healthz`: reports that the process is alive.
pub(crate) async fn healthz() -> Response {
    json_response(&Health { status: "ok" })
}

/// `GET /readyz`: succeeds if the node can serve requests, and otherwise returns the reason as an error.
pub(crate) async fn readyz(State(api): ApiState) -> HttpResult {
    api.cluster.ready().map_err(Error::unavailable)?;
    api.guard.check_ready()?;
    Ok(json_response(&Health { status: "ready" }))
}

/// `GET /admin/cluster`: returns the cluster's status as seen by this node, and the node's local status.
pub(crate) async fn show_cluster(State(api): ApiState) -> Response {
    json_response(&health::cluster_status(&api).await)
}

/// `POST /admin/members`: executes one step of a membership change, see [`Change`]. Returns the resulting members.
pub(crate) async fn change_members(State(api): ApiState, body: Payload) -> HttpResult {
    let change: Change = body.parse_strict()?;
    tallykeep_raft::check_change(&change).map_err(Error::invalid_field)?;
    let what = json!(change);
    // Once this node is removed, it cannot write the entry that ends the request and says what was changed.
    if let Change::Remove { id, .. } | Change::Promote { instead_of: Some(id), .. } = change
        && id == api.cluster.id()
    {
        let details = json!({"phase": "leaving", "what": what});
        let entry = json!({"type": "admin", "action": "members.post", "details": details});
        api.guard.record.write(&entry).await?;
    }
    set_audit_details(what);
    Ok(json_response(&api.cluster.change_membership(change).await?))
}

/// `GET /admin/hash`: returns the SHA-256 of this node's whole state, and the index of the last applied log entry. This
/// scans all data, so use it to compare replicas, not as a health probe.
pub(crate) async fn state_hash(api: ClientApi) -> HttpResult {
    let turn = api.work.hashes.acquire(api.client).await?;
    let cluster = api.cluster.clone();
    let work = |is_gone: CancellationToken| async move {
        cluster.content_hash(move || !is_gone.is_cancelled()).await
    };
    let (applied, hash) = turn.run(work).await?;
    Ok(json_response(&StateHash { applied, hash }))
}
