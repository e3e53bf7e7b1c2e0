//! Resolves the target of a request, its route and its object, once and before all other steps.
//!
//! The resulting [`Target`] is stored in the request's extensions, where all other code reads it. A path is matched
//! before it is decoded, so a name may contain any character, including `/`. Decoding is strict: a malformed escape is
//! rejected, not passed through.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, Uri};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use tallykeep_machine::ObjectRef;
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_primitives::error::{Code, Error, Result};

use super::route::{AddressedBy, Route};
use crate::base::error::{self, Problem};
use crate::base::parameters::{parse_query, split_pair};
use crate::base::percent::percent_decode;
use crate::bindings::{Binding, Bindings};

/// The route and the object of a request.
#[derive(Clone, Default)]
pub(crate) struct Target {
    /// The routes of the request's path. `None` if the path is unknown.
    path: Option<&'static PathRoutes>,
    /// The route for the request's method, if there is one.
    route: Option<&'static Route>,
    object: Option<PathObject>,
    /// The query parameter `binding`, which overrides the default binding if the path names none.
    chosen: Option<Result<String>>,
}

/// The parameter that the router reads for all routes that access objects.
#[derive(Deserialize)]
struct Chosen {
    binding: Option<String>,
}

/// The routes of one path, one for each method.
struct PathRoutes {
    routes: Vec<&'static Route>,
    by: Option<AddressedBy>,
    /// The value of `Allow`.
    methods: HeaderValue,
}

/// The binding and object that a path names. Neither has to exist.
#[derive(Clone)]
struct PathObject {
    binding: Result<String>,
    by: AddressedBy,
    /// The object's name or id.
    text: Result<String>,
}

/// Resolves the method and path of a request to its route and object.
pub(crate) struct Router(matchit::Router<PathRoutes>);

impl Router {
    /// Builds the router from the route table.
    ///
    /// # Panics
    /// If two routes have conflicting paths.
    pub(crate) fn new(routes: impl Iterator<Item = &'static Route>) -> Self {
        let mut paths: Vec<(String, Option<AddressedBy>, Vec<&'static Route>)> = Vec::new();
        for route in routes {
            for (path, by) in route.paths() {
                match paths.iter_mut().find(|(known, ..)| *known == path) {
                    Some((_, _, routes)) => routes.push(route),
                    None => paths.push((path, by, vec![route])),
                }
            }
        }
        let mut router = matchit::Router::new();
        for (path, by, routes) in paths {
            let methods = routes.iter().map(|route| match route.method {
                Method::GET => "GET,HEAD",
                ref other => other.as_str(),
            });
            let methods = methods.collect::<Vec<_>>().join(",");
            let methods = HeaderValue::try_from(methods).expect("methods are ASCII");
            let all = PathRoutes { routes, by, methods };
            router.insert(path, all).expect("the table's paths do not contradict each other");
        }
        Self(router)
    }

    /// Returns the target for a method and a path.
    pub(crate) fn find(&'static self, method: &Method, path: &str) -> Target {
        let Ok(matched) = self.0.at(path) else { return Target::default() };
        let path = matched.value;
        let params = matched.params;
        // A path with `//` in it has no route, because proxies shorten such paths.
        if params.iter().any(|(_, value)| value.is_empty()) {
            return Target::default();
        }
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let route = path.routes.iter().copied().find(|route| route.method == *method);
        let object = path.by.map(|by| {
            let (key, what) = match by {
                AddressedBy::Name => ("name", "the object's name"),
                AddressedBy::Id => ("id", "the object's id"),
            };
            let text = |key, what| percent_decode(params.get(key).unwrap_or_default(), what);
            PathObject { binding: text("binding", "the binding's name"), by, text: text(key, what) }
        });
        Target { path: Some(path), route, object, chosen: None }
    }

    /// Returns the target of a request, including the binding that its query string selects.
    pub(crate) fn target<B>(&'static self, request: &Request<B>) -> Target {
        let mut target = self.find(request.method(), request.uri().path());
        if let Some(query) = request.uri().query()
            && target.object.is_none()
            && target.any_route_for_path().and_then(Route::object_class).is_some()
        {
            let pairs = query.split('&');
            let pairs = pairs.filter(|pair| is_binding_param(pair)).collect::<Vec<_>>().join("&");
            target.chosen = parse_query(&pairs).map(|Chosen { binding }| binding).transpose();
        }
        target
    }
}

impl Target {
    /// Removes the parameter `binding`, which [`Router::target`] has read, so that handlers see only their own
    /// parameters.
    pub(crate) fn strip_binding_param(&self, uri: &mut Uri) {
        if self.chosen.is_some() {
            let pairs = uri.query().unwrap_or_default().split('&');
            let rest = pairs.filter(|pair| !is_binding_param(pair)).collect::<Vec<_>>().join("&");
            *uri = format!("{}?{rest}", uri.path()).parse().expect("parts of a valid target");
        }
    }

