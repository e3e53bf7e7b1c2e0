//! `GET /openapi.json`: describes the whole HTTP API in OpenAPI 3.1.
//!
//! The document is generated from the table of routes ([`crate::routes`]), in which a route and its description are one
//! entry, and from the structs of the query strings and the bodies ([`tallykeep_api_types`]).
//! The names of bindings come from the node's own configuration.
//! Schemathesis tests the document against real nodes.

mod names;
pub(super) mod operation;
pub(super) mod operations;
mod portable;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use tallykeep_primitives::bounds::{IDEMPOTENCY_KEY_BYTES_MAX, OBJECT_NAME_BYTES_MAX};
use tallykeep_primitives::error::Code;

use self::names::Names;
use self::operation::{Operation, Schemas};
use crate::base::tagged::StaticBody;
use crate::bindings::{Bindings, Class};
use crate::bounds::IDEMPOTENCY_TTL_S_MAX;
use crate::context::api::Api;
use crate::routing::route::{Access, AddressedBy, Route};

/// The introductory text of the OpenAPI document.
const INTRODUCTION: &str = "Exact rate limits and an audit log on machines of your own. Every node \
    accepts every request. A 200 means: fsynced on a majority of the nodes.\n\nBodies are JSON, whatever \
    their `Content-Type` says; under `/admin` it has to be `application/json`. Errors are problems (RFC 9457); programs compare their `code`. A 4xx has \
    changed nothing, and neither has a 5xx except for `unknown_outcome` and `internal`. A method that a route \
    does not support gets 405 `method_not_allowed`. Every response has an `X-Request-Id`: the request's own if \
    it has one of 1 to 128 visible characters of ASCII, a new one otherwise. JSON Schema counts a string's characters where \
    the server counts its bytes in UTF-8, and accepts `1.0` as an integer, which the server does not. Where a pattern \
    excludes the control characters of ASCII, the server also rejects U+0080 to U+009F.";

const TOKEN: &str = "An API token, `tk_…`, created by `POST /admin/tokens`, or an operator token. Required if the nodes' \
    configuration has `[auth]`. Each operation lists the scopes of which the token \
    needs one. A token may be restricted to some bindings and object name prefixes.";

/// The description of a route in `/openapi.json`.
pub(crate) struct Doc {
    /// The `operationId`, without the suffix `ByName` or `ById` that is added for paths that address an object.
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    /// Adds the query parameters that the route's handler extracts.
    pub(crate) describe_query: fn(Operation<'_>) -> Operation<'_>,
    /// Adds the route's other parameters, its request body and its responses.
    pub(crate) describe: fn(Operation<'_>) -> Operation<'_>,
}

/// `GET /openapi.json`: returns the OpenAPI document.
pub(super) async fn serve(State(api): State<Arc<Api>>, headers: HeaderMap) -> Response {
    api.description.respond(&headers)
}

/// Builds the OpenAPI document for a node with these routes and bindings.
pub(super) fn build_document<'a>(
    routes: impl Iterator<Item = (&'a Route, &'a Doc)>,
    bindings: &Bindings,
    needs_tokens: bool,
) -> StaticBody {
    let mut schemas = Schemas::new();
    let mut paths = json!({});
    let mut bodies = Map::new();
    for (route, doc) in routes {
        for (path, by) in route.paths() {
            let mut operation =
                build_operation(route, doc, by, Operation::new(bindings, &mut schemas));
            add_security(&mut operation, route.access, needs_tokens);
            bodies.extend(portable::extract_body_schema(&mut operation, doc.id));
            paths[path][route.method.as_str().to_ascii_lowercase()] = operation;
        }
    }
    let mut schemas = schemas.into_json();
    schemas.append(&mut bodies);
    let problem = tallykeep_api_types::Problem::json_schema(&mut SchemaGenerator::default());
    schemas.insert("Problem".to_owned(), problem.to_value());
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "tallykeep",
            "version": env!("CARGO_PKG_VERSION"),
            "description": INTRODUCTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "tags": [
            {"name": class_tag(Some(Class::RateLimiter)), "description": "Objects of the class `RateLimiter`."},
            {"name": class_tag(Some(Class::AuditLogger)),
                "description": "Objects of the class `AuditLogger`: shards of a log, a day each at the root."},
            {"name": class_tag(None), "description": "Administration, monitoring and health probes."},
        ],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": problem_responses(),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": TOKEN}},
        },
    });
    portable::make_schemas_portable(&mut document);
    StaticBody::new(document.to_string().into_bytes(), "application/json")
}

