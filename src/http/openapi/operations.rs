//! Describes the routes that need more than the types of their bodies.

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use tallykeep_api_types as api;
use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::bounds::{
    ALERT_PERCENT_MAX, FILTER_VALUES_MAX, OBJECT_NAME_BYTES_MAX, OBJECTS_LIMIT_MAX, TIME_MS_MAX,
    TOP_LIMIT_MAX, USAGE_LIMIT_MAX,
};

use super::operation::Operation;
use crate::bindings::Class;
use crate::bounds::EXCEPTIONS_LIMIT_MAX;

fn limit_schema(max: usize) -> Value {
    json!({"type": "integer", "minimum": 1, "maximum": max})
}

fn name_schema() -> Value {
    Name::json_schema(&mut SchemaGenerator::default()).to_value()
}

const CURSOR: &str = "The `cursor` of the previous page of the same list.";

pub(crate) fn check(operation: Operation<'_>) -> Operation<'_> {
    let note = "The limiter is the path's object, or the one named `type:identifier`, or `identifier` where there is no \
         `type`. A window begins with its first allowed request. A denied check counts nothing, and is not kept under \
         its `Idempotency-Key`.";
    decision_responses::<api::Decision>(operation.description(note).accepts::<api::Check>())
}

pub(crate) fn check_batch(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description(
            "With `atomic`, the checks are counted together: all or none. The response then also has the fields of a \
             single check, and is a 429 if they are denied.",
        )
        .accepts::<api::CheckBatch<'_>>()
        .returns::<api::CheckResults>()
        .returns_with_status::<api::AtomicDecision>(429)
        .header(429, "Retry-After", "Seconds to wait.", "integer")
}

pub(crate) fn reserve(operation: Operation<'_>) -> Operation<'_> {
    decision_responses::<api::AtomicDecision>(operation.accepts_strict::<api::Reserve>())
}

/// Adds the path parameter and the response of the routes for one reservation.
pub(crate) fn reservation(operation: Operation<'_>) -> Operation<'_> {
    let id = json!({"type": "string", "format": "uuid"});
    let example = api::EXAMPLE_RESERVATION;
    operation
        .path("reservation", "The reservation's id.", id, example)
        .returns::<api::Reservation>()
        .errors(&[409, 507])
}

/// Adds the 200 and 429 responses of a rate limit decision, with their headers.
fn decision_responses<T: JsonSchema>(operation: Operation<'_>) -> Operation<'_> {
    let remaining = "Requests that the window still allows.";
    let both = operation.returns::<T>().returns_with_status::<T>(429);
    let both = both.header(429, "Retry-After", "Seconds to wait.", "integer");
    [200, 429].into_iter().fold(both, |operation, status| {
        operation
            .header(status, "X-RateLimit-Limit", "The limit that was applied.", "integer")
            .header(status, "X-RateLimit-Remaining", remaining, "integer")
            .header(status, "X-RateLimit-Reset", "When the window ends, as in RFC 3339.", "string")
    })
}

pub(crate) fn log(operation: Operation<'_>) -> Operation<'_> {
    operation.description(
        "The parameters `type`, `action`, `userId` and `ip` of the query string are for entries that lack them: a string, \
         or a JSON Pointer to a value in the entry. `tenant` is the same, but overrides the entry's own. \
         A batch can also be an array of entries, or an entry on each line \
         (NDJSON). If one of these is invalid, none is logged.",
    )
}

pub(crate) fn export(operation: Operation<'_>) -> Operation<'_> {
    let time = || json!({"type": "integer", "minimum": 0, "maximum": TIME_MS_MAX});
    let text =
        || json!({"type": "array", "items": {"type": "string"}, "maxItems": FILTER_VALUES_MAX});
    operation
        .description(
            "A response that ends without its last chunk is incomplete. It is compressed with gzip for clients that \
             accept that.",
        )
        .query("format", "The default is `json`.", json!({"enum": ["json", "ndjson", "csv"]}))
        .query(
            "csvEscape",
            "In CSV, cells that a spreadsheet would run get an apostrophe, unless this is `none`.",
            json!({"enum": ["none"]}),
        )
        .query("csvBom", "CSV begins with a byte order mark, for Excel.", json!({"enum": ["true"]}))
        .query("order", "The default is newest first.", json!({"enum": ["desc", "asc"]}))
        .query("startTime", "From this time on, in ms since the Unix epoch.", time())
        .query("endTime", "Up to this time, in ms; not before `startTime`.", time())
        .query("type", "Only entries with one of these values of `type`.", text())
        .query("action", "Only entries with one of these values of `action`.", text())
        .query("userId", "Only entries with one of these values of `userId`, as it was sent or as it is stored.", text())
        .query("ip", "Only entries with one of these values of `ip`, as it was sent or as it is stored.", text())
        .query("tenant", "Only entries with one of these values of `tenant`.", json!({"type": "array", "items": name_schema(), "maxItems": FILTER_VALUES_MAX}))
        .query(
            "details",
            "The filter `details` of a query, as JSON.",
            json!({"type": "string", "contentMediaType": "application/json", "examples": [r#"{"order.id":17}"#]}),
        )
        .returns::<api::Page>()
        .returns_text("application/x-ndjson", "One entry per line.")
        .returns_text("text/csv", "RFC 4180, with a header line.")
        .header(200, "Content-Disposition", "`attachment`, with a file name.", "string")
        .header(200, "X-Csv-Escape", "With CSV: `apostrophe-v1` or `none`.", "string")
        .header(200, "X-Archived-Until", "As `archivedUntil` of a query, in ms.", "integer")
}

pub(crate) fn proof(operation: Operation<'_>) -> Operation<'_> {
    let time = json!({"type": "integer", "minimum": 0, "maximum": TIME_MS_MAX});
    let mut operation = operation
        .description(
            "The response proves what the log contains without this node: a majority of the nodes has signed it. \
             `tallykeep verify` checks it, and so do other programs for transparency logs.",
        )
        .query("timestamp", "The entry's time in ms, if the id was not generated by tallykeep.", time)
        .returns_text("text/plain", "A tlog-proof; see docs/guide/evidence.md.");
    operation.add_parameter(json!({
        "name": "id", "in": "query", "required": true, "description": "The entry's id.",
        "schema": {"type": "string"}, "example": api::EXAMPLE_RESERVATION,
    }));
    operation
}

pub(crate) fn objects(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.all_classes().binding_schema();
    let prefix = json!({"type": "string", "maxLength": OBJECT_NAME_BYTES_MAX});
    let mut operation = operation
        .query("prefix", "Only objects whose names start with this prefix.", prefix)
        .query("limit", "The maximum number of objects.", limit_schema(OBJECTS_LIMIT_MAX))
        .query("cursor", CURSOR, json!({"type": "string"}))
        .returns::<api::Objects>();
    operation.add_parameter(json!({
        "name": "binding", "in": "query", "required": true, "description": "The objects' binding.", "schema": binding,
    }));
    operation
}

pub(crate) fn object(operation: Operation<'_>) -> Operation<'_> {
    operation
        .query("limit", "The maximum number of keys.", limit_schema(OBJECTS_LIMIT_MAX))
        .query("cursor", CURSOR, json!({"type": "string"}))
        .returns::<api::ObjectDetails>()
}

pub(crate) fn limiter(operation: Operation<'_>) -> Operation<'_> {
    let identifier = "The identifier; by default the one in the object's name.";
    operation
        .query("identifier", identifier, name_schema())
        .query("type", "The policy's type; by default the one in the object's name.", name_schema())
        .returns::<api::Limiter>()
}

pub(crate) fn usage(operation: Operation<'_>) -> Operation<'_> {
    let integer = |max: u64| json!({"type": "integer", "minimum": 0, "maximum": max});
    let time = || integer(tallykeep_primitives::bounds::TIME_MS_MAX);
    operation
        .description("With `format=csv`, the response is `text/csv` with all periods. See docs/guide/usage.md.")
        .query("type", "Only the policy of this type.", name_schema())
        .query("identifier", "Only this identifier.", name_schema())
        .query("status", "Only open periods, or only closed ones.", json!({"type": "string", "enum": ["open", "closed"]}))
        .query("minPercent", "Only open periods that have reached this share of their limit.", integer(ALERT_PERCENT_MAX.into()))
        .query("startTime", "Only periods whose last millisecond is this one or later.", time())
        .query("endTime", "Only periods whose last millisecond is this one or earlier.", time())
        .query("limit", "The maximum number of periods. An identifier's open periods are never split.", limit_schema(USAGE_LIMIT_MAX))
        .query("cursor", CURSOR, json!({"type": "string"}))
        .returns::<api::UsagePage>()
}

pub(crate) fn top(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.for_class(Class::RateLimiter).binding_schema();
    operation
        .description("Covers the last five to ten minutes. Each node has its own counts.")
        .query("binding", "Only limiters of this binding.", binding)
        .query("limit", "The maximum number of limiters.", limit_schema(TOP_LIMIT_MAX))
        .returns::<api::TopLimiters>()
}

pub(crate) fn tail(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.all_classes().binding_schema();
    let status = "([1-5]xx|[1-5][0-9][0-9])";
    operation
        .description(
            "Server-sent events: the data of `request` is a request as JSON, that of `dropped` the number of those that the \
             client was too slow for. Each check of a batch is an event, with its own status. The stream does not end.",
        )
        .query("binding", "Requests for objects of this binding.", binding)
        .query("name", "Requests for objects of this name; `*` stands for any characters.", json!({"type": "string"}))
        .query("endpoint", "Requests at this endpoint, such as `/check`, and its batches.", json!({"type": "string"}))
        .query(
            "status",
            "Responses with these statuses, such as `429,5xx`.",
            json!({"type": "string", "pattern": format!("^{status}(,{status})*$")}),
        )
        .query(
            "sample",
            "The fraction of requests to send.",
            json!({"type": "number", "exclusiveMinimum": 0, "maximum": 1}),
        )
        .returns_text("text/event-stream", "Events.")
}

/// Adds the `binding` parameter that all policy routes share.
pub(crate) fn policies(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.for_class(Class::RateLimiter).binding_schema();
    let description = "The binding. By default the one that `/check` uses, or all in a list.";
    operation.query("binding", description, binding)
}

/// Adds the parameters of the routes for one policy.
pub(crate) fn policy(operation: Operation<'_>) -> Operation<'_> {
    policies(operation).path("type", "The type, percent-encoded.", name_schema(), "wix")
}

pub(crate) fn exceptions(operation: Operation<'_>) -> Operation<'_> {
    policy(operation)
        .query("limit", "The maximum number of identifiers.", limit_schema(EXCEPTIONS_LIMIT_MAX))
        .query("cursor", CURSOR, json!({"type": "string"}))
        .returns::<api::Exceptions>()
}

/// Adds the parameters of a route that changes one policy.
pub(crate) fn policy_change(operation: Operation<'_>) -> Operation<'_> {
    if_match(policy(operation))
}

/// Adds the parameter and the response of `GET /admin/redactions`.
pub(crate) fn erasure(operation: Operation<'_>) -> Operation<'_> {
    let number = json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": i64::MAX});
    let description = "The `erasure` in the response to a redaction; by default the newest.";
    operation.query("erasure", description, number).returns::<api::Erasure>()
}

/// Adds the parameters and the response of the routes that store limits.
pub(crate) fn new_limits(operation: Operation<'_>) -> Operation<'_> {
    let confirm = "Proceed even if a limit replaces a similar one and starts from zero.";
    operation
        .query("dryRun", "Change nothing.", flag_schema())
        .query("confirm", confirm, flag_schema())
        .returns::<api::StoreResponse>()
        .errors(&[409])
}

fn flag_schema() -> Value {
    json!({"type": "boolean"})
}

fn if_match(mut operation: Operation<'_>) -> Operation<'_> {
    operation.add_parameter(json!({
        "name": "If-Match", "in": "header", "schema": {"type": "string", "pattern": "^\"[0-9]{1,15}\"$"},
        "description": "The current `revision` in quotes, or `\"0\"` if there must be none: 412 if there is another one.",
    }));
    operation.errors(&[412])
}

/// Adds the parameters of the routes for one identifier of a policy's type.
pub(crate) fn exception(operation: Operation<'_>) -> Operation<'_> {
    let description = "The identifier, percent-encoded.";
    policy(operation).path("identifier", description, name_schema(), "user-123")
}

/// Adds the parameters of a route that changes an identifier's exception.
pub(crate) fn exception_change(operation: Operation<'_>) -> Operation<'_> {
    if_match(exception(operation))
}

pub(crate) fn settings(operation: Operation<'_>) -> Operation<'_> {
    let etag = "The settings' `revision` in quotes.";
    operation.returns::<api::Settings>().header(200, "ETag", etag, "string")
}

pub(crate) fn change_settings(operation: Operation<'_>) -> Operation<'_> {
    let note = "A change that can delete audit entries, or that locks a retention, gets a 409 `confirmation_required` \
        unless it is confirmed. Its `detail` says what the change would delete.";
    settings(if_match(operation))
        .description(note)
        .accepts_strict::<api::SettingsChange>()
        .errors(&[404, 409])
}

pub(crate) fn legal_hold(operation: Operation<'_>) -> Operation<'_> {
    operation.path("name", "The legal hold's name, percent-encoded.", name_schema(), "case-17")
}

pub(crate) fn revoke(operation: Operation<'_>) -> Operation<'_> {
    let id = json!({"type": "string", "pattern": "^[0-9a-f]{16}$"});
    operation.path("id", "The token's id.", id, "0f1e2d3c4b5a6978").returns::<api::DeleteResponse>()
}

pub(crate) fn import(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description("In the order of their timestamps and ids. For `tallykeep import`.")
        .query("keepExpired", "Also import entries that are past the retention.", flag_schema())
        .query("dryRun", "Change nothing.", flag_schema())
        .accepts::<api::ImportBatch<'_>>()
        .returns::<api::ImportResults>()
}
