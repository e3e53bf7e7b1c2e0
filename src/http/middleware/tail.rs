//! Publishes the requests that this node handles to the clients of `GET /admin/tail`.
//!
//! Without tail clients, a request only reads one counter. With tail clients, an event for each request, or for each
//! check of a request, enters a fixed-size queue. A slow client loses the oldest events and receives their count, so no
//! request ever waits for a tail client. Events are not stored: a client receives none from before it connected.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{Method, Request};
use axum::response::Response;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use tallykeep_api_types::TailedRequest;
use tallykeep_machine::{Check, Decision, ObjectRef};
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::error::Result;
use tallykeep_runtime::metrics::metrics;

use crate::base::budget::{Budget, Client, Permit};
use crate::base::error::{Cause, LoggedStatus};
use crate::base::request_id::RequestId;
use crate::bounds::{TAIL_QUEUE_MAX, TAILS_MAX};
use crate::routing::target::Target;

/// Publishes completed requests to the clients of `/admin/tail`.
pub(crate) struct Tail {
    /// The number of connected `/admin/tail` clients.
    watchers: AtomicUsize,
    slots: Arc<Budget>,
    events: broadcast::Sender<Arc<TailedRequest>>,
    ended: CancellationToken,
    node: u64,
    now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The details of a request in flight that are captured for `/admin/tail` clients.
pub(crate) struct CapturedRequest {
    method: Method,
    /// The object's name and id, if the path has them.
    name: Option<String>,
    id: Option<String>,
}

/// The object and identifier that a request, or one of its checks, operated on. Handlers attach it to the response for
/// `/admin/tail`, if the path does not name the object.
#[derive(Clone, Default)]
pub(crate) struct Subject {
    name: Option<String>,
    identifier: Option<String>,
    /// The HTTP status of this check, if it has its own result within a batch request.
    pub(crate) status: Option<u16>,
    /// Whether the check was allowed, although a soft limit would have denied it.
    pub(crate) would_deny: bool,
    /// Why the check was denied.
    pub(crate) reason: Option<DenialReason>,
}

/// The subscription of one `/admin/tail` client. Dropping it unsubscribes.
pub(crate) struct Watcher {
    pub(crate) tail: Arc<Tail>,
    pub(crate) events: broadcast::Receiver<Arc<TailedRequest>>,
    _slot: Arc<Permit>,
}

impl Tail {
    /// Creates the publisher for the node with the id `node`. `now_ms` reads the cluster's clock.
    pub(crate) fn new(node: u64, now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            watchers: AtomicUsize::new(0),
            slots: Budget::new("tails", TAILS_MAX),
            events: broadcast::Sender::new(TAIL_QUEUE_MAX),
            ended: CancellationToken::new(),
            node,
            now_ms: Box::new(now_ms),
        })
    }

    /// Ends the streamed responses of all `/admin/tail` clients.
    pub(crate) fn close(&self) {
        self.ended.cancel();
    }

    /// Completes when the node starts to shut down.
    pub(crate) async fn wait_for_shutdown(&self) {
        self.ended.cancelled().await;
    }

    fn has_subscribers(&self) -> bool {
        self.watchers.load(Ordering::Relaxed) > 0
    }

    /// Captures a request's details if there are tail clients. Requests for `/admin/tail` itself are skipped.
    pub(crate) fn capture<B>(
        &self,
        request: &Request<B>,
        target: &Target,
    ) -> Option<CapturedRequest> {
        let is_published = self.has_subscribers() && request.uri().path() != "/admin/tail";
        // A longer name is not valid.
        let name = || target.object_name().filter(|name| name.len() <= OBJECT_NAME_BYTES_MAX);
        let id = || target.object_id().filter(|id| id.len() == 64);
        is_published.then(|| CapturedRequest {
            method: request.method().clone(),
            name: name().map(str::to_owned),
            id: id().map(str::to_ascii_lowercase),
        })
    }

    /// Captures the object and identifier of a request for `/admin/tail`. Returns `None` if no client is subscribed.
    pub(crate) fn capture_subject(&self, object: &ObjectRef, identifier: &str) -> Option<Subject> {
        self.has_subscribers().then(|| Subject::new(object, identifier))
    }

    /// Captures the object and identifier of each check for `/admin/tail`, or nothing if no client is subscribed. Pass
    /// `None` for an invalid check.
    pub(crate) fn capture_subjects<'a>(
        &self,
        checks: impl Iterator<Item = Option<&'a Check>>,
    ) -> Vec<Subject> {
        let of = |check: &Check| Subject::new(&check.object, &check.identifier);
        match self.has_subscribers() {
            true => checks.map(|check| check.map(of).unwrap_or_default()).collect(),
            false => Vec::new(),
        }
    }

    /// Sends a completed request to the `/admin/tail` clients. `labels` are the request's binding, class and endpoint.
    pub(crate) fn publish(
        &self,
        captured: CapturedRequest,
        labels: [&str; 3],
        elapsed: Duration,
        request_id: &RequestId,
        response: &mut Response,
    ) {
        let CapturedRequest { method, name, id } = captured;
        let [binding, class, endpoint] = labels;
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let request = TailedRequest {
            time: (self.now_ms)(),
            node: self.node,
            // Clients can send methods of any length.
            method: method.as_str().chars().take(32).collect(),
            endpoint: endpoint.to_owned(),
            binding: text(binding),
            class: text(class),
            name,
            id,
            identifier: None,
            status: LoggedStatus::for_response(response).as_u16(),
            would_deny: false,
            reason: None,
            code: response.extensions().get().map(|cause: &Cause| cause.code.as_str().to_owned()),
            duration_ms: elapsed.as_micros() as f64 / 1000.0,
            request_id: request_id.as_str().to_owned(),
        };
        let subjects = response.extensions_mut().remove::<Vec<Subject>>();
        let subjects = subjects.unwrap_or_else(|| vec![Subject::default()]);
        for Subject { name, identifier, status, would_deny, reason } in subjects {
            let event = TailedRequest {
                name: request.name.clone().or(name),
                identifier,
                status: status.unwrap_or(request.status),
                would_deny,
                reason,
                ..request.clone()
            };
            // The last tail client may have disconnected.
            let _ = self.events.send(Arc::new(event));
        }
    }

    /// Subscribes a client of `/admin/tail`. Fails if the client exceeds its share of subscriptions.
    pub(crate) fn subscribe(self: &Arc<Self>, client: Client) -> Result<Watcher> {
        let slot = self.slots.try_acquire(client, 1)?;
        let events = self.events.subscribe();
        self.watchers.fetch_add(1, Ordering::Relaxed);
        metrics().tail_clients.inc();
        Ok(Watcher { tail: self.clone(), events, _slot: slot })
    }
}