/// Returns the OpenAPI tag that groups the routes for objects of this class.
fn class_tag(class: Option<Class>) -> &'static str {
    match class {
        Some(Class::RateLimiter) => "rate limits",
        Some(Class::AuditLogger) => "audit log",
        None => "operators",
    }
}

/// Builds the OpenAPI operation for one path of a route. `by` specifies whether the path addresses an object by name or
/// by id.
fn build_operation(
    route: &Route,
    doc: &Doc,
    by: Option<AddressedBy>,
    operation: Operation<'_>,
) -> Value {
    let bindings = operation.bindings;
    let mut operation = (doc.describe)((doc.describe_query)(operation));
    let mut statuses = match route.access {
        Access::Open => vec![503],
        _ => vec![400, 500, 503],
    };
    statuses.append(&mut operation.problems);
    if let Some(by) = by {
        operation = add_object_parameters(operation, by, &Names::new(bindings, route.class));
    } else if let Some(class) = route.object_class() {
        let description = "The binding to use instead of the default binding.";
        let schema = Names::new(bindings, Some(class)).binding_schema();
        operation = operation.query_param("binding", description, schema);
    }
    if by.is_some() || route.class.is_some() || route.admin_resource().is_some() {
        // A binding, an object, a policy or a node may not exist.
        statuses.push(404);
    }
    if route.is_idempotent {
        operation.add_parameter(idempotency_key_header(operation.is_key_required));
        let replayed =
            "`true` if the request was executed before, and this is the stored response.";
        operation = operation.response_header(200, "Idempotency-Replayed", replayed, "string");
        statuses.extend([422, 507]);
    }
    if operation.json.get("requestBody").is_some() {
        statuses.extend([413, 415]);
    }
    if route.admin_resource().is_some() && route.method != Method::GET {
        statuses.extend([409, 415, 507]);
    }
    if route.is_recorded {
        statuses.push(507);
    }
    let suffix = match by {
        None => "",
        Some(AddressedBy::Name) => "ByName",
        Some(AddressedBy::Id) => "ById",
    };
    let mut operation = operation.json;
    operation["operationId"] = json!(format!("{}{suffix}", doc.id));
    operation["summary"] = json!(doc.summary);
    operation["tags"] = json!([class_tag(route.object_class())]);
    for status in statuses {
        operation["responses"][status.to_string()] = error_response_ref(status);
    }
    operation
}

/// Adds the path parameters that address an object.
fn add_object_parameters<'a>(
    operation: Operation<'a>,
    by: AddressedBy,
    names: &Names,
) -> Operation<'a> {
    let binding = names.bindings.first().map_or("", String::as_str);
    let description = "A binding of this node's configuration.";
    let operation = operation.path_param("binding", description, names.binding_schema(), binding);
    match by {
        AddressedBy::Id => {
            let id = json!({"type": "string", "pattern": "^[0-9a-fA-F]{64}$"});
            let example = names.id.as_deref().unwrap_or_default();
            operation.path_param("id", "The object's id, as `idFromName` gives it.", id, example)
        }
        AddressedBy::Name => {
            let name =
                json!({"type": "string", "minLength": 1, "maxLength": OBJECT_NAME_BYTES_MAX});
            operation.path_param("name", "The object's name, percent-encoded.", name, names.object)
        }
    }
}

