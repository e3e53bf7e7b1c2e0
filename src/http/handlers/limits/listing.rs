//! The lists `/usage` and `/grants`, which are sent as pages of JSON or as one stream of CSV.

use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use futures_util::{StreamExt, stream};
use serde::Serialize;

use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::bounds::{QUERY_LIMIT_DEFAULT, USAGE_LIMIT_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::spreadsheet::{Cell, format_csv};
use tallykeep_query::limits::usage::Cursor;
use tallykeep_query::opaque::bad_cursor;
use tallykeep_runtime::deadline;

use crate::base::error::HttpResult;
use crate::base::parameters::{CsvEscape, ListFormat, invalid_parameter};
use crate::base::response::json_response;
use crate::base::stream::DetectsTruncation;

/// A list that is read page by page.
pub(super) trait Listing: Send + Sync + 'static {
    type Item: Send;

    /// The header line of the CSV.
    const COLUMNS: &str;

    /// Reads about `limit` items, and returns them with a cursor if there may be more.
    fn read_page(
        &self,
        limit: usize,
        cursor: Option<Cursor>,
    ) -> impl Future<Output = Result<(Vec<Self::Item>, Option<Cursor>)>> + Send;

    /// Builds the JSON body of a page.
    fn to_page(&self, items: Vec<Self::Item>, cursor: Option<String>) -> impl Serialize;

    /// Formats an item as a row of the CSV.
    fn to_row(item: &Self::Item) -> Vec<Cell<'_>>;
}

/// Responds with a page of `listing` as JSON, or with all of it as CSV.
pub(super) async fn respond<L: Listing>(
    listing: L,
    format: Option<ListFormat>,
    csv_escape: Option<CsvEscape>,
    limit: Option<Integer<1, { USAGE_LIMIT_MAX as u64 }>>,
    cursor: Option<String>,
    request: Request,
) -> HttpResult {
    match format {
        None | Some(ListFormat::Json) => {
            let limit = limit.map_or(QUERY_LIMIT_DEFAULT, |limit| limit.get() as usize);
            let cursor = cursor.map(|text| Cursor::parse(&text).ok_or_else(invalid_cursor));
            let (items, cursor) = listing.read_page(limit, cursor.transpose()?).await?;
            Ok(json_response(&listing.to_page(items, cursor.as_ref().map(Cursor::to_text))))
        }
        Some(ListFormat::Csv) if limit.is_none() && cursor.is_none() => {
            let (mut parts, _) = request.into_parts();
            DetectsTruncation::from_request_parts(&mut parts, &()).await?;
            let body = stream_csv(listing, csv_escape.is_none()).await?;
            Ok(([(CONTENT_TYPE, "text/csv; charset=utf-8")], body).into_response())
        }
        Some(ListFormat::Csv) => {
            Err(invalid_parameter("format=csv: not allowed with limit or cursor").into())
        }
    }
}

/// Returns the position at which a list of accounts continues, which is empty for the first page.
pub(super) fn to_account_position(cursor: Option<Cursor>) -> Result<Vec<u8>> {
    match cursor {
        None => Ok(Vec::new()),
        Some(Cursor::Open(from)) => Ok(from),
        Some(Cursor::Closed(..)) => Err(invalid_cursor()),
    }
}

pub(super) fn invalid_cursor() -> Error {
    bad_cursor("invalid cursor: use one that this route returned")
}

/// Streams all items as CSV, reading each page after the client has consumed the previous one. An error after the
/// first page aborts the body.
async fn stream_csv<L: Listing>(listing: L, escapes_formulas: bool) -> Result<Body> {
    let (items, cursor) = listing.read_page(USAGE_LIMIT_MAX, None).await?;
    let header = L::COLUMNS.split(',').map(Cell::text).collect();
    let first =
        format_csv([header].into_iter().chain(items.iter().map(L::to_row)), escapes_formulas);
    let rest = stream::try_unfold((listing, cursor), move |(listing, cursor)| async move {
        if cursor.is_none() {
            return Ok::<_, Error>(None);
        }
        let (items, cursor) = deadline::scope(listing.read_page(USAGE_LIMIT_MAX, cursor)).await?;
        Ok(Some((format_csv(items.iter().map(L::to_row), escapes_formulas), (listing, cursor))))
    });
    Ok(Body::from_stream(stream::iter([Ok(first)]).chain(rest)))
}
