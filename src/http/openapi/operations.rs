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

pub(crate) fn describe_check(operation: Operation<'_>) -> Operation<'_> {
    let note = "The limiter is the path's object, or the one named `type:identifier`, or `identifier` where there is no \
         `type`. A window begins with its first allowed request. A denied check counts nothing, and is not kept under \
         its `Idempotency-Key`.";
    add_decision_responses::<api::Decision>(
        operation.description(note).request_body::<api::Check>(),
    )
}

pub(crate) fn describe_check_batch(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description(
            "With `atomic`, the checks are counted together: all or none. The response then also has the fields of a \
             single check, and is a 429 if they are denied.",
        )
        .request_body::<api::CheckBatch<'_>>()
        .response_body::<api::CheckResults>()
        .response_for_status::<api::AtomicDecision>(429)
        .response_header(429, "Retry-After", "Seconds to wait.", "integer")
}

pub(crate) fn describe_reserve(operation: Operation<'_>) -> Operation<'_> {
    add_decision_responses::<api::AtomicDecision>(operation.strict_request_body::<api::Reserve>())
}

/// Adds the path parameter and the response of the routes for one reservation.
pub(crate) fn describe_reservation(operation: Operation<'_>) -> Operation<'_> {
    let id = json!({"type": "string", "format": "uuid"});
    let example = api::EXAMPLE_RESERVATION;
    operation
        .path_param("reservation", "The reservation's id.", id, example)
        .response_body::<api::Reservation>()
        .error_statuses(&[409, 507])
}

/// Adds the 200 and 429 responses of a rate limit decision, with their headers.
fn add_decision_responses<T: JsonSchema>(operation: Operation<'_>) -> Operation<'_> {
    let remaining = "Requests that the window still allows.";
    let both = operation.response_body::<T>().response_for_status::<T>(429);
    let both = both.response_header(429, "Retry-After", "Seconds to wait.", "integer");
    [200, 429].into_iter().fold(both, |operation, status| {
        operation
            .response_header(status, "X-RateLimit-Limit", "The limit that was applied.", "integer")
            .response_header(status, "X-RateLimit-Remaining", remaining, "integer")
            .response_header(
                status,
                "X-RateLimit-Reset",
                "When the window ends, as in RFC 3339.",
                "string",
            )
    })
}

pub(crate) fn describe_append(operation: Operation<'_>) -> Operation<'_> {
    operation.description(
        "The parameters `type`, `action`, `userId` and `ip` of the query string are for entries that lack them: a string, \
         or a JSON Pointer to a value in the entry. `tenant` is the same, but overrides the entry's own. \
         A batch can also be an array of entries, or an entry on each line \
         (NDJSON). If one of these is invalid, none is logged.",
    )
}

pub(crate) fn describe_export(operation: Operation<'_>) -> Operation<'_> {
    let time = || json!({"type": "integer", "minimum": 0, "maximum": TIME_MS_MAX});
    let text =
        || json!({"type": "array", "items": {"type": "string"}, "maxItems": FILTER_VALUES_MAX});
    operation
        .description(
            "A response that ends without its last chunk is incomplete. It is compressed with gzip for clients that \
             accept that.",
        )
        .query_param("format", "The default is `json`.", json!({"enum": ["json", "ndjson", "csv"]}))
        .query_param(
            "csvEscape",
            "In CSV, cells that a spreadsheet would run get an apostrophe, unless this is `none`.",
            json!({"enum": ["none"]}),
        )
        .query_param("csvBom", "CSV begins with a byte order mark, for Excel.", json!({"enum": ["true"]}))
        .query_param("order", "The default is newest first.", json!({"enum": ["desc", "asc"]}))
        .query_param("startTime", "From this time on, in ms since the Unix epoch.", time())
        .query_param("endTime", "Up to this time, in ms; not before `startTime`.", time())
        .query_param("type", "Only entries with one of these values of `type`.", text())
        .query_param("action", "Only entries with one of these values of `action`.", text())
        .query_param("userId", "Only entries with one of these values of `userId`, as it was sent or as it is stored.", text())
        .query_param("ip", "Only entries with one of these values of `ip`, as it was sent or as it is stored.", text())
        .query_param("tenant", "Only entries with one of these values of `tenant`.", json!({"type": "array", "items": name_schema(), "maxItems": FILTER_VALUES_MAX}))
        .query_param(
            "details",
            "The filter `details` of a query, as JSON.",
            json!({"type": "string", "contentMediaType": "application/json", "examples": [r#"{"order.id":17}"#]}),
        )
        .response_body::<api::Page>()
        .text_response("application/x-ndjson", "One entry per line.")
        .text_response("text/csv", "RFC 4180, with a header line.")
        .response_header(200, "Content-Disposition", "`attachment`, with a file name.", "string")
        .response_header(200, "X-Csv-Escape", "With CSV: `apostrophe-v1` or `none`.", "string")
        .response_header(200, "X-Archived-Until", "As `archivedUntil` of a query, in ms.", "integer")
}

pub(crate) fn describe_proof(operation: Operation<'_>) -> Operation<'_> {
    let time = json!({"type": "integer", "minimum": 0, "maximum": TIME_MS_MAX});
    let mut operation = operation
        .description(
            "The response proves what the log contains without this node: a majority of the nodes has signed it. \
             `tallykeep verify` checks it, and so do other programs for transparency logs.",
        )
        .query_param("timestamp", "The entry's time in ms, if the id was not generated by tallykeep.", time)
        .text_response("text/plain", "A tlog-proof; see docs/guide/evidence.md.");
    operation.add_parameter(json!({
        "name": "id", "in": "query", "required": true, "description": "The entry's id.",
        "schema": {"type": "string"}, "example": api::EXAMPLE_RESERVATION,
    }));
    operation
}

pub(crate) fn describe_list_objects(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.all_classes().binding_schema();
    let prefix = json!({"type": "string", "maxLength": OBJECT_NAME_BYTES_MAX});
    let mut operation = operation
        .query_param("prefix", "Only objects whose names start with this prefix.", prefix)
        .query_param("limit", "The maximum number of objects.", limit_schema(OBJECTS_LIMIT_MAX))
        .query_param("cursor", CURSOR, json!({"type": "string"}))
        .response_body::<api::Objects>();
    operation.add_parameter(json!({
        "name": "binding", "in": "query", "required": true, "description": "The objects' binding.", "schema": binding,
    }));
    operation
}

pub(crate) fn describe_show_object(operation: Operation<'_>) -> Operation<'_> {
    operation
        .query_param("limit", "The maximum number of keys.", limit_schema(OBJECTS_LIMIT_MAX))
        .query_param("cursor", CURSOR, json!({"type": "string"}))
        .response_body::<api::ObjectDetails>()
}

pub(crate) fn describe_show_limiter(operation: Operation<'_>) -> Operation<'_> {
    let identifier = "The identifier; by default the one in the object's name.";
    operation
        .query_param("identifier", identifier, name_schema())
        .query_param(
            "type",
            "The policy's type; by default the one in the object's name.",
            name_schema(),
        )
        .response_body::<api::Limiter>()
}

pub(crate) fn describe_usage(operation: Operation<'_>) -> Operation<'_> {
    let integer = |max: u64| json!({"type": "integer", "minimum": 0, "maximum": max});
    let time = || integer(tallykeep_primitives::bounds::TIME_MS_MAX);
    let date = || json!({"type": "string", "format": "date"});
    operation
        .description("With `format=csv`, the response is `text/csv` with all periods. See docs/guide/usage.md.")
        .query_param("type", "Only the policy of this type.", name_schema())
        .query_param("identifier", "Only this identifier.", name_schema())
        .query_param("status", "Only open periods, or only closed ones.", json!({"type": "string", "enum": ["open", "closed"]}))
        .query_param("minPercent", "Only open periods that have reached this share of their limit.", integer(ALERT_PERCENT_MAX.into()))
        .query_param("startTime", "Only periods whose last millisecond is this one or later.", time())
        .query_param("endTime", "Only periods whose last millisecond is this one or earlier.", time())
        .query_param("startDate", "Only periods whose last day, in their time zone, is this one or later.", date())
        .query_param("endDate", "Only periods whose last day, in their time zone, is this one or earlier.", date())
        .query_param("limit", "The maximum number of periods. An identifier's open periods are never split.", limit_schema(USAGE_LIMIT_MAX))
        .query_param("cursor", CURSOR, json!({"type": "string"}))
        .response_body::<api::UsagePage>()
}

pub(crate) fn describe_grants(mut operation: Operation<'_>) -> Operation<'_> {
    for (name, example) in [("type", "api"), ("identifier", "acme")] {
        operation.add_parameter(
            json!({"name": name, "in": "query", "required": true, "schema": name_schema(),
            "description": "As in `/check`.", "example": example}),
        );
    }
    operation.response_body::<api::Grants>()
}

pub(crate) fn describe_top_limiters(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.for_class(Class::RateLimiter).binding_schema();
    operation
        .description("Covers the last five to ten minutes. Each node has its own counts.")
        .query_param("binding", "Only limiters of this binding.", binding)
        .query_param("limit", "The maximum number of limiters.", limit_schema(TOP_LIMIT_MAX))
        .response_body::<api::TopLimiters>()
}

pub(crate) fn describe_tail(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.all_classes().binding_schema();
    let status = "([1-5]xx|[1-5][0-9][0-9])";
    operation
        .description(
            "Server-sent events: the data of `request` is a request as JSON, that of `dropped` the number of those that the \
             client was too slow for. Each check of a batch is an event, with its own status. The stream does not end.",
        )
        .query_param("binding", "Requests for objects of this binding.", binding)
        .query_param("name", "Requests for objects of this name; `*` stands for any characters.", json!({"type": "string"}))
        .query_param("endpoint", "Requests at this endpoint, such as `/check`, and its batches.", json!({"type": "string"}))
        .query_param(
            "status",
            "Responses with these statuses, such as `429,5xx`.",
            json!({"type": "string", "pattern": format!("^{status}(,{status})*$")}),
        )
        .query_param(
            "sample",
            "The fraction of requests to send.",
            json!({"type": "number", "exclusiveMinimum": 0, "maximum": 1}),
        )
        .text_response("text/event-stream", "Events.")
}

/// Adds the `binding` parameter that all policy routes share.
pub(crate) fn add_binding_param(operation: Operation<'_>) -> Operation<'_> {
    let binding = operation.names.for_class(Class::RateLimiter).binding_schema();
    let description = "The binding. By default the one that `/check` uses, or all in a list.";
    operation.query_param("binding", description, binding)
}

/// Adds the parameters of the routes for one policy.
pub(crate) fn add_policy_params(operation: Operation<'_>) -> Operation<'_> {
    add_binding_param(operation).path_param(
        "type",
        "The type, percent-encoded.",
        name_schema(),
        "wix",
    )
}

pub(crate) fn describe_list_exceptions(operation: Operation<'_>) -> Operation<'_> {
    add_policy_params(operation)
        .query_param(
            "limit",
            "The maximum number of identifiers.",
            limit_schema(EXCEPTIONS_LIMIT_MAX),
        )
        .query_param("cursor", CURSOR, json!({"type": "string"}))
        .response_body::<api::Exceptions>()
}

/// Adds the parameters of a route that changes one policy.
pub(crate) fn describe_policy_change(operation: Operation<'_>) -> Operation<'_> {
    add_if_match_header(add_policy_params(operation))
}

/// Adds the parameter and the response of `GET /admin/redactions`.
pub(crate) fn describe_erasure_status(operation: Operation<'_>) -> Operation<'_> {
    let number = json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": i64::MAX});
    let description = "The `erasure` in the response to a redaction; by default the newest.";
    operation.query_param("erasure", description, number).response_body::<api::Erasure>()
}

/// Adds the parameters and the response of the routes that store limits.
pub(crate) fn describe_store_limits(operation: Operation<'_>) -> Operation<'_> {
    let confirm = "Proceed even if a limit replaces a similar one and starts from zero.";
    operation
        .query_param("dryRun", "Change nothing.", flag_schema())
        .query_param("confirm", confirm, flag_schema())
        .response_body::<api::StoreResponse>()
        .error_statuses(&[409])
}

fn flag_schema() -> Value {
    json!({"type": "boolean"})
}

fn add_if_match_header(mut operation: Operation<'_>) -> Operation<'_> {
    operation.add_parameter(json!({
        "name": "If-Match", "in": "header", "schema": {"type": "string", "pattern": "^\"[0-9]{1,15}\"$"},
        "description": "The current `revision` in quotes, or `\"0\"` if there must be none: 412 if there is another one.",
    }));
    operation.error_statuses(&[412])
}

/// Adds the parameters of the routes for one identifier of a policy's type.
pub(crate) fn add_exception_params(operation: Operation<'_>) -> Operation<'_> {
    let description = "The identifier, percent-encoded.";
    add_policy_params(operation).path_param("identifier", description, name_schema(), "user-123")
}

/// Adds the parameters of a route that changes an identifier's exception.
pub(crate) fn describe_exception_change(operation: Operation<'_>) -> Operation<'_> {
    add_if_match_header(add_exception_params(operation))
}

pub(crate) fn describe_settings(operation: Operation<'_>) -> Operation<'_> {
    let etag = "The settings' `revision` in quotes.";
    operation.response_body::<api::Settings>().response_header(200, "ETag", etag, "string")
}

pub(crate) fn describe_settings_change(operation: Operation<'_>) -> Operation<'_> {
    let note = "A change that can delete audit entries, or that locks a retention, gets a 409 `confirmation_required` \
        unless it is confirmed. Its `detail` says what the change would delete.";
    describe_settings(add_if_match_header(operation))
        .description(note)
        .strict_request_body::<api::SettingsChange>()
        .error_statuses(&[404, 409])
}

pub(crate) fn add_hold_name_param(operation: Operation<'_>) -> Operation<'_> {
    operation.path_param(
        "name",
        "The legal hold's name, percent-encoded.",
        name_schema(),
        "case-17",
    )
}

pub(crate) fn describe_revoke_token(operation: Operation<'_>) -> Operation<'_> {
    let id = json!({"type": "string", "pattern": "^[0-9a-f]{16}$"});
    operation
        .path_param("id", "The token's id.", id, "0f1e2d3c4b5a6978")
        .response_body::<api::DeleteResponse>()
}

pub(crate) fn describe_import(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description("In the order of their timestamps and ids. For `tallykeep import`.")
        .query_param(
            "keepExpired",
            "Also import entries that are past the retention.",
            flag_schema(),
        )
        .query_param("dryRun", "Change nothing.", flag_schema())
        .request_body::<api::ImportBatch<'_>>()
        .response_body::<api::ImportResults>()
}
