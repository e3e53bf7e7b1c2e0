//! Describes the routes that need more than the types of their bodies.

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use tallykeep_api_types as api;
use tallykeep_machine::Field;
use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::bounds::FILTER_VALUES_MAX;
use tallykeep_query::Comparison;

use super::operation::Operation;
use crate::base::parameters::ExportOptions;

fn name_schema() -> Value {
    Name::json_schema(&mut SchemaGenerator::default()).to_value()
}

pub(crate) fn describe_check(operation: Operation<'_>) -> Operation<'_> {
    let note = "The limiter is the path's object, or the one named `type:identifier`, or `identifier` where there is no \
         `type`. A window begins with its first allowed request. A denied check counts nothing, and is not kept under \
         its `Idempotency-Key`. With `Prefer: return=minimal`, the response omits `reason`, `held`, skipped limits and a list \
         of one enforced limit, so that a proxy can pass it on to end users.";
    add_decision_responses::<api::Decision>(
        operation.description(note).request_body::<api::Check>().error_statuses(&[409]),
    )
}

pub(crate) fn describe_check_batch(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description(
            "With `atomic`, the checks are counted together: all or none. The response then also has the fields of a \
             single check, and is a 429 if they are denied.",
        )
        .request_body::<api::CheckBatch>()
        .response_body::<api::CheckResults>()
        .error_statuses(&[409])
        .response_for_status::<api::AtomicDecision>(429)
        .response_header(429, "Retry-After", "Seconds to wait, if that can help.", "integer")
}

pub(crate) fn describe_cancellation(mut operation: Operation<'_>) -> Operation<'_> {
    let note = "Repeat the check's exact body, its token, and its `Idempotency-Key`, whose `ttl` must be at most 600 seconds. \
        What the check has billed is refunded. If it arrives later, it gets a 409 `check_cancelled`.";
    operation.is_key_required = true;
    operation.description(note).response_body::<api::Results<api::CancelResult>>()
}

pub(crate) fn describe_reserve(operation: Operation<'_>) -> Operation<'_> {
    // A retry gets a 409 if its reservation has ended in the meantime.
    let operation = operation.strict_request_body::<api::Reserve>().error_statuses(&[409]);
    add_decision_responses::<api::AtomicDecision>(operation)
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

pub(crate) fn describe_confirm(operation: Operation<'_>) -> Operation<'_> {
    describe_reservation(operation).response_for_status::<api::Decision>(429).response_header(
        429,
        "Retry-After",
        "Seconds to wait, if that can help.",
        "integer",
    )
}

pub(crate) fn describe_commit(operation: Operation<'_>) -> Operation<'_> {
    let note = "Unless `onExpiry` is `charge`, a reservation of a metered limit can be committed for 35 days, even if it has \
        expired. A repeat bills nothing, and after about five minutes gets a 404 `unknown_reservation`.";
    describe_reservation(operation)
        .description(note)
        .strict_request_body::<api::Commit>()
        .optional_body()
}

/// Adds the 200 and 429 responses of a rate limit decision, with their headers.
fn add_decision_responses<T: JsonSchema>(operation: Operation<'_>) -> Operation<'_> {
    let remaining = "Requests that the window still allows.";
    let both = operation.response_body::<T>().response_for_status::<T>(429);
    let both =
        both.response_header(429, "Retry-After", "Seconds to wait, if that can help.", "integer");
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
        "Each of the parameters `type`, `action`, `userId`, `ip` and `tenant` is a string, or a JSON Pointer to a value in \
         the entry. A batch can also be an array of entries, or an entry on each line \
         (NDJSON). Without those parameters, one invalid entry fails such a batch.",
    )
}

pub(crate) fn describe_export(mut operation: Operation<'_>) -> Operation<'_> {
    for (comparison, field) in Comparison::list_supported() {
        let name = field.name();
        let item = if field == Field::Tenant { name_schema() } else { json!({"type": "string"}) };
        let description = match comparison {
            Comparison::Equal => format!(
                "Only entries whose `{name}` has one of these values. The value that was sent and \
                 the value that was stored both match."
            ),
            Comparison::Prefix => format!(
                "Only entries whose `{name}` begins with one of these texts, or matches the filter `{name}`."
            ),
            Comparison::Exclude => format!("Omit entries whose `{name}` has one of these values."),
        };
        let schema = json!({"type": "array", "items": item, "maxItems": FILTER_VALUES_MAX});
        operation = operation.query_param(&comparison.format_name(field), &description, schema);
    }
    operation
        .description(
            "A response that ends without its last chunk is incomplete. With `archive`, its last line is then \
             `error: …`, and a file that is known to be missing beforehand causes a 404. The response is compressed \
             with gzip for clients that accept that.",
        )
        .query_params::<ExportOptions>()
        .response_body::<api::Page>()
        .text_response("application/x-ndjson", "One entry per line.")
        .text_response("text/csv", "RFC 4180, with a header line.")
        .response_header(200, "Content-Disposition", "`attachment`, with a file name.", "string")
        .response_header(200, "X-Csv-Escape", "With CSV: `apostrophe-v1` or `none`.", "string")
        .response_header(200, "X-Expired-Until", "As `expiredUntil` of a query, in ms.", "integer")
        .response_header(200, "X-Archived-Until", "As `archivedUntil` of a query, in ms.", "integer")
        .response_header(200, "X-Denials-Left-Out", "As `denialsLeftOut` of a query.", "integer")
        .response_header(200, "X-Restore-Time", "With `archive`: the time, in ms, of a restore that may have lost entries.", "integer")
        .response_header(200, "X-Redacted-Omitted", "With `archive`: up to this many redacted entries cannot match.", "integer")
}

pub(crate) fn describe_proof(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description(
            "The response proves what the log contains without this node: a majority of the nodes has signed it. \
             `tallykeep verify` checks it, and so do other programs for transparency logs.",
        )
        .text_response("text/plain", "A tlog-proof; see docs/reference/verifier.md.")
}

pub(crate) fn describe_usage(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description("See docs/guide/invoices.md.")
        .response_body::<api::UsagePage>()
        .response_header(
            200,
            "X-Redacted-Omitted",
            "Up to this many statements or corrections of the range are redacted.",
            "integer",
        )
        .response_header(200, "X-Expired-Until", "As `expiredUntil` of a query, in ms.", "integer")
        .response_header(
            200,
            "X-Archived-Until",
            "As `archivedUntil` of a query, in ms.",
            "integer",
        )
        .text_response("text/csv", "All periods, with a header line.")
}

pub(crate) fn describe_grants(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description("A token that is restricted to name prefixes gets only the grants of the identifiers that it allows.")
        .response_body::<api::GrantsPage>()
        .text_response("text/csv", "All grants of the list, with a header line.")
}

pub(crate) fn describe_tail(operation: Operation<'_>) -> Operation<'_> {
    operation
        .description(
            "Server-sent events: the data of `request` is a request as JSON, that of `dropped` the number of those that the \
             client was too slow for. Each check of a batch is an event, with its own status. The stream does not end.",
        )
        .text_response("text/event-stream", "Events.")
}

/// Adds the path parameter of the routes for one policy.
pub(crate) fn add_policy_params(operation: Operation<'_>) -> Operation<'_> {
    operation.path_param("type", "The type, percent-encoded.", name_schema(), "wix")
}

/// Adds the parameters of a route that changes one policy.
pub(crate) fn describe_policy_change(operation: Operation<'_>) -> Operation<'_> {
    add_if_match_header(add_policy_params(operation))
}

fn add_if_match_header(mut operation: Operation<'_>) -> Operation<'_> {
    operation.add_parameter(json!({
        "name": "If-Match", "in": "header", "schema": {"type": "string", "pattern": "^\"[0-9]{1,15}\"$"},
        "description": "The current `revision` in quotes, or `\"0\"` if there must be none: 412 if there is another one.",
    }));
    operation.error_statuses(&[412])
}

/// Adds the parameters and the errors of a route that changes one plan.
pub(crate) fn describe_plan_change(operation: Operation<'_>) -> Operation<'_> {
    let description = "The plan's name, percent-encoded.";
    let operation =
        add_policy_params(operation).path_param("plan", description, name_schema(), "pro");
    operation.error_statuses(&[404, 409])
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
    let description = "The legal hold's name, percent-encoded.";
    operation.path_param("name", description, name_schema(), "case-17")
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
        .request_body::<api::ImportBatch<'_>>()
        .response_body::<api::ImportResults>()
}
