//! `POST /feed`: the entries of all logs of a binding, in commit order.
//!
//! A request reads a page, like a query. If the page is empty, the request releases its query slot, waits for new
//! entries on this node, and reads again.

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use tokio::select;
use tokio::time::{Instant, sleep, sleep_until};

use tallykeep_machine::{Namespace, ObjectRef, Snapshot};
use tallykeep_primitives::bounds::QUERY_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::audit::feed::{self, Cursor, Feed, Sink, Start};
use tallykeep_runtime::deadline;

use super::entries::{PageBudget, entries_response};
use crate::base::body::Payload;
use crate::base::error::{HttpResult, Problem};
use crate::base::json::{self, FeedBody};
use crate::bounds::FEED_PAUSE;
use crate::context::api::{Api, ClientApi};
use crate::context::scope::ObjectScope;
use crate::middleware::auth::{VisibleLogs, describe_filter, set_audit_details};
use crate::middleware::traffic::LongPollTime;

/// The `action` of the admin audit log entries that record feed requests.
const FEED_ACTION: &str = "feed.post";

/// `POST /feed`: returns the next page of the feed, optionally waiting for new entries.
pub(crate) async fn read_feed(
    api: ClientApi,
    scope: ObjectScope,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    let mut body = body.parse(json::parse_feed_body)?;
    let namespace = scope.namespace.clone();
    scope.query_scope(&mut body.filter)?;
    set_audit_details(describe_filter(&body.filter));
    let began = Instant::now();
    let mut read_at = began;
    let page = long_poll(&api, &namespace, &headers, body, &mut read_at).await;
    let mut response = page.map_err(Problem).into_response();
    response.extensions_mut().insert(LongPollTime(read_at - began));
    Ok(response)
}

/// Reads the feed until there are entries to send, or the wait times out. Sets `wait_ended_at` each time a wait for new
/// entries ends.
async fn long_poll(
    api: &ClientApi,
    namespace: &Namespace,
    headers: &HeaderMap,
    mut body: FeedBody,
    wait_ended_at: &mut Instant,
) -> Result<Response> {
    let until = Instant::now() + body.wait;
    loop {
        // Checked on each iteration, because a token may expire or be revoked while its request waits.
        let logs = api.guard.visible_logs(headers)?;
        let page = deadline::scope(read_page(api, namespace, logs, &body));
        let Page { items, cursor, more } = page.await?;
        if items.is_empty() && !more && Instant::now() < until {
            let _waiting = api.work.feeds.try_acquire(api.client, 1)?;
            let has_grown = select! {
                biased;
                () = api.tail.wait_for_shutdown() => false,
                () = sleep_until(until) => false,
                grown = wait_for_entries(api, &cursor) => grown.map(|()| true)?,
            };
            *wait_ended_at = Instant::now();
            if has_grown {
                body.start = Start::At(cursor);
                continue;
            }
        }
        let rest = format!(r#","cursor":"{}","more":{more}"#, cursor.to_text());
        return Ok(entries_response(items, &rest));
    }
}

/// Waits until this node has applied an entry after `cursor`.
async fn wait_for_entries(api: &Api, cursor: &Cursor) -> Result<()> {
    let mut progress = api.cluster.progress();
    loop {
        sleep(FEED_PAUSE).await;
        progress.borrow_and_update();
        if cursor.has_unread_entries(api.cluster.state()).map_err(Error::read_failed)? {
            return Ok(());
        }
        progress.changed().await.map_err(|_| Error::unavailable("this node is stopping"))?;
    }
}

/// A page of the feed.
struct Page {
    /// `{"log":…,"entry":…}` for each entry.
    items: Vec<Bytes>,
    cursor: Cursor,
    /// Whether more entries are available after this page.
    more: bool,
}

async fn read_page(
    api: &ClientApi,
    namespace: &Namespace,
    logs: VisibleLogs,
    body: &FeedBody,
) -> Result<Page> {
    let node = api.cluster.clone();
    let FeedBody { filter, limit, start, .. } = body.clone();
    let namespace = namespace.clone();
    let budget = PageBudget::new(api);
    let mut sink = PageBuilder { namespace, logs, limit, budget, items: Vec::new(), bytes: 0 };
    let read = move |snapshot: &dyn Snapshot| {
        let incarnation = node.identity().incarnation().map_or(0, u128::from).to_be_bytes();
        let feed = Feed { namespace: sink.namespace.id(), incarnation };
        let cursor = feed::page(snapshot, feed, start, &filter, &mut sink)?;
        let more = cursor.has_unread_entries(snapshot).map_err(Error::read_failed)?;
        match sink.budget.error {
            Some(rejection) if sink.items.is_empty() => Err(rejection),
            _ => Ok(Page { items: sink.items, cursor, more }),
        }
    };
    api.run_query(read).await
}

/// Collects the items of a feed page, up to the limits on count, size and memory.
struct PageBuilder {
    namespace: Namespace,
    logs: VisibleLogs,
    limit: usize,
    budget: PageBudget,
    items: Vec<Bytes>,
    /// The total size of `items`, in bytes.
    bytes: usize,
}

impl Sink for PageBuilder {
    fn accepts_log(&self, log: &ObjectRef) -> bool {
        self.logs.contains(log)
    }

    fn try_push(&mut self, log: &ObjectRef, text: Bytes) -> bool {
        // With `auth.record_reads`, each page would otherwise cause the next one, for ever.
        if self.logs.is_admin_log(log) && is_feed_request_entry(&text) {
            return true;
        }
        let name = log.name.clone().unwrap_or_else(|| self.namespace.format_id(log.id));
        let name = serde_json::to_vec(&name).expect("a string serializes to JSON");
        let item = [&br#"{"log":"#[..], &name, br#","entry":"#, &text, b"}"].concat();
        let bytes = self.bytes + item.len();
        if self.items.len() == self.limit
            || bytes > QUERY_BYTES_MAX
            || !self.budget.try_reserve(bytes)
        {
            return false;
        }
        self.bytes = bytes;
        self.items.push(item.into());
        true
    }
}

/// Returns true if an entry of the admin audit log records a feed request.
fn is_feed_request_entry(text: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Recorded<'a> {
        action: &'a str,
    }
    serde_json::from_slice(text).is_ok_and(|Recorded { action }| action == FEED_ACTION)
}
