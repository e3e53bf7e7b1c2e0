//! `tallykeep query`: prints audit log entries as a table or as raw JSON.

use std::process::ExitCode;

use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_api_types::{FeedItem, Page};
use tallykeep_client::{Query, Request};
use tallykeep_primitives::altered::Source;

use super::filters::Filters;
use super::follow::{self, FollowArgs};
use crate::bounds::{COMMAND_CELL_COLUMNS, COMMAND_PAGE_ENTRIES};
use crate::nodes::Nodes;
use crate::pages::Pages;
use crate::target::Target;
use crate::terminal::{self, Table, shell_quote, to_json, truncate};
use crate::{Error, errln, time};

/// Arguments of `tallykeep query`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pages: Pages,
    /// Print the entries as they are stored, one JSON object per line.
    #[arg(long)]
    json: bool,
    /// Show all table cells in full. By default, long cells are truncated.
    #[arg(long, conflicts_with = "json")]
    wide: bool,
    /// Restricts the command to one shard. By default, all shards are read.
    #[command(flatten)]
    target: Target,
    /// The nodes to query.
    #[command(flatten)]
    nodes: Nodes,
    /// The filters that entries must match.
    #[command(flatten)]
    filters: Filters,
    #[command(flatten)]
    following: FollowArgs,
}

/// Prints the entries page by page. A closed standard output is not an error.
///
/// # Errors
/// If the cluster rejects the query, no node responds in time, or the output cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let mut printer = if args.json { Printer::Lines } else { Printer::new_table(args.wide) };
    if args.following.follow {
        let binding = args.target.binding.as_deref();
        let filter = args.filters.to_filter();
        return follow::run(args.following, &args.nodes, binding, filter, printer).await;
    }
    let client = args.nodes.client()?;
    let mut left = if args.pages.all { u64::MAX } else { args.pages.max };
    let mut query =
        Query { filter: args.filters.to_filter(), limit: None, cursor: args.pages.cursor };
    let mut has_warned = false;
    loop {
        query.limit = Some(left.min(COMMAND_PAGE_ENTRIES) as u32);
        let page = client.call(&args.target.route(Request::query(&query))).await?;
        let page: Page = page.json()?;
        warn_if_left_out(page.denials_left_out);
        // Entries expire continuously, so each page may state a later time.
        if !has_warned {
            warn_if_partial(page.expired_until, page.archived_until);
            has_warned = page.expired_until.or(page.archived_until).is_some();
        }
        left = left.saturating_sub(page.entries.len() as u64);
        if !terminal::print(printer.format_page(&page.entries).as_bytes())? {
            return Ok(ExitCode::SUCCESS);
        }
        match page.cursor {
            None => return Ok(ExitCode::SUCCESS),
            Some(more) if left == 0 => {
                errln!("there are more: --all, or --cursor {}", shell_quote(&more));
                return Ok(ExitCode::SUCCESS);
            }
            more => query.cursor = more,
        }
    }
}

/// Warns on stderr if a result may lack entries that have left the cluster. The times are the response's `expiredUntil`
/// and `archivedUntil`, in ms since the Unix epoch.
pub(crate) fn warn_if_partial(expired_until_ms: Option<u64>, archived_until_ms: Option<u64>) {
    if let Some(until_ms) = expired_until_ms.filter(|ms| Some(*ms) > archived_until_ms) {
        let until = time::format_millis(until_ms);
        errln!("warning: entries up to {until} have expired, and may be missing from this result");
    }
    if let Some(until) = archived_until_ms.map(time::format_millis) {
        errln!(
            "warning: entries up to {until} may be only in the archive, which an operator can read with \
             `tallykeep export --with-archive --since DATE --until {until}`"
        );
    }
}

/// Warns if the record of denials is incomplete in the time range of a search.
pub(super) fn warn_if_left_out(count: Option<u64>) {
    if let Some(count) = count {
        errln!(
            "warning: {count} denials of that time were left out of the record. To see their types, use \
             `--action left_out`"
        );
    }
}

/// Formats audit log entries for output.
pub(crate) enum Printer {
    /// One unmodified JSON object per line.
    Lines,
    Table {
        table: Table,
        /// Maximum width of a cell, in terminal columns.
        cell: usize,
    },
}

impl Printer {
    fn new_table(wide: bool) -> Self {
        let head = ["TIME", "ID", "TYPE", "ACTION", "USER", "IP", "DETAILS"];
        let cell = if wide { usize::MAX } else { COMMAND_CELL_COLUMNS };
        Self::Table { table: Table::new(&head), cell }
    }

    /// Formats the next page of a feed.
    pub(crate) fn format_feed(&mut self, items: &[FeedItem]) -> String {
        match self {
            Self::Lines => items.iter().map(|item| to_json(item) + "\n").collect(),
            Self::Table { .. } => {
                self.format_page(&items.iter().map(|item| item.entry.clone()).collect::<Vec<_>>())
            }
        }
    }

    /// Formats the next page of query results.
    fn format_page(&mut self, entries: &[Box<RawValue>]) -> String {
        match self {
            Self::Lines => entries.iter().flat_map(|entry| [entry.get(), "\n"]).collect(),
            Self::Table { table, cell } => {
                table.format_rows(entries.iter().map(|entry| format_row(entry, *cell)))
            }
        }
    }
}

