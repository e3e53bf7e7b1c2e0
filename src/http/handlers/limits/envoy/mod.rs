//! Envoy's rate limit service, and Kuadrant's, over gRPC.
//!
//! Envoy describes a request by descriptors: lists of keys with values. Each one is counted by the policy for its keys
//! and values ([`tallykeep_primitives::descriptor`]). A descriptor without a policy is not limited.
//!
//! By default, Envoy lets a request through after an error. So nothing in a request's descriptors is one: what cannot be
//! counted is over the limit. After the gRPC status `UNKNOWN`, Envoy does so whatever its `failure_mode_deny` says. So a
//! node that cannot decide answers `UNAVAILABLE`.

mod grpc;
mod messages;
mod rules;

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use uuid::Uuid;

use tallykeep_machine::limits::policy;
use tallykeep_machine::{
    Check, CheckAll, Decision, Hits, NamespaceId, Operation, Outcome, Refusal, Reserve, Settle,
    Settlement, View,
};
use tallykeep_primitives::bounds::{REQUESTS_MAX, RESERVATION_TTL_MS_MAX};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::OnExpiry;
use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_runtime::metrics;

use self::grpc::Call;
use self::messages::{
    CommitRequest, CommitResponse, Descriptor, Duration, RateLimitRequest, RateLimitResponse,
    ReserveRequest, ReserveResponse,
};
use self::rules::Rules;
use crate::base::client_budget::ClientBudget;
use crate::base::error;
use crate::bounds::{ATOMIC_CHECKS_MAX, HITS_MAX, RESERVATION_TTL_MS_DEFAULT};
use crate::context::api::Api;
use crate::context::place::Place;

/// How often the policies of a request are looked for, if one of them is removed before the request is decided.
const ATTEMPTS: usize = 3;

/// `envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit`. A request is counted in all its limits or in none. One
/// that states a cost is always counted: gateways send what a response has cost in the same way, and ignore the answer.
pub(crate) async fn should_rate_limit(
    State(api): State<Arc<Api>>,
    place: Place,
    call: Call,
) -> Response {
    let (api, place) = (&*api, &place);
    grpc::answer(call, |request: RateLimitRequest| async move {
        let states_cost = |one: &Descriptor| !one.is_negative_hits && one.hits_addend > Some(0);
        let is_charged = request.hits_addend > 1 || request.descriptors.iter().any(states_cost);
        count(api, place, &request, is_charged).await
    })
    .await
}

/// `kuadrant.service.ratelimit.v1.RateLimitService/CheckRateLimit`: whether a request would be admitted. Counts nothing.
pub(crate) async fn check(State(api): State<Arc<Api>>, place: Place, call: Call) -> Response {
    let (api, place) = (&*api, &place);
    grpc::answer(call, |request: RateLimitRequest| async move {
        count(api, place, &counted(request.domain, request.descriptors, 0), false).await
    })
    .await
}

/// `…/Report`: counts also what is over the limits, and refuses nothing.
pub(crate) async fn report(State(api): State<Arc<Api>>, place: Place, call: Call) -> Response {
    let (api, place) = (&*api, &place);
    grpc::answer(call, |request| async move {
        let mut answer = count(api, place, &request, true).await?;
        answer.set_overall_code(messages::Code::Ok);
        answer.statuses.iter_mut().for_each(|status| status.set_code(messages::Code::Ok));
        Ok(answer)
    })
    .await
}

