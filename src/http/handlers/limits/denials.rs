//! `GET /admin/denials`: why the requests of an identifier were denied.
//!
//! A denial changes no replicated state. Only the node that sent it remembers it, so this handler asks all nodes.

use std::cmp::Reverse;

use axum::extract::State;
use futures_util::future::join_all;
use tokio::time::timeout;

use tallykeep_api_types as api;
use tallykeep_machine::ObjectRef;
use tallykeep_propose::Denials;

use crate::base::error::HttpResult;
use crate::base::parameters::DenialsParameters;
use crate::base::response::json_response;
use crate::bounds::DENIALS_TIMEOUT;
use crate::context::api::{Api, ApiState};
use crate::context::calls::DENIALS;

/// `GET /admin/denials`: lists the denials of an identifier that the reachable nodes remember.
pub(crate) async fn list(State(api): ApiState, query: DenialsParameters) -> HttpResult {
    let identifier = String::from(query.identifier);
    let ask = async |id: u64| {
        if id == api.cluster.id() {
            return Ok(api.proposer.find_denials(&identifier));
        }
        let reply = timeout(DENIALS_TIMEOUT, api.cluster.call(id, DENIALS, &identifier)).await;
        reply.ok().and_then(Result::ok).ok_or(id)
    };
    let mut found = Vec::new();
    let mut unreachable_nodes = Vec::new();
    for reply in join_all(api.cluster.members().into_iter().map(ask)).await {
        match reply {
            Ok(denials) => found.extend(denials),
            Err(id) => unreachable_nodes.push(id),
        }
    }
    let denials = merge(found).into_iter().filter_map(|one| to_api_denial(&api, one)).collect();
    Ok(json_response(&api::Denials { denials, unreachable_nodes }))
}

/// Adds up the denials that have the same limiter and cause, and returns the newest first.
fn merge(mut found: Vec<(ObjectRef, Denials)>) -> Vec<(ObjectRef, Denials)> {
    found.sort_by_key(|(_, denials)| Reverse(denials.last_ms));
    let mut merged: Vec<(ObjectRef, Denials)> = Vec::new();
    for (object, denials) in found {
        let mut of_limiter = merged.iter_mut().filter(|(other, _)| other.id == object.id);
        match of_limiter.find(|(_, later)| later.has_same_cause(&denials)) {
            Some((_, later)) => later.add_earlier(&denials),
            None => merged.push((object, denials)),
        }
    }
    merged
}

/// Converts denials to their API representation. Returns `None` if this node has no binding for the limiter.
fn to_api_denial(api: &Api, (object, denials): (ObjectRef, Denials)) -> Option<api::Denial> {
    let binding = api.bindings.iter().find(|binding| binding.namespace.id() == object.namespace)?;
    let Denials { limit, reason, would_deny, count, first_ms, last_ms, cost, remaining } = denials;
    Some(api::Denial {
        binding: binding.name.clone(),
        id: binding.namespace.format_id(object.id),
        name: object.name,
        limit,
        reason,
        would_deny,
        count,
        first_time: first_ms,
        last_time: last_ms,
        cost,
        remaining,
    })
}
