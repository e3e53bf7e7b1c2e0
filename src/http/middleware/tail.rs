//! Publishes the requests that this node answers to the clients of `GET /admin/tail`.
//!
//! Without tail clients, a request only reads one counter. With them, an event for each request, or for each check of a
//! request, goes into a queue of fixed length. A slow client loses the oldest events and gets their number, so no
//! request ever waits for a tail client. Events are not stored: a client gets none from before it connected.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{Method, Request};
use axum::response::Response;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use tallykeep_api_types::TailedRequest;
use tallykeep_machine::{Check, ObjectRef};
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_primitives::error::Result;
use tallykeep_runtime::metrics::metrics;

use crate::base::budget::{Budget, Claim, Client};
use crate::base::error::LoggedStatus;
use crate::base::request_id::RequestId;
use crate::bounds::{TAIL_QUEUE_MAX, TAILS_MAX};
use crate::routing::target::Target;

/// A cheap handle to publish requests to tail clients.
#[derive(Clone)]
pub(crate) struct Tail {
    shared: Arc<Shared>,
}

struct Shared {
    /// The number of tail clients.
    watchers: AtomicUsize,
    places: Arc<Budget>,
    events: broadcast::Sender<Arc<TailedRequest>>,
    ended: CancellationToken,
    node: u64,
    now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// A request in flight, which is shown to tail clients.
pub(crate) struct Seen {
    method: Method,
    /// The object's name and id, if the path has them.
    name: Option<String>,
    id: Option<String>,
}

/// What a request, or one of its checks, is about, if its path does not say so. Stored with the answer.
#[derive(Clone, Default)]
pub(crate) struct Subject {
    name: Option<String>,
    identifier: Option<String>,
    /// The status of a check that has its own result.
    pub(crate) status: Option<u16>,
}

/// A tail client, until this is dropped.
pub(crate) struct Watcher {
    tail: Tail,
    pub(crate) events: broadcast::Receiver<Arc<TailedRequest>>,
    _place: Arc<Claim>,
}

impl Tail {
    /// For the node with this id. `now_ms` is the cluster's clock.
    pub(crate) fn new(node: u64, now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let shared = Shared {
            watchers: AtomicUsize::new(0),
            places: Budget::new("tails", TAILS_MAX),
            events: broadcast::Sender::new(TAIL_QUEUE_MAX),
            ended: CancellationToken::new(),
            node,
            now_ms: Box::new(now_ms),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Ends the answers to all tail clients.
    pub(crate) fn end(&self) {
        self.shared.ended.cancel();
    }

    /// Completes when the node begins to stop.
    pub(crate) async fn ended(&self) {
        self.shared.ended.cancelled().await;
    }

    fn is_watched(&self) -> bool {
        self.shared.watchers.load(Ordering::Relaxed) > 0
    }

    /// Remembers a request if there are tail clients. The requests of tail clients themselves are left out.
    pub(crate) fn see<B>(&self, request: &Request<B>, target: &Target) -> Option<Seen> {
        let is_told = self.is_watched() && request.uri().path() != "/admin/tail";
        // A longer name is not valid.
        let name = || target.object_name().filter(|name| name.len() <= OBJECT_NAME_BYTES_MAX);
        let id = || target.object_id().filter(|id| id.len() == 64);
        is_told.then(|| Seen {
            method: request.method().clone(),
            name: name().map(str::to_owned),
            id: id().map(str::to_ascii_lowercase),
        })
    }

    /// What a request is about, if there are tail clients.
    pub(crate) fn subject(&self, object: &ObjectRef, identifier: &str) -> Option<Subject> {
        self.is_watched().then(|| Subject::new(object, identifier))
    }

    /// What each check of a request is about, if there are tail clients. An invalid check is `None`.
    pub(crate) fn subjects<'a>(
        &self,
        checks: impl Iterator<Item = Option<&'a Check>>,
    ) -> Vec<Subject> {
        let of = |check: &Check| Subject::new(&check.object, &check.identifier);
        match self.is_watched() {
            true => checks.map(|check| check.map(of).unwrap_or_default()).collect(),
            false => Vec::new(),
        }
    }

    /// Sends an answered request to the tail clients. `labels` are its binding, class and endpoint.
    pub(crate) fn answered(
        &self,
        seen: Seen,
        labels: [&str; 3],
        elapsed: Duration,
        request_id: &RequestId,
        response: &mut Response,
    ) {
        let Seen { method, name, id } = seen;
        let [binding, class, endpoint] = labels;
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let request = TailedRequest {
            time: (self.shared.now_ms)(),
            node: self.shared.node,
            // Clients can send methods of any length.
            method: method.as_str().chars().take(32).collect(),
            endpoint: endpoint.to_owned(),
            binding: text(binding),
            class: text(class),
            name,
            id,
            identifier: None,
            status: LoggedStatus::of(response).as_u16(),
            duration_ms: elapsed.as_micros() as f64 / 1000.0,
            request_id: request_id.text().to_owned(),
        };
        let subjects = response.extensions_mut().remove::<Vec<Subject>>();
        for Subject { name, identifier, status } in
            subjects.unwrap_or_else(|| vec![Subject::default()])
        {
            let event = TailedRequest {
                name: request.name.clone().or(name),
                identifier,
                status: status.unwrap_or(request.status),
                ..request.clone()
            };
            // The last tail client may have disconnected.
            let _ = self.shared.events.send(Arc::new(event));
        }
    }

    /// Adds a tail client.
    pub(crate) fn watch(&self, client: Client) -> Result<Watcher> {
        let place = self.shared.places.claim(client, 1)?;
        let events = self.shared.events.subscribe();
        self.shared.watchers.fetch_add(1, Ordering::Relaxed);
        metrics().tail_clients.inc();
        Ok(Watcher { tail: self.clone(), events, _place: place })
    }
}

impl Subject {
    fn new(object: &ObjectRef, identifier: &str) -> Self {
        Self { name: object.name.clone(), identifier: Some(identifier.to_owned()), status: None }
    }
}

impl Watcher {
    /// Cancelled when the node stops.
    pub(crate) fn ended(&self) -> CancellationToken {
        self.tail.shared.ended.clone()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.tail.shared.watchers.fetch_sub(1, Ordering::Relaxed);
        metrics().tail_clients.dec();
    }
}

/// Stores with an answer what its request is about.
pub(crate) fn about(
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
    fn requests_are_told_of_while_somebody_watches() {
        let tail = Tail::new(7, || 1_000);
        let see = |path: &str| {
            let request = Request::post(path).body(()).unwrap();
            tail.see(&request, &ROUTER.find(request.method(), path))
        };
        assert!(see("/check").is_none());
        let mut watcher = tail.watch(Client::at([10, 0, 0, 1].into())).unwrap();
        let labels = ["B", "RateLimiter", "/check"];
        let seen = see("/do/B/name/w%2Fx/check").unwrap();
        let took = Duration::from_micros(1_500);
        let id = RequestId::new();
        tail.answered(seen, labels, took, &id, &mut Response::new(Body::empty()));
        let object = tallykeep_machine::Namespace::new("a").object("wix:u");
        let mut response = about(tail.subject(&object, "u"), Response::new(Body::empty()));
        *response.status_mut() = axum::http::StatusCode::TOO_MANY_REQUESTS;
        tail.answered(see("/check").unwrap(), labels, took, &id, &mut response);
        tail.answered(
            see("/admin/x").unwrap(),
            ["", "", "/admin"],
            took,
            &id,
            &mut Response::new(Body::empty()),
        );
        let mut told = || {
            let event = watcher.events.try_recv().unwrap();
            assert_eq!(event.request_id, id.text());
            (event.name.clone(), event.identifier.clone(), event.binding.clone(), event.status)
        };
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(told(), (text("w/x"), None, text("B"), 200));
        assert_eq!(told(), (text("wix:u"), text("u"), text("B"), 429));
        assert_eq!(told(), (None, None, None, 200));
        assert!(see("/admin/tail").is_none());
        drop(watcher);
        assert!(see("/check").is_none());
    }

    #[test]
    fn one_client_that_watches_as_often_as_it_may_leaves_room_for_the_next() {
        let tail = Tail::new(1, || 0);
        let watch = |client: u8| tail.watch(Client::at([10, 0, 0, client].into()));
        let mut watchers: Vec<_> = std::iter::from_fn(|| watch(1).ok()).collect();
        assert_eq!(watchers.len(), TAILS_MAX / 2);
        assert_eq!(watch(1).err().unwrap().code.as_str(), "overloaded");
        assert!(watch(2).is_ok());
        watchers.pop();
        assert!(watch(1).is_ok());
    }
}
