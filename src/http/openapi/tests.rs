//! Tests that the OpenAPI document describes every operation. Also tests that docs/reference/api.md
//! lists every route and error code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use axum::body::to_bytes;
use axum::http::HeaderValue;
use axum::http::header::{ETAG, IF_NONE_MATCH};
use serde_json::Value;

use tallykeep_api_types as api;
use tallykeep_api_types::{
    Change, Check, CheckBatch, Commit, Extend, ImportBatch, LogBatch, NewLegalHold, NewPolicy,
    NewRedaction, NewToken, Refund, Reserve, Reset, parse_strict,
};
use tallykeep_primitives::error::Code;
use tallykeep_primitives::terms::TermsChange;

use super::*;
use crate::base::json as readers;
use crate::bindings::Binding;
use crate::routes::documented_routes;

/// Returns the OpenAPI document that a node with the default bindings serves.
fn default_document() -> StaticBody {
    build_document(documented_routes(), &Bindings::default_for("script"), true)
}

async fn document() -> Value {
    read(&default_document()).await
}

async fn read(served: &StaticBody) -> Value {
    let body = served.respond(&HeaderMap::new()).into_body();
    serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap()
}

/// Returns `("METHOD path", operation)` for each operation.
fn operations(document: &Value) -> Vec<(String, &Value)> {
    let paths = document["paths"].as_object().unwrap().iter();
    let each = paths.flat_map(|(path, item)| {
        let methods = item.as_object().unwrap().iter();
        methods.map(move |(method, operation)| {
            (format!("{} {path}", method.to_uppercase()), operation)
        })
    });
    each.collect()
}

/// Calls `visit` with each value of the document.
fn walk<'a>(value: &'a Value, visit: &mut impl FnMut(&'a Value)) {
    visit(value);
    match value {
        Value::Array(items) => items.iter().for_each(|item| walk(item, visit)),
        Value::Object(members) => members.values().for_each(|member| walk(member, visit)),
        _ => {}
    }
}

#[tokio::test]
async fn every_openapi_operation_has_an_id_a_tag_and_examples() {
    let document = document().await;
    assert_eq!(document["openapi"], "3.1.0");
    let groups: BTreeSet<&str> = document["tags"]
        .as_array()
        .unwrap()
        .iter()
        .map(|tag| tag["name"].as_str().unwrap())
        .collect();
    let mut ids = BTreeSet::new();
    for (route, operation) in operations(&document) {
        let id = operation["operationId"].as_str().unwrap();
        assert!(ids.insert(id), "{id} is not unique");
        assert!(operation["summary"].is_string(), "{route}");
        assert!(groups.contains(operation["tags"][0].as_str().unwrap()), "{route}");
        assert!(operation["responses"]["200"].is_object(), "{route}");
        if route.starts_with("POST ") {
            let has_body = operation["requestBody"].is_object();
            assert!(!has_body || example(&document, operation).is_object(), "{route}");
            for status in ["400", "413", "503"] {
                let is_documented = operation["responses"][status].is_object();
                assert!(is_documented || (status == "413" && !has_body), "{route} {status}");
            }
        }
        if route.contains('{') {
            let parameters = operation["parameters"].as_array().unwrap().iter();
            let in_path: Vec<_> = parameters.filter(|one| one["in"] == "path").collect();
            assert_eq!(in_path.len(), route.matches('{').count(), "{route}");
            assert!(in_path.iter().all(|one| one["example"].is_string()), "{route}");
        }
    }
    assert!(ids.len() > 20);
}

#[tokio::test]
async fn every_openapi_operation_documents_its_required_scopes() {
    let document = document().await;
    let mut public_paths = Vec::new();
    for (route, operation) in operations(&document) {
        let (_, path) = route.split_once(' ').unwrap();
        let security = operation["security"].as_array().unwrap();
        if security.is_empty() {
            public_paths.push(path.to_owned());
            continue;
        }
        assert!(operation["responses"]["401"].is_object(), "{route}");
        assert!(operation["responses"]["429"].is_object(), "{route}");
        assert!(security.iter().all(|one| one["token"].is_array()), "{route}");
    }
    assert_eq!(public_paths, ["/healthz", "/readyz"]);
    // A 429 from `/check` means either that the check was denied, or that the token exceeded its rate limit.
    let denial = &document["paths"]["/check"]["post"]["responses"]["429"]["content"];
    assert!(denial["application/json"].is_object(), "{denial}");
    assert!(denial["application/problem+json"].is_object(), "{denial}");
    let cluster = &document["paths"]["/admin/cluster"]["get"]["security"];
    assert_eq!(*cluster, serde_json::json!([{"token": ["read"]}, {"token": ["admin"]}]));
    assert_eq!(document["components"]["securitySchemes"]["token"]["scheme"], "bearer");
    // With authentication disabled, the document marks the token as optional.
    let open =
        read(&build_document(documented_routes(), &Bindings::default_for("script"), false)).await;
    let check = &open["paths"]["/check"]["post"]["security"];
    assert_eq!(*check, serde_json::json!([{"token": ["check"]}, {}]));
}

