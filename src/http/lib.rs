//! The HTTP API: turns requests into commands and reads, and their results into answers.
//!
//! This is the only crate that uses axum. Every node serves every route; [`propose`] sends commands to the leader. All
//! errors have the same form, and `base/error.rs` maps them. [`bounds`] has what a client may send.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod base;
pub mod bindings;
pub mod bounds;
mod connection;
#[doc(hidden)]
pub mod fuzzing;
mod handlers;
mod middleware;
mod openapi;
mod routes;
mod routing;
#[cfg(test)]
mod tests;
mod untrusted;

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use futures_util::FutureExt;
use serde::Serialize;

use tallykeep_cosign::Cosign;
use tallykeep_propose::Proposer;
use tallykeep_raft::{Node, Reads};
use tallykeep_tls::Reloadable;

use crate::bindings::Bindings;
use crate::bounds::{
    BACKUPS_MAX, EXPORTS_MAX, HASHES_MAX, INSPECTIONS_MAX, LONG_BODIES_MAX, METRICS_MAX,
    QUERIES_MAX,
};

use base::budget::Budget;
use base::tagged::Tagged;
pub use connection::{Connections, serve, serve_untrusted};
use handlers::envoy;
pub use handlers::limits::standard_headers::StandardHeaders;
pub use middleware::auth::{Auth, Guard, HostNames};
use middleware::request::Answering;
use middleware::tail::Tail;
pub use middleware::traffic::Telemetry;
use routes::Answer;
use routing::target::Target;

/// What all routes share.
pub struct Api {
    /// The only way to change the state.
    pub proposer: Proposer,
    /// Linearizable reads.
    pub reads: Reads,
    /// This node, as a member of the cluster.
    pub cluster: Node,
    /// Proves what the audit log contains.
    cosign: Cosign,
    /// The namespaces, by the names that clients use for them.
    pub bindings: Bindings,
    /// The certificates that this node uses.
    pub certificates: Vec<Arc<dyn Reloadable>>,
    /// Decides which requests are allowed.
    pub guard: Arc<Guard>,
    /// Further headers of decisions.
    standard_headers: Option<StandardHeaders>,
    /// The answer of `/openapi.json`.
    description: Tagged,
    /// Sends requests to clients of `/admin/tail`.
    tail: Tail,
    /// The budgets for concurrent work.
    work: Work,
    /// Finds the policies for descriptors of Envoy.
    trees: envoy::Trees,
}

/// Limits how much work this node does at once for all clients together. Each running task takes one unit.
struct Work {
    /// Long bodies with audit entries.
    long_bodies: Arc<Budget>,
    /// Pages of `/query`.
    queries: Arc<Budget>,
    /// Pages of objects.
    inspections: Arc<Budget>,
    /// Hashes of the whole state.
    hashes: Arc<Budget>,
    /// Answers of `/metrics`.
    metrics: Arc<Budget>,
    exports: Arc<Budget>,
    backups: Arc<Budget>,
}

impl Default for Work {
    fn default() -> Self {
        Self {
            long_bodies: Budget::new("long bodies", LONG_BODIES_MAX),
            queries: Budget::new("queries", QUERIES_MAX),
            inspections: Budget::new("looks at objects", INSPECTIONS_MAX),
            hashes: Budget::new("hashes of the state", HASHES_MAX),
            metrics: Budget::new("requests for metrics", METRICS_MAX),
            exports: Budget::new("exports", EXPORTS_MAX),
            backups: Budget::new("backups", BACKUPS_MAX),
        }
    }
}

impl Api {
    /// Clients need tokens if there is an `auth`. Otherwise, browsers may reach this node only by the names in `hosts`.
    pub fn new(
        proposer: Proposer,
        cosign: Cosign,
        bindings: Bindings,
        certificates: Vec<Arc<dyn Reloadable>>,
        auth: Option<Auth<'_>>,
        hosts: HostNames,
        standard_headers: Option<StandardHeaders>,
    ) -> Arc<Self> {
        let cluster = cosign.node().clone();
        let guard = Guard::new(cluster.clone(), proposer.clone(), bindings.clone(), auth, hosts);
        let description = openapi::describe(&bindings, guard.needs_tokens());
        let clocked = cluster.clone();
        let tail = Tail::new(cluster.id(), move || clocked.now_ms());
        Arc::new(Self {
            proposer,
            reads: cluster.reads().clone(),
            cluster,
            cosign,
            bindings,
            certificates,
            guard: Arc::new(guard),
            standard_headers,
            description,
            tail,
            work: Work::default(),
            trees: envoy::Trees::default(),
        })
    }
}

/// Answers requests by the table of routes.
fn answering(api: Arc<Api>) -> Answering {
    Arc::new(move |target: Target, mut request: Request| {
        let is_head = request.method() == Method::HEAD;
        let api = Arc::clone(&api);
        let answer: Answer = if let Some(route) = target.route() {
            target.consume(request.uri_mut());
            request.extensions_mut().insert(target);
            route.answer(request, api)
        } else {
            // Made when it is polled, because only then the request's id is known, which a problem contains.
            Box::pin(async move { target.refuse(request.method(), request.uri(), &api.bindings) })
        };
        if is_head { Box::pin(answer.map(without_body)) } else { answer }
    })
}

/// Turns the answer to a GET into the answer to a HEAD.
fn without_body(mut response: Response) -> Response {
    if let Some(bytes) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(bytes.into());
    }
    response.map(|_| Body::empty())
}

/// A 200 with a JSON body.
fn json_response(body: &impl Serialize) -> Response {
    // Most answers are to checks, and are shorter.
    let mut json = Vec::with_capacity(128);
    serde_json::to_writer(&mut json, body).expect("a body of the API is JSON");
    response_of(json)
}

/// A 200 whose body is already JSON.
fn response_of(json: impl Into<Body>) -> Response {
    let mut response = Response::new(json.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
