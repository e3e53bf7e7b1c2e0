//! Explains rejections that concern a policy or its limits. A [`Rejection`] contains no names, so these functions compare the
//! request with the policy, in order to name the mistake and the next step.

use serde_json::json;

use tallykeep_machine::limits::limiter::Rule;
use tallykeep_machine::{Charge, Check, CheckLimits, NamespaceId, Operation, Rejection};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::error::{Code, Error};
use tallykeep_primitives::limit::{Limit, Limits};
use tallykeep_primitives::shell::{format_command, shell_quote};

use crate::base::error::from_rejection;
use crate::bindings::Class;
use crate::context::api::Api;

/// The limit that is suggested for a new policy. It has a name, so that plans, overrides and costs can refer to it.
pub(super) const EXAMPLE_LIMIT: &str = "minute=100/1m";

/// Returns the error for a rejected check, charge or reservation. `position` is that of the check in an atomic operation.
pub(crate) fn explain_check(
    api: &Api,
    operation: &Operation,
    position: usize,
    rejection: Rejection,
) -> Error {
    let Check { object, identifier, cost, limits, .. } = match operation {
        Operation::Check(check) | Operation::Charge(Charge { check, .. }) => check,
        Operation::CheckAll(all) => &all.checks[position],
        _ => return from_rejection(rejection),
    };
    let limits = match limits {
        CheckLimits::Policy(type_) if rejection == Rejection::NoPolicy => {
            let advice =
                ", or pass limits with the request (\"config\" in HTTP, --limit in the command)";
            return Error::new(
                Code::NoPolicy,
                describe_missing_policy(api, object.namespace, type_, EXAMPLE_LIMIT) + advice,
            );
        }
        CheckLimits::Policy(type_) => read_limits(api, object.namespace, type_, identifier),
        own => own.own().map(|limits| limits.to_vec()).unwrap_or_default(),
    };
    let message = match rejection {
        Rejection::UnknownLimit => describe_unknown_limit(cost.by_name.keys(), &limits),
        Rejection::CostExceedsLimit => describe_excess(cost, &limits),
        _ => None,
    };
    replace_message(rejection, message)
}

/// Returns the error for a rejected refund or reset, which has named the limits `names`.
pub(super) fn explain_names(
    api: &Api,
    namespace: NamespaceId,
    type_: Option<&str>,
    identifier: &str,
    names: &[String],
    rejection: Rejection,
) -> Error {
    let limits = type_
        .filter(|_| rejection == Rejection::UnknownLimit)
        .map(|type_| read_limits(api, namespace, type_, identifier));
    let message = describe_unknown_limit(names, &limits.unwrap_or_default());
    replace_message(rejection, message)
}

/// Returns the error for a rejected grant of credits for the limit `name`. `limits` are those of the type's policy.
pub(super) fn explain_grant(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    name: &str,
    limits: &[Limit],
    rejection: Rejection,
) -> Error {
    let message = match rejection {
        Rejection::NoPolicy => {
            Some(describe_missing_policy(api, namespace, type_, &format_prepaid_limit(name)))
        }
        Rejection::NotGrantable => {
            Some(describe_ungrantable_limit(api, namespace, type_, name, limits))
        }
        _ => None,
    };
    replace_message(rejection, message)
}

fn describe_ungrantable_limit(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    name: &str,
    limits: &[Limit],
) -> String {
    let grantable = limits.iter().filter(|limit| limit.metered && limit.period.is_some());
    let known = format_names(grantable.flat_map(|limit| &limit.name));
    // The command replaces all limits, so it repeats the others.
    let others = limits.iter().filter(|limit| limit.name.as_deref() != Some(name));
    let all = Vec::from_iter(others.map(Limit::to_string).chain([format_prepaid_limit(name)]));
    let arguments = Vec::from_iter([type_].into_iter().chain(all.iter().map(String::as_str)));
    let command = format_policy_command(api, namespace, "policy put", &arguments);
    format!(
        "limit: credits require a metered limit with a calendar period, and {name:?} is not one. This policy has: {known}. To \
         define one, run `{command}`"
    )
}

/// Returns a limit that only credits can pay. It has the name `name`, unless no limit can have that name.
fn format_prepaid_limit(name: &str) -> String {
    let named = |name| format!("{name}=0/month,metered");
    let parsed = named(name).parse::<Limit>().ok().filter(|it| it.name.as_deref() == Some(name));
    let is_valid = parsed.is_some_and(|limit| Limits::new(vec![limit]).is_ok());
    named(if is_valid { name } else { "credits" })
}

/// Says that a type has no policy, and how to store one with the limit `example`.
pub(super) fn describe_missing_policy(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    example: &str,
) -> String {
    let command = format_policy_command(api, namespace, "policy put", &[type_, example]);
    format!("no policy is stored for the type {type_:?}. Store one, as in `{command}`")
}

/// Formats a command that acts on the policies of `namespace`. It names the binding, unless that is the default.
pub(super) fn format_policy_command(
    api: &Api,
    namespace: NamespaceId,
    command: &str,
    arguments: &[&str],
) -> String {
    let default = api.bindings.default_binding(Class::RateLimiter).map(|it| it.namespace.id());
    let binding = api.bindings.iter().find(|binding| binding.namespace.id() == namespace);
    let option = binding.filter(|_| default != Some(namespace)).map(|it| ("binding", &*it.name));
    format_command(command, option.as_slice(), arguments)
}

/// Formats names as a list for a message, or as "none".
pub(super) fn format_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let names = Vec::from_iter(names.into_iter().map(|name| format!("{name:?}")));
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn describe_unknown_limit<'a>(
    names: impl IntoIterator<Item = &'a String>,
    limits: &[Limit],
) -> Option<String> {
    let known = Vec::from_iter(limits.iter().flat_map(|limit| &limit.name));
    let unknown = names.into_iter().find(|name| !known.contains(name))?;
    let known = format_names(known);
    (!limits.is_empty()).then(|| {
        format!("no limit is named {unknown:?}. The named limits of this request are: {known}")
    })
}

fn describe_excess(cost: &Cost, limits: &[Limit]) -> Option<String> {
    let exceeded = limits.iter().find(|limit| !limit.can_admit(cost.for_limit(limit)))?;
    let amount = cost.for_limit(exceeded);
    let mut message = format!(
        "the cost {amount} exceeds the limit {:?}, which allows {} at once. ",
        exceeded.key(),
        exceeded.capacity()
    );
    let fitting = limits.iter().filter(|limit| limit.can_admit(amount));
    let intended = fitting.filter(|limit| limit.name.is_some()).max_by_key(|limit| limit.metered);
    message += &match intended.filter(|_| cost.by_name.is_empty()) {
        Some(limit) => format!(
            "A number applies to every limit: to apply it to one, name that limit, as in {} or --cost {}",
            json!({limit.key(): amount}),
            shell_quote(&format!("{}={amount}", limit.key()))
        ),
        None => "Lower the cost, or raise the limit".to_owned(),
    };
    Some(message)
}

/// Reads an identifier's limits from this node's state. That may be slightly stale, which at worst leaves the message general.
fn read_limits(api: &Api, namespace: NamespaceId, type_: &str, identifier: &str) -> Vec<Limit> {
    let rule = Rule::load(api.cluster.state(), namespace, type_, identifier, api.cluster.now_ms());
    rule.ok().flatten().map(|rule| rule.limits.into_owned()).unwrap_or_default()
}

fn replace_message(rejection: Rejection, message: Option<String>) -> Error {
    let error = from_rejection(rejection);
    Error { message: message.unwrap_or(error.message), ..error }
}
