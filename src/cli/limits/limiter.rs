//! `tallykeep check`, `charge`, `refund`, `reset` and `reserve`. Each sends one idempotent request to one limiter.

use std::process::ExitCode;

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use tallykeep_api_types::{self as api, RefundResponse, Reservation};
use tallykeep_client::{Decision, Request, Response};
use tallykeep_primitives::bounded::{Name, TimeMs, TtlMs};
use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;

use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};
use tallykeep_primitives::usage::Returned;

use super::entry::EntryOptions;
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::{Output, format_fields, format_optional, format_table, to_body};
use crate::{Error, errln, exit, terminal, time};

/// Arguments of `tallykeep check`.
#[derive(Clone, Debug, clap::Args)]
pub struct Check {
    #[command(flatten)]
    check: Counting,
    #[command(flatten)]
    entry: EntryOptions,
}

#[derive(Clone, Debug, clap::Args)]
struct Counting {
    #[command(flatten)]
    limiter: Limiter,
    /// A limit, such as `100/60s` or `day=1000/24h`; repeat the option for several limits.
    ///
    /// A limit is [NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]. WINDOW is a duration, `s`, `minute` or `hour`. It can also
    /// be the calendar period `day`, `week`, `month` or `year`, with
    /// `,timezone=ZONE`. `,soft` makes a limit count without denying. By default, the type's policy sets the limits.
    #[arg(long = "limit", value_name = "LIMIT")]
    limits: Vec<Limit>,
    /// The number of requests to count. The default is 1.
    ///
    /// With several limits, the cost can differ: `tokens=1800,requests=1`. With 0, nothing is counted, and the command
    /// only shows whether a request would be allowed.
    #[arg(long)]
    cost: Option<Cost>,
}

/// Arguments of `tallykeep charge`.
#[derive(Clone, Debug, clap::Args)]
pub struct Charge {
    #[command(flatten)]
    check: Counting,
    /// When the usage happened, up to 35 days ago. It then counts only in metered limits.
    ///
    /// The time is a duration before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
    #[arg(long, value_parser = time::parse_past)]
    time: Option<u64>,
    #[command(flatten)]
    entry: EntryOptions,
}

/// Arguments of `tallykeep reserve`.
#[derive(Clone, Debug, clap::Args)]
pub struct Reserve {
    #[command(flatten)]
    check: Counting,
    /// When the reservation expires, such as `30s`. The default is 1m from now.
    #[arg(long = "expires-in", visible_alias = "expires-at", value_name = "TIME")]
    ttl: Option<time::LifetimeMs<TtlMs>>,
    /// Keep the requests counted if the reservation expires, instead of releasing them.
    #[arg(long)]
    charge_on_expiry: bool,
}

/// Arguments of `tallykeep refund`.
#[derive(Clone, Debug, clap::Args)]
pub struct Refund {
    #[command(flatten)]
    limiter: Limiter,
    /// The number of requests to refund, or `NAME=N,…` for individual limits.
    ///
    /// A single number applies to all limits. It is rejected if it would lower several metered limits.
    #[arg(long)]
    amount: Cost,
    /// When the refunded usage happened, up to 35 days ago. Only metered limits are then refunded.
    ///
    /// The time is a duration before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch. This option
    /// requires the scope `billing`.
    #[arg(long, value_parser = time::parse_past)]
    time: Option<u64>,
    #[command(flatten)]
    entry: EntryOptions,
}

/// Arguments of `tallykeep reset`.
#[derive(Clone, Debug, clap::Args)]
pub struct Reset {
    #[command(flatten)]
    limiter: Limiter,
    /// Reset only the unmetered limit with this name.
    #[arg(long = "limit-name", value_name = "NAME")]
    limit: Option<Name>,
}

fn reject_second_argument(_: &str) -> Result<String, &'static str> {
    Err("expected only the identifier. The type is an option here, as in `acme --type api`")
}

/// Arguments that select a limiter and control how the request is sent.
#[derive(Clone, Debug, clap::Args)]
struct Limiter {
    /// The identifier whose requests are counted, such as a user's id.
    identifier: Name,
    /// Catches `TYPE IDENTIFIER`, which is how the commands for policies take them.
    #[arg(hide = true, value_name = "SECOND_ARGUMENT", value_parser = reject_second_argument)]
    _second: Option<String>,
    /// The limiter's type.
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<Name>,
    /// Idempotency key, to change the count only once if you repeat the command.
    ///
    /// By default, each run uses a new key, which covers its own retries. A denied check is not stored under the key.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    output: Output,
    /// Selects the limiter explicitly, instead of by type and identifier.
    #[command(flatten)]
    target: Target,
    /// The nodes to send the request to.
    #[command(flatten)]
    nodes: Nodes,
}

