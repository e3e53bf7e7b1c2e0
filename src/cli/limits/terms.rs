//! `tallykeep terms`: manages an identifier's plan, overrides, block and billing period.

use std::mem;
use std::process::ExitCode;

use clap::ArgGroup;
use serde_json::json;

use tallykeep_api_types::{IdentifierTerms, TermsPage, TermsResponse};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::{Name, TimeMs};
use tallykeep_primitives::calendar::{BillingPeriod, TimeZone};
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::{
    Block, Cap, LimitChange, NewPendingPlan, Term, Terms, TermsChange,
};
use tallykeep_primitives::time::{Time, parse_anchor};

use super::plans::collect_changes;
use super::policy::{CommonArgs, Context};

use crate::pages::Pager;
use crate::target::parse_segment;
use crate::terminal::{self, Table, format_fields, print_value, sanitize, to_body, to_json};
use crate::{Error, errln, time};

/// Arguments of `tallykeep terms`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Show an identifier's terms, and the limits that result from them.
    Show(IdentifierArgs),
    /// List the identifiers that have terms under a policy.
    List {
        /// The policy's type.
        #[arg(value_parser = parse_segment)]
        r#type: String,
    },
    /// Change an identifier's plan, now or later.
    Plan {
        #[command(flatten)]
        which: IdentifierArgs,
        /// The plan's name.
        #[arg(required_unless_present = "no_plan")]
        plan: Option<Name>,
        /// End the plan at the time in `--at`, so that the policy's own limits apply.
        #[arg(long, conflicts_with = "plan", requires = "at")]
        no_plan: bool,
        /// When the change takes effect: `period-end`, a duration from now, the start of a date (UTC), RFC 3339, or ms since
        /// the Unix epoch.
        ///
        /// The change replaces the one that is pending. By default, the plan applies at once, and a pending change is kept.
        #[arg(long, value_name = "TIME", value_parser = parse_start)]
        at: Option<Start>,
    },
    /// Change limits for one identifier, on top of its plan.
    ///
    /// Each change replaces the previous override of its limit. `overage=N` sets the identifier's spending cap, which is a
    /// term of its own: setting or removing one of the two keeps the other.
    Override {
        #[command(flatten)]
        which: IdentifierArgs,
        /// The changes, such as `minute=600,burst=50`. See `tallykeep help plans put`.
        #[arg(value_name = "CHANGE", required = true, value_parser = LimitChange::parse)]
        changes: Vec<(String, LimitChange)>,
        /// When the overrides expire. By default, they apply until they are removed.
        ///
        /// The time is a duration from now (`24h`), the start of a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long = "expires-in", visible_alias = "expires-at", value_name = "TIME", value_parser = time::parse_future)]
        expires: Option<Time>,
        /// Confirm that a permanent spending cap becomes temporary, a hard limit becomes soft, or a concurrency limit is
        /// enforced.
        #[arg(long)]
        yes: bool,
    },
    /// Deny all checks and reservations of an identifier that have this type.
    ///
    /// This includes those that pass their own limits. The type needs no policy.
    Block {
        #[command(flatten)]
        which: IdentifierArgs,
        /// When the block expires. By default, it applies until it is removed.
        ///
        /// The time is a duration from now (`24h`), the start of a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long = "expires-in", visible_alias = "expires-at", value_name = "TIME", value_parser = time::parse_future)]
        expires: Option<Time>,
    },
    /// Set when an identifier's calendar periods begin.
    ///
    /// An omitted option keeps its previous value.
    #[command(group = ArgGroup::new("period").required(true).multiple(true))]
    BillingPeriod {
        #[command(flatten)]
        which: IdentifierArgs,
        /// A time at which one of the periods begins, such as 2027-01-15T10:30:00Z.
        ///
        /// A date means midnight in the time zone of the periods.
        #[arg(long, value_name = "TIME", group = "period")]
        anchor: Option<String>,
        /// The time zone of the periods, such as Europe/Berlin.
        #[arg(long = "timezone", value_name = "ZONE", group = "period")]
        zone: Option<TimeZone>,
        /// Confirm a change that ends an open period of a metered limit.
        #[arg(long)]
        yes: bool,
    },
    /// Remove some of an identifier's terms, and keep the others.
    #[command(group = ArgGroup::new("terms").required(true).multiple(true))]
    Remove {
        #[command(flatten)]
        which: IdentifierArgs,
        /// Remove the plan, so that the policy's own limits apply.
        #[arg(long, group = "terms")]
        plan: bool,
        /// Cancel the pending change of plan.
        #[arg(long, group = "terms")]
        pending_plan: bool,
        /// Remove the block.
        #[arg(long, group = "terms")]
        block: bool,
        /// Remove the billing period.
        #[arg(long, group = "terms")]
        billing_period: bool,
        /// Remove the override of this limit; repeat the option for several limits.
        #[arg(long = "override", value_name = "LIMIT", group = "terms")]
        overrides: Vec<Name>,
        /// Remove the identifier's own spending cap for this limit; repeat the option for several limits.
        #[arg(long = "cap", value_name = "LIMIT", group = "terms")]
        caps: Option<Vec<Name>>,
        /// Confirm a change that ends an open period of a metered limit, or enforces a concurrency limit.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct IdentifierArgs {
    /// The policy's type.
    r#type: Name,
    /// The identifier, such as a customer's id.
    identifier: Name,
}