impl Subject {
    fn new(object: &ObjectRef, identifier: &str) -> Self {
        Self {
            name: object.name.clone(),
            identifier: Some(identifier.to_owned()),
            ..Self::default()
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.tail.watchers.fetch_sub(1, Ordering::Relaxed);
        metrics().tail_clients.dec();
    }
}

/// Records why the checks of an atomic request were denied or, if the request was allowed, which of them a soft limit
/// would have denied.
pub(crate) fn record_decisions(subjects: &mut [Subject], decisions: &[Decision]) {
    let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);
    for (subject, decision) in subjects.iter_mut().zip(decisions) {
        subject.would_deny = is_allowed && decision.would_deny;
        subject.reason = decision.limit_decision.reason.filter(|_| !is_allowed);
    }
}

/// Attaches the objects and identifiers that a request operated on to its response, for `/admin/tail`.
pub(crate) fn attach_subjects(
    subjects: impl IntoIterator<Item = Subject>,
    mut response: Response,
) -> Response {
    let subjects: Vec<Subject> = subjects.into_iter().collect();
    if !subjects.is_empty() {
        response.extensions_mut().insert(subjects);
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;
    use crate::routes::ROUTER;

    #[test]
    fn requests_are_published_to_the_tail_stream_only_while_it_has_a_subscriber() {
        let tail = Tail::new(7, || 1_000);
        let capture_path = |path: &str| {
            let request = Request::post(path).body(()).unwrap();
            tail.capture(&request, &ROUTER.find(request.method(), path))
        };
        assert!(capture_path("/check").is_none());
        let mut watcher = tail.subscribe(Client::from_address([10, 0, 0, 1].into())).unwrap();
        let labels = ["B", "RateLimiter", "/check"];
        let captured = capture_path("/do/B/name/w%2Fx/check").unwrap();
        let elapsed = Duration::from_micros(1_500);
        let id = RequestId::new();
        tail.publish(captured, labels, elapsed, &id, &mut Response::new(Body::empty()));
        let object = tallykeep_machine::Namespace::new("a").object("wix:u");
        let mut response =
            attach_subjects(tail.capture_subject(&object, "u"), Response::new(Body::empty()));
        *response.status_mut() = axum::http::StatusCode::TOO_MANY_REQUESTS;
        tail.publish(capture_path("/check").unwrap(), labels, elapsed, &id, &mut response);
        tail.publish(
            capture_path("/admin/x").unwrap(),
            ["", "", "/admin"],
            elapsed,
            &id,
            &mut Response::new(Body::empty()),
        );
        let mut next_event = || {
            let event = watcher.events.try_recv().unwrap();
            assert_eq!(event.request_id, id.as_str());
            (event.name.clone(), event.identifier.clone(), event.binding.clone(), event.status)
        };
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(next_event(), (text("w/x"), None, text("B"), 200));
        assert_eq!(next_event(), (text("wix:u"), text("u"), text("B"), 429));
        assert_eq!(next_event(), (None, None, None, 200));
        assert!(capture_path("/admin/tail").is_none());
        drop(watcher);
        assert!(capture_path("/check").is_none());
    }

    #[test]
    fn one_client_cannot_take_all_tail_subscriptions() {
        let tail = Tail::new(1, || 0);
        let watch = |client: u8| tail.subscribe(Client::from_address([10, 0, 0, client].into()));
        let mut watchers: Vec<_> = std::iter::from_fn(|| watch(1).ok()).collect();
        assert_eq!(watchers.len(), TAILS_MAX / 2);
        assert_eq!(watch(1).err().unwrap().code.as_str(), "overloaded");
        assert!(watch(2).is_ok());
        watchers.pop();
        assert!(watch(1).is_ok());
    }
}
