//! An entry of the route table, and the builder that creates it.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::Method;

use tallykeep_primitives::scopes::Scopes;

use super::extractors::Extractor;
use crate::bindings::Class;
use crate::context::api::Api;
use crate::middleware::request::ResponseFuture;
use crate::openapi::Doc;
use crate::openapi::operation::Operation;
use crate::routing::route::{Access, Route};

/// A route with its description and its handler.
pub(super) struct Entry {
    pub(super) route: Route,
    /// `None` if `/openapi.json` does not describe the route.
    pub(super) doc: Option<Doc>,
    /// Whether the handler gets requests with query parameters. Otherwise they are rejected.
    pub(super) accepts_query: bool,
    pub(super) handler: Box<dyn Fn(Request, Arc<Api>) -> ResponseFuture + Send + Sync>,
}

/// A route builder. It becomes a table entry only when it is documented, or explicitly marked as undocumented.
///
/// The second field is [`Doc::describe_query`].
pub(super) struct RouteBuilder(Entry, fn(Operation<'_>) -> Operation<'_>);

macro_rules! methods {
    ($($name:ident: $method:ident,)*) => {$(
        pub(super) fn $name<H: Handler<T, Arc<Api>>, T: Extractor + 'static>(
            path: &'static str,
            access: Access,
            handler: H,
        ) -> RouteBuilder {
            new_route(Method::$method, path, access, handler)
        }
    )*};
}

methods! { get: GET, post: POST, put: PUT, delete: DELETE, }

fn new_route<H: Handler<T, Arc<Api>>, T: Extractor + 'static>(
    method: Method,
    path: &'static str,
    access: Access,
    handler: H,
) -> RouteBuilder {
    let route = Route {
        is_recorded: path.starts_with("/admin/") && method != Method::GET,
        method,
        path,
        access,
        class: None,
        index: 0,
        has_object_paths: false,
        checks_names: false,
        is_idempotent: false,
        is_node_local: false,
        returns_entries: false,
        tenant_scopes: Scopes(0),
    };
    let entry = Entry {
        route,
        doc: None,
        accepts_query: T::READS_QUERY || access == Access::Open,
        handler: Box::new(move |request: Request, api: Arc<Api>| -> ResponseFuture {
            Box::pin(handler.clone().call(request, api))
        }),
    };
    RouteBuilder(entry, T::describe)
}

impl RouteBuilder {
    /// Serves the route under `/do/{object}` for every object of this class, and without that prefix for the class's
    /// default binding.
    pub(super) fn with_object_paths(mut self, class: Class) -> Self {
        self.0.route.has_object_paths = true;
        self.0.route.checks_names = class == Class::RateLimiter;
        self.object_class(class)
    }

    pub(super) fn handler_checks_prefixes(mut self) -> Self {
        self.0.route.checks_names = true;
        self
    }

    /// Sets the class of the objects that the route accesses, without serving it under `/do/{object}`.
    pub(super) fn object_class(mut self, class: Class) -> Self {
        self.0.route.class = Some(class);
        self
    }

    /// Leaves the query string to the handler. `/export` parses it, and the guide's `/check` and `/reset` ignore it.
    pub(super) fn accept_any_query(mut self) -> Self {
        self.0.accepts_query = true;
        self
    }

    pub(super) fn accept_idempotency_key(mut self) -> Self {
        self.0.route.is_idempotent = true;
        self
    }

    /// Records requests to this route in the admin audit log, even though the route is read-only.
    pub(super) fn record_in_admin_log(mut self) -> Self {
        self.0.route.is_recorded = true;
        self
    }

    pub(super) fn mark_node_local(mut self) -> Self {
        self.0.route.is_node_local = true;
        self
    }

    pub(super) fn mark_audit_read(mut self) -> Self {
        self.0.route.returns_entries = true;
        self
    }

    /// Allows tokens that are bound to a tenant to use this route. Each such route needs a test request in
    /// tests/cluster/audit/tenants.rs.
    pub(super) fn allow_tenant_tokens(self) -> Self {
        self.allow_tenant_tokens_with(Scopes(!0))
    }

    /// Like [`Self::allow_tenant_tokens`], but only for tokens that have one of `scopes`.
    pub(super) fn allow_tenant_tokens_with(mut self, scopes: Scopes) -> Self {
        self.0.route.tenant_scopes = scopes;
        self
    }

    pub(super) fn openapi_doc(
        mut self,
        id: &'static str,
        summary: &'static str,
        describe: fn(Operation<'_>) -> Operation<'_>,
    ) -> Entry {
        self.0.doc = Some(Doc { id, summary, describe_query: self.1, describe });
        self.0
    }

    pub(super) fn without_openapi_doc(self) -> Entry {
        self.0
    }
}
