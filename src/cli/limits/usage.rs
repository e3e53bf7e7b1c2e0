//! `tallykeep usage`: shows the usage of metered limits per identifier and period.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use chrono::NaiveDate;
use futures_util::{TryStreamExt, stream};
use serde::Serialize;

use tallykeep_api_types::{UsagePage, UsagePeriod};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounds::USAGE_LIMIT_MAX;
use tallykeep_primitives::spreadsheet::{Cell, format_csv};

use crate::audit::query::warn_if_partial;
use crate::bounds::{COMMAND_TIMEOUT, RECEIPTS_IN_FLIGHT};
use crate::pages::Pager;
use crate::terminal::{self, Table, sanitize, to_json};
use crate::{CsvOptions, Endpoints, Error, errln, time};

/// Arguments of `tallykeep usage`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Show only this identifier.
    identifier: Option<String>,
    /// Show only identifiers that start with this text.
    #[arg(long, value_name = "PREFIX")]
    identifier_prefix: Option<String>,
    /// Show only the policy of this type.
    #[arg(long = "type", value_name = "TYPE")]
    type_: Option<String>,
    /// The binding of the limiters. The default is the binding that `/check` uses.
    #[arg(long, value_name = "BINDING")]
    binding: Option<String>,
    /// Show only open periods, which are still being counted, or closed ones, which have a statement.
    #[arg(long, value_name = "STATUS", value_parser = ["open", "closed"])]
    period_status: Option<String>,
    /// Show only open periods that have reached this percentage of their allowance plus their credits.
    #[arg(long, value_name = "PERCENT")]
    min_percent: Option<u64>,
    /// Show only periods whose last moment is at this time or later.
    ///
    /// The time is a duration before now (`1h`, `7d`), a date in each period's own time zone, RFC 3339, or ms since the Unix epoch.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_bound(text, true))]
    since: Option<Parameter>,
    /// Show only periods whose last moment is at this time or earlier. A date includes that whole day.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_bound(text, false))]
    until: Option<Parameter>,
    /// Print one row for each day with usage. `--since` and `--until` must then be dates, and select days.
    #[arg(long)]
    by_day: bool,
    /// The output format.
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
    #[command(flatten)]
    csv: CsvOptions,
    /// Write the receipts of the statements and their corrections into this directory, for `tallykeep verify`.
    #[arg(long, value_name = "DIR")]
    receipts: Option<PathBuf>,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// A human-readable table.
    Table,
    /// One JSON object per line.
    Ndjson,
    /// CSV with a header line.
    Csv,
}

impl Format {
    /// Formats one page of a list: its `items` as NDJSON, or its `rows` as CSV or as the next part of `table`.
    pub(super) fn format_page<'a>(
        self,
        csv: CsvOptions,
        table: &mut Table,
        items: &[impl Serialize],
        rows: impl Iterator<Item = Vec<Cell<'a>>>,
    ) -> Vec<u8> {
        match self {
            Self::Table => {
                let rows = rows.map(|row| row.iter().map(Cell::to_string).collect::<Vec<_>>());
                table.format_rows(rows).into_bytes()
            }
            Self::Ndjson => {
                items.iter().map(|item| to_json(item) + "\n").collect::<String>().into_bytes()
            }
            Self::Csv => format_csv(rows, csv.escapes_formulas()),
        }
    }
}

/// The name and value of a query parameter.
type Parameter = (&'static str, String);

/// Parses the start or the end of a range. A date is passed on, because only the cluster knows each period's time zone.
fn parse_bound(text: &str, is_start: bool) -> Result<Parameter, String> {
    Ok(match (text.parse::<NaiveDate>(), is_start) {
        (Ok(date), true) => ("startDate", date.to_string()),
        (Ok(date), false) => ("endDate", date.to_string()),
        (Err(_), true) => ("startTime", time::parse_past(text)?.to_string()),
        (Err(_), false) => ("endTime", time::parse_past_end(text)?.to_string()),
    })
}

/// Returns the date of a bound of `--by-day`, or `default` without one.
fn to_date(bound: Option<&Parameter>, default: &str) -> Result<String, Error> {
    match bound {
        None => Ok(default.to_owned()),
        Some(("startDate" | "endDate", date)) => Ok(date.clone()),
        Some(_) => Err(Error::Rejected(
            "with --by-day, --since and --until must be dates, such as 2027-01-31".to_owned(),
        )),
    }
}

/// Formats a period as one row, or with `by_day` as one row for each day.
fn to_rows(period: &UsagePeriod, by_day: bool) -> Vec<Vec<Cell<'_>>> {
    let row = period.to_row();
    let days = period.statement.days.iter();
    let days =
        days.map(|(date, total)| [&row[..3], &[Cell::text(date), Cell::number(*total)]].concat());
    if by_day { days.collect() } else { vec![row] }
}