#[tokio::test]
async fn every_openapi_reference_resolves() {
    let document = document().await;
    let mut references = 0;
    walk(&document, &mut |value| {
        let Some(reference) = value.get("$ref").and_then(Value::as_str) else { return };
        let pointer = reference.strip_prefix('#').unwrap();
        assert!(document.pointer(pointer).is_some(), "{reference}");
        references += 1;
    });
    assert!(references > 50);
}

/// This test forbids schema constructs that are known to break OpenAPI client generators. It
/// complements `scripts/suite.sh generated`, which runs only the Go and Java generators.
#[tokio::test]
async fn openapi_schemas_avoid_constructs_that_break_client_generators() {
    let document = document().await;
    let schemas = document["components"]["schemas"].as_object().unwrap();
    for name in schemas.keys() {
        assert!(!name.starts_with("New") && !name.ends_with(char::is_numeric), "{name}");
    }
    walk(&document, &mut |schema| {
        let types =
            schema["type"].as_array().map_or(std::slice::from_ref(&schema["type"]), |all| all);
        assert!(!types.contains(&"integer".into()) || schema["format"] == "int64", "{schema}");
        assert!(schema.get("$ref").and(schema.get("default")).is_none(), "{schema}");
        assert!(schema.get("oneOf").or(schema.get("allOf")).is_none(), "{schema}");
        let variants = schema["anyOf"].as_array();
        assert!(variants.is_none_or(|all| all.len() == 2 && all[1]["type"] == "null"), "{schema}");
        let pattern = schema["pattern"].as_str().unwrap_or_default();
        assert!([r"\u", r"\p", r"\x8", r"\x9"].iter().all(|it| !pattern.contains(it)), "{pattern}");
    });
}

/// Returns the first example of an operation's request body.
fn example<'a>(document: &'a Value, operation: &'a Value) -> &'a Value {
    let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
    let named = schema["$ref"].as_str().map(|name| document.pointer(&name[1..]).unwrap());
    &named.unwrap_or(schema)["examples"][0]
}

#[tokio::test]
async fn openapi_examples_are_accepted_by_the_request_parsers() {
    let document = document().await;
    let mut read = 0;
    for (route, operation) in operations(&document) {
        if operation.get("requestBody").is_none() {
            continue;
        }
        let body = example(&document, operation).to_string();
        let body = body.as_bytes();
        let id = operation["operationId"].as_str().unwrap();
        let id = id.trim_end_matches("ByName").trim_end_matches("ById");
        let error = match id {
            "check" | "cancelCheck" => api::parse_object::<Check>(body).err(),
            "reserve" => api::parse_object::<Reserve>(body).err(),
            "commit" => api::parse_object::<Commit>(body).err(),
            "extend" => api::parse_object::<Extend>(body).err(),
            "reset" => api::parse_object::<Reset>(body).err(),
            "log" => readers::parse_log_body(body).err(),
            "query" => readers::parse_query_body(body).err(),
            "count" => readers::parse_count_body(body).err(),
            "feed" => readers::parse_feed_body(body).err(),
            "checkBatch" | "cancelCheckBatch" => {
                parse_strict::<CheckBatch<api::ParsedItems<Check>>>(body).err()
            }
            "logBatch" => parse_strict::<LogBatch<api::Items<'_, ()>>>(body).err(),
            "import" => parse_strict::<ImportBatch<'_>>(body).err(),
            "charge" => parse_strict::<api::Charge>(body).err(),
            "chargeBatch" => parse_strict::<api::ChargeBatch>(body).err(),
            "reserveBatch" => parse_strict::<api::ReserveBatch>(body).err(),
            "settleBatch" => parse_strict::<api::SettleBatch>(body).err(),
            "createGrant" => parse_strict::<api::NewGrant>(body).err(),
            "revokeGrant" => parse_strict::<api::Revocation>(body).err(),
            "refund" => api::parse_object::<Refund>(body).err(),
            "members" => parse_strict::<Change>(body).err(),
            "changeSettings" => parse_strict::<api::SettingsChange>(body).err(),
            "confirmClock" => parse_strict::<api::ConfirmClock>(body).err(),
            "putLegalHold" => parse_strict::<NewLegalHold>(body).err(),
            "redact" => parse_strict::<NewRedaction>(body).err(),
            "redactMatching" => parse_strict::<api::FilteredRedaction<'_>>(body).err(),
            "repeatRedactions" => parse_strict::<api::RepeatedRedactions>(body).err(),
            "putPolicy" => parse_strict::<NewPolicy>(body).err(),
            "putPlan" => parse_strict::<api::NewPlan>(body).err(),
            "changeTerms" => parse_strict::<TermsChange>(body).err(),
            "importPolicies" => parse_strict::<api::Domains>(body).err(),
            "endorse" => parse_strict::<api::Endorsement>(body).err(),
            "createJoinToken" => parse_strict::<api::NewJoinToken>(body).err(),
            "join" | "promoteJoined" => parse_strict::<api::JoinRequest>(body).err(),
            "createToken" => parse_strict::<NewToken>(body).err(),
            _ => panic!("{route} has a request body that this test does not parse"),
        };
        assert!(error.is_none(), "{route}: {error:?}");
        read += 1;
    }
    assert!(read > 15);
}

