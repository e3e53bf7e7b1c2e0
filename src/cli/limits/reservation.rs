//! `tallykeep reservation`: lists, shows, commits, releases or extends reservations.

use std::process::ExitCode;

use tallykeep_api_types::{self as api, OpenReservation, OpenReservations, Reservation};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounded::TtlMs;
use tallykeep_primitives::bounds::USAGE_LIMIT_MAX;
use tallykeep_primitives::cost::Cost;

use super::entry::EntryOptions;
use crate::nodes::Nodes;
use crate::pages::Pager;
use crate::target::{Target, parse_segment};
use crate::terminal::{Output, Table, to_body, to_json};
use crate::{Error, terminal, time};

/// Arguments of `tallykeep reservation`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: Output,
    /// The nodes to send the request to.
    #[command(flatten)]
    nodes: Nodes,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the open reservations of an identifier.
    List {
        /// The type of the limiter.
        r#type: String,
        /// The identifier.
        identifier: String,
        /// The binding of the limiter. The default is the binding that `/check` uses.
        #[arg(long, value_name = "BINDING")]
        binding: Option<String>,
    },
    /// Show a reservation.
    Show(ReservationArgs),
    /// Set the actual cost of the requests. You can repeat the command: the cost is counted once.
    Commit {
        #[command(flatten)]
        which: ReservationArgs,
        /// The actual cost, `1800` or `tokens=1800,requests=1`. The default is the reserved amount.
        #[arg(long)]
        cost: Option<Cost>,
        /// The work has failed: metered limits, and those that the reserved cost named, count 0 unless `--cost` applies.
        #[arg(long)]
        failed: bool,
        #[command(flatten)]
        entry: EntryOptions,
    },
    /// Release the whole reserved amount.
    Release(ReservationArgs),
    /// Release a reservation with the scope `billing`, and record that in the usage log. A job that is still running is free.
    Cancel(ReservationArgs),
    /// Extend the lifetime of the reservation.
    Extend {
        #[command(flatten)]
        which: ReservationArgs,
        /// When the reservation expires, such as `30s` from now.
        #[arg(value_name = "TIME")]
        ttl: time::LifetimeMs<TtlMs>,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct ReservationArgs {
    /// The id that `tallykeep reserve` has printed.
    #[arg(value_parser = parse_segment)]
    reservation: String,
    /// The limiter's name or id, if one was given when the reservation was created.
    #[command(flatten)]
    target: Target,
}

/// Runs the command, and prints the reservation.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let Args { command, output: Output { json }, nodes } = args;
    let post = |which: ReservationArgs, what: &str, body: String| {
        let path = ["reservations", &which.reservation, what];
        // These requests are idempotent.
        which.target.route(Request::post(path, body).repeatable())
    };
    let request = match command {
        Command::List { r#type, identifier, binding } => {
            let request = Request::get(["reservations"])
                .parameter("type", r#type)
                .parameter("identifier", identifier)
                .parameter("limit", USAGE_LIMIT_MAX)
                .parameters([("binding", binding)]);
            return print_list(&nodes.client()?, request, json).await;
        }
        Command::Cancel(which) => {
            which.target.route(Request::delete(["reservations", &which.reservation]).repeatable())
        }
        Command::Show(which) => {
            which.target.route(Request::get(["reservations", &which.reservation]))
        }
        Command::Commit { which, cost, failed, entry } => post(
            which,
            "commit",
            entry.build_body(&api::Commit { cost, failed, ..Default::default() }),
        ),
        Command::Release(which) => post(which, "release", "{}".to_owned()),
        Command::Extend { which, ttl } => {
            post(which, "extend", to_body(&api::Extend { ttl_ms: Some(ttl.0) }))
        }
    };
    let response = nodes.client()?.call(&request).await?;
    let reservation: Reservation = response.json()?;
    terminal::print_response(&response, json, || format_reservation(reservation))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints all pages of a list, beginning with the response to `first`.
async fn print_list(client: &Client, first: Request, as_json: bool) -> Result<ExitCode, Error> {
    let mut table = Table::new(&["RESERVATION", "RESERVED", "CREATED", "EXPIRES", "ON EXPIRY"]);
    let mut pager = Pager::new(first);
    while let Some(response) = pager.fetch(client).await? {
        let page: OpenReservations = response.json()?;
        let text = if as_json {
            to_json(&page) + "\n"
        } else {
            table.format_rows(page.reservations.iter().map(to_cells))
        };
        if !terminal::print(text.as_bytes())? {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn to_cells(open: &OpenReservation) -> [String; 5] {
    let costs = Vec::from_iter(open.reserved.iter().map(|(limit, cost)| format!("{limit}={cost}")));
    [
        open.reservation.clone(),
        costs.join(","),
        time::format_millis(open.created_time),
        time::format_millis(open.expires_time),
        format!("{:?}", open.on_expiry).to_lowercase(),
    ]
}

fn format_reservation(
    Reservation { reservation, state, expires_time, cost, failed, .. }: Reservation,
) -> String {
    let state = serde_json::to_value(state).expect("a state serializes to JSON");
    let mut fields = vec![
        ("reservation", reservation),
        ("state", state.as_str().unwrap_or_default().to_owned()),
        ("expires", time::format_millis(expires_time)),
    ];
    fields.extend(cost.map(|cost| ("cost", to_json(&cost))));
    fields.extend(failed.then(|| ("failed", "yes".to_owned())));
    terminal::format_fields(fields)
}