    /// Returns true if the query string selects the binding.
    pub(crate) fn has_binding_param(&self) -> bool {
        self.chosen.is_some()
    }

    /// Returns the route that handles the request, if any.
    pub(crate) fn route(&self) -> Option<&'static Route> {
        self.route
    }

    /// Returns the request's route or, if the path does not support the method, any route of the path. Use it only for
    /// properties that all routes of a path share.
    pub(crate) fn any_route_for_path(&self) -> Option<&'static Route> {
        self.route.or_else(|| self.path?.routes.first().copied())
    }

    /// Returns the 404 or 405 response for a request without a route.
    pub(crate) fn no_route_response(
        &self,
        method: &Method,
        uri: &Uri,
        bindings: &Bindings,
    ) -> Response {
        let Some(path) = self.path else { return error::no_route_error(uri).into_response() };
        // If the object has no such route, the path is unknown for every method.
        if self.object.is_some()
            && let Err(error) = self.object(bindings)
            && error.code == Code::NotFound
        {
            return Problem(error).into_response();
        }
        error::method_not_allowed(method, uri, &path.methods)
    }

    /// Returns the binding that the request addresses, if it exists and is of the route's class.
    pub(crate) fn binding<'a>(&self, bindings: &'a Bindings) -> Option<&'a Binding> {
        let class = self.any_route_for_path()?.class?;
        match self.object.as_ref().map(|named| &named.binding).or(self.chosen.as_ref()) {
            None => bindings.default_binding(class),
            Some(name) => bindings.get(name.as_ref().ok()?).filter(|found| found.class == class),
        }
    }

    /// Returns the binding's name, if the path or the query string specifies one.
    ///
    /// # Errors
    /// [`Code::InvalidParameter`] if the binding or the object is badly encoded.
    pub(crate) fn binding_name(&self) -> Result<Option<&str>> {
        let Some(PathObject { binding, by, text }) = &self.object else {
            let chosen = self.chosen.as_ref().map(|name| name.as_deref().map_err(Error::clone));
            return chosen.transpose();
        };
        if *by == AddressedBy::Name {
            text.as_ref().map_err(Error::clone)?;
        }
        binding.as_deref().map(Some).map_err(Error::clone)
    }

    /// Whether the path names an object.
    pub(crate) fn has_object(&self) -> bool {
        self.object.is_some()
    }

    /// Returns the object's name, if the path contains one.
    pub(crate) fn object_name(&self) -> Option<&str> {
        self.object_segment(AddressedBy::Name)
    }

    /// Returns the object's id, if the path contains one.
    pub(crate) fn object_id(&self) -> Option<&str> {
        self.object_segment(AddressedBy::Id)
    }

    fn object_segment(&self, kind: AddressedBy) -> Option<&str> {
        let PathObject { by, text, .. } = self.object.as_ref()?;
        if *by == kind { text.as_deref().ok() } else { None }
    }

    /// Resolves the object that the path names, and its binding.
    ///
    /// # Errors
    /// [`Code::NotFound`] if there is no such binding, or its class has no such route; a 400 if the
    /// object's name or id is not valid for the binding.
    pub(crate) fn object<'a>(&self, bindings: &'a Bindings) -> Result<(ObjectRef, &'a Binding)> {
        let named = self.object.as_ref();
        let PathObject { binding, by, text } =
            named.ok_or_else(|| Error::not_found("the path names no object"))?;
        let name = binding.as_deref().map_err(Error::clone)?;
        let binding = bindings.find(name)?;
        let class = self.any_route_for_path().and_then(|route| route.class);
        if class.is_some_and(|class| class != binding.class) {
            let class = binding.class.name();
            return Err(Error::not_found(format!(
                "{name} binds the class {class}, which has no such route"
            )));
        }
        let text = text.as_deref().map_err(Error::clone)?;
        let object = match by {
            AddressedBy::Name => object_by_name(binding, text)?,
            AddressedBy::Id => object_by_id(binding, text)?,
        };
        Ok((object, binding))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let target = parts.extensions.get().cloned();
        let missing = "the request reached its handler without its target";
        target.ok_or_else(|| Problem(Error::internal(missing)))
    }
}

