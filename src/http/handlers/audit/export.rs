//! `GET /export`: an audit log, or one shard of it, as JSON, NDJSON or CSV.
//!
//! One thread reads a snapshot. Another formats the entries, and sends them through a short queue to the response
//! (`base/stream.rs`). So memory use is constant, regardless of the log's size and the client's speed.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{HeaderName, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;

use tallykeep_archive::Export;
use tallykeep_machine::Settings;
use tallykeep_machine::audit::ledger;
use tallykeep_primitives::error::{Code, Error};
use tallykeep_query::audit::csv;
use tallykeep_query::{Filter, Gap, Order, Scope, Walk, find_gap};
use tallykeep_runtime::background;

use super::proof::{self, TargetLog};
use crate::base::budget::Permit;
use crate::base::error::HttpResult;
use crate::base::parameters::{ExportParameters, Format, invalid_parameter, parse_export};
use crate::base::stream::{self, ChunkSender, ClientError, DetectsTruncation};
use crate::bounds::EXPORT_CHUNK_BYTES;
use crate::context::api::ClientApi;
use crate::context::denial_record::count_left_out;
use crate::context::scope::ObjectScope;

/// `X-Csv-Escape`: how cells that a spreadsheet would execute are escaped.
const CSV_ESCAPE: HeaderName = HeaderName::from_static("x-csv-escape");
/// `X-Expired-Until`: entries up to this time, in ms since the Unix epoch, may be missing because they have expired.
const EXPIRED_UNTIL: HeaderName = HeaderName::from_static("x-expired-until");
/// `X-Archived-Until`: entries up to this time, in ms since the Unix epoch, may be only in the archive.
const ARCHIVED_UNTIL: HeaderName = HeaderName::from_static("x-archived-until");
/// `X-Restore-Time`: a restore at this time, in ms since the Unix epoch, may have lost entries of the period.
const RESTORE_TIME: HeaderName = HeaderName::from_static("x-restore-time");
/// `X-Redacted-Omitted`: up to this many entries of the period are redacted, so the filter cannot match them.
pub(crate) const REDACTED_OMITTED: HeaderName = HeaderName::from_static("x-redacted-omitted");
/// `X-Denials-Left-Out`: this many denials of the period are missing from their record.
const DENIALS_LEFT_OUT: HeaderName = HeaderName::from_static("x-denials-left-out");

/// How long rare matches wait for a full chunk. A proxy would end a silent response, and a waiting entry would escape a
/// redaction.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The result of reading the next entries of an export: `None` after the last entry.
type Chunk = io::Result<Option<Vec<Bytes>>>;

/// `GET /export`: exports the shard named in the URL path, or all shards in the time range.
pub(crate) async fn export_entries(
    api: ClientApi,
    scope: ObjectScope,
    _: DetectsTruncation,
    uri: Uri,
) -> HttpResult {
    let mut parameters = parse_export(uri.query().unwrap_or_default())?;
    if parameters.reads_archive {
        return start_archive_export(&api, scope, parameters).await;
    }
    let scope = scope.query_scope(&mut parameters.filter)?;
    start_export(&api, scope, parameters).await
}

/// `GET /ledger`: exports the whole ledger, oldest entry first.
pub(crate) async fn export_ledger(api: ClientApi, _: DetectsTruncation) -> HttpResult {
    let filter = Filter { order: Order::Asc, ..Filter::default() };
    let parameters = ExportParameters { format: Format::Ndjson, filter, reads_archive: false };
    start_export(&api, Scope::Object(ledger::object_ref()), parameters).await
}

/// Returns a layer that compresses exports for clients that accept gzip. Uses the fastest level, to leave CPU time for
/// rate limit checks.
pub(crate) fn gzip_layer() -> CompressionLayer {
    CompressionLayer::new().quality(CompressionLevel::Fastest)
}

/// Opens a snapshot and starts to stream its entries.
async fn start_export(api: &ClientApi, scope: Scope, parameters: ExportParameters) -> HttpResult {
    let claim = api.work.exports.try_acquire(api.client, 1)?;
    let snapshot = api.cluster.reads().snapshot().await?;
    let ExportParameters { format, filter, .. } = parameters;
    let gap = find_gap(api.cluster.state(), &scope, &filter, api.cluster.now_ms());
    let gap = gap.map_err(Error::read_failed)?;
    let (node, bindings) = (api.cluster.clone(), api.bindings.clone());
    let open = move || {
        let left_out = count_left_out((&*snapshot, node.state()), &bindings, &scope, &filter)?;
        Ok((snapshot, Walk::new(&scope, filter), left_out))
    };
    let (snapshot, mut walk, left_out) =
        background::blocking(open).await.map_err(Error::read_failed)?;
    // The reader thread may exit after the writer thread, and must not outlive the claim.
    let reading = claim.clone();
    let mut next = prefetch(move || {
        let _claim = &reading;
        walk.next_chunk(&*snapshot)
    });
    let mut response = stream_response(claim, format, move || {
        let chunk = next()?;
        Ok(chunk.map(|chunk| chunk.into_iter().map(|found| found.text).collect()))
    });
    response.headers_mut().extend(left_out.map(|count| (DENIALS_LEFT_OUT, count.into())));
    add_gap_headers(&mut response, gap);
    Ok(response)
}

