//! `GET /usage`: the usage of metered limits by identifier, in open and closed periods.

use axum::extract::Request;
use serde::Serialize;

use tallykeep_api_types::{UsagePage, UsagePeriod, UsageStatus};
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Namespace, daily_shard, parse_day};
use tallykeep_primitives::bounded::{Integer, TimeMs};
use tallykeep_primitives::duration::DAY_MS;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::spreadsheet::Cell;
use tallykeep_query::limits::usage::{self, Cursor, Period, Query};
use tallykeep_query::{Filter, Scope, find_gap};

use super::listing::{self, Listing};
use crate::base::error::HttpResult;
use crate::base::parameters::{UsageParameters, invalid_parameter};
use crate::context::api::ClientApi;
use crate::context::scope::ObjectScope;
use crate::handlers::audit::export::{REDACTED_OMITTED, add_gap_headers};

/// `GET /usage`: returns a page of usage periods as JSON, or all periods as CSV.
pub(crate) async fn list_usage(
    api: ClientApi,
    scope: ObjectScope,
    query: UsageParameters,
    request: Request,
) -> HttpResult {
    let type_ = query.r#type.map(String::from);
    let identifier = query.identifier.map(String::from);
    let identifier_prefix = query.identifier_prefix.map(String::from);
    // A token that allows a name also allows all names that start with it.
    let name = type_
        .as_ref()
        .zip(identifier.as_ref().or(identifier_prefix.as_ref()))
        .map(|(type_, start)| format!("{type_}:{start}"));
    scope.restrictions.check_name(name.as_deref())?;
    let is_open = query.status.map(|status| status == UsageStatus::Open);
    let percent_min = query.min_percent.map(Integer::get);
    if is_open == Some(false) && percent_min.is_some() {
        return Err(invalid_parameter("status must be open with minPercent").into());
    }
    let last_ms =
        query.start_time.map_or(0, TimeMs::get)..=query.end_time.map_or(u64::MAX, TimeMs::get);
    let parse_date = |name, text: Option<String>, default| {
        let invalid = || invalid_parameter(format!("{name}: expected a date such as 2027-01-31"));
        text.map_or(Ok(default), |text| parse_day(&text).ok_or_else(invalid))
    };
    let last_day = parse_date("startDate", query.start_date, 0)?
        ..=parse_date("endDate", query.end_date, u32::MAX)?;
    if last_ms.is_empty() || last_day.is_empty() {
        return Err(invalid_parameter("the range starts after its end").into());
    }
    // A local date begins less than a day before the same date in UTC.
    let start_ms = (u64::from(last_day.start().saturating_sub(1)) * DAY_MS).max(*last_ms.start());
    let node = api.cluster.clone();
    let namespace = scope.namespace.id();
    let reader = UsageReader {
        api,
        query: Query {
            namespace,
            type_,
            identifier,
            identifier_prefix: identifier_prefix.unwrap_or_default(),
            last_ms,
            last_day,
            is_open,
            percent_min,
        },
    };
    let has_statements = is_open != Some(true) && percent_min.is_none();
    let mut redacted = 0;
    if has_statements {
        let query = reader.query.clone();
        let count = move |source: &dyn tallykeep_query::SnapshotSource, _| {
            query.count_redacted(&*source.snapshot_without_cells()).map_err(Error::read_failed)
        };
        redacted = reader.api.run_inspection(count).await?;
    }
    let mut response = listing::respond(
        reader,
        query.format,
        query.csv_escape,
        query.limit,
        query.cursor,
        request,
    )
    .await?;
    if redacted > 0 {
        response.headers_mut().insert(REDACTED_OMITTED, redacted.into());
    }
    if has_statements {
        let filter = Filter { start_ms: Some(start_ms), ..Filter::default() };
        let gap =
            find_gap(node.state(), &Scope::Namespace(usage_log::NAMESPACE), &filter, node.now_ms());
        add_gap_headers(&mut response, gap.map_err(Error::read_failed)?);
    }
    Ok(response)
}

struct UsageReader {
    api: ClientApi,
    query: Query,
}

impl Listing for UsageReader {
    type Item = UsagePeriod;

    const COLUMNS: &str = UsagePeriod::COLUMNS;

    async fn read_page(
        &self,
        limit: usize,
        cursor: Option<Cursor>,
    ) -> Result<(Vec<UsagePeriod>, Option<Cursor>)> {
        let query = self.query.clone();
        let node = self.api.cluster.clone();
        let read = move |source: &dyn tallykeep_query::SnapshotSource, now_ms| {
            let page = usage::page((source, node.state(), now_ms), &query, limit, cursor);
            let (periods, cursor) = page.map_err(Error::read_failed)?;
            Ok((periods.into_iter().map(to_api_period).collect(), cursor))
        };
        self.api.run_inspection(read).await
    }

    fn to_page(&self, periods: Vec<UsagePeriod>, cursor: Option<String>) -> impl Serialize {
        UsagePage { periods, cursor }
    }

    fn to_row(period: &UsagePeriod) -> Vec<Cell<'_>> {
        period.to_row()
    }
}

fn to_api_period(period: Period) -> UsagePeriod {
    let Period { type_: r#type, identifier, statement, corrections, entries } = period;
    let end_ms = statement.end_time;
    let receipts = entries.iter().map(|id| {
        let day = daily_shard(&Namespace::new(usage_log::NAME), end_ms).0.name.unwrap_or_default();
        format!("/do/{}/name/{day}/proof?id={id}", usage_log::NAME)
    });
    let status = if entries.is_empty() { UsageStatus::Open } else { UsageStatus::Closed };
    let receipts = receipts.collect();
    UsagePeriod { r#type, identifier, status, statement, corrections, receipts }
}