impl Counting {
    fn to_api(&self) -> Result<api::Check, Error> {
        let Self { limiter, limits, cost } = self.clone();
        let config = (!limits.is_empty()).then(|| Limits::new(limits));
        let config = config.transpose().map_err(Error::Rejected)?;
        let strict = config.is_some();
        Ok(api::Check {
            identifier: limiter.identifier,
            r#type: limiter.kind,
            config,
            cost,
            strict,
            entry: None,
            entry_binding: None,
        })
    }
}

impl Limiter {
    async fn post(&self, endpoint: &str, body: String) -> Result<Response, Error> {
        let client = self.nodes.client_with_key(self.idempotency_key.as_ref())?;
        Ok(client.call(&self.target.route(Request::post([endpoint], body))).await?)
    }
}

/// Performs a rate limit check and prints the decision. The exit code is 0 if the request is allowed, and 1 if it is
/// denied.
///
/// # Errors
/// If the cluster rejects the check, or no node responds in time.
pub async fn check(Check { check, entry }: Check) -> Result<ExitCode, Error> {
    let response = check.limiter.post("check", entry.build_body(&check.to_api()?)).await?;
    print_decision(&response, check.limiter.output.json, None)
}

/// Counts a request even if it exceeds its limits, and prints the remaining capacity.
///
/// # Errors
/// See [`check`].
pub async fn charge(Charge { check, time, entry }: Charge) -> Result<ExitCode, Error> {
    let api::Check { identifier, r#type, config, cost, .. } = check.to_api()?;
    let time = time.map(announce_time).transpose()?;
    let body =
        api::Charge { identifier, r#type, config, cost, time, entry: None, entry_binding: None };
    let response = check.limiter.post("charge", entry.build_body(&body)).await?;
    print_decision(&response, check.limiter.output.json, None)
}

/// Reserves requests, and prints the decision and the reservation. The exit codes are those of [`check`].
///
/// # Errors
/// See [`check`].
pub async fn reserve(args: Reserve) -> Result<ExitCode, Error> {
    let Reserve { check, ttl, charge_on_expiry } = args;
    let on_expiry = charge_on_expiry.then_some(OnExpiry::Charge);
    let api::Check { identifier, r#type, config, cost, .. } = check.to_api()?;
    let identifier = Some(identifier);
    let ttl_ms = ttl.map(|ttl| ttl.0);
    let body = api::Reserve { identifier, r#type, config, cost, checks: None, ttl_ms, on_expiry };
    let response = check.limiter.post("reserve", to_body(&body)).await?;
    let reservation = response.reservation_id().map(|_| response.json()).transpose()?;
    print_decision(&response, check.limiter.output.json, reservation)
}

/// Prints how `--time` was understood, and checks its bounds.
fn announce_time(at_ms: u64) -> Result<TimeMs, Error> {
    errln!("The time of the usage is {}.", time::format_millis(at_ms));
    TimeMs::new(at_ms).map_err(Error::Rejected)
}

/// Prints the decision in `response`, and its reservation, if it has one.
fn print_decision(
    response: &Response,
    as_json: bool,
    reservation: Option<Reservation>,
) -> Result<ExitCode, Error> {
    let decision = response.decision()?;
    let fields = reservation.into_iter().flat_map(|it| {
        [("expires", time::format_millis(it.expires_time)), ("reservation", it.reservation)]
    });
    let text = || format_decision(&decision) + &format_fields(fields);
    terminal::print_response(response, as_json, text)?;
    Ok(exit::from_success(decision.allowed))
}

/// Refunds counted requests and prints the refunded amount, with what each metered limit has returned.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn refund(args: Refund) -> Result<ExitCode, Error> {
    let Refund { limiter, amount, time, entry } = args;
    let Limiter { identifier, kind, .. } = limiter.clone();
    let time = time.map(announce_time).transpose()?;
    let body =
        api::Refund { identifier, r#type: kind, amount, time, entry: None, entry_binding: None };
    let response = limiter.post("refund", entry.build_body(&body)).await?;
    let RefundResponse { refunded, unmatched, metered } = response.json()?;
    let mut text = match &unmatched[..] {
        [] => format!("refunded {refunded}\n"),
        names => {
            format!(
                "refunded {refunded}; {names:?} have no usage in that period, or are metered and need --type, its policy and the scope billing\n"
            )
        }
    };
    for (name, returned) in metered {
        text += &format!("{}: {}\n", terminal::sanitize(&name), format_returned(returned));
    }
    terminal::print_response(&response, limiter.output.json, || text)?;
    Ok(ExitCode::SUCCESS)
}

fn format_returned(returned: Returned) -> String {
    let Returned { allowance, credits, overage, expired, revoked, unrefunded } = returned;
    let mut text = format!("overage {overage}, credits {credits}");
    if expired > 0 || revoked > 0 {
        text += &format!(" (of which expired {expired}, revoked {revoked})");
    }
    text += &format!(", allowance {allowance}");
    if unrefunded > 0 {
        text += &format!("; {unrefunded} not refunded, because too many grants are involved");
    }
    text
}

/// Resets the identifier's count. The exit code is 1 if the limiter has no count.
///
/// # Errors
/// See [`refund`].
pub async fn reset(args: Reset) -> Result<ExitCode, Error> {
    let Limiter { identifier, kind, .. } = args.limiter.clone();
    let body = api::Reset { identifier, r#type: kind, limit: args.limit, config: None };
    let response = args.limiter.post("reset", to_body(&body)).await?;
    response.json::<IgnoredAny>()?;
    let existed = response.existed() != Some(false);
    let text = if existed { "reset\n" } else { "" };
    terminal::print_response(&response, args.limiter.output.json, || text.to_owned())?;
    if !existed {
        errln!(
            "tallykeep: nothing was reset, because this limiter has no count. Check the identifier and --type: \
             `tallykeep objects list` shows the limiters that have one. Metered limits are never reset"
        );
    }
    Ok(exit::from_success(existed))
}

fn format_decision(decision: &Decision) -> String {
    let allowed = |allowed| if allowed { "yes" } else { "no" };
    let retry = |seconds: Option<u64>| seconds.map(|seconds| format!("{seconds} s"));
    let mut fields = vec![("allowed", allowed(decision.allowed).to_owned())];
    if let Value::String(reason) = json!(decision.reason) {
        fields.push(("reason", reason));
    }
    // If all limits are soft, these fields describe none of them.
    if decision.remaining < REQUESTS_MAX || decision.limits.is_empty() {
        fields.push(("remaining", decision.remaining.to_string()));
        fields.push(("all available", time::format_millis(decision.reset_time_ms)));
    }
    fields.extend(decision.balance.map(|balance| ("balance", balance.to_string())));
    fields.extend(retry(decision.retry_after_s).map(|retry| ("retry after", retry)));
    if decision.would_deny {
        fields.push(("note", "a soft limit would deny it".into()));
    }
    if decision.limits.is_empty() {
        return format_fields(fields);
    }
    let heading = ["LIMIT", "ALLOWED", "REMAINING", "ALL AVAILABLE", "RETRY AFTER"];
    let rows = decision.limits.iter().map(|limit| {
        let mut remaining = match (limit.overage.zip(limit.overage_cap), limit.balance) {
            (Some((used, cap)), _) => format!("{} (overage {used} of {cap})", limit.remaining),
            (None, Some(1..)) => format!("{} with credits", limit.remaining),
            _ => format!("{} of {}", limit.remaining, limit.limit),
        };
        if let Some(held @ 1..) = limit.held {
            remaining += &format!(" ({held} held)");
        }
        [
            format_optional(limit.name.as_deref()),
            match (limit.soft, limit.would_deny) {
                _ if limit.skipped => "skipped".to_owned(),
                (true, true) => "yes (soft, would deny)".to_owned(),
                (true, false) => "yes (soft)".to_owned(),
                (false, _) => allowed(limit.allowed).to_owned(),
            },
            remaining,
            time::format_millis(limit.reset_time_ms),
            format_optional(retry(limit.retry_after_s)),
        ]
    });
    format_fields(fields) + &format_table(heading, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_limit_decision_is_printed_with_one_field_per_line() {
        let decision = |text| serde_json::from_str(text).unwrap();
        let admitted = decision(r#"{"allowed":true,"remaining":95,"resetTime":1634567890000}"#);
        assert_eq!(
            format_decision(&admitted),
            "allowed        yes\nremaining      95\nall available  2021-10-18T14:38:10.000Z\n"
        );
        let denied = decision(
            r#"{"allowed":false,"reason":"rate_limited","remaining":0,"resetTime":1634567890000,"retryAfter":45,"limits":[
                {"name":null,"limit":5,"allowed":true,"remaining":4,"resetTime":1634567890000},
                {"name":"day","limit":9,"allowed":false,"remaining":0,"resetTime":1634567890000,"retryAfter":45}]}"#,
        );
        assert_eq!(
            format_decision(&denied),
            "allowed        no\nreason         rate_limited\nremaining      0\nall available  2021-10-18T14:38:10.000Z\n\
             retry after    45 s\n\
             LIMIT  ALLOWED  REMAINING  ALL AVAILABLE             RETRY AFTER\n\
             -      yes      4 of 5     2021-10-18T14:38:10.000Z  -\n\
             day    no       0 of 9     2021-10-18T14:38:10.000Z  45 s\n"
        );
    }
}
