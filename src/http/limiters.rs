//! `/admin/limiters`: shows a limiter without a check, and lists the limiters that refuse most.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use api::{LimitCount, Limiter, TopLimiter, TopLimiters};
use common::error::{Error, Result};
use common::limit::{Algorithm, Limit};
use common::limits::{TOP_LIMIT_DEFAULT, TOP_LIMIT_MAX};
use machine::limiter::{self, Count, Counters};
use machine::policy::{self, Exception};
use query::objects::{LimiterStatus, status};

use super::asker::Asker;
use super::inspect::{find, read};
use super::json::check_name;
use super::parameters::{limit, named};
use super::target::{Target, not_found};
use super::{Api, json_response};
use crate::bindings::{Binding, Class};
use crate::error::Problem;

/// `GET /admin/limiters/{binding}/…`: shows a limiter without counting a request.
///
/// The limit is the policy of `type` or, without a `type`, of the part of the object's name before the identifier, with the
/// identifier's exception. The counter does not store its limit. So without a policy, no limit is shown, and the window's
/// end is the one that the last check returned.
pub(super) async fn show(
    State(api): State<Arc<Api>>,
    asker: Asker,
    target: Target,
    uri: Uri,
) -> Result<Response, Problem> {
    let (object, binding) = target.object(&api.bindings)?;
    let [identifier, type_] = named(uri.query().unwrap_or_default(), ["identifier", "type"])?;
    if let Some(identifier) = &identifier {
        check_name("identifier", identifier)?;
    }
    if let Some(type_) = &type_ {
        check_name("type", type_)?;
    }
    let asked = object.clone();
    let (now_ms, status) = read(&api, &asker, move |source, now_ms| {
        Ok((now_ms, status(source, &asked, identifier.as_deref())?))
    })
    .await?;
    let LimiterStatus { name, identifier, cell } = status;
    let type_ = type_.or_else(|| type_of(name.as_deref()?, identifier.as_deref()?));
    let rule = match &type_ {
        Some(type_) => {
            let (state, identifier) = (api.cluster.state(), identifier.as_deref().unwrap_or(""));
            policy::of_identifier(state, binding.namespace.id(), type_, identifier, now_ms)
                .map_err(Error::unreadable)?
        }
        None => None,
    };
    let exception = rule.as_ref().and_then(|(_, record)| Some(&record.as_ref()?.exception));
    let policy = match (&rule, exception) {
        (None, _) | (_, Some(Exception::Unlimited)) => &[][..],
        (_, Some(Exception::Limits(limits))) => limits,
        (Some((policy, _)), _) => &policy.limits,
    };
    let mut cell = cell.unwrap_or_default();
    cell.correct(&api.cluster.progress().borrow().clock);
    let mut limits = counts(&cell.counters, policy, now_ms);
    if let Some(Exception::Blocked { .. }) = exception {
        limits.iter_mut().for_each(|limit| limit.remaining = Some(0));
    }
    Ok(json_response(&Limiter {
        binding: binding.name.clone(),
        name,
        id: binding.namespace.hex(object.id),
        identifier,
        r#type: type_,
        limits,
        now: now_ms,
    }))
}

/// `GET /admin/limiters/top`: the limiters that have refused most on this node, approximately.
pub(super) async fn top(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let [binding, most] = named(uri.query().unwrap_or_default(), ["binding", "limit"])?;
    let binding = binding.map(|name| limiters(&api, &name)).transpose()?;
    let most = limit(most.as_deref(), TOP_LIMIT_DEFAULT, TOP_LIMIT_MAX)?;
    let (since_ms, top) = api.proposer.top(binding.map(|binding| binding.namespace.id()), most);
    let views = top.iter().filter_map(|one| {
        let mut bindings = api.bindings.iter();
        let binding = bindings.find(|binding| binding.namespace.id() == one.object.namespace)?;
        Some(TopLimiter {
            binding: binding.name.clone(),
            name: one.object.name.clone(),
            id: binding.namespace.hex(one.object.id),
            identifier: one.identifier.clone(),
            refused: one.refused,
            refused_min: one.refused_min,
        })
    });
    let limiters = views.collect();
    let node = Some(api.cluster.id());
    Ok(json_response(&TopLimiters { node, since_time: since_ms, limiters }))
}