/// Prints all periods that match, page by page.
///
/// # Errors
/// If the cluster rejects a request, no node responds in time, or a receipt cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let first = Request::get(["usage"]).parameter("limit", USAGE_LIMIT_MAX).parameters([
        ("binding", args.binding),
        ("type", args.type_),
        ("identifier", args.identifier),
        ("identifierPrefix", args.identifier_prefix),
        ("status", args.period_status),
        ("minPercent", args.min_percent.map(|percent| percent.to_string())),
    ]);
    let mut dates = None;
    let mut until = args.until;
    if args.by_day {
        // A period that ends later may contain the last day.
        let last = to_date(until.take().as_ref(), "9999-12-31")?;
        dates = Some(to_date(args.since.as_ref(), "")?..=last);
    }
    if dates.as_ref().is_some_and(RangeInclusive::is_empty) {
        return Err(Error::Rejected("the range starts after its end".to_owned()));
    }
    let bounds = args.since.into_iter().chain(until);
    let first = bounds.fold(first, |request, (name, value)| request.parameter(name, value));
    let mut table = Table::default();
    let mut pager = Pager::new(first);
    let columns =
        if args.by_day { "type,identifier,limit,date,total" } else { UsagePeriod::COLUMNS };
    let mut header = Some(columns.split(','));
    while let Some(response) = pager.fetch(&client).await? {
        let UsagePage { mut periods, cursor } = response.json()?;
        if let Some(dates) = &dates {
            periods.retain_mut(|UsagePeriod { statement, .. }| {
                statement.days.retain(|date, _| dates.contains(date));
                !statement.days.is_empty()
            });
        }
        if cursor.is_none() {
            let parse_header = |name| response.header(name)?.parse().ok();
            warn_if_partial(parse_header("x-expired-until"), parse_header("x-archived-until"));
            if let Some(count) = parse_header("x-redacted-omitted") {
                errln!(
                    "warning: {count} entries of the usage logs in this range are redacted, so statements of any customer may be missing"
                );
            }
        }
        if let Some(dir) = &args.receipts {
            let paths = periods.iter().flat_map(|period| &period.receipts);
            stream::iter(paths.map(Ok))
                .try_for_each_concurrent(RECEIPTS_IN_FLIGHT, |path| {
                    save_receipt(&client, path, dir)
                })
                .await?;
        }
        let rows = periods.iter().flat_map(|period| to_rows(period, args.by_day));
        let header = header.take().map(|names| names.map(Cell::text).collect());
        let rows = header.into_iter().chain(rows);
        let text = args.format.format_page(args.csv, &mut table, &periods, rows);
        // The receipts are still wanted if standard output is closed.
        if !terminal::print(&text)? && args.receipts.is_none() {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Downloads the receipt at `path`, one of [`UsagePeriod::receipts`], to the file `ID.tlog-proof` in `dir`.
async fn save_receipt(client: &Client, path: &str, dir: &Path) -> Result<(), Error> {
    let is_id = |id: &str| id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let (route, id) = path.split_once("?id=").filter(|(_, id)| is_id(id)).ok_or_else(|| {
        Error::Cluster(format!("malformed path of a receipt: {}", sanitize(path)))
    })?;
    let receipt = client.call(&Request::get(route.split('/').skip(1)).parameter("id", id)).await?;
    receipt.error_for_status()?;
    let file = dir.join(format!("{id}.tlog-proof"));
    let written =
        std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&file, receipt.bytes()));
    written.map_err(|source| Error::Write { path: file, source })
}
