//! `GET /usage`: the usage of metered limits by identifier, in open and closed periods.

use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use futures_util::{StreamExt, stream};

use tallykeep_api_types::{UsagePage, UsagePeriod, UsageStatus};
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Namespace, daily_shard, parse_day};
use tallykeep_primitives::bounded::{Integer, TimeMs};
use tallykeep_primitives::bounds::{QUERY_LIMIT_DEFAULT, USAGE_LIMIT_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::limits::usage::{self, Cursor, Period, Query};
use tallykeep_query::opaque::bad_cursor;
use tallykeep_runtime::deadline;

use crate::base::error::HttpResult;
use crate::base::parameters::{UsageFormat, UsageParameters, invalid_parameter};
use crate::base::response::json_response;
use crate::base::stream::DetectsTruncation;
use crate::context::api::ClientApi;
use crate::context::scope::ObjectScope;

/// `GET /usage`: returns a page of usage periods as JSON, or all periods as CSV.
pub(crate) async fn list_usage(
    api: ClientApi,
    scope: ObjectScope,
    query: UsageParameters,
    request: Request,
) -> HttpResult {
    let (mut parts, _) = request.into_parts();
    let type_ = query.r#type.map(String::from);
    let identifier = query.identifier.map(String::from);
    let name = type_
        .as_ref()
        .zip(identifier.as_ref())
        .map(|(type_, identifier)| format!("{type_}:{identifier}"));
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
    let namespace = scope.namespace.id();
    let pages = UsageReader {
        api,
        query: Query { namespace, type_, identifier, last_ms, last_day, is_open, percent_min },
    };
    match query.format {
        None | Some(UsageFormat::Json) => {
            let most = query.limit.map_or(QUERY_LIMIT_DEFAULT, |limit| limit.get() as usize);
            let bad = || bad_cursor("invalid cursor: use one that /usage returned");
            let cursor =
                query.cursor.map(|text| Cursor::parse(&text).ok_or_else(bad)).transpose()?;
            let (periods, cursor) = pages.read_page(most, cursor).await?;
            Ok(json_response(&UsagePage { periods, cursor: cursor.as_ref().map(Cursor::to_text) }))
        }
        Some(UsageFormat::Csv) if query.limit.is_none() && query.cursor.is_none() => {
            DetectsTruncation::from_request_parts(&mut parts, &()).await?;
            Ok(([(CONTENT_TYPE, "text/csv; charset=utf-8")], pages.into_csv().await?)
                .into_response())
        }
        Some(UsageFormat::Csv) => {
            Err(invalid_parameter("format=csv: not allowed with limit or cursor").into())
        }
    }
}

struct UsageReader {
    api: ClientApi,
    query: Query,
}

impl UsageReader {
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

    /// Streams all periods as CSV, reading each page after the client has consumed the previous one. An error after the
    /// first page aborts the body.
    async fn into_csv(self) -> Result<Body> {
        let (periods, cursor) = self.read_page(USAGE_LIMIT_MAX, None).await?;
        let first = to_csv(Some(UsagePeriod::COLUMNS), &periods);
        let rest = stream::try_unfold((self, cursor), async |(pages, cursor)| {
            let Some(cursor) = cursor else { return Ok::<_, Error>(None) };
            let (periods, cursor) =
                deadline::scope(pages.read_page(USAGE_LIMIT_MAX, Some(cursor))).await?;
            Ok(Some((to_csv(None, &periods), (pages, cursor))))
        });
        Ok(Body::from_stream(stream::iter([Ok(first)]).chain(rest)))
    }
}

fn to_csv(header: Option<&str>, periods: &[UsagePeriod]) -> Vec<u8> {
    let mut writer =
        csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(Vec::new());
    let header = header.map(|names| names.split(',').map(str::to_owned).collect());
    for row in header.into_iter().chain(periods.iter().map(UsagePeriod::to_row)) {
        writer.write_record(row).expect("writing to a Vec cannot fail");
    }
    writer.into_inner().expect("writing to a Vec cannot fail")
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
