//! `tallykeep legal-hold`: legal holds, which keep audit entries beyond their retention.

use std::process::ExitCode;

use tallykeep_api_types::{DeleteResponse, LegalHold, LegalHolds, NewLegalHold, SuccessResponse};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::{Name, TimeMs};

use crate::bounds::COMMAND_TIMEOUT;
use crate::cluster::settings::confirm_if_required;
use crate::target::parse_segment;
use crate::terminal::{format_table, to_json};
use crate::time::{Edge, Time};
use crate::{Endpoints, Error, out, time};

const PATH: [&str; 2] = ["admin", "legal-holds"];

/// Arguments of `tallykeep legal-hold`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the active legal holds.
    List,
    /// Keep all audit entries in a time range until the hold is released.
    Put {
        /// The hold's name. An active hold with this name can only be widened.
        #[arg(value_parser = parse_segment)]
        name: String,
        /// A human-readable reason for the hold.
        #[arg(long, value_name = "TEXT")]
        reason: Name,
        /// Keep entries from this time on. By default, the range has no start.
        ///
        /// The time is a duration before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long, value_name = "TIME", value_parser = time::parse_past)]
        since: Option<u64>,
        /// Keep entries with times up to this one. By default, the range has no end.
        ///
        /// The time is a duration from now (`7years`), a date (UTC) including that whole day, RFC 3339, or ms since the
        /// Unix epoch. The hold remains in force after this time, until it is released.
        #[arg(long, value_name = "TIME", value_parser = |text: &str| Time::parse(text, Edge::End))]
        until: Option<Time>,
        /// Keep only the entries of this binding. An active hold cannot be narrowed to one.
        #[arg(long, value_name = "BINDING")]
        binding: Option<Name>,
        /// Do not ask if other bindings have the same objects.
        #[arg(long)]
        yes: bool,
    },
    /// Release a hold. Entries that are past their retention then expire within an hour.
    Release {
        /// The hold's name.
        #[arg(value_parser = parse_segment)]
        name: String,
    },
}

/// Runs the command and prints the active legal holds.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    match args.command {
        Command::List => {}
        Command::Put { name, reason, since, until, binding, yes } => {
            let until = time::resolve_future(&client, until).await?;
            let time = |ms: Option<u64>| ms.map(TimeMs::new).transpose().map_err(Error::Rejected);
            let (start_time, end_time) = (time(since)?, time(until)?);
            let new = NewLegalHold { reason, start_time, end_time, binding, confirm: false };
            let put = |new: &NewLegalHold| Request::put([PATH[0], PATH[1], &name], to_json(new));
            let mut response = client.call(&put(&new)).await?;
            if confirm_if_required(&response, yes)? {
                response = client.call(&put(&NewLegalHold { confirm: true, ..new })).await?;
            }
            let _: SuccessResponse = response.json()?;
        }
        Command::Release { name } => {
            let delete = Request::delete([PATH[0], PATH[1], &name]);
            let DeleteResponse { existed, .. } = client.call(&delete).await?.json()?;
            if !existed {
                return Err(Error::Rejected(format!("there is no legal hold {name:?}")));
            }
        }
    }
    let LegalHolds { holds } = client.call(&Request::get(PATH)).await?.json()?;
    let rows =
        holds.into_iter().map(|LegalHold { name, reason, start_time, end_time, bindings }| {
            let bindings = if bindings.is_empty() { "all".to_owned() } else { bindings.join(",") };
            [name, time::format_millis(start_time), time::format_millis(end_time), bindings, reason]
        });
    out!("{}", format_table(["NAME", "FROM", "TO", "BINDINGS", "REASON"], rows));
    Ok(ExitCode::SUCCESS)
}
