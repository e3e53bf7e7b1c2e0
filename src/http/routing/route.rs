//! The metadata of a route that the middleware uses. The routes themselves are in `routes.rs`.

use axum::http::Method;

use tallykeep_primitives::scopes::Scopes;

use crate::bindings::Class;

/// The credentials that a route requires, if tokens are enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// No token.
    Open,
    /// No token, or any valid one. An invalid token is rejected and recorded, as on other routes.
    OptionalToken,
    /// Any token.
    AnyToken,
    /// A token with one of these scopes.
    Scopes(Scopes),
}

/// A method and a path, with their access rules. The route may also be served under an object's path.
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    pub(crate) access: Access,
    /// The class of the objects that the route operates on. `None` if it operates on no object, or on objects of any
    /// class.
    pub(crate) class: Option<Class>,
    /// The route's index in the route table.
    pub(crate) index: usize,
    /// Whether the route also exists under `/do/{object}`.
    pub(crate) has_object_paths: bool,
    /// Whether the handler checks the names of the objects that it touches against the token's prefixes.
    pub(crate) checks_names: bool,
    /// Whether a request is applied only once per `Idempotency-Key`.
    pub(crate) is_idempotent: bool,
    /// Whether the admin audit log records each request.
    pub(crate) is_recorded: bool,
    /// Whether the response uses only data that nodes keep for themselves, and so needs no quorum.
    pub(crate) is_node_local: bool,
    /// Whether the route returns audit entries. With `auth.record_reads`, such requests are recorded too.
    pub(crate) returns_entries: bool,
    /// A token that is bound to a tenant may use the route if it has one of these scopes, and the path names no object.
    /// The handler restricts the request to that tenant's entries.
    pub(crate) tenant_scopes: Scopes,
}

/// How a path names its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressedBy {
    Name,
    Id,
}

impl Route {
    /// Returns the route's paths in OpenAPI syntax, each with how it addresses its object.
    pub(crate) fn paths(&self) -> Vec<(String, Option<AddressedBy>)> {
        let root = self.path;
        let (root, objects) = match (self.has_object_paths, root.contains("{object}")) {
            (false, false) => (Some(root), None),
            (true, _) => (Some(root), Some(format!("/do/{{object}}{root}"))),
            (false, true) => (None, Some(root.to_owned())),
        };
        let object = |by, which| {
            let path = objects.as_ref()?.replace("{object}", &format!("{{binding}}/{which}"));
            Some((path, Some(by)))
        };
        let named = [object(AddressedBy::Name, "name/{name}"), object(AddressedBy::Id, "id/{id}")];
        root.map(|root| (root.to_owned(), None))
            .into_iter()
            .chain(named.into_iter().flatten())
            .collect()
    }

    /// Returns the class of the objects that clients access through this route. Returns `None` under `/admin`, whose
    /// routes are cluster-wide.
    pub(crate) fn object_class(&self) -> Option<Class> {
        if self.admin_resource().is_some() { None } else { self.class }
    }

    /// Returns the path segment after `/admin/`, such as `policies`.
    pub(crate) fn admin_resource(&self) -> Option<&'static str> {
        self.path.strip_prefix("/admin/")?.split('/').next()
    }

    /// Returns the route's label in metrics. All routes under `/admin` share a label, and so do those under `/ui`.
    pub(crate) fn label(&self) -> &'static str {
        ["/admin", "/ui"].into_iter().find(|all| self.path.starts_with(all)).unwrap_or(self.path)
    }

    /// Returns the route's name in log lines and spans. Under `/admin`, it is more specific than the route's label in
    /// metrics.
    pub(crate) fn endpoint(&self) -> &'static str {
        match self.admin_resource() {
            Some(subject) => &self.path[.."/admin/".len() + subject.len()],
            None => self.label(),
        }
    }
}