/// Starts to stream the archived and the live entries of a period.
async fn start_archive_export(
    api: &ClientApi,
    scope: ObjectScope,
    parameters: ExportParameters,
) -> HttpResult {
    let ExportParameters { format, mut filter, .. } = parameters;
    if scope.restrictions.tenant().is_some() {
        let why = "a tenant's token cannot export the archive";
        return Err(Error::new(Code::TenantNotAllowed, why).into());
    }
    let namespace = scope.namespace.clone();
    let scope = scope.query_scope(&mut filter)?;
    let url = api.cluster.read(Settings::load).await?.archive;
    let url = url.ok_or_else(|| invalid_parameter("archive: the cluster has no archive"))?;
    let claim = api.work.archive_exports.try_acquire(api.client, 1)?;
    let opened = Export::open(&api.custodian, &url, &namespace, scope, filter).await;
    let mut export = opened.map_err(|error| match error.kind() {
        // Clients would retry a 5xx in vain.
        io::ErrorKind::NotFound => Error::not_found(error.to_string()),
        _ => Error::internal(error.to_string()),
    })?;
    let gap = Gap { expired_until_ms: export.expired_until_ms, archived_until_ms: None };
    let Export { restored_ms, redacted_omitted, .. } = export;
    let body = stream::spawn_body(move |mut sender| {
        let next = move |sender: &ChunkSender| {
            let _claim = &claim;
            let texts = sender.run_while_connected(export.next_chunk())??;
            Ok(texts.map(|texts| texts.into_iter().map(Bytes::from).collect()))
        };
        if let Err(error) = try_write_export(format, next, &mut sender) {
            log_failure(&error);
            sender.abort_with(&error);
        }
    });
    let mut response = export_response(format, body);
    let headers = response.headers_mut();
    headers.extend(restored_ms.map(|ms| (RESTORE_TIME, ms.into())));
    headers.extend((redacted_omitted > 0).then(|| (REDACTED_OMITTED, redacted_omitted.into())));
    add_gap_headers(&mut response, gap);
    Ok(response)
}

/// States in the headers of `response` which entries its body may lack.
pub(crate) fn add_gap_headers(response: &mut Response, gap: Gap) {
    let headers = response.headers_mut();
    headers.extend(gap.expired_until_ms.map(|ms| (EXPIRED_UNTIL, ms.into())));
    headers.extend(gap.archived_until_ms.map(|ms| (ARCHIVED_UNTIL, ms.into())));
}

/// Runs `next` on a background thread, one chunk ahead. Returns a function that receives the chunks.
fn prefetch<T: Send + 'static>(
    mut next: impl FnMut() -> io::Result<Option<T>> + Send + 'static,
) -> impl FnMut() -> io::Result<Option<T>> + Send {
    let (sender, chunks) = sync_channel(1);
    background::spawn("http-read", move || {
        loop {
            let chunk = next();
            let goes_on = matches!(chunk, Ok(Some(_)));
            // Sending fails if the client has disconnected.
            if sender.send(chunk).is_err() || !goes_on {
                return;
            }
        }
    });
    move || chunks.recv().unwrap_or_else(|_| Err(io::Error::other("the reader thread stopped")))
}

/// `…/tlog/bundle`: exports a whole log, with everything that is needed to verify it offline.
pub(crate) async fn export_bundle(
    api: ClientApi,
    TargetLog(object): TargetLog,
    _: DetectsTruncation,
) -> HttpResult {
    let claim = api.work.exports.try_acquire(api.client, 1)?;
    let bundle = api.custodian.open_bundle(&object, 0).await?;
    let mut bundle = bundle.ok_or_else(proof::shard_not_found)?;
    Ok(stream_response(claim, Format::Ndjson, move || bundle.next_lines()))
}

/// Builds a response that streams the chunks of lines or entries that `next` returns.
fn stream_response(
    export_permit: Arc<Permit>,
    format: Format,
    next: impl FnMut() -> Chunk + Send + 'static,
) -> Response {
    let body = stream::spawn_body(move |pieces| {
        let _claim = export_permit;
        write_export(format, next, pieces);
    });
    export_response(format, body)
}