/// The fields of an entry that have a table column. Clients may have sent values of any JSON type.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Columns {
    id: Option<Box<RawValue>>,
    timestamp: Option<Box<RawValue>>,
    r#type: Option<Box<RawValue>>,
    action: Option<Box<RawValue>>,
    user_id: Option<Box<RawValue>>,
    ip: Option<Box<RawValue>>,
}

/// The fields that the column `DETAILS` omits: those with their own column, and those that only the server writes.
const NOT_IN_DETAILS: [&str; 8] =
    ["id", "timestamp", "type", "action", "userId", "ip", "writtenBy", "altered"];

/// Returns an entry's details and its further fields as one JSON object. Events from other software have no details, but
/// keep their fields at the top of the entry.
fn format_details(entry: &RawValue) -> String {
    let source = Source::new(entry.get().as_bytes());
    let mut members = Vec::new();
    for (name, value) in source.fields().into_iter().flatten() {
        match (name.trim_matches('"'), value.strip_prefix('{').and_then(|it| it.strip_suffix('}')))
        {
            ("details", Some("")) => {}
            ("details", Some(inner)) => members.push(inner.to_owned()),
            (name, _) if NOT_IN_DETAILS.contains(&name) => {}
            _ => members.push(format!("{name}:{value}")),
        }
    }
    format!("{{{}}}", members.join(","))
}

/// Formats an entry as table cells of at most `width` columns, with control characters escaped.
fn format_row(entry: &RawValue, width: usize) -> [String; 7] {
    let columns: Columns = serde_json::from_str(entry.get()).unwrap_or_default();
    let timestamp = columns.timestamp.map(|value| match serde_json::from_str(value.get()) {
        Ok(ms) => time::format_millis(ms),
        Err(_) => value.get().to_owned(),
    });
    let text = |value: Option<Box<RawValue>>| {
        value.map(|value| serde_json::from_str(value.get()).unwrap_or(value.get().to_owned()))
    };
    let details = Some(format_details(entry));
    let [id, kind, action, user, ip] =
        [columns.id, columns.r#type, columns.action, columns.user_id, columns.ip].map(text);
    [timestamp, id, kind, action, user, ip, details]
        .map(|cell| cell.map_or("-".into(), |cell| truncate(&cell, width)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(texts: &[&str]) -> Vec<Box<RawValue>> {
        texts.iter().map(|text| serde_json::from_str(text).unwrap()).collect()
    }

    #[test]
    fn query_results_are_printed_as_escaped_table_rows() {
        let page = entries(&[
            r#"{"id":"01a208b0-f3da-7000-8000-d7a1c3587c45","timestamp":1634558400007,"type":"t","action":"a","userId":"u","ip":"::1","details":{"n":1.0}}"#,
            r#"{"id":"x","timestamp":null,"type":7,"action":"\u001b[2J\nroot","details":{"s":"\u001b"}}"#,
        ]);
        let row = |cells: [&str; 7]| {
            let [time, id, kind, action, user, ip, details] = cells;
            format!("{time:24}  {id:36}  {kind:4}  {action:15}  {user:4}  {ip:3}  {details}\n")
        };
        let id = "01a208b0-f3da-7000-8000-d7a1c3587c45";
        let hostile = r"\u{1b}[2J\nroot";
        assert_eq!(
            Printer::new_table(false).format_page(&page),
            [
                row(["TIME", "ID", "TYPE", "ACTION", "USER", "IP", "DETAILS"]),
                row(["2021-10-18T12:00:00.007Z", id, "t", "a", "u", "::1", r#"{"n":1.0}"#]),
                row(["-", "x", "7", hostile, "-", "-", r#"{"s":"\u001b"}"#]),
            ]
            .concat()
        );
    }

    #[test]
    fn ndjson_query_output_prints_each_entry_byte_for_byte() {
        let texts = [r#"{"a" : 1.0e+2,"b":"\u0041"}"#, r#"{"n":9007199254740993}"#];
        let lines = Printer::Lines.format_page(&entries(&texts));
        assert_eq!(lines, format!("{}\n{}\n", texts[0], texts[1]));
    }

    #[test]
    fn long_table_cells_are_truncated_unless_full_output_is_requested() {
        let long = format!(r#"{{"details":{{"t":"{}"}}}}"#, "x".repeat(100));
        let page = entries(&[&long]);
        assert!(Printer::new_table(false).format_page(&page).ends_with("xxx…\n"));
        assert!(Printer::new_table(true).format_page(&page).ends_with("xxx\"}\n"));
    }

    #[test]
    fn the_details_column_includes_the_fields_of_a_shipped_event() {
        let page = entries(&[
            r#"{"id":"x","type":"t","details":{},"writtenBy":"0f","eventName":"DeleteBucket","request":{"n":1.0}}"#,
            r#"{"id":"y","details":{"a":1},"tenant":"acme"}"#,
        ]);
        assert_eq!(format_details(&page[0]), r#"{"eventName":"DeleteBucket","request":{"n":1.0}}"#);
        assert_eq!(format_details(&page[1]), r#"{"a":1,"tenant":"acme"}"#);
    }
}