impl IdentifierArgs {
    /// Returns the request that reads the identifier's terms.
    fn request_terms(&self) -> Request {
        let get = Request::get(["terms"]).parameter("type", &*self.r#type);
        get.parameter("identifier", &*self.identifier)
    }

    fn into_change(self) -> TermsChange {
        TermsChange::new(self.r#type, self.identifier)
    }
}

/// When a pending plan takes effect; `None` at the end of the period.
#[derive(Clone, Copy, Debug)]
struct Start(Option<Time>);

fn parse_start(text: &str) -> Result<Start, String> {
    match text {
        "period-end" => Ok(Start(None)),
        _ => Ok(Start(Some(time::parse_future(text)?))),
    }
}

/// Runs the command, and prints the resulting terms.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let context = args.common.connect()?;
    let change = match args.command {
        Command::Show(which) => return print_terms(&context, which.request_terms()).await,
        Command::List { r#type } => return print_list(&context, &r#type).await,
        Command::Plan { which, plan, at: None, .. } => TermsChange { plan, ..which.into_change() },
        Command::Plan { which, plan, at: Some(Start(start)), .. } => {
            let start_ms = time::resolve_future(&context.client, start).await?;
            let time = start_ms.map(TimeMs::new).transpose().map_err(Error::Rejected)?;
            TermsChange { pending_plan: Some(NewPendingPlan { plan, time }), ..which.into_change() }
        }
        Command::Override { which, changes, expires, yes } => {
            let mut overrides = collect_changes(changes)?;
            let expires_time = time::resolve_future(&context.client, expires).await?;
            overrides.values_mut().for_each(|change| change.expires_time = expires_time);
            TermsChange { overrides, confirm: yes, ..which.into_change() }
        }
        Command::Block { which, expires } => {
            let block =
                Some(Block { expires_time: time::resolve_future(&context.client, expires).await? });
            TermsChange { block, ..which.into_change() }
        }
        Command::BillingPeriod { which, anchor, zone, yes } => {
            let current: TermsResponse = context.call(which.request_terms()).await?;
            let current_zone = current.limits.iter().find_map(|limit| limit.time_zone.as_ref());
            let anchor = anchor.map(|text| parse_anchor(&text, zone.as_ref().or(current_zone)));
            let anchor_time = anchor.transpose().map_err(Error::Rejected)?;
            let billing_period = Some(BillingPeriod { anchor_time, time_zone: zone });
            TermsChange { billing_period, confirm: yes, ..which.into_change() }
        }
        Command::Remove {
            which,
            plan,
            pending_plan,
            block,
            billing_period,
            overrides,
            caps,
            yes,
        } => {
            let terms = [
                plan.then_some(Term::Plan),
                pending_plan.then_some(Term::PendingPlan),
                block.then_some(Term::Block),
                billing_period.then_some(Term::BillingPeriod),
            ];
            let remove = terms.into_iter().flatten().collect();
            TermsChange {
                remove,
                remove_overrides: overrides,
                remove_caps: caps,
                confirm: yes,
                ..which.into_change()
            }
        }
    };
    print_terms(&context, Request::post(["terms"], serialize_change(&change)).repeatable()).await
}

/// Serializes a change without its unused lists, which the cluster would reject as empty.
fn serialize_change(change: &TermsChange) -> String {
    let mut body = json!(change);
    for name in ["overrides", "remove", "removeOverrides"] {
        if body[name] == json!([]) || body[name] == json!({}) {
            body[name].take();
        }
    }
    to_body(&body)
}

/// Sends `request`, and prints the terms in its response.
async fn print_terms(context: &Context, request: Request) -> Result<ExitCode, Error> {
    let response: TermsResponse = context.call(request).await?;
    let mut rows = describe_terms(&response.entry.terms);
    let limits = Vec::from_iter(response.limits.iter().map(Limit::to_string)).join(" ");
    rows.push(("limits", if limits.is_empty() { "none".to_owned() } else { limits }));
    print_value(&response, context.as_json, &format_fields(rows));
    if let Some(warning) = &response.warning {
        errln!("warning: {}", sanitize(warning));
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_list(context: &Context, type_: &str) -> Result<ExitCode, Error> {
    let first = Request::get(["admin", "policies", type_, "terms"]);
    let mut pager = Pager::new(first.parameters([("binding", context.binding.clone())]));
    let mut table = Table::new(&["IDENTIFIER", "TERMS"]);
    // The JSON is one document, which is printed in parts because it can contain millions of identifiers.
    let mut opening = r#"{"identifiers":["#;
    let mut separator = "";
    while let Some(response) = pager.fetch(&context.client).await? {
        let TermsPage { identifiers, cursor } = response.json()?;
        let text = if context.as_json {
            let mut text = mem::take(&mut opening).to_owned();
            for entry in &identifiers {
                text += mem::replace(&mut separator, ",");
                text += &to_json(entry);
            }
            if cursor.is_none() { text + "]}\n" } else { text }
        } else {
            table.format_rows(identifiers.into_iter().map(to_row))
        };
        if !terminal::print(text.as_bytes())? {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn to_row(IdentifierTerms { identifier, terms }: IdentifierTerms) -> [String; 2] {
    let terms = describe_terms(&terms).into_iter().map(|(kind, value)| format!("{kind} {value}"));
    [identifier, Vec::from_iter(terms).join("; ")]
}

/// Returns the kind and the value of each term that is set.
fn describe_terms(terms: &Terms) -> Vec<(&'static str, String)> {
    let until = |expires_ms: Option<u64>| {
        format!("until {}", expires_ms.map_or("removed".to_owned(), time::format_millis))
    };
    let mut rows = Vec::from_iter(terms.plan.clone().map(|plan| ("plan", plan)));
    rows.extend(terms.pending_plan.as_ref().map(|pending| {
        let plan = pending.plan.as_deref().unwrap_or("(none)");
        ("pending plan", format!("{plan} at {}", time::format_millis(pending.time)))
    }));
    for (key, change) in &terms.overrides {
        rows.push(("override", format!("{key}={change} {}", until(change.expires_time))));
    }
    for (key, Cap { overage, expires_time }) in terms.caps.iter().flatten() {
        let change = LimitChange { overage: Some(*overage), ..LimitChange::default() };
        rows.push(("cap", format!("{key}={change} {}", until(*expires_time))));
    }
    rows.extend(terms.block.map(|block| ("blocked", until(block.expires_time))));
    let BillingPeriod { anchor_time, time_zone } = terms.billing_period.clone().unwrap_or_default();
    rows.extend(anchor_time.map(|at_ms| ("anchor", time::format_seconds(at_ms))));
    rows.extend(time_zone.map(|zone| ("time zone", zone.to_string())));
    rows
}