fn idempotency_key_header(is_required: bool) -> Value {
    let bare = r"[!#-+\--:<-\[\]-~]";
    let quoted = r#"(?:[ !#-\[\]-~]|\\["\\])"#;
    let max = IDEMPOTENCY_KEY_BYTES_MAX;
    let pattern =
        format!(r#"^(?:{bare}{{1,{max}}}|"{quoted}{{1,{max}}}")(?:; *ttl=[0-9]{{1,15}})?$"#);
    let description = format!(
        "The request is executed once, and a retry gets the same response. 1 to {max} \
         characters of ASCII, in double quotes or, if none of them is a space, a comma, a semicolon, \
         a quote or a backslash, without. The key may be followed by `;ttl=` and 1 to \
         {IDEMPOTENCY_TTL_S_MAX} seconds, the maximum time for which the response is stored."
    );
    json!({"name": "Idempotency-Key", "in": "header", "description": description,
        "required": is_required, "schema": {"type": "string", "pattern": pattern}})
}

/// Adds the required token scopes, and the related error responses, to an operation.
fn add_security(operation: &mut Value, access: Access, needs_tokens: bool) {
    let mut any = match access {
        Access::Open | Access::OptionalToken => {
            operation["security"] = json!([]);
            return;
        }
        Access::AnyToken => vec![json!({"token": []})],
        // One of them suffices.
        Access::Scopes(scopes) => scopes.names().map(|scope| json!({"token": [scope]})).collect(),
    };
    if !needs_tokens {
        any.push(json!({}));
    }
    operation["security"] = json!(any);
    let responses = &mut operation["responses"];
    for status in [401, 403] {
        responses[status.to_string()] = error_response_ref(status);
    }
    match responses.get_mut("429") {
        // A check has a 429 of its own.
        Some(denial) => {
            let problem = problem_response(429);
            denial["description"] = json!(format!(
                "{} Or: {}",
                denial["description"].as_str().unwrap_or_default(),
                problem["description"].as_str().unwrap_or_default(),
            ));
            denial["content"]["application/problem+json"] =
                problem["content"]["application/problem+json"].clone();
        }
        None => responses["429"] = error_response_ref(429),
    }
}

/// Returns a reference to the shared error response for a status.
fn error_response_ref(status: u16) -> Value {
    json!({"$ref": format!("#/components/responses/Problem{status}")})
}

/// Returns the shared error responses, one for each status.
fn problem_responses() -> Map<String, Value> {
    let statuses = Code::ALL.iter().map(|code| code.status());
    statuses.map(|status| (format!("Problem{status}"), problem_response(status))).collect()
}

/// Builds the error response for a status, which lists its error codes.
fn problem_response(status: u16) -> Value {
    let known = StatusCode::from_u16(status).expect("a status of HTTP");
    let title = known.canonical_reason().expect("every status used here has a phrase");
    let codes: Vec<&Code> = Code::ALL.iter().filter(|code| code.status() == status).collect();
    let meanings: Vec<String> =
        codes.iter().map(|code| format!("- `{}`: {}", code.as_str(), code.meaning())).collect();
    let words: Vec<&str> = codes.iter().map(|code| code.as_str()).collect();
    let header = match known {
        StatusCode::UNAUTHORIZED => Some(("WWW-Authenticate", "`Bearer`.", "string")),
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
            Some(("Retry-After", "Seconds to wait.", "integer"))
        }
        StatusCode::METHOD_NOT_ALLOWED => {
            Some(("Allow", "The methods that the route supports.", "string"))
        }
        _ => None,
    };
    let headers = header.map(|(name, description, type_)| {
        (name.to_owned(), json!({"description": description, "schema": {"type": type_}}))
    });
    json!({
        "description": format!("{title}\n\n{}", meanings.join("\n")),
        "headers": Map::from_iter(headers),
        "content": {"application/problem+json": {
            // With `allOf`, generators would make a type for each status.
            "schema": {
                "$ref": "#/components/schemas/Problem",
                "dependentSchemas": {"code": {"properties": {"status": {"const": status}, "code": {"enum": words}}}},
            },
            "example": {
                "type": "about:blank", "title": title, "status": status,
                "detail": codes[0].meaning().replace('`', ""), "code": words[0], "error": title,
                "requestId": "5b0c9a5d1d6b4f3f8a1e2c3d4b5a6978",
            },
        }},
    })
}
