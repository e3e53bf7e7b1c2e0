//! Envoy's rate limit service, and Kuadrant's, over gRPC.
//!
//! Envoy describes a request by descriptors: lists of keys with values. Each one is counted by the policy for its keys
//! and values ([`tallykeep_primitives::descriptor`]). A descriptor without a policy is not limited.
//!
//! By default, Envoy allows a request after an error. So a request's descriptors never cause an error: a request that
//! cannot be counted is over the limit. After the gRPC status `UNKNOWN`, Envoy allows the request regardless of
//! `failure_mode_deny`. So a node that cannot decide responds with `UNAVAILABLE`.

mod grpc;
mod messages;
mod mode;
mod rules;

use std::sync::OnceLock;

use axum::extract::State;
use axum::response::Response;
use uuid::Uuid;

use tallykeep_machine::limits::policy;
use tallykeep_machine::{
    Check, CheckAll, Decision, GatewayChecks, GatewayMode, IdempotencyKey, NamespaceId, Operation,
    Outcome, Rejection, Reserve, Settle, Settlement, View,
};
use tallykeep_primitives::bounds::{REQUESTS_MAX, RESERVATION_TTL_MS_MAX};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::OnExpiry;
use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_runtime::metrics;

pub(crate) use self::grpc::Call;
use self::messages::{
    CommitRequest, CommitResponse, Descriptor, Duration, RateLimitRequest, RateLimitResponse,
    ReserveRequest, ReserveResponse,
};
use self::rules::Rules;
use crate::base::error;
use crate::bounds::{ATOMIC_CHECKS_MAX, HITS_MAX, RESERVATION_TTL_MS_DEFAULT};
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::idempotency::KeyHeader;
use crate::context::scope::ObjectScope;
use crate::middleware::tail;

/// Maximum number of attempts to match a request's policies, in case one is removed before the request is decided.
const ATTEMPTS: usize = 3;

/// `envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit`. [`GatewayMode`] explains how a request is counted.
pub(crate) async fn should_rate_limit(
    State(api): ApiState,
    scope: ObjectScope,
    header: KeyHeader,
    call: Call,
) -> Response {
    let api = &*api;
    let scope = &scope;
    let key =
        call.body.as_ref().ok().and_then(|body| header.to_key(|| scope.key_scope(), body.bytes()));
    let subjects = &OnceLock::new();
    let response = grpc::serve_unary(call, |request: RateLimitRequest| async move {
        let quota_mode = request.quota_mode;
        let (request, mode) = mode::select(request)?;
        let (rules, decisions) = decide_request(api, scope, key, &request, mode).await?;
        subjects.get_or_init(|| {
            let mut subjects = api.tail.capture_subjects(rules.checks().map(Some));
            tail::record_decisions(&mut subjects, &decisions);
            subjects
        });
        Ok(RateLimitResponse { quota_mode, ..rules.to_response(&decisions) })
    });
    let response = response.await;
    tail::attach_subjects(subjects.get().into_iter().flatten().cloned(), response)
}

/// `kuadrant.service.ratelimit.v1.RateLimitService/CheckRateLimit`: reports whether a request would be allowed, without
/// counting it.
pub(crate) async fn check(State(api): ApiState, scope: ObjectScope, call: Call) -> Response {
    let api = &*api;
    let scope = &scope;
    grpc::serve_unary(call, |request: RateLimitRequest| async move {
        let request = request_with_cost(request.domain, request.descriptors, 0);
        let (rules, decisions) =
            decide_request(api, scope, None, &request, GatewayMode::Check).await?;
        Ok(rules.to_response(&decisions))
    })
    .await
}

/// Kuadrant's `Report`: counts a request even if it exceeds the limits, and never denies it.
pub(crate) async fn report_cost(State(api): ApiState, scope: ObjectScope, call: Call) -> Response {
    let api = &*api;
    let scope = &scope;
    grpc::serve_unary(call, |request| async move {
        let (rules, decisions) =
            decide_request(api, scope, None, &request, GatewayMode::Report).await?;
        let mut response = rules.to_response(&decisions);
        response.set_overall_code(messages::Code::Ok);
        response.statuses.iter_mut().for_each(|status| status.set_code(messages::Code::Ok));
        Ok(response)
    })
    .await
}

