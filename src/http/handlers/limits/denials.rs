//! `/admin/denials` and `/admin/activity`: how many checks were denied, whose, and why.
//!
//! Only the node that sent a denial knows it until it stores its sums, so a view of the cluster must also ask all nodes.

use std::cmp::Reverse;

use axum::extract::State;
use futures_util::future::join_all;
use tokio::time::timeout;

use tallykeep_api_types as api;
use tallykeep_machine::audit::denials;
use tallykeep_machine::{NamespaceId, ObjectRef, Snapshot};
use tallykeep_peer::CallError;
use tallykeep_primitives::bounds::{TOP_LIMIT_DEFAULT, TOP_LIMIT_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_propose::bounds::DENIALS_LISTED_MAX;
use tallykeep_propose::{CheckCounts, Denials, LimiterDenials};
use tallykeep_query::{Filter, Scope};

use crate::base::error::HttpResult;
use crate::base::parameters::{DenialsParameters, TopParameters};
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::bounds::DENIALS_TIMEOUT;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::calls::{ACTIVITY, DENIALS, STORE_DENIALS, store_denials};
use crate::context::denial_record::{count_left_out, read_sums};

/// Denials with one cause are listed together, unless they are this far apart, in ms.
const PAUSE_MS_MIN: u64 = 10 * 60 * 1000;

/// `GET /admin/denials`: lists the latest denials of an identifier, from the record and from the reachable nodes.
pub(crate) async fn list(api: ClientApi, query: DenialsParameters) -> HttpResult {
    let identifier = String::from(query.identifier);
    let (node, bindings, wanted) = (api.cluster.clone(), api.bindings.clone(), identifier.clone());
    let read = move |snapshot: &dyn Snapshot| {
        let (scope, all) = (Scope::Namespace(denials::NAMESPACE), Filter::default());
        let left_out = count_left_out((snapshot, node.state()), &bindings, &scope, &all)?;
        Ok((read_sums(snapshot, &bindings, &wanted)?, left_out.unwrap_or(0)))
    };
    let (mut found, denials_left_out) =
        api.run_query(move |snapshot| read(snapshot).map_err(Error::read_failed)).await?;
    found.extend(api.proposer.lock_denials().find(&identifier));
    let (replies, unreachable_nodes) =
        ask_peers(&api, |id| api.cluster.call(id, DENIALS, &identifier)).await;
    found.extend(replies.into_iter().flat_map(|(_, denials)| denials));
    let denials = merge(found).into_iter().filter_map(|one| to_api_denial(&api, one)).collect();
    Ok(json_response(&api::Denials { denials, unreachable_nodes, denials_left_out }))
}

/// Has all reachable nodes store their sums now, so that a redaction finds them.
pub(crate) async fn store_all(api: &Api) {
    let peers = ask_peers(api, |id| api.cluster.call(id, STORE_DENIALS, &()));
    tokio::join!(peers, store_denials(&api.monitored));
}

/// `GET /admin/activity`: counts the checks of each reachable node, and lists the limiters with the most denials on
/// all of them together.
pub(crate) async fn show_activity(State(api): ApiState, query: TopParameters) -> HttpResult {
    let (namespace, limit) = resolve_ranking(&api, query)?;
    let (replies, missing_nodes) =
        ask_peers(&api, |id| api.cluster.call(id, ACTIVITY, &namespace)).await;
    let (since_time, own) = api.proposer.top_denied(namespace, TOP_LIMIT_MAX);
    let mut nodes = Vec::new();
    let mut limiters = Vec::new();
    for (node, (counts, top)) in
        replies.into_iter().chain([(api.cluster.id(), (api.proposer.count_checks(), own))])
    {
        let CheckCounts { start_ms, elapsed_ms, allowed, denied } = counts;
        nodes.push(api::NodeChecks { node, start_time: start_ms, elapsed_ms, allowed, denied });
        limiters.extend(top.into_iter().filter_map(|one| to_api_limiter(&api, one)));
    }
    nodes.sort_by_key(|one| one.node);
    let limiters = api::TopLimiter::merge(limiters, limit);
    Ok(json_response(&api::Activity { nodes, missing_nodes, since_time, limiters }))
}

/// Calls all other members. Returns the replies with their senders' ids, and the ids of those that sent none in time.
async fn ask_peers<R, F>(api: &Api, call: impl Fn(u64) -> F) -> (Vec<(u64, R)>, Vec<u64>)
where
    F: Future<Output = std::result::Result<R, CallError>>,
{
    let mut peers = api.cluster.members();
    peers.remove(&api.cluster.id());
    let results = join_all(peers.iter().map(|id| timeout(DENIALS_TIMEOUT, call(*id)))).await;
    let mut replies = Vec::new();
    let mut unreachable = Vec::new();
    for (id, reply) in peers.into_iter().zip(results) {
        match reply {
            Ok(Ok(reply)) => replies.push((id, reply)),
            _ => unreachable.push(id),
        }
    }
    (replies, unreachable)
}

/// Returns the namespace to which a ranking of limiters is restricted, and its maximum length.
fn resolve_ranking(api: &Api, query: TopParameters) -> Result<(Option<NamespaceId>, usize)> {
    let binding = query.binding.map(|name| api.bindings.resolve(Class::RateLimiter, Some(&name)));
    let namespace = binding.transpose()?.map(|binding| binding.namespace.id());
    Ok((namespace, query.limit.map_or(TOP_LIMIT_DEFAULT, |limit| limit.get() as usize)))
}

/// Converts a ranked limiter to its API representation. Returns `None` if this node has no binding for it.
fn to_api_limiter(api: &Api, ranked: LimiterDenials) -> Option<api::TopLimiter> {
    let LimiterDenials { object, identifier, denied, denied_min, would_deny } = ranked;
    let binding = api.bindings.iter().find(|binding| binding.namespace.id() == object.namespace)?;
    Some(api::TopLimiter {
        binding: binding.name.clone(),
        name: object.name,
        id: binding.namespace.format_id(object.id),
        identifier,
        denied,
        denied_min,
        would_deny,
    })
}

/// Adds up the denials that have the same limiter and cause and no pause between them. Returns the newest, newest first.
fn merge(mut found: Vec<(ObjectRef, Denials)>) -> Vec<(ObjectRef, Denials)> {
    found.sort_by_key(|(_, denials)| Reverse(denials.last_ms));
    let mut merged: Vec<(ObjectRef, Denials)> = Vec::new();
    for (object, denials) in found {
        let continues = |(other, later): &(ObjectRef, Denials)| {
            other.id == object.id
                && later.has_same_cause(&denials)
                && later.first_ms < denials.last_ms.saturating_add(PAUSE_MS_MIN)
        };
        match merged.iter().position(continues) {
            Some(index) => merged[index].1.add(&denials),
            None if merged.len() < DENIALS_LISTED_MAX => merged.push((object, denials)),
            None => {}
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
