//! `tallykeep usage`: shows the usage of metered limits per identifier and period.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tallykeep_api_types::{UsagePage, UsagePeriod};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounds::USAGE_LIMIT_MAX;

use crate::bounds::COMMAND_TIMEOUT;
use crate::terminal::{self, Table, sanitize, to_json};
use crate::{Endpoints, Error, time};

/// Arguments of `tallykeep usage`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only this identifier.
    identifier: Option<String>,
    /// Only the policy of this type.
    #[arg(long = "type", value_name = "TYPE")]
    type_: Option<String>,
    /// The binding of the limiters; by default that of `/check`.
    #[arg(long, value_name = "BINDING")]
    binding: Option<String>,
    /// Only open periods, which are still being counted, or closed ones, which have a statement.
    #[arg(long, value_parser = ["open", "closed"])]
    status: Option<String>,
    /// Only open periods that have reached this percentage of their limit.
    #[arg(long, value_name = "PERCENT")]
    min_percent: Option<u64>,
    /// Only periods whose last moment is at this time or later.
    ///
    /// The time is a span before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
    #[arg(long, value_name = "TIME", value_parser = time::parse_range_start)]
    since: Option<u64>,
    /// Only periods whose last moment is at this time or earlier. A date includes that whole day.
    #[arg(long, value_name = "TIME", value_parser = time::parse_range_end)]
    until: Option<u64>,
    /// The output format.
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
    /// Write the receipts of the statements and their late corrections into this directory, for `tallykeep verify`.
    #[arg(long, value_name = "DIR")]
    receipts: Option<PathBuf>,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// A human-readable table.
    Table,
    /// One JSON object per line.
    Json,
    /// CSV with a header line.
    Csv,
}

/// Prints all periods that match, page by page.
///
/// # Errors
/// If the cluster rejects a request, no node responds in time, or a receipt cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let number = |number: Option<u64>| number.map(|number| number.to_string());
    let first = Request::get(["usage"]).parameter("limit", USAGE_LIMIT_MAX).parameters([
        ("binding", args.binding),
        ("type", args.type_),
        ("identifier", args.identifier),
        ("status", args.status),
        ("minPercent", number(args.min_percent)),
        ("startTime", number(args.since)),
        ("endTime", number(args.until)),
    ]);
    let (mut table, mut next) = (Table::new(), Some(first.clone()));
    let mut header = Some(UsagePeriod::COLUMNS.map(str::to_owned));
    while let Some(request) = next {
        let UsagePage { periods, cursor } = client.call(&request).await?.json()?;
        next = cursor.map(|cursor| first.clone().parameter("cursor", cursor));
        if let Some(dir) = &args.receipts {
            for path in periods.iter().flat_map(|period| &period.receipts) {
                save_receipt(&client, path, dir).await?;
            }
        }
        let rows = periods.iter().map(|period| period.to_row(time::format_millis));
        let rows = header.take().into_iter().chain(rows);
        let text = match args.format {
            Format::Table => {
                let rows = rows.map(|row| row.map(|cell| sanitize(&cell).into_owned()));
                table.format_rows(&rows.collect::<Vec<_>>()).into_bytes()
            }
            Format::Json => {
                periods.iter().map(|period| to_json(period) + "\n").collect::<String>().into_bytes()
            }
            Format::Csv => {
                let mut writer = csv::WriterBuilder::new()
                    .terminator(csv::Terminator::CRLF)
                    .from_writer(Vec::new());
                rows.for_each(|row| {
                    writer.write_record(row).expect("writing to a Vec cannot fail")
                });
                writer.into_inner().expect("writing to a Vec cannot fail")
            }
        };
        if !terminal::print(&text)? {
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
