//! `/admin/limiters`: shows a limiter without a check.

use tallykeep_api_types::{LimitCount, Limiter};
use tallykeep_machine::ObjectRef;
use tallykeep_machine::limits::billing::Account;
use tallykeep_machine::limits::limiter::{Counters, LimitCounter, Rule};
use tallykeep_primitives::error::Error;
use tallykeep_primitives::limit::Limit;
use tallykeep_query::objects::{LimiterStatus, status};

use crate::base::error::HttpResult;
use crate::base::parameters::LimiterParameters;
use crate::base::response::json_response;
use crate::context::api::ClientApi;
use crate::routing::target::Target;

/// `GET /admin/limiters/{binding}/…`: shows a limiter without counting a request.
///
/// The limits come from the policy of `type` and the identifier's terms. By default, `type` is the part of the
/// object's name before the identifier. Other counts are shown with the limit that last updated them.
pub(crate) async fn show(api: ClientApi, target: Target, query: LimiterParameters) -> HttpResult {
    let (object, binding) = target.object(&api.bindings)?;
    let asked = object.clone();
    let (now_ms, status) = api
        .run_inspection(move |source, now_ms| {
            Ok((now_ms, status(source, &asked, query.identifier.as_deref())?))
        })
        .await?;
    let LimiterStatus { name, mut identifier, cell } = status;
    let state = api.cluster.state();
    let namespace = object.namespace;
    let load_account = |type_: &str, identifier: &str| {
        Account::load(state, namespace, type_, identifier).map_err(Error::read_failed)
    };
    // An identifier that has only metered limits has no cell.
    if identifier.is_none()
        && let Some((type_, rest)) = name.as_ref().and_then(|name| name.split_once(':'))
        && !load_account(type_, rest)?.meters.is_empty()
    {
        identifier = Some(rest.to_owned());
    }
    let object = ObjectRef { name, ..object };
    let type_ = query
        .r#type
        .map(String::from)
        .or_else(|| object.find_type(identifier.as_deref()?).map(Into::into));
    let (rule, account) = match &type_ {
        Some(type_) => {
            let identifier = identifier.as_deref().unwrap_or("");
            let rule = Rule::load(state, namespace, type_, identifier, now_ms);
            (rule.map_err(Error::read_failed)?, load_account(type_, identifier)?)
        }
        None => Default::default(),
    };
    let mut cell = cell.unwrap_or_default();
    cell.correct_times(&api.cluster.progress().borrow().clock);
    let mut limits = limit_counts(&cell.counters, &account, rule.as_ref(), now_ms);
    if rule.as_ref().is_some_and(Rule::is_blocked) {
        limits.iter_mut().for_each(|limit| limit.remaining = Some(0));
    }
    Ok(json_response(&Limiter {
        binding: binding.name.clone(),
        name: object.name,
        id: binding.namespace.format_id(object.id),
        identifier,
        r#type: type_,
        limits,
        now: now_ms,
    }))
}

/// Returns the count of each limit of `rule`, followed by the active counts of other limits.
fn limit_counts(
    counters: &Counters,
    account: &Account,
    rule: Option<&Rule>,
    now_ms: u64,
) -> Vec<LimitCount> {
    let shown = |limit: &Limit, tally: Option<&LimitCounter>| LimitCount {
        name: limit.name.clone(),
        algorithm: limit.algorithm,
        rule: limit.to_string(),
        count: tally.map_or(0, |tally| tally.counter.count_at(now_ms)),
        reset_time: tally.map(|tally| tally.counter.ends_ms()),
        limit: None,
        remaining: None,
        balance: None,
        held: None,
        overage_cap: None,
        overage: None,
    };
    let mut rule = rule.cloned();
    if let Some(rule) = &mut rule {
        rule.keep_open_time_zones(counters, &[], now_ms);
    }
    let policy = rule.as_ref().map_or_else(Vec::new, |rule| rule.peek(counters, account, now_ms));
    let of_policy = policy.iter().map(|(limit, limit_decision)| {
        let shown = shown(limit, counters.get(limit, false, now_ms));
        let count = if limit.metered {
            account.count_at(limit, now_ms)
        } else if limit_decision.remaining > 0 {
            limit_decision.limit - limit_decision.remaining
        } else {
            shown.count
        };
        LimitCount {
            count,
            reset_time: (count > 0).then_some(limit_decision.reset_ms),
            balance: limit_decision.balance,
            held: limit_decision.held,
            overage_cap: limit_decision.overage.map(|overage| overage.cap),
            overage: limit_decision.overage.map(|overage| overage.used),
            limit: Some(limit_decision.limit),
            remaining: Some(limit_decision.remaining),
            ..shown
        }
    });
    let others = counters.0.iter().filter(|tally| {
        now_ms < tally.counter.ends_ms()
            && !policy.iter().any(|(one, _)| tally.limit.shares_counter(one))
    });
    of_policy.chain(others.map(|tally| shown(&tally.limit, Some(tally)))).collect()
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::limits::limiter::{Counter, Window};

    use super::*;

    #[test]
    fn limiter_status_derives_reset_time_and_remaining_requests_from_the_policy() {
        let window = Window { count: 3, start_ms: 1_000, ends_ms: 2_000, ..Window::default() };
        let limit = Limit::new(5, 1_000);
        let counter = Counter::FixedWindow(window);
        let counters = Counters(vec![LimitCounter { limit, is_guide: false, counter }]);
        let numbers = |limits: &[Limit], now_ms| -> Vec<_> {
            let limits = tallykeep_primitives::limit::Limits::new(limits.to_vec()).ok();
            let counts = limit_counts(
                &counters,
                &Account::default(),
                limits.as_deref().map(Rule::from_config).as_ref(),
                now_ms,
            );
            counts.iter().map(|one| (one.count, one.reset_time, one.remaining)).collect()
        };
        let other = (3, Some(2_000), None);
        assert_eq!(numbers(&[], 1_999), [other]);
        assert_eq!(numbers(&[], 2_000), []);
        assert_eq!(numbers(&[Limit::new(5, 1_000)], 1_999), [(3, Some(2_000), Some(2))]);
        assert_eq!(numbers(&[Limit::new(5, 1_000)], 2_000), [(0, None, Some(5))]);
        assert_eq!(numbers(&[Limit::new(2, 1_000)], 1_000), [(3, Some(2_000), Some(0))]);
        assert_eq!(numbers(&[Limit::new(2, 10)], 1_000), [(0, None, Some(2)), other]);
    }

    #[test]
    fn the_policy_type_is_derived_by_removing_the_identifier_suffix_from_the_object_name() {
        let namespace = tallykeep_machine::Namespace::new("n");
        let type_from_name =
            |name, identifier| namespace.object(name).find_type(identifier).map(String::from);
        assert_eq!(type_from_name("wix:u", "u").as_deref(), Some("wix"));
        assert_eq!(type_from_name("a:b:::1", "::1").as_deref(), Some("a:b"));
        assert_eq!(type_from_name("u", "u"), None);
        assert_eq!(type_from_name("shared", "u"), None);
    }
}
