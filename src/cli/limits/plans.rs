//! `tallykeep plans`: manages the named variants of a policy.

use std::process::ExitCode;

use tallykeep_api_types::{DeleteResponse, NewPlan, Plan, Policy, StoreResponse};
use tallykeep_client::Request;
use tallykeep_primitives::terms::{LimitChange, LimitChanges};

use super::policy::{ChangeFlags, CommonArgs};
use crate::Error;
use crate::target::parse_segment;
use crate::terminal::{format_table, print_value, to_json};

/// Arguments of `tallykeep plans`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Create or replace a plan.
    ///
    /// It applies at once to all identifiers that have the plan. They keep their counts and credits.
    Put {
        #[command(flatten)]
        plan: PlanArgs,
        /// How the plan changes the policy's limits, such as `tokens=10000,soft minute=600`.
        ///
        /// A change is LIMIT=VALUE[,VALUE...]. A value is an amount, `soft`, `hard`, `overage=N`, `overage=unlimited`,
        /// `burst=N`, `alert=N%`, `alert=none`, `alert-remaining=N`, `alert-remaining=none` or `no-alerts`. A limit
        /// without a name is called by its window, as in `1h=20`.
        #[arg(value_name = "CHANGE", value_parser = LimitChange::parse)]
        changes: Vec<(String, LimitChange)>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// List the plans of a policy, and how many identifiers have each as their current or pending plan.
    List {
        /// The policy's type.
        #[arg(value_parser = parse_segment)]
        r#type: String,
    },
    /// Delete a plan that no identifier has, now or as a pending plan.
    Delete(PlanArgs),
}

#[derive(Clone, Debug, clap::Args)]
struct PlanArgs {
    /// The policy's type.
    #[arg(value_parser = parse_segment)]
    r#type: String,
    /// The plan's name, such as `pro`.
    #[arg(value_name = "PLAN", value_parser = parse_segment)]
    name: String,
}

/// Runs the command, and prints the plans of the policy.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let context = args.common.connect()?;
    let type_ = match args.command {
        Command::Put { plan: PlanArgs { r#type, name }, changes, flags } => {
            let body = to_json(&NewPlan { limits: collect_changes(changes)? });
            let put = Request::put(["admin", "policies", &r#type, "plans", &name], body);
            if flags.dry_run {
                let tried: StoreResponse = context.call(put.parameter("dryRun", true)).await?;
                print_value(&tried, context.as_json, "");
                context.finish_dry_run(tried.confirmation_reasons, flags.yes)?;
                return Ok(ExitCode::SUCCESS);
            }
            context.call::<StoreResponse>(put.parameter("confirm", flags.yes)).await?;
            r#type
        }
        Command::List { r#type } => r#type,
        Command::Delete(PlanArgs { r#type, name }) => {
            let delete = Request::delete(["admin", "policies", &r#type, "plans", &name]);
            let deleted: DeleteResponse = context.call(delete).await?;
            let text = match deleted.existed {
                true => format!("the plan {name:?} is removed\n"),
                false => format!("there is no plan {name:?}\n"),
            };
            print_value(&deleted, context.as_json, &text);
            return Ok(ExitCode::SUCCESS);
        }
    };
    let policy: Policy = context.call(Request::get(["admin", "policies", &type_])).await?;
    print_value(&policy, context.as_json, &format_plans(&policy.plans));
    Ok(ExitCode::SUCCESS)
}

/// Collects the changes on a command line. A limit that appears twice is rejected, because one change would be lost.
pub(super) fn collect_changes(changes: Vec<(String, LimitChange)>) -> Result<LimitChanges, Error> {
    let mut all = LimitChanges::new();
    for (key, change) in changes {
        if all.insert(key.clone(), change).is_some() {
            let message = format!("the limit {key:?} appears twice; join its changes with commas");
            return Err(Error::Rejected(message));
        }
    }
    Ok(all)
}

fn format_plans(plans: &[Plan]) -> String {
    let rows = plans.iter().map(|Plan { name, limits, identifiers }| {
        let changes = Vec::from_iter(limits.iter().map(|(key, change)| format!("{key}={change}")));
        [name.clone(), identifiers.to_string(), changes.join(" ")]
    });
    format_table(["PLAN", "IDENTIFIERS", "CHANGES"], rows)
}
