//! What the steps of a request need to know of its route. The routes themselves are in `routes.rs`.

use axum::http::Method;

use tallykeep_primitives::scopes::Scopes;

use crate::bindings::Class;

/// What a client needs for a route, if the node needs tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Nothing.
    Open,
    /// Any token.
    AnyToken,
    /// A token with one of these scopes.
    Scopes(Scopes),
}

/// One method of one path, or of the paths at which objects have it.
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    pub(crate) access: Access,
    /// The class of the objects that the route is about. `None` if it is about no object, or about objects of any
    /// class.
    pub(crate) class: Option<Class>,
    /// Its place in the table of routes.
    pub(crate) index: usize,
    /// Whether the route also exists under `/do/{object}`.
    pub(crate) is_of_objects: bool,
    /// Whether the handler checks the names of the objects that it touches against the token's prefixes.
    pub(crate) checks_names: bool,
    /// Whether a request is carried out once per `Idempotency-Key`.
    pub(crate) is_idempotent: bool,
    /// Whether the admin audit log records each request.
    pub(crate) is_recorded: bool,
    /// Whether the answer is what this node knows by itself, and not from the cluster.
    pub(crate) is_of_node: bool,
    /// Whether the route shows entries of audit logs. With `auth.record_reads`, it is recorded, too.
    pub(crate) shows_entries: bool,
    /// Whether a token that is bound to a tenant may use the route, at the root. The handler keeps it to its tenant.
    pub(crate) is_for_tenants: bool,
}

/// How a path names its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Name,
    Id,
}

impl Route {
    /// The route's paths, as OpenAPI writes them, and how each names its object.
    pub(crate) fn paths(&self) -> Vec<(String, Option<By>)> {
        let root = self.path;
        let (root, objects) = match (self.is_of_objects, root.contains("{object}")) {
            (false, false) => (Some(root), None),
            (true, _) => (Some(root), Some(format!("/do/{{object}}{root}"))),
            (false, true) => (None, Some(root.to_owned())),
        };
        let object = |by, which| {
            let path = objects.as_ref()?.replace("{object}", &format!("{{binding}}/{which}"));
            Some((path, Some(by)))
        };
        let named = [object(By::Name, "name/{name}"), object(By::Id, "id/{id}")];
        root.map(|root| (root.to_owned(), None))
            .into_iter()
            .chain(named.into_iter().flatten())
            .collect()
    }

    /// The class of the objects that clients reach by this route. `None` under `/admin`, which is about the whole
    /// cluster.
    pub(crate) fn object_class(&self) -> Option<Class> {
        self.class.filter(|_| self.admin_subject().is_none())
    }

    /// The part of the path after `/admin/`, such as `policies`.
    pub(crate) fn admin_subject(&self) -> Option<&'static str> {
        self.path.strip_prefix("/admin/")?.split('/').next()
    }

    /// The route's label in metrics. All routes under `/admin` share a label, and so do those under `/ui`.
    pub(crate) fn label(&self) -> &'static str {
        ["/admin", "/ui"].into_iter().find(|all| self.path.starts_with(all)).unwrap_or(self.path)
    }

    /// The route's name in log lines and spans. For `/admin`, it is more detailed than the label.
    pub(crate) fn endpoint(&self) -> &'static str {
        match self.admin_subject() {
            Some(subject) => &self.path[.."/admin/".len() + subject.len()],
            None => self.label(),
        }
    }
}
