//! `tallykeep count`: counts matching audit log entries, grouped by time and by a field.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use tallykeep_api_types::{Counts, GroupCount};
use tallykeep_client::Request;

use super::filters::ReadConditions;
use super::query::warn_if_partial;
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::{self, Output, format_table, to_json};
use crate::{Error, time};

/// Arguments of `tallykeep count`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Group the counts by this field, such as `type`, `userId` or `details.order.status`.
    #[arg(long, value_name = "FIELD")]
    by: Option<String>,
    /// Group the counts by intervals of this length, such as `1h` or `1d`. Days start at midnight UTC.
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    interval: Option<Duration>,
    #[command(flatten)]
    output: Output,
    /// Restricts the command to one shard. By default, all shards are read.
    #[command(flatten)]
    target: Target,
    /// The nodes to query.
    #[command(flatten)]
    nodes: Nodes,
    /// The filters that entries must match.
    #[command(flatten)]
    conditions: ReadConditions,
}

/// Prints the counts in chronological order, with the largest count first within each interval.
///
/// # Errors
/// If the cluster rejects the request, no node responds in time, or the output cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let all = fetch_counts(&args).await?;
    warn_if_partial(all.expired_until, all.archived_until);
    let rows = all.counts.iter().map(format_row);
    let text = match (args.interval, &args.by) {
        _ if args.output.json => to_json(&all) + "\n",
        (None, None) => format!("{}\n", all.total),
        (None, Some(_)) => {
            format_table(["VALUE", "COUNT"], rows.map(|[_, value, count]| [value, count]))
        }
        (Some(_), None) => {
            format_table(["TIME", "COUNT"], rows.map(|[time, _, count]| [time, count]))
        }
        (Some(_), Some(_)) => format_table(["TIME", "VALUE", "COUNT"], rows),
    };
    terminal::print(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

async fn fetch_counts(args: &Args) -> Result<Counts, Error> {
    let client = args.nodes.client()?;
    let mut body = args.conditions.to_json();
    body["by"] = json!(args.by);
    body["intervalMs"] =
        json!(args.interval.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)));
    let mut all = Counts::default();
    let mut groups = BTreeMap::new();
    loop {
        let request = Request::post(["count"], body.to_string()).repeatable();
        let page: Counts = client.call(&args.target.route(request)).await?.json()?;
        all.total += page.total;
        all.expired_until = all.expired_until.max(page.expired_until);
        all.archived_until = all.archived_until.max(page.archived_until);
        for group in page.counts {
            let key = (group.time, group.value.as_ref().map(|value| value.get().to_owned()));
            let count = group.count;
            groups.entry(key).or_insert(GroupCount { count: 0, ..group }).count += count;
        }
        match page.cursor {
            Some(cursor) => body["cursor"] = cursor.into(),
            None => break,
        }
    }
    all.counts = groups.into_values().collect();
    all.counts.sort_by_key(|group| (group.time, Reverse(group.count)));
    Ok(all)
}

/// Formats one group of counted entries as three table cells: the time, the field's value, and the count.
fn format_row(group: &GroupCount) -> [String; 3] {
    let value = group.value.as_ref().map_or("-", |value| value.get());
    let value = serde_json::from_str(value).unwrap_or_else(|_| value.to_owned());
    let time = group.time.map(time::format_millis).unwrap_or_default();
    [time, value, group.count.to_string()]
}
