//! `tallykeep count`: counts matching audit log entries, grouped by time and by a field.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter;
use std::ops::AddAssign;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use tallykeep_api_types::{Counts, GroupCount};
use tallykeep_client::Request;

use super::filters::ReadConditions;
use super::query::{warn_if_left_out, warn_if_partial};
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::{self, Output, Table, sanitize, to_json};
use crate::{Error, errln, time};

/// Arguments of `tallykeep count`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Group the counts by this field, such as `type`, `userId` or `details.order.status`.
    #[arg(long, value_name = "FIELD")]
    by: Option<String>,
    /// Group the counts by intervals of this length, such as `1h` or `1d`. Days start at midnight UTC.
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    interval: Option<Duration>,
    /// Also add up the whole numbers at this path, such as `_billed.amounts.tokens` or `details.bytes`.
    #[arg(long, value_name = "PATH")]
    sum: Option<String>,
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

/// Prints the counts in chronological order, with the largest sum or count first within each interval.
///
/// # Errors
/// If the cluster rejects the request, no node responds in time, or the output cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let all = fetch_counts(&args).await?;
    warn_if_partial(all.expired_until, all.archived_until);
    warn_if_left_out(all.denials_left_out);
    if let Some((unsummed @ 1.., path)) = all.unsummed.zip(args.sum.as_ref()) {
        errln!("{unsummed} of {} entries have no whole number at {}", all.total, sanitize(path));
    }
    let has_sum = args.sum.is_some();
    let is_shown = [args.interval.is_some(), args.by.is_some(), true, has_sum, has_sum];
    let select = |row: [String; 5]| {
        Vec::from_iter(row.into_iter().zip(is_shown).filter_map(|(cell, is)| is.then_some(cell)))
    };
    let text = match is_shown {
        _ if args.output.json => to_json(&all) + "\n",
        [false, false, ..] => format!("{}\n", all.sum.unwrap_or(all.total.into())),
        _ => {
            let header = ["TIME", "VALUE", "COUNT", "SUM", "UNSUMMED"].map(str::to_owned);
            let rows = iter::once(header).chain(all.counts.iter().map(format_row));
            Table::default().format_rows(rows.map(select))
        }
    };
    terminal::print(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

async fn fetch_counts(args: &Args) -> Result<Counts, Error> {
    let client = args.nodes.client()?;
    let mut body = args.conditions.to_json();
    body["by"] = json!(args.by);
    // A node of 0.6.0 rejects this field even if it is null.
    if let Some(path) = &args.sum {
        body["sum"] = json!(path);
    }
    body["intervalMs"] =
        json!(args.interval.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)));
    let mut all = Counts::default();
    let mut groups = BTreeMap::new();
    loop {
        let request = Request::post(["count"], body.to_string()).repeatable();
        let page: Counts = client.call(&args.target.route(request)).await?.json()?;
        all.total += page.total;
        add(&mut all.sum, page.sum);
        add(&mut all.unsummed, page.unsummed);
        add(&mut all.denials_left_out, page.denials_left_out);
        all.expired_until = all.expired_until.max(page.expired_until);
        all.archived_until = all.archived_until.max(page.archived_until);
        for group in page.counts {
            let key = (group.time, group.value.as_ref().map(|value| value.get().to_owned()));
            let GroupCount { count, sum, unsummed, .. } = group;
            let empty = GroupCount { count: 0, sum: None, unsummed: None, ..group };
            let total = groups.entry(key).or_insert(empty);
            total.count += count;
            add(&mut total.sum, sum);
            add(&mut total.unsummed, unsummed);
        }
        match page.cursor {
            Some(cursor) => body["cursor"] = cursor.into(),
            None => break,
        }
    }
    all.counts = groups.into_values().collect();
    all.counts.sort_by_key(|group| (group.time, Reverse((group.sum, group.count))));
    Ok(all)
}

fn add<T: AddAssign + Default>(total: &mut Option<T>, summand: Option<T>) {
    if let Some(summand) = summand {
        *total.get_or_insert_default() += summand;
    }
}

/// Formats one group of counted entries as table cells: the time, the field's value, the count, the sum, and the number of
/// entries without a summand.
fn format_row(group: &GroupCount) -> [String; 5] {
    let value = group.value.as_ref().map_or("-", |value| value.get());
    let value = serde_json::from_str(value).unwrap_or_else(|_| value.to_owned());
    let time = group.time.map(time::format_millis).unwrap_or_default();
    let (sum, unsummed) = (group.sum.unwrap_or(0), group.unsummed.unwrap_or(0));
    [time, value, group.count.to_string(), sum.to_string(), unsummed.to_string()]
}