/// The binding of this name, if it binds limiters.
fn limiters<'a>(api: &'a Api, name: &str) -> Result<&'a Binding> {
    let binding = find(api, name)?;
    match binding.class {
        Class::RateLimiter => Ok(binding),
        class => {
            let class = class.name();
            Err(not_found(format!("{name} binds the class {class}, which has no limiters")))
        }
    }
}

/// `type` of the name `type:identifier`.
fn type_of(name: &str, identifier: &str) -> Option<String> {
    Some(name.strip_suffix(identifier)?.strip_suffix(':')?.to_owned())
}

/// What the limits of a policy have counted, and what other limits have.
fn counts(counters: &Counters, policy: &[Limit], now_ms: u64) -> Vec<LimitCount> {
    let of_policy = policy.iter().map(|limit| {
        let counter = counters.get(limit);
        let (ruling, _) = limiter::take(counter, limit, 0, Count::Checked, now_ms);
        let open = counter.and_then(|counter| counter.adapted(limit, now_ms));
        LimitCount {
            name: limit.name.clone(),
            algorithm: limit.algorithm,
            count: open.as_ref().map_or(0, |counter| counter.count_at(now_ms)),
            reset_time: open.map(|_| ruling.reset_ms),
            limit: Some(ruling.limit),
            remaining: Some(ruling.remaining),
        }
    });
    let is_concurrent = |algorithm| algorithm == Algorithm::Concurrency;
    let others = counters.iter().filter(|(name, counter)| {
        let is_concurrent_one = is_concurrent(counter.algorithm());
        let is_it = |limit: &Limit| {
            limit.name.as_deref() == *name && is_concurrent(limit.algorithm) == is_concurrent_one
        };
        !policy.iter().any(is_it)
    });
    let others = others.filter(|(_, counter)| now_ms < counter.ends_ms()).map(|(name, counter)| {
        LimitCount {
            name: name.map(str::to_owned),
            algorithm: counter.algorithm(),
            count: counter.count_at(now_ms),
            reset_time: Some(counter.ends_ms()),
            limit: None,
            remaining: None,
        }
    });
    of_policy.chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use machine::limiter::{Counter, Window};

    #[test]
    fn a_policy_says_when_the_window_ends_and_what_is_left() {
        let window = Window { count: 3, start_ms: 1_000, ends_ms: 3_000 };
        let counters =
            Counters { unnamed: Some(Counter::FixedWindow(window)), ..Counters::default() };
        let policy = |requests, window_ms| vec![Limit::new(requests, window_ms)];
        let numbers = |policy: Vec<Limit>, now_ms| {
            let counts = counts(&counters, &policy, now_ms);
            counts.first().map(|one| [Some(one.count), one.reset_time, one.remaining])
        };
        assert_eq!(numbers(vec![], 2_999), Some([Some(3), Some(3_000), None]));
        assert_eq!(numbers(vec![], 3_000), None);
        assert_eq!(numbers(policy(5, 1_000), 1_999), Some([Some(3), Some(2_000), Some(2)]));
        assert_eq!(numbers(policy(5, 1_000), 2_000), Some([Some(0), None, Some(5)]));
        assert_eq!(numbers(policy(2, 1_000), 1_000), Some([Some(3), Some(2_000), Some(0)]));
    }

    #[test]
    fn a_type_is_what_stands_before_the_identifier() {
        assert_eq!(type_of("wix:u", "u").as_deref(), Some("wix"));
        assert_eq!(type_of("a:b:::1", "::1").as_deref(), Some("a:b"));
        assert_eq!(type_of("u", "u"), None);
        assert_eq!(type_of("shared", "u"), None);
    }
}
