//! `tallykeep grants`: creates, lists and revokes prepaid credits.

use std::process::ExitCode;

use tallykeep_api_types::{Grants, IdentifierGrant, MonthGrant, MonthGrants, NewGrant, Revocation};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounded::{Integer, Name, Requests, TimeMs};
use tallykeep_primitives::bounds::{REQUESTS_MAX, USAGE_LIMIT_MAX};
use tallykeep_primitives::month::Month;
use tallykeep_primitives::spreadsheet::Cell;
use tallykeep_primitives::usage::Grant;

use super::usage::Format;
use crate::bounds::COMMAND_TIMEOUT;
use crate::pages::Pager;
use crate::terminal::{
    self, Table, format_optional, format_table, print_response, to_body, to_json,
};
use crate::{CsvOptions, Endpoints, Error, errln, time};

const HEADING: [&str; 8] =
    ["ID", "LIMIT", "STATE", "AMOUNT", "USED", "BALANCE", "REMOVED", "EXPIRES"];

/// Arguments of `tallykeep grants`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The binding of the policy. The default is the binding that `/check` uses.
    #[arg(long, global = true, value_name = "BINDING")]
    binding: Option<String>,
    /// Print the node's response as JSON, with one line for each page of a list.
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
        r#type: Name,
        /// The identifier that gets the credits.
        identifier: Name,
        /// The name of a metered limit with a calendar period.
        #[arg(value_name = "LIMIT_NAME")]
        limit: Name,
        /// The number of credits.
        amount: Integer<1, REQUESTS_MAX>,
        /// An id for the grant, such as that of the payment.
        #[arg(long = "grant-id", value_name = "ID")]
        id: Name,
        /// When unused credits expire. By default, they never do.
        ///
        /// The time is a duration from now (`30d`), the start of a date (UTC), RFC 3339, or ms since the Unix epoch.
        #[arg(long = "expires-at", visible_alias = "expires-in", value_name = "TIME", value_parser = time::parse_future)]
        expires: Option<time::Time>,
    },
    /// List the grants that have credits left, in the order in which each identifier spends them, or the credits of a month.
    List(List),
    /// Revoke a grant, wholly or in part. Credits that were already used cannot be removed.
    Revoke {
        /// The policy's type.
        r#type: Name,
        /// The identifier that has the grant.
        identifier: Name,
        /// The grant's id.
        #[arg(long = "grant-id", value_name = "ID")]
        id: Name,
        /// The grant's new amount. The default is 0, which revokes the whole grant.
        #[arg(long)]
        amount: Option<Requests>,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct List {
    /// Show only the policy of this type.
    r#type: Option<String>,
    /// Show only this identifier.
    identifier: Option<String>,
    /// Show each grant's opening and closing balance and its changes in this calendar month in UTC, such as `2026-12`.
    #[arg(long, value_name = "MONTH")]
    month: Option<Month>,
    /// The output format.
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
    #[command(flatten)]
    csv: CsvOptions,
}

/// Runs the command, and prints the grants that it concerns.
///
/// # Errors
/// If the cluster rejects the request, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let mut requested_expiry = None;
    let request = match args.command.clone() {
        Command::Create { r#type, identifier, limit, amount, id, expires } => {
            let expires = time::resolve_future(&client, expires).await?;
            requested_expiry = Some(expires);
            let expires_time = expires.map(TimeMs::new).transpose().map_err(Error::Rejected)?;
            let body = NewGrant { r#type, identifier, id, limit, amount, expires_time };
            Request::post(["grants"], to_body(&body)).repeatable()
        }
        Command::List(list) => return print_list(&client, &list, &args).await,
        Command::Revoke { r#type, identifier, id, amount } => {
            let body = Revocation { r#type, identifier, id, amount };
            Request::post(["grants", "revoke"], to_body(&body)).repeatable()
        }
    };
    let request = request.parameters([("binding", args.binding)]);
    let response = client.call(&request).await?;
    let grant: Grant = response.json()?;
    if requested_expiry.is_some_and(|expiry_ms| expiry_ms != grant.expires_time) {
        errln!(
            "note: a grant with this id already exists, and keeps its expiry; no credits were added"
        );
    }
    print_response(&response, args.json, || format_table(HEADING, [to_cells(&grant)]))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints all grants that match, page by page.
async fn print_list(client: &Client, list: &List, args: &Args) -> Result<ExitCode, Error> {
    if args.json && !matches!(list.format, Format::Table) {
        return Err(Error::Setting("--format cannot be used with --json".to_owned()));
    }
    let first = Request::get(["grants"]).parameter("limit", USAGE_LIMIT_MAX).parameters([
        ("binding", args.binding.clone()),
        ("type", list.r#type.clone()),
        ("identifier", list.identifier.clone()),
    ]);
    if let Some(month) = list.month {
        return print_month(client, first.parameter("month", month), list, args.json).await;
    }
    let (columns, to_row): (_, fn(&IdentifierGrant) -> Vec<Cell<'_>>) = match list.format {
        Format::Table if list.identifier.is_some() => {
            (HEADING.to_vec(), |one| to_cells(&one.grant).map(Cell::text).into())
        }
        Format::Table => ([&["TYPE", "IDENTIFIER"][..], &HEADING].concat(), to_cells_with_owner),
        _ => (IdentifierGrant::COLUMNS.split(',').collect(), IdentifierGrant::to_row),
    };
    let mut header = Some(columns.into_iter());
    let mut table = Table::default();
    let mut pager = Pager::new(first);
    while let Some(response) = pager.fetch(client).await? {
        let page: Grants = response.json()?;
        let text = if args.json {
            (to_json(&page) + "\n").into_bytes()
        } else {
            let header = header.take().map(|names| names.map(Cell::text).collect());
            let rows = header.into_iter().chain(page.grants.iter().map(to_row));
            list.format.format_page(list.csv, &mut table, &page.grants, rows)
        };
        if !terminal::print(&text)? {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints each grant's credits in a month, page by page.
async fn print_month(
    client: &Client,
    first: Request,
    list: &List,
    is_json: bool,
) -> Result<ExitCode, Error> {
    let is_table = list.format == Format::Table;
    let mut table = Table::default();
    let mut pager = Pager::new(first);
    let mut is_first = true;
    while let Some(response) = pager.fetch(client).await? {
        let page: MonthGrants = response.json()?;
        if is_first && page.provisional {
            errln!("note: {} is provisional, and its figures can still change", page.month);
        }
        let names = MonthGrant::COLUMNS.split(',');
        let names = names.map(|name| if is_table { name.to_uppercase() } else { name.to_owned() });
        let header = std::mem::take(&mut is_first).then(|| names.map(Cell::text).collect());
        let mut rows =
            Vec::from_iter(header.into_iter().chain(page.grants.iter().map(MonthGrant::to_row)));
        if is_table {
            // The month, the grant's times and the status would not fit into a terminal.
            rows.iter_mut().for_each(|row| *row = row.drain(1..row.len() - 3).collect());
        }
        let text = match is_json {
            true => (to_json(&page) + "\n").into_bytes(),
            false => list.format.format_page(list.csv, &mut table, &page.grants, rows.into_iter()),
        };
        if !terminal::print(&text)? {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn to_cells_with_owner(
    IdentifierGrant { r#type, identifier, grant }: &IdentifierGrant,
) -> Vec<Cell<'_>> {
    [r#type.clone(), identifier.clone()]
        .into_iter()
        .chain(to_cells(grant))
        .map(Cell::text)
        .collect()
}

fn to_cells(grant: &Grant) -> [String; HEADING.len()] {
    [
        grant.id.clone(),
        grant.limit.clone(),
        format!("{:?}", grant.state).to_lowercase(),
        grant.amount.to_string(),
        grant.used.to_string(),
        grant.balance.to_string(),
        grant.removed.to_string(),
        format_optional(grant.expires_time.map(time::format_millis)),
    ]
}
