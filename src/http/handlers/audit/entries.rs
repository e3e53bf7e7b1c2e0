//! `POST /log` and `POST /query`. The export is in [`super::export`].

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use uuid::Uuid;

use tallykeep_api_types::LogResponse;
use tallykeep_machine::{Operation, OperationResult, Outcome, Snapshot};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::error::Error;
use tallykeep_query::page;
use tallykeep_query::{Cursor, Gap, Page, find_gap};

use crate::base::body::Payload;
use crate::base::budget::Permit;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::json;
use crate::base::parameters::LogParameters;
use crate::base::response::{json_response, raw_json_response};
use crate::bounds::{EXPORT_CHUNK_BYTES, RESPONSE_BYTES_FREE};
use crate::context::api::ClientApi;
use crate::context::denial_record::count_left_out;
use crate::context::idempotency::{KeyHeader, mark_replayed};
use crate::context::scope::ObjectScope;
use crate::middleware::auth::{describe_filter, set_audit_details};

/// `POST /log`: appends an entry to the shard named in the URL path. If the path names no shard, uses the daily shard
/// for the timestamp that the leader assigns.
///
/// In that case, an `Idempotency-Key` is not scoped to the daily shard, so a retry after midnight is still recognized.
pub(crate) async fn append_entry(
    api: ClientApi,
    scope: ObjectScope,
    header: KeyHeader,
    rules: LogParameters,
    body: Payload,
) -> HttpResult {
    api.guard.record.check_writable(Some(scope.namespace.id()), scope.object.as_ref())?;
    let key = header.to_key(|| scope.key_scope(), body.bytes());
    let mapping = json::Mapping::for_entry(rules)?;
    let tenants = scope.tenant_rule();
    let read =
        |body: &[u8]| mapping.map_event(&Source::new(body), tenants, scope.restrictions.token_id());
    let entry = body.parse_entries(api.client, &api.work.long_bodies, read).await?;
    let operation = Operation::Log(entry.into_command(scope.shard()));
    let OperationResult { outcome, replayed } = api.proposer.execute(key, operation).await?;
    match outcome {
        Outcome::Logged { id } => Ok(mark_replayed(json_response(&to_log_response(id)), replayed)),
        other => Err(Problem(error::from_outcome(&other))),
    }
}

/// `POST /query`: returns matching entries from the shard named in the URL path, or from all shards in the time range.
pub(crate) async fn query_entries(api: ClientApi, scope: ObjectScope, body: Payload) -> HttpResult {
    let json::QueryBody { mut filter, limit, cursor } = body.parse(json::parse_query_body)?;
    let scope = scope.query_scope(&mut filter)?;
    set_audit_details(describe_filter(&filter));
    let cursor = cursor.map(|text| Cursor::parse(&text, &scope, &filter, None)).transpose()?;
    let (node, bindings) = (api.cluster.clone(), api.bindings.clone());
    let mut budget = PageBudget::new(&api);
    let read = move |snapshot: &dyn Snapshot| {
        let mut reserve = |bytes| budget.try_reserve(bytes);
        let page = page(snapshot, &scope, &filter, limit, cursor.as_ref(), &mut reserve);
        let page = page.map_err(Error::read_failed)?;
        let gap =
            find_gap(node.state(), &scope, &filter, node.now_ms()).map_err(Error::read_failed)?;
        let left_out = match cursor {
            None => count_left_out((snapshot, node.state()), &bindings, &scope, &filter),
            Some(_) => Ok(None),
        };
        match budget.error {
            Some(rejection) if page.entries.is_empty() => Err(rejection),
            _ => Ok((page, gap, left_out.map_err(Error::read_failed)?)),
        }
    };
    let (page, gap, left_out) = api.run_query(read).await?;
    Ok(page_response(page, gap, left_out))
}

/// Builds the response for a stored entry with this id.
pub(crate) fn to_log_response(id: [u8; 16]) -> LogResponse {
    let id = Uuid::from_bytes(id).hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned();
    LogResponse { success: true, id }
}

/// The memory budget of a page of results. When the budget cannot grow, the page ends early and returns a cursor.
pub(super) struct PageBudget {
    memory: Arc<Permit>,
    /// Number of bytes reserved for the page so far.
    bytes: usize,
    /// The error from the last attempt to reserve more memory, if it failed.
    pub(super) error: Option<Error>,
}