/// Kuadrant's `Reserve`: reserves an estimated amount, until [`commit`] sets the actual amount.
pub(crate) async fn reserve(api: ClientApi, scope: ObjectScope, call: Call) -> Response {
    let api = &api;
    let scope = &scope;
    grpc::serve_unary(call, |request: ReserveRequest| async move {
        let ReserveRequest { domain, descriptors, amount, ttl } = request;
        let reserve = Some(Reserve {
            client: api.client.to_bytes(),
            ttl_ms: ttl
                .map(Duration::to_ms)
                .filter(|ttl_ms| *ttl_ms > 0)
                .map_or(RESERVATION_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.min(RESERVATION_TTL_MS_MAX)),
            on_expiry: OnExpiry::default(),
        });
        let request = request_with_cost(domain, descriptors, amount);
        let (_, id) =
            decide_with_retry(api, scope, &request, ATOMIC_CHECKS_MAX, |checks| async move {
                if checks.is_empty() {
                    return Ok(Some(Some(String::new())));
                }
                let operation = Operation::CheckAll(CheckAll { checks, reserve });
                Ok(match api.proposer.execute(None, operation).await?.outcome {
                    Outcome::CheckRejected { rejection: Rejection::NoPolicy, .. } => None,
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

/// Kuadrant's `Commit`: sets the actual amount of a reservation. If the reservation is unknown, the amount is counted
/// as in [`report_cost`], unless that could bill it twice.
pub(crate) async fn commit(State(api): ApiState, scope: ObjectScope, call: Call) -> Response {
    let api = &*api;
    let scope = &scope;
    grpc::serve_unary(call, |request: CommitRequest| async move {
        let CommitRequest { domain, descriptors, reservation_id, actual_amount } = request;
        let request = request_with_cost(domain, descriptors, actual_amount);
        if let Ok(id) = Uuid::try_parse(&reservation_id) {
            let cost = Some(Cost::new(actual_amount.min(REQUESTS_MAX)));
            let settle = Settle {
                namespace: scope.namespace.id(),
                object: None,
                id: id.into_bytes(),
                settlement: Settlement::Commit { cost, is_failed: false },
                author: scope.restrictions.token_name(),
                entry: None,
            };
            match api.proposer.execute(None, Operation::Settle(settle)).await?.outcome {
                Outcome::Settled(_) => return Ok(CommitResponse { reservation_released: true }),
                Outcome::Rejected(unknown @ Rejection::UnknownReservation) => {
                    // An unsettled reservation of a metered limit would still be stored, so this is probably a repeat.
                    if find_rules(api, scope, &request, HITS_MAX, true)
                        .await?
                        .include_metered_limit()
                    {
                        let error = error::from_rejection(unknown);
                        log_uncounted_cost(None, &error);
                        return Err(error);
                    }
                }
                other => return Err(error::from_outcome(&other)),
            }
        }
        decide_request(api, scope, None, &request, GatewayMode::Report).await?;
        Ok(CommitResponse { reservation_released: false })
    })
    .await
}

/// Explains why no Envoy descriptor can produce an identifier under a given policy.
pub(crate) struct IdentifierMismatch {
    pub(crate) reason: String,
    /// Whether the policy is certainly for Envoy descriptors. If false, it may be an ordinary policy whose type happens
    /// to contain a `/`.
    pub(crate) is_certain: bool,
}

/// Checks whether an Envoy descriptor can produce `identifier` under the policy of `type_`. If not, returns the reason,
/// because terms for that identifier would never apply.
///
/// # Errors
/// If the newest state cannot be read.
pub(crate) async fn find_identifier_mismatch(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    identifier: &str,
) -> Result<Option<IdentifierMismatch>> {
    if !type_.contains('/') {
        return Ok(None);
    }
    let read = |view: &dyn View| {
        let Some(policy) = policy::find(view, namespace, type_)? else { return Ok(None) };
        let why =
            api.trees.get_or_build(view, namespace)?.check_identifier(type_, identifier).err();
        Ok(why.map(|why| IdentifierMismatch {
            reason: format!("no descriptor of Envoy has this identifier: {why}"),
            is_certain: policy.position.is_some() || type_.contains('='),
        }))
    };
    api.cluster.read(read).await
}

/// Builds a request that counts `amount` for each descriptor.
fn request_with_cost(
    domain: Vec<u8>,
    mut descriptors: Vec<Descriptor>,
    amount: u64,
) -> RateLimitRequest {
    for descriptor in &mut descriptors {
        descriptor.hits_addend = Some(amount);
        descriptor.is_negative_hits = false;
    }
    RateLimitRequest { domain, descriptors, ..RateLimitRequest::default() }
}

/// Applies the request's refunds, then counts and decides it.
async fn decide_request(
    api: &Api,
    scope: &ObjectScope,
    key: Option<IdempotencyKey>,
    request: &RateLimitRequest,
    mode: GatewayMode,
) -> Result<(Rules, Vec<Decision>)> {
    if request.descriptors.iter().any(|one| one.is_negative_hits) {
        let refunds = find_rules(api, scope, request, HITS_MAX, true).await?.to_refunds();
        if !refunds.is_empty() {
            // The refunds are a separate command, so they need a key of their own.
            let key = key.map(|key| IdempotencyKey { id: key.id.map(|byte| !byte), ..key });
            if let (Outcome::Rejected(why), _) = api.proposer.execute_all(key, refunds).await? {
                return Err(error::from_rejection(why));
            }
        }
    }
    let decide = |checks| execute_checks(api, key, GatewayChecks { checks, mode });
    let decided = decide_with_retry(api, scope, request, HITS_MAX, decide).await;
    if mode != GatewayMode::Check
        && let Err(error) = &decided
    {
        log_uncounted_cost(None, error);
    }
    decided
}

/// Logs a cost that could not be counted, and increments a metric. Returning an error would not help, because the
/// gateway has already responded to its client.
fn log_uncounted_cost(limiter: Option<&str>, error: &Error) {
    static LINES: LogThrottle = LogThrottle::new(10, std::time::Duration::from_secs(60));
    metrics::metrics().envoy_uncounted.inc();
    if let Some(left_out) = LINES.try_acquire() {
        let why = error.message.as_str();
        tracing::warn!(
            limiter,
            why,
            left_out,
            "a cost reported by a gateway may not have been counted"
        );
    }
}

/// Returns a decision for each check, or `None` if one of their policies was removed and nothing was counted.
async fn execute_checks(
    api: &Api,
    key: Option<IdempotencyKey>,
    hits: GatewayChecks,
) -> Result<Option<Vec<Decision>>> {
    let names = if hits.mode == GatewayMode::Check {
        Vec::new()
    } else {
        hits.checks.iter().map(|check| check.object.name.clone()).collect()
    };
    match api.proposer.execute(key, Operation::Hit(hits)).await?.outcome {
        Outcome::Hit { decisions, uncounted, .. } => {
            if let Some((position, rejection)) = uncounted {
                let error = error::from_rejection(rejection);
                log_uncounted_cost(names.get(position as usize).and_then(Option::as_deref), &error);
            }
            Ok(Some(decisions))
        }
        Outcome::CheckRejected { rejection: Rejection::NoPolicy, .. } => Ok(None),
        other => Err(error::from_outcome(&other)),
    }
}

/// Finds the rules of a request, and calls `decide` with their checks. Retries if `decide` returns `None` because a
/// policy was removed.
async fn decide_with_retry<T, F: Future<Output = Result<Option<T>>>>(
    api: &Api,
    scope: &ObjectScope,
    request: &RateLimitRequest,
    rules_max: usize,
    decide: impl Fn(Vec<Check>) -> F,
) -> Result<(Rules, T)> {
    for attempt in 0..ATTEMPTS {
        let rules = find_rules(api, scope, request, rules_max, attempt > 0).await?;
        if let Some(decided) = decide(rules.checks().cloned().collect()).await? {
            return Ok((rules, decided));
        }
    }
    Err(Error::unavailable("the policies changed repeatedly during the request; try again"))
}

/// Finds the rules that apply to a request. Fails if there are more than `rules_max`.
async fn find_rules(
    api: &Api,
    scope: &ObjectScope,
    request: &RateLimitRequest,
    rules_max: usize,
    needs_latest_state: bool,
) -> Result<Rules> {
    if request.domain.is_empty() {
        return Err(Error::invalid_field("expected a domain"));
    }
    let now_ms = api.cluster.now_ms();
    let find = |view: &dyn View| Rules::find(view, &api.trees, scope, request, rules_max, now_ms);
    // This node's state may be stale. The leader applies the latest version of a policy, but never sees a descriptor
    // for which this node found no limit.
    let rules = match find(api.cluster.state()).map_err(Error::read_failed)? {
        Some(rules) if rules.cover_all_descriptors() && !needs_latest_state => Some(rules),
        _ => api.cluster.read(find).await?,
    };
    rules.ok_or_else(|| {
        let why = format!("more than {rules_max} policies apply to the request");
        Error::new(Code::BodyTooLarge, why)
    })
}

#[cfg(test)]
mod tests;
