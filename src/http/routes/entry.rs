//! An entry of the table of routes, and the words in which it is written.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::Method;

use crate::bindings::Class;
use crate::context::api::Api;
use crate::middleware::request::Answer;
use crate::openapi::Doc;
use crate::openapi::operation::Operation;
use crate::routing::route::{Access, Route};

/// A route with its description and its handler.
pub(super) struct Entry {
    pub(super) route: Route,
    /// `None` if `/openapi.json` does not describe the route.
    pub(super) doc: Option<Doc>,
    pub(super) handler: Box<dyn Fn(Request, Arc<Api>) -> Answer + Send + Sync>,
}

/// A route that cannot be in the table until it is described, or marked as undocumented.
pub(super) struct UndocumentedRoute(Entry);

macro_rules! methods {
    ($($name:ident: $method:ident,)*) => {$(
        pub(super) fn $name<H: Handler<T, Arc<Api>>, T: 'static>(
            path: &'static str,
            access: Access,
            handler: H,
        ) -> UndocumentedRoute {
            route(Method::$method, path, access, handler)
        }
    )*};
}

methods! { get: GET, post: POST, put: PUT, delete: DELETE, }

fn route<H: Handler<T, Arc<Api>>, T: 'static>(
    method: Method,
    path: &'static str,
    access: Access,
    handler: H,
) -> UndocumentedRoute {
    let route = Route {
        is_recorded: path.starts_with("/admin/") && method != Method::GET,
        method,
        path,
        access,
        class: None,
        index: 0,
        is_of_objects: false,
        checks_names: false,
        is_idempotent: false,
        is_of_node: false,
        shows_entries: false,
        is_for_tenants: false,
    };
    UndocumentedRoute(Entry {
        route,
        doc: None,
        handler: Box::new(move |request: Request, api: Arc<Api>| -> Answer {
            Box::pin(handler.clone().call(request, api))
        }),
    })
}

impl UndocumentedRoute {
    /// The route exists for every object of this class, and at the root for the class's binding.
    pub(super) fn on(mut self, class: Class) -> Self {
        self.0.route.is_of_objects = true;
        self.0.route.checks_names = class == Class::RateLimiter;
        self.class(class)
    }

    pub(super) fn checks_names(mut self) -> Self {
        self.0.route.checks_names = true;
        self
    }

    /// The route is about objects of this class, but exists only at its own path.
    pub(super) fn class(mut self, class: Class) -> Self {
        self.0.route.class = Some(class);
        self
    }

    pub(super) fn idempotent(mut self) -> Self {
        self.0.route.is_idempotent = true;
        self
    }

    /// The admin audit log records the route although it changes nothing.
    pub(super) fn recorded(mut self) -> Self {
        self.0.route.is_recorded = true;
        self
    }

    pub(super) fn of_node(mut self) -> Self {
        self.0.route.is_of_node = true;
        self
    }

    pub(super) fn shows_entries(mut self) -> Self {
        self.0.route.shows_entries = true;
        self
    }

    /// Opens the route to tokens that are bound to a tenant. tests/cluster/audit/tenants.rs then needs a request for it.
    pub(super) fn for_tenants(mut self) -> Self {
        self.0.route.is_for_tenants = true;
        self
    }

    pub(super) fn doc(
        mut self,
        id: &'static str,
        summary: &'static str,
        describe: fn(Operation<'_>) -> Operation<'_>,
    ) -> Entry {
        self.0.doc = Some(Doc { id, summary, describe });
        self.0
    }

    pub(super) fn undocumented(self) -> Entry {
        self.0
    }
}