impl PageBudget {
    pub(super) fn new(api: &ClientApi) -> Self {
        Self { memory: api.request_memory.clone(), bytes: RESPONSE_BYTES_FREE, error: None }
    }

    /// Reserves memory for a page of `bytes` in total. Returns false if the memory is not available.
    pub(super) fn try_reserve(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        }
        // Claims memory in chunks, not for each entry.
        let more = bytes.next_multiple_of(EXPORT_CHUNK_BYTES) - self.bytes;
        self.error = self.memory.grow(more).err();
        if self.error.is_none() {
            self.bytes += more;
        }
        self.error.is_none()
    }
}

/// Builds the response `{"entries":[…],"count":n,"cursor":"…","expiredUntil":ms,"archivedUntil":ms}`, with the
/// entries' stored bytes.
fn page_response(
    Page { entries, cursor }: Page,
    gap: Gap,
    denials_left_out: Option<u64>,
) -> Response {
    let mut rest = String::new();
    if let Some(cursor) = cursor {
        let cursor = serde_json::to_string(&cursor).expect("a string serializes to JSON");
        rest += &format!(r#","cursor":{cursor}"#);
    }
    if let Some(expired_ms) = gap.expired_until_ms {
        rest += &format!(r#","expiredUntil":{expired_ms}"#);
    }
    if let Some(archived_ms) = gap.archived_until_ms {
        rest += &format!(r#","archivedUntil":{archived_ms}"#);
    }
    if let Some(count) = denials_left_out {
        rest += &format!(r#","denialsLeftOut":{count}"#);
    }
    entries_response(entries, &rest)
}

/// Builds the response `{"entries":[…],"count":n…}`. `extra_fields` contains further JSON fields, each preceded by a
/// comma.
pub(super) fn entries_response(entries: Vec<Bytes>, extra_fields: &str) -> Response {
    let begin = br#"{"entries":["#.to_vec();
    let end = format!(r#"],"count":{}{extra_fields}}}"#, entries.len());
    let commas = entries.len().saturating_sub(1);
    let entry_bytes: usize = entries.iter().map(Bytes::len).sum();
    let left = begin.len() + entry_bytes + commas + end.len();
    raw_json_response(Body::new(PageBody { begin, entries: entries.into_iter(), end, left }))
}

/// A response body that is serialized while it is sent, so that a large page is in memory only once.
struct PageBody {
    /// The text before the first entry; empty once sent.
    begin: Vec<u8>,
    entries: std::vec::IntoIter<Bytes>,
    end: String,
    /// Number of bytes that remain to be sent.
    left: usize,
}

impl HttpBody for PageBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let mut piece = std::mem::take(&mut self.begin);
        piece.reserve(self.left.min(EXPORT_CHUNK_BYTES));
        while piece.len() < EXPORT_CHUNK_BYTES
            && let Some(entry) = self.entries.next()
        {
            piece.extend_from_slice(&entry);
            if self.entries.len() > 0 {
                piece.push(b',');
            }
        }
        if self.entries.len() == 0 {
            piece.extend_from_slice(std::mem::take(&mut self.end).as_bytes());
        }
        self.left -= piece.len();
        Poll::Ready(Some(Ok(Frame::data(piece.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::text;

    #[tokio::test]
    async fn a_page_response_contains_entries_a_count_and_an_optional_cursor() {
        let entries = [r#"{"id":"a"}"#, r#"{"id":"b"}"#].map(Into::into).into();
        let more = Page { entries, cursor: Some("next".into()) };
        let body = r#"{"entries":[{"id":"a"},{"id":"b"}],"count":2,"cursor":"next"}"#;
        assert_eq!(text(page_response(more, Gap::default(), None)).await, body);
        let empty = Page { entries: vec![], cursor: None };
        assert_eq!(
            text(page_response(empty, Gap::default(), None)).await,
            r#"{"entries":[],"count":0}"#
        );
    }

    #[tokio::test]
    async fn a_large_page_response_contains_all_entries_and_matches_its_content_length() {
        let entry = Bytes::from(format!("{:?}", "x".repeat(EXPORT_CHUNK_BYTES / 3)));
        let response =
            page_response(Page { entries: vec![entry; 10], cursor: None }, Gap::default(), None);
        let announced = response.body().size_hint().exact().unwrap();
        let body = text(response).await;
        assert_eq!(body.len() as u64, announced);
        let read: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!((read["entries"].as_array().unwrap().len(), &read["count"]), (10, &10.into()));
    }
}