/// `…/Reserve`: counts an estimate, until [`commit`] sets the real amount.
pub(crate) async fn reserve(
    State(api): State<Arc<Api>>,
    place: Place,
    client_budget: ClientBudget,
    call: Call,
) -> Response {
    let (api, place) = (&*api, &place);
    grpc::answer(call, |request: ReserveRequest| async move {
        let ReserveRequest { domain, descriptors, amount, ttl } = request;
        let reserve = Some(Reserve {
            client: client_budget.client.bytes(),
            ttl_ms: ttl
                .map(Duration::ms)
                .filter(|ttl_ms| *ttl_ms > 0)
                .map_or(RESERVATION_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.min(RESERVATION_TTL_MS_MAX)),
            on_expiry: OnExpiry::default(),
        });
        let request = counted(domain, descriptors, amount);
        let (_, id) = by_rules(api, place, &request, ATOMIC_CHECKS_MAX, |checks| async move {
            if checks.is_empty() {
                return Ok(Some(Some(String::new())));
            }
            let operation = Operation::CheckAll(CheckAll { checks, reserve });
            Ok(match api.proposer.execute(None, operation).await?.outcome {
                Outcome::CheckRefused { refusal: Refusal::NoPolicy, .. } => None,
                Outcome::CheckedAll { reservation: Some(new), .. } => {
                    Some(Some(Uuid::from_bytes(new.id).to_string()))
                }
                _ => Some(None),
            })
        })
        .await?;
        let code = if id.is_some() { messages::Code::Ok } else { messages::Code::OverLimit };
        Ok(ReserveResponse { code: code.into(), reservation_id: id.unwrap_or_default() })
    })
    .await
}

/// `…/Commit`: sets the real amount of a reservation. That of an unknown one is counted as in [`report`].
pub(crate) async fn commit(State(api): State<Arc<Api>>, place: Place, call: Call) -> Response {
    let (api, place) = (&*api, &place);
    grpc::answer(call, |request: CommitRequest| async move {
        let CommitRequest { domain, descriptors, reservation_id, actual_amount } = request;
        if let Ok(id) = Uuid::try_parse(&reservation_id) {
            let cost = Some(Cost::new(actual_amount.min(REQUESTS_MAX)));
            let settle = Settle {
                namespace: place.namespace.id(),
                object: None,
                id: id.into_bytes(),
                settlement: Settlement::Commit { cost },
            };
            match api.proposer.execute(None, Operation::Settle(settle)).await?.outcome {
                Outcome::Settled(_) => return Ok(CommitResponse { reservation_released: true }),
                Outcome::Refused(Refusal::UnknownReservation) => {}
                other => return Err(error::unexpected(&other)),
            }
        }
        count(api, place, &counted(domain, descriptors, actual_amount), true).await?;
        Ok(CommitResponse { reservation_released: false })
    })
    .await
}

/// An identifier that no descriptor has under a policy.
pub(crate) struct Mismatch {
    pub(crate) why: String,
    /// Whether the policy is for descriptors. An application's own type may have a `/`, too.
    pub(crate) is_certain: bool,
}

/// Tells if an exception for this identifier would apply to no request of Envoy.
///
/// # Errors
/// If the newest state cannot be read.
pub(crate) async fn mismatch(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    identifier: &str,
) -> Result<Option<Mismatch>> {
    if !type_.contains('/') {
        return Ok(None);
    }
    let read = |view: &dyn View| {
        let Some(policy) = policy::find(view, namespace, type_)? else { return Ok(None) };
        let why = api.trees.of(view, namespace)?.check_identifier(type_, identifier).err();
        Ok(why.map(|why| Mismatch {
            why: format!("no descriptor of Envoy has this identifier: {why}"),
            is_certain: policy.position.is_some() || type_.contains('='),
        }))
    };
    api.cluster.read(read).await
}

/// The request that counts `amount` in all descriptors.
fn counted(domain: Vec<u8>, mut descriptors: Vec<Descriptor>, amount: u64) -> RateLimitRequest {
    for descriptor in &mut descriptors {
        descriptor.hits_addend = Some(amount);
        descriptor.is_negative_hits = false;
    }
    RateLimitRequest { domain, descriptors, hits_addend: 0 }
}