fn export_response(format: Format, body: Body) -> Response {
    let (content_type, disposition) = match format {
        Format::Json => ("application/json", "attachment; filename=\"audit-log.json\""),
        Format::Ndjson => ("application/x-ndjson", "attachment; filename=\"audit-log.ndjson\""),
        Format::Csv { .. } => {
            ("text/csv; charset=utf-8; header=present", "attachment; filename=\"audit-log.csv\"")
        }
    };
    let headers = [(CONTENT_TYPE, content_type), (CONTENT_DISPOSITION, disposition)];
    let mut response = (headers, body).into_response();
    if let Format::Csv { escape, .. } = format {
        let rule = if escape { "apostrophe-v1" } else { "none" };
        response.headers_mut().insert(CSV_ESCAPE, HeaderValue::from_static(rule));
    }
    response
}

/// Writes the chunks that `next` returns, until there are no more or the client has disconnected. Blocks the calling
/// thread.
fn write_export(format: Format, mut next: impl FnMut() -> Chunk, mut sender: ChunkSender) {
    if let Err(error) = try_write_export(format, |_| next(), &mut sender) {
        log_failure(&error);
    }
}

fn log_failure(error: &io::Error) {
    match ClientError::from_io(error) {
        // A client may disconnect early. That is not an error.
        Some(ClientError::Disconnected) => tracing::debug!("the client of an export disconnected"),
        Some(ClientError::TooSlow) => tracing::warn!("an export was cut off: {error}"),
        None => tracing::error!("an export was cut off: {error}"),
    }
}

