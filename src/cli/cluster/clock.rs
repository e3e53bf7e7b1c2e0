//! `tallykeep clock`: shows the cluster's clock, sets it, and confirms it.

use std::process::ExitCode;
use std::time::Duration;

use tallykeep_api_types::{Clock, ConfirmClock};
use tallykeep_client::Request;
use tallykeep_primitives::bounded::TimeMs;

use crate::bounds::COMMAND_TIMEOUT;
use crate::terminal::{format_fields, format_optional, to_json};
use crate::{Endpoints, Error, out, outln, time};

pub(crate) const PATH: [&str; 2] = ["admin", "clock"];

/// Arguments of `tallykeep clock`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Show the cluster's clock, the nodes' wall clocks, and whether deletion is waiting for confirmation.
    Show,
    /// Set the cluster's clock to the nodes' wall clocks, forward or back. Correct the wall clocks first.
    ///
    /// This deletes nothing: after the clock is set forward, expired entries are kept until `tallykeep clock confirm`.
    Set,
    /// Confirm that the cluster's clock is correct. Entries that have expired according to it are then deleted.
    Confirm {
        /// The time now, from a source other than the nodes. It must be within 15 minutes of the cluster's clock.
        ///
        /// The time is RFC 3339, ms since the Unix epoch, or `now` for this machine's clock.
        #[arg(value_name = "TIME", value_parser = parse_present)]
        time: u64,
    },
}

/// Runs the command, and prints the clocks.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let request = match args.command {
        Command::Show => Request::get(PATH),
        Command::Set => Request::post([PATH[0], PATH[1], "set"], Vec::new()),
        Command::Confirm { time } => {
            let confirm = ConfirmClock { time: TimeMs::new(time).map_err(Error::Rejected)? };
            Request::post([PATH[0], PATH[1], "confirm"], to_json(&confirm))
        }
    };
    let clock: Clock = client.call(&request).await?.json()?;
    let skipped = humantime::format_duration(Duration::from_secs(clock.unconfirmed_ms / 1000));
    let fields = [
        ("cluster's clock", time::format_millis(clock.time)),
        ("wall clocks", format_optional(clock.majority_time.map(time::format_millis))),
        (&format!("wall clock of node {}", clock.node), time::format_millis(clock.wall_time)),
        ("skipped, not confirmed", skipped.to_string()),
    ];
    out!("{}", format_fields(fields));
    for warning in clock.warnings() {
        outln!("warning: node {}: {warning}", clock.node);
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses a statement of the current time into ms since the Unix epoch.
fn parse_present(text: &str) -> Result<u64, String> {
    match time::parse_future(text)? {
        time::Time::Relative(1..) => Err("expected a time or `now`, not a duration".to_owned()),
        present => Ok(present.after(time::now_ms())),
    }
}