/// Gives back what the request gives back, and decides it. See [`Hits::is_charged`].
async fn count(
    api: &Api,
    place: &Place,
    request: &RateLimitRequest,
    is_charged: bool,
) -> Result<RateLimitResponse> {
    if request.descriptors.iter().any(|one| one.is_negative_hits) {
        let refunds = find(api, place, request, HITS_MAX, true).await?.refunds();
        if !refunds.is_empty() {
            api.proposer.execute_all(None, refunds).await?;
        }
    }
    let decide = |checks| decide(api, Hits { checks, is_charged });
    let decided = by_rules(api, place, request, HITS_MAX, decide).await;
    if let (Err(error), true) = (&decided, is_charged) {
        report_uncounted(None, error);
    }
    let (rules, decisions) = decided?;
    Ok(rules.answer(&decisions))
}

/// Reports a cost that could not be counted, in the log and a metric. The gateway would ignore an error: its response is sent.
fn report_uncounted(limiter: Option<&str>, error: &Error) {
    static LINES: LogThrottle = LogThrottle::new(10, std::time::Duration::from_secs(60));
    metrics::metrics().envoy_uncounted.inc();
    if let Some(left_out) = LINES.allow() {
        let why = error.message.as_str();
        tracing::warn!(
            limiter,
            why,
            left_out,
            "a cost reported by a gateway may not have been counted"
        );
    }
}

/// A decision for each check; `None` if one of their policies is gone, and nothing was counted.
async fn decide(api: &Api, mut hits: Hits) -> Result<Option<Vec<Decision>>> {
    // A charge of nothing must not open a meter.
    hits.is_charged &= hits.checks.iter().any(|check| !check.cost.is_zero());
    let charged = hits.checks.iter().filter(|_| hits.is_charged);
    let names: Vec<_> = charged.map(|check| check.object.name.clone()).collect();
    match api.proposer.execute(None, Operation::Hit(hits)).await?.outcome {
        Outcome::Hit { decisions, uncounted, .. } => {
            if let Some((position, refusal)) = uncounted {
                let error = error::refused(refusal);
                report_uncounted(names[position as usize].as_deref(), &error);
            }
            Ok(Some(decisions))
        }
        Outcome::CheckRefused { refusal: Refusal::NoPolicy, .. } => Ok(None),
        other => Err(error::unexpected(&other)),
    }
}

/// Finds the rules of a request, and calls `decide` with their checks; again if it answers that a policy is gone.
async fn by_rules<T, F: Future<Output = Result<Option<T>>>>(
    api: &Api,
    place: &Place,
    request: &RateLimitRequest,
    max: usize,
    decide: impl Fn(Vec<Check>) -> F,
) -> Result<(Rules, T)> {
    for attempt in 0..ATTEMPTS {
        let rules = find(api, place, request, max, attempt > 0).await?;
        if let Some(decided) = decide(rules.checks()).await? {
            return Ok((rules, decided));
        }
    }
    Err(Error::unavailable("the policies changed repeatedly during the request; try again"))
}

/// Finds what applies to a request, which may be `max` policies.
async fn find(
    api: &Api,
    place: &Place,
    request: &RateLimitRequest,
    max: usize,
    needs_newest: bool,
) -> Result<Rules> {
    if request.domain.is_empty() {
        return Err(Error::invalid_field("expected a domain"));
    }
    let now_ms = api.cluster.now_ms();
    let find = |view: &dyn View| Rules::find(view, &api.trees, place, request, max, now_ms);
    // This node may be behind. The leader will apply the newest version of a policy, but will not hear of a descriptor
    // without a limit.
    let rules = match find(api.cluster.state()).map_err(Error::unreadable)? {
        Some(rules) if rules.limit_all() && !needs_newest => Some(rules),
        _ => api.cluster.read(find).await?,
    };
    rules.ok_or_else(|| {
        let why = format!("more than {max} policies apply to the request");
        Error::new(Code::BodyTooLarge, why)
    })
}

#[cfg(test)]
mod tests;