fn try_write_export(
    format: Format,
    mut next_chunk: impl FnMut(&ChunkSender) -> Chunk,
    sender: &mut ChunkSender,
) -> io::Result<()> {
    let mut out = match format {
        Format::Json => br#"{"entries":["#.to_vec(),
        Format::Ndjson => Vec::new(),
        Format::Csv { bom, .. } => {
            let bom = if bom { "\u{feff}" } else { "" };
            [bom.as_bytes(), csv::HEADER].concat()
        }
    };
    let mut count = 0;
    let mut last_sent = Instant::now();
    while let Some(entries) = next_chunk(sender)? {
        // A scan that matches nothing sends nothing, and would not notice that the client has disconnected.
        sender.check_connected()?;
        // Each entry is followed by a comma or a line break.
        out.reserve(entries.iter().map(|entry| entry.len() + 1).sum());
        match format {
            Format::Json => {
                for (index, entry) in entries.iter().enumerate() {
                    if count + index > 0 {
                        out.push(b',');
                    }
                    out.extend_from_slice(entry);
                }
            }
            Format::Ndjson => {
                for entry in &entries {
                    out.extend_from_slice(entry);
                    out.push(b'\n');
                }
            }
            Format::Csv { escape, .. } => out.extend(csv::format_rows(&entries, escape)?),
        }
        count += entries.len();
        let is_due = !out.is_empty() && last_sent.elapsed() >= FLUSH_INTERVAL;
        if is_due || out.len() >= EXPORT_CHUNK_BYTES {
            sender.send(std::mem::take(&mut out))?;
            last_sent = Instant::now();
        }
    }
    // This may free a slot, which the client needs if it starts another export right after this one.
    drop(next_chunk);
    if format == Format::Json {
        out.extend_from_slice(format!(r#"],"count":{count}}}"#).as_bytes());
    }
    if !out.is_empty() {
        sender.send(out)?;
    }
    sender.finish()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::to_bytes;
    use axum::http::Request;
    use axum::http::header::ACCEPT_ENCODING;
    use axum::routing::get;
    use tokio::sync::oneshot;
    use tower::ServiceExt;

    use super::*;
    use crate::bounds::STREAM_QUEUE_MAX;
    use crate::tests::header;

    /// Returns the body that a client receives from an export of `chunks`.
    async fn export_text(
        format: Format,
        chunks: Vec<io::Result<Vec<Bytes>>>,
    ) -> std::result::Result<String, axum::Error> {
        let mut chunks = chunks.into_iter();
        let body = stream::spawn_body(move |pieces| {
            write_export(format, || chunks.next().transpose(), pieces)
        });
        let bytes = to_bytes(body, usize::MAX).await?;
        Ok(String::from_utf8(bytes.into()).unwrap())
    }

    fn chunks() -> Vec<io::Result<Vec<Bytes>>> {
        let [a, b, c] = [r#"{"a":1}"#, r#"{"b":2}"#, r#"{"c":3}"#].map(Bytes::from);
        vec![Ok(vec![a, b]), Ok(vec![]), Ok(vec![c])]
    }

    #[tokio::test]
    async fn a_json_export_is_one_object_that_ends_with_the_count() {
        let whole = export_text(Format::Json, chunks()).await.unwrap();
        assert_eq!(whole, r#"{"entries":[{"a":1},{"b":2},{"c":3}],"count":3}"#);
        let empty = export_text(Format::Json, vec![]).await.unwrap();
        assert_eq!(empty, r#"{"entries":[],"count":0}"#);
    }

    #[tokio::test]
    async fn an_ndjson_export_has_one_entry_per_line() {
        let whole = export_text(Format::Ndjson, chunks()).await.unwrap();
        assert_eq!(whole, "{\"a\":1}\n{\"b\":2}\n{\"c\":3}\n");
        assert_eq!(export_text(Format::Ndjson, vec![]).await.unwrap(), "");
    }

    #[tokio::test]
    async fn a_csv_export_begins_with_its_header_row() {
        let format = Format::Csv { escape: true, bom: false };
        let header = "id,timestamp,type,action,userId,ip,details,other\r\n";
        assert_eq!(export_text(format, vec![]).await.unwrap(), header);
        let entry = r#"{"id":"i","timestamp":0,"type":"=t","action":"a","details":{}}"#;
        let whole = export_text(format, vec![Ok(vec![entry.into()])]).await.unwrap();
        let row = "i,1970-01-01T00:00:00.000Z,'=t,a,,,\"{}\",\r\n";
        assert_eq!(whole, format!("{header}{row}"));
    }

    #[tokio::test]
    async fn an_export_larger_than_the_stream_queue_is_complete() {
        let entry = Bytes::from(vec![b'x'; EXPORT_CHUNK_BYTES]);
        let many = 3 * STREAM_QUEUE_MAX;
        let chunks = (0..many).map(|_| Ok(vec![entry.clone()])).collect();
        let whole = export_text(Format::Ndjson, chunks).await.unwrap();
        assert_eq!(whole.len(), many * (EXPORT_CHUNK_BYTES + 1));
    }

    #[tokio::test]
    async fn an_export_that_fails_midway_aborts_the_response_body() {
        let mut chunks = chunks();
        chunks.push(Err(io::Error::other("disk")));
        assert!(export_text(Format::Ndjson, chunks).await.is_err());
    }

    #[tokio::test]
    async fn an_export_stops_when_its_client_disconnects() {
        for found in [vec![], vec![Bytes::from(vec![b'x'; EXPORT_CHUNK_BYTES])]] {
            let (ended, end) = oneshot::channel();
            let endless = move || Ok(Some(found.clone()));
            let body = stream::spawn_body(move |pieces| {
                write_export(Format::Json, endless, pieces);
                ended.send(()).unwrap();
            });
            drop(body);
            end.await.unwrap();
        }
    }

    /// Returns an export response for a client that accepts gzip. If `succeeds` is false, the
    /// export hits an I/O error after its last entry.
    async fn gzip_response(succeeds: bool) -> Response {
        let export = get(move || async move {
            let body = stream::spawn_body(move |pieces| {
                let mut chunks = chunks().into_iter().map(Some);
                let end = if succeeds { Ok(None) } else { Err(io::Error::other("disk")) };
                let mut end = Some(end);
                let next = || chunks.next().map_or_else(|| end.take().unwrap(), Option::transpose);
                write_export(Format::Ndjson, next, pieces);
            });
            export_response(Format::Ndjson, body)
        });
        let request = Request::get("/").header(ACCEPT_ENCODING, "gzip").body(Body::empty());
        let router = Router::new().route("/", export.layer(gzip_layer()));
        router.oneshot(request.unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn a_gzipped_export_that_fails_midway_aborts_the_response_body() {
        let whole = gzip_response(true).await;
        assert_eq!(header(&whole, "content-encoding"), "gzip");
        assert_eq!(header(&whole, "content-type"), "application/x-ndjson");
        assert!(to_bytes(whole.into_body(), usize::MAX).await.unwrap().starts_with(b"\x1f\x8b"));
        assert!(to_bytes(gzip_response(false).await.into_body(), usize::MAX).await.is_err());
    }

    #[test]
    fn export_headers_state_the_format_and_csv_escaping() {
        let csv = |escape| export_response(Format::Csv { escape, bom: false }, Body::empty());
        assert_eq!(header(&csv(true), "content-type"), "text/csv; charset=utf-8; header=present");
        assert_eq!(header(&csv(true), "x-csv-escape"), "apostrophe-v1");
        assert_eq!(header(&csv(false), "x-csv-escape"), "none");
        let json = export_response(Format::Json, Body::empty());
        assert_eq!(header(&json, "content-type"), "application/json");
        let disposition = "attachment; filename=\"audit-log.json\"";
        assert_eq!(header(&json, "content-disposition"), disposition);
        assert!(!json.headers().contains_key("x-csv-escape"));
    }
}