#[tokio::test]
async fn the_openapi_document_lists_the_configured_bindings() {
    let limits = Binding::new("LIMITS".to_owned(), Class::RateLimiter, "gate");
    let bindings = Bindings::new(vec![limits], Vec::new());
    let document = read(&build_document(documented_routes(), &bindings, true)).await;
    let parameter = |path: &str, name: &str| {
        let parameters = document["paths"][path]["post"]["parameters"].as_array().unwrap();
        parameters.iter().find(|parameter| parameter["name"] == name).unwrap().clone()
    };
    let binding = parameter("/do/{binding}/id/{id}/check", "binding");
    assert_eq!(binding["schema"]["enum"], serde_json::json!(["LIMITS"]));
    let id = parameter("/do/{binding}/id/{id}/check", "id");
    let namespace = &bindings.get("LIMITS").unwrap().namespace;
    assert!(namespace.object_from_hex(id["example"].as_str().unwrap()).is_some());
    let binding = parameter("/do/{binding}/name/{name}/log", "binding");
    assert!(binding["schema"].get("enum").is_none());
}

#[tokio::test]
async fn the_openapi_document_returns_304_for_a_matching_etag() {
    let document = default_document();
    let etag = document.respond(&HeaderMap::new()).headers()[ETAG].to_str().unwrap().to_owned();
    let get_if_none_match = |value: &str| {
        let value = HeaderValue::from_str(value).unwrap();
        document.respond(&HeaderMap::from_iter([(IF_NONE_MATCH, value)]))
    };
    for value in [&etag, "*", &format!("W/{etag}"), &format!("\"other\", {etag}")] {
        let response = get_if_none_match(value);
        assert_eq!(response.status(), 304, "{value}");
        assert_eq!(response.headers()[ETAG], etag.as_str());
        assert!(to_bytes(response.into_body(), usize::MAX).await.unwrap().is_empty());
    }
    assert_eq!(get_if_none_match("\"other\"").status(), 200);
}

/// Finds the Markdown table with the header line `head`, replaces its rows with `rows`, and returns
/// the updated page.
fn with_table(page: &str, head: &str, rows: &[String]) -> String {
    let (before, rest) = page.split_once(&format!("{head}\n")).unwrap();
    let (rule, rest) = rest.split_once('\n').unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap_or_default();
    [
        before,
        head,
        "\n",
        rule,
        "\n",
        &rows.join("\n"),
        "\n",
        if after.is_empty() { "" } else { "\n" },
        after,
    ]
    .concat()
}

/// Describes the scope that a client needs for a route.
fn required_scope(access: Access) -> String {
    match access {
        Access::Open | Access::OptionalToken => "no token".to_owned(),
        Access::AnyToken => "any".to_owned(),
        Access::Scopes(scopes) => {
            scopes.names().map(|scope| format!("`{scope}`")).collect::<Vec<_>>().join(" or ")
        }
    }
}

#[test]
fn the_api_reference_lists_every_route_and_error_code() {
    let routes: Vec<String> = documented_routes()
        .map(|(route, Doc { summary, .. })| {
            let path = route.path;
            let objects = if route.has_object_paths {
                format!(", `/do/{{object}}{path}`")
            } else {
                String::new()
            };
            let needed = required_scope(route.access);
            format!("| {} `{path}`{objects} | {summary} | {needed} |", route.method)
        })
        .collect();
    let codes: Vec<String> = Code::ALL
        .iter()
        .map(|code| format!("| {} | `{}` | {} |", code.status(), code.as_str(), code.meaning()))
        .collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/api.md");
    let current = fs::read_to_string(&path).unwrap();
    let page = with_table(&current, "| route | what it does | scope |", &routes);
    let page = with_table(&page, "| status | `code` | what happened |", &codes);
    // With `UPDATE_GOLDENFILES` set, regenerate the reference page.
    if std::env::var("UPDATE_GOLDENFILES").as_deref() == Ok("1") {
        fs::write(&path, page).unwrap();
        return;
    }
    assert!(current == page, "UPDATE_GOLDENFILES=1 writes the tables of docs/reference/api.md");
}
