//! `tallykeep hold`: legal holds, which keep audit entries beyond their retention.

use std::process::ExitCode;

use tallykeep_api_types::{Deleted, Done, LegalHold, LegalHolds, NewLegalHold};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::{Name, TimeMs};

use crate::bounds::COMMAND_TIMEOUT;
use crate::target::segment;
use crate::terminal::{columns, plain, to_json};
use crate::{Endpoints, Error, time};

const PATH: [&str; 2] = ["admin", "holds"];

/// Arguments of `tallykeep hold`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the holds in force.
    List,
    /// Keep all audit entries of a time until the hold is ended.
    Put {
        /// The hold's name. A hold of this name that is in force can only be widened.
        #[arg(value_parser = segment)]
        name: String,
        /// Why, for people.
        #[arg(long, value_name = "TEXT")]
        reason: Name,
        /// Keep entries from this time on; by default all of them.
        ///
        /// The time is a span before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long, value_name = "TIME", value_parser = time::since)]
        since: Option<u64>,
        /// Keep entries up to this time, in the same formats; by default also all later ones.
        ///
        /// A date includes that whole day.
        #[arg(long, value_name = "TIME", value_parser = time::until)]
        until: Option<u64>,
    },
    /// End a hold. Entries that are past their retention then expire within an hour.
    End {
        /// The hold's name.
        #[arg(value_parser = segment)]
        name: String,
    },
}

/// Runs the command, and prints the holds in force.
///
/// # Errors
/// If it was refused, or no node answered in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    match args.command {
        Command::List => {}
        Command::Put { name, reason, since, until } => {
            let time = |ms: Option<u64>| ms.map(TimeMs::new).transpose().map_err(Error::Rejected);
            let new = NewLegalHold { reason, start_time: time(since)?, end_time: time(until)? };
            let put = Request::put([PATH[0], PATH[1], &name], to_json(&new));
            let _: Done = client.call(&put).await?.json()?;
        }
        Command::End { name } => {
            let delete = Request::delete([PATH[0], PATH[1], &name]);
            let Deleted { existed, .. } = client.call(&delete).await?.json()?;
            if !existed {
                return Err(Error::Rejected(format!("there is no hold {name:?}")));
            }
        }
    }
    let LegalHolds { holds } = client.call(&Request::get(PATH)).await?.json()?;
    print!("{}", table(&holds));
    Ok(ExitCode::SUCCESS)
}

fn table(holds: &[LegalHold]) -> String {
    let mut rows = vec![["NAME", "FROM", "TO", "REASON"].map(String::from)];
    rows.extend(holds.iter().map(|hold| {
        let LegalHold { name, reason, start_time, end_time } = hold;
        let text = |text: &str| plain(text).into_owned();
        [text(name), time::show(*start_time), time::show(*end_time), text(reason)]
    }));
    columns(&rows)
}
