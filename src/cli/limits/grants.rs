//! `tallykeep grants`: creates, lists and revokes prepaid credits.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde_json::json;

use tallykeep_api_types::Grants;
use tallykeep_client::Request;

use crate::bounds::COMMAND_TIMEOUT;
use crate::terminal::{format_optional, format_table, print_response};
use crate::{Endpoints, Error, time};

/// Arguments of `tallykeep grants`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The binding of the policy. The default is the binding that `/check` uses.
    #[arg(long, global = true, value_name = "BINDING")]
    binding: Option<String>,
    /// Print the node's response as JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Give an identifier credits. Repeating the command with the same id changes nothing.
    Create {
        /// The policy's type.
        r#type: String,
        /// The identifier that gets the credits.
        identifier: String,
        /// The name of a metered limit with a calendar period.
        #[arg(value_name = "LIMIT_NAME")]
        limit: String,
        /// The number of credits.
        amount: u64,
        /// An id for the grant, such as that of the payment.
        #[arg(long = "grant-id", value_name = "ID")]
        id: String,
        /// When unused credits expire: the start of a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long = "expires-at", value_name = "TIME", value_parser = time::parse_instant)]
        expires: Option<u64>,
    },
    /// List an identifier's grants that have credits left, in the order in which they are spent, and its returned credits.
    List {
        /// The policy's type.
        r#type: String,
        /// The identifier.
        identifier: String,
    },
    /// Revoke a grant, wholly or in part. Credits that were already used cannot be removed.
    Revoke {
        /// The policy's type.
        r#type: String,
        /// The identifier that has the grant.
        identifier: String,
        /// The grant's id.
        #[arg(long = "grant-id", value_name = "ID")]
        id: String,
        /// The grant's new amount. The default is 0, which revokes the whole grant.
        #[arg(long)]
        amount: Option<u64>,
    },
}

/// Runs the command, and prints the grants that it concerns.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let request = match &args.command {
        Command::Create { r#type, identifier, limit, amount, id, expires } => {
            let body = json!({"type": r#type, "identifier": identifier, "id": id, "limit": limit, "amount": amount,
                "expiresTime": expires});
            Request::post(["grants"], body.to_string()).repeatable()
        }
        Command::List { r#type, identifier } => {
            Request::get(["grants"]).parameter("type", r#type).parameter("identifier", identifier)
        }
        Command::Revoke { r#type, identifier, id, amount } => {
            let body =
                json!({"type": r#type, "identifier": identifier, "id": id, "amount": amount});
            Request::post(["grants", "revoke"], body.to_string()).repeatable()
        }
    };
    let request = request.parameters([("binding", args.binding)]);
    let response = args.endpoints.client(COMMAND_TIMEOUT)?.call(&request).await?;
    let Grants { grants, returned } = match args.command {
        Command::List { .. } => response.json()?,
        _ => Grants { grants: vec![response.json()?], returned: BTreeMap::new() },
    };
    let header = ["ID", "LIMIT", "STATE", "AMOUNT", "BALANCE", "REMOVED", "EXPIRES"];
    let grants = grants.into_iter().map(|grant| {
        [
            grant.id,
            grant.limit,
            format!("{:?}", grant.state).to_lowercase(),
            grant.amount.to_string(),
            grant.balance.to_string(),
            grant.removed.to_string(),
            format_optional(grant.expires_time.map(time::format_millis)),
        ]
    });
    let returned = returned.iter().map(|(limit, balance)| {
        ["-", limit, "returned", "-", &balance.to_string(), "-", "-"].map(String::from)
    });
    print_response(&response, args.json, || format_table(header, grants.chain(returned)))?;
    Ok(ExitCode::SUCCESS)
}