fn is_binding_param(pair: &str) -> bool {
    split_pair(pair).is_ok_and(|(name, _)| name == "binding")
}

fn object_by_name(binding: &Binding, name: &str) -> Result<ObjectRef> {
    if name.len() > OBJECT_NAME_BYTES_MAX {
        let message = format!("an object's name may have at most {OBJECT_NAME_BYTES_MAX} bytes");
        return Err(Error::new(Code::InvalidParameter, message));
    }
    Ok(binding.namespace.object(name))
}

fn object_by_id(binding: &Binding, id: &str) -> Result<ObjectRef> {
    if id.len() != 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let message = "an object's id must be 64 hexadecimal digits";
        return Err(Error::new(Code::InvalidParameter, message));
    }
    binding.namespace.object_from_hex(id).ok_or_else(|| {
        let message = format!("the id does not belong to the binding {}", binding.name);
        Error::new(Code::ForeignId, message)
    })
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::scopes::Scopes;

    use super::*;
    use crate::routes::{ROUTER, routes};
    use crate::routing::route::Access;

    fn access(method: Method, path: &str) -> Option<Access> {
        ROUTER.find(&method, path).route().map(|route| route.access)
    }

    #[test]
    fn a_route_is_found_by_its_method_and_its_whole_path() {
        let get = |path| access(Method::GET, path);
        let post = |path| access(Method::POST, path);
        let scopes = |scopes| Some(Access::Scopes(scopes));
        assert_eq!(get("/readyz"), Some(Access::Open));
        assert_eq!(get("/ui/views/audit.js"), Some(Access::Open));
        assert_eq!(get("/openapi.json"), Some(Access::AnyToken));
        assert_eq!(post("/do/B/name/a/check"), scopes(Scopes::CHECK));
        assert_eq!(post("/do/B/name/a%2Flog/check"), scopes(Scopes::CHECK));
        assert_eq!(post("/do/B/id/a/log/batch"), scopes(Scopes::LOG));
        assert_eq!(get("/do/B/id/a/export"), scopes(Scopes::READ));
        let either = scopes(Scopes::READ.union(Scopes::ADMIN));
        for path in ["/admin/policies/wix", "/admin/tail", "/admin/objects/B/name/tokens"] {
            assert_eq!(get(path), either, "{path}");
            assert_eq!(access(Method::HEAD, path), either, "{path}");
        }
        assert_eq!(get("/admin/tokens"), scopes(Scopes::ADMIN));
        assert_eq!(get("/admin/backup"), scopes(Scopes::ADMIN.union(Scopes::BACKUP)));
        for path in [
            "",
            "/chek",
            "/check/",
            "/do/B",
            "/do/B/name/check",
            "/do/B/name//check",
            "/do/B/name/a/b/check",
            "/do/B/other/a/check",
            "/do/B/name/a/check/batch",
            "/admin/secret",
        ] {
            assert!(post(path).is_none() && get(path).is_none(), "{path}");
            assert!(ROUTER.find(&Method::POST, path).any_route_for_path().is_none(), "{path}");
        }
        // A request with an unsupported method needs the same permission as the supported methods
        // of that path.
        let patch = ROUTER.find(&Method::PATCH, "/check");
        assert!(patch.route().is_none());
        assert_eq!(patch.any_route_for_path().unwrap().access, Access::Scopes(Scopes::CHECK));
    }

    #[test]
    fn mutating_admin_routes_are_audited_and_require_the_admin_scope() {
        for route in routes() {
            let changes = route.method != Method::GET && route.admin_resource().is_some();
            assert_eq!(
                route.is_recorded,
                changes || route.path == "/admin/backup",
                "{}",
                route.path
            );
            if changes && route.admin_resource() != Some("join") {
                assert_eq!(route.access, Access::Scopes(Scopes::ADMIN), "{}", route.path);
            }
        }
    }

    #[test]
    fn the_binding_and_object_are_decoded_from_the_path() {
        let target = |path: &str| ROUTER.find(&Method::POST, path);
        let named = target("/do/B%31/name/a%3Ab/log/batch");
        assert_eq!((named.binding_name(), named.object_name()), (Ok(Some("B1")), Some("a:b")));
        assert_eq!(named.object_id(), None);
        let by_id = target("/do/B/id/AB/check");
        assert_eq!((by_id.object_name(), by_id.object_id()), (None, Some("AB")));
        let broken = target("/do/B/name/%zz/check");
        assert_eq!(broken.binding_name().unwrap_err().code, Code::InvalidParameter);
        assert_eq!(target("/check").binding_name(), Ok(None));
    }
}
