//! All routes of a node: their handlers, who may use them, and their descriptions in `/openapi.json`.
//!
//! Routes are defined only here. `serve.rs` passes this table to the router, the metrics and `/openapi.json`, and
//! authentication, log lines and the admin audit log get a request's route from the router. So a new endpoint is one entry
//! here, and its handler.
//!
//! Single routes deliberately have no middleware, except for the compression of exports. `middleware/request.rs` has the steps of
//! every request, in their order.

mod entry;
mod extractors;

use std::sync::{Arc, LazyLock};

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::IntoResponse;

use tallykeep_api_types as api;
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::TermsChange;
use tallykeep_primitives::usage::Grant;

use self::entry::{Entry, delete, get, post, put};
use crate::base::error::Problem;
use crate::base::parameters::{NoParameters, parse_query};
use crate::bindings::Class::{AuditLogger, RateLimiter};
use crate::context::api::Api;
use crate::handlers::audit::{
    count, entries, export, feed, import, legal_holds, proof, redactions,
};
use crate::handlers::cluster::{
    backup, clock, inspect, join, metrics, settings, status, tail, tokens,
};
use crate::handlers::limits::envoy;
use crate::handlers::limits::{cancel, check, grants, holds, reserve, terms, usage};
use crate::handlers::limits::{denials, domains, limiters, policies};
use crate::handlers::{batch, ui};
use crate::middleware::request::ResponseFuture;
use crate::openapi::{self, Doc, operations};
use crate::routing::route::Access::{self, AnyToken, Open, OptionalToken};
use crate::routing::route::Route;
use crate::routing::target::Router;

const CHECK: Access = Access::Scopes(Scopes::CHECK);
const LOG: Access = Access::Scopes(Scopes::LOG);
const READ: Access = Access::Scopes(Scopes::READ);
const ADMIN: Access = Access::Scopes(Scopes::ADMIN);
const VERIFY: Access = Access::Scopes(Scopes::READ.union(Scopes::VERIFY));
/// The scopes that may read metrics. They include `read`, because the web interface shows metrics.
const METRICS: Access = Access::Scopes(Scopes::READ.union(Scopes::METRICS));
const BACKUP: Access = Access::Scopes(Scopes::ADMIN.union(Scopes::BACKUP));
const BILLING: Access = Access::Scopes(Scopes::BILLING);
const CHECK_OR_BILLING: Access = Access::Scopes(Scopes::CHECK.union(Scopes::BILLING));
const READ_OR_BILLING: Access = Access::Scopes(Scopes::READ.union(Scopes::BILLING));
const BILLING_OR_ADMIN: Access = Access::Scopes(Scopes::BILLING.union(Scopes::ADMIN));
const READ_BILLING_OR_ADMIN: Access =
    Access::Scopes(Scopes::READ.union(Scopes::BILLING).union(Scopes::ADMIN));
const JOIN: Access = Access::Scopes(Scopes::JOIN);
/// The scopes for read-only routes under `/admin`. The token list and the backup, which contains all data, require
/// other scopes.
const READ_OR_ADMIN: Access = Access::Scopes(Scopes::READ.union(Scopes::ADMIN));

static TABLE: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let mut entries = build_route_table();
    for (index, entry) in entries.iter_mut().enumerate() {
        entry.route.index = index;
    }
    entries
});

/// The router that matches requests to routes.
pub(crate) static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(routes()));

/// Returns all routes, in the order of docs/reference/api.md.
pub(crate) fn routes() -> impl Iterator<Item = &'static Route> {
    TABLE.iter().map(|entry| &entry.route)
}

/// Returns the routes that `/openapi.json` describes, with their descriptions.
pub(crate) fn documented_routes() -> impl Iterator<Item = (&'static Route, &'static Doc)> {
    TABLE.iter().filter_map(|entry| Some((&entry.route, entry.doc.as_ref()?)))
}

/// Calls the handler of a route.
pub(crate) fn dispatch(route: &Route, request: Request, api: Arc<Api>) -> ResponseFuture {
    let entry = &TABLE[route.index];
    // An ignored `?dryRun=true` or `?cost=500` would do something other than the caller meant.
    if !entry.accepts_query
        && let Some(query) = request.uri().query()
        && let Err(error) = parse_query::<NoParameters>(query)
    {
        return Box::pin(async { Problem(error).into_response() });
    }
    (entry.handler)(request, api)
}

/// Builds the route table. `{object}` in a path stands for `{binding}/name/{name}` and for `{binding}/id/{id}`.
#[rustfmt::skip] // As a table: a route is two lines.
fn build_route_table() -> Vec<Entry> {
    vec![
        post("/check", CHECK, check::check).with_object_paths(RateLimiter).accept_any_query().accept_idempotency_key()
            .openapi_doc("check", "Count a request against a limit", operations::describe_check),
        post("/check/batch", CHECK, batch::check_batch).object_class(RateLimiter).handler_checks_prefixes().accept_idempotency_key()
            .openapi_doc("checkBatch", "Count several requests, in order", operations::describe_check_batch),
        post("/check/cancel", CHECK, cancel::cancel_check).with_object_paths(RateLimiter).accept_any_query().accept_idempotency_key()
            .openapi_doc("cancelCheck", "Undo the bill of a check that got no response",
                |it| operations::describe_cancellation(it).request_body::<api::Check>()),
        post("/check/batch/cancel", CHECK, cancel::cancel_batch).object_class(RateLimiter).handler_checks_prefixes().accept_idempotency_key()
            .openapi_doc("cancelCheckBatch", "Undo the bills of several checks that got no response",
                |it| operations::describe_cancellation(it).request_body::<api::CheckBatch>()),
        post("/charge", CHECK, check::charge).with_object_paths(RateLimiter).accept_idempotency_key()
            .openapi_doc("charge", "Count a request, even beyond its limit",
                |it| it.strict_request_body::<api::Charge>().response_body::<api::Decision>()),
        post("/charge/batch", CHECK, batch::charge_batch).object_class(RateLimiter).handler_checks_prefixes().accept_idempotency_key()
            .openapi_doc("chargeBatch", "Count several requests, even beyond their limits",
                |it| it.request_body::<api::ChargeBatch>().response_body::<api::Results<api::CheckResult>>()),
        post("/refund", CHECK_OR_BILLING, check::refund).with_object_paths(RateLimiter).accept_idempotency_key()
            .openapi_doc("refund", "Refund counted requests",
                |it| it.strict_request_body::<api::Refund>().response_body::<api::RefundResponse>()),
        post("/reserve", CHECK, reserve::reserve).with_object_paths(RateLimiter).accept_idempotency_key()
            .openapi_doc("reserve", "Count a request now, and set its real cost later", operations::describe_reserve),
        post("/reserve/batch", CHECK, reserve::reserve_batch).object_class(RateLimiter).handler_checks_prefixes().accept_idempotency_key()
            .openapi_doc("reserveBatch", "Make several reservations, in order",
                |it| it.request_body::<api::ReserveBatch>().response_body::<api::ReserveResults>()),
        post("/settle/batch", CHECK, reserve::settle_batch).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("settleBatch", "Commit or release several reservations, in order",
                |it| it.request_body::<api::SettleBatch>().response_body::<api::Results<api::SettleResult>>()),
        get("/reservations", READ_OR_BILLING, holds::list).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("reservations", "List an identifier's open reservations", |it| it.response_body::<api::OpenReservations>()),
        delete("/reservations/{reservation}", BILLING, reserve::cancel).with_object_paths(RateLimiter)
            .openapi_doc("cancelReservation", "Release a reservation, and record that in the usage log", operations::describe_reservation),
        get("/reservations/{reservation}", CHECK, reserve::show).with_object_paths(RateLimiter)
            .openapi_doc("reservation", "Show a reservation", operations::describe_reservation),
        post("/reservations/{reservation}/commit", CHECK, reserve::commit).with_object_paths(RateLimiter)
            .openapi_doc("commit", "Set the actual cost of a reserved request", operations::describe_commit),
        post("/reservations/{reservation}/release", CHECK, reserve::release).with_object_paths(RateLimiter)
            .openapi_doc("release", "Release a reservation, and refund its cost", operations::describe_reservation),
        post("/reservations/{reservation}/extend", CHECK, reserve::extend_reservation).with_object_paths(RateLimiter)
            .openapi_doc("extend", "Extend or renew a reservation",
                |it| operations::describe_reservation(it).strict_request_body::<api::Extend>()),
        post("/reservations/{reservation}/confirm", CHECK, reserve::confirm).with_object_paths(RateLimiter)
            .openapi_doc("confirm", "Renew a reservation, or check an expired one again", operations::describe_confirm),
        post("/reset", CHECK, check::reset).with_object_paths(RateLimiter).accept_any_query().accept_idempotency_key()
            .openapi_doc("reset", "Reset a count", |it| it.request_body::<api::Reset>().response_body::<api::SuccessResponse>()
                .response_header(200, "X-RateLimit-Existed", "Only at the root: whether there was a count.", "boolean")),
        get("/usage", READ_OR_BILLING, usage::list_usage).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("usage", "Show the metered usage of identifiers, by period", operations::describe_usage),
        get("/grants", READ_OR_BILLING, grants::list).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("grants", "List outstanding prepaid credits, or those of a month", operations::describe_grants),
        post("/grants", BILLING, grants::create).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("createGrant", "Grant prepaid credits",
                |it| it.strict_request_body::<api::NewGrant>().response_body::<Grant>().error_statuses(&[409])),
        post("/grants/revoke", BILLING, grants::revoke).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("revokeGrant", "Revoke a grant, wholly or in part",
                |it| it.strict_request_body::<api::Revocation>().response_body::<Grant>().error_statuses(&[404])),
        get("/terms", READ_BILLING_OR_ADMIN, terms::show).object_class(RateLimiter).handler_checks_prefixes()
            .openapi_doc("terms", "Show an identifier's terms, and the limits that result from them",
                |it| it.response_body::<api::TermsResponse>().error_statuses(&[404])),
        post("/terms", BILLING_OR_ADMIN, terms::change).object_class(RateLimiter).handler_checks_prefixes().accept_idempotency_key()
            .openapi_doc("changeTerms", "Set or remove an identifier's plan, overrides, block or billing period",
                |it| it.description("Overrides and blocks require the scope `admin`, unless the policy has a metered limit.")
                    .strict_request_body::<TermsChange>().response_body::<api::TermsResponse>().error_statuses(&[404, 409])),
        post("/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", CHECK, envoy::should_rate_limit)
            .object_class(RateLimiter).accept_idempotency_key().without_openapi_doc(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/CheckRateLimit", CHECK, envoy::check)
            .object_class(RateLimiter).without_openapi_doc(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Report", CHECK, envoy::report_cost)
            .object_class(RateLimiter).without_openapi_doc(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Reserve", CHECK, envoy::reserve)
            .object_class(RateLimiter).without_openapi_doc(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Commit", CHECK, envoy::commit)
            .object_class(RateLimiter).without_openapi_doc(),
        post("/log", LOG, entries::append_entry).with_object_paths(AuditLogger).accept_idempotency_key().allow_tenant_tokens()
            .openapi_doc("log", "Log an entry", |it| operations::describe_append(it).request_body::<api::LogEntry>().response_body::<api::LogResponse>()),
        post("/log/batch", LOG, batch::append_batch).with_object_paths(AuditLogger).accept_idempotency_key().allow_tenant_tokens()
            .openapi_doc("logBatch", "Log several entries, in order",
                |it| operations::describe_append(it).request_body::<api::LogBatch>().response_body::<api::LogResults>()),
        post("/query", READ, entries::query_entries).with_object_paths(AuditLogger).mark_audit_read().allow_tenant_tokens()
            .openapi_doc("query", "Read entries, page by page", |it| it.request_body::<api::Query<'_>>().response_body::<api::Page>()),
        post("/count", READ, count::handle_count).with_object_paths(AuditLogger).mark_audit_read().allow_tenant_tokens()
            .openapi_doc("count", "Count entries, by time and by a field", |it| it.request_body::<api::Count<'_>>().response_body::<api::Counts>()),
        post("/feed", READ, feed::read_feed).object_class(AuditLogger).handler_checks_prefixes().mark_audit_read().allow_tenant_tokens()
            .openapi_doc("feed", "Follow all logs of a binding, in the order of commit",
                |it| it.request_body::<api::Feed<'_>>().response_body::<api::FeedPage>().error_statuses(&[410])),
        get("/export", READ, export::export_entries.layer(export::gzip_layer())).with_object_paths(AuditLogger).accept_any_query().mark_audit_read().allow_tenant_tokens()
            .openapi_doc("export", "Export the entries of a period", operations::describe_export),
        get("/proof", READ, proof::get_entry_proof).with_object_paths(AuditLogger).mark_audit_read().allow_tenant_tokens()
            .openapi_doc("proof", "Prove that the log contains an entry", operations::describe_proof),
        get("/do/{object}/tlog/checkpoint", VERIFY, proof::get_checkpoint).object_class(AuditLogger)
            .openapi_doc("checkpoint", "The size and the root of a log's Merkle tree, signed by the nodes",
                |it| it.text_response("text/plain", "A signed note; see docs/reference/verifier.md.")),
        get("/do/{object}/tlog/policy", VERIFY, proof::get_trust_policy).object_class(AuditLogger)
            .openapi_doc("trustPolicy", "The keys that verify a log's checkpoints",
                |it| it.text_response("text/plain", "A trust policy file; see docs/reference/verifier.md.")),
        get("/do/{object}/tlog/bundle", READ, export::export_bundle.layer(export::gzip_layer())).object_class(AuditLogger).mark_audit_read()
            .openapi_doc("bundle", "Export a whole log, with what is needed to verify it without a node",
                |it| it.text_response("application/x-ndjson", "One entry per line; see docs/reference/verifier.md.")),
        get("/do/{object}/tlog/tile/{*tile}", VERIFY, proof::get_tile).object_class(AuditLogger).without_openapi_doc(),
        get("/ledger", VERIFY, export::export_ledger.layer(export::gzip_layer()))
            .openapi_doc("ledger", "List the ledger's events, such as the creation and expiry of logs",
                |it| it.text_response("application/x-ndjson", "One event per line; see docs/reference/verifier.md.")),
        get("/ledger/proof", VERIFY, proof::get_ledger_proof)
            .openapi_doc("ledgerProof", "Prove that the ledger contains an event", |it| operations::describe_proof(it).error_statuses(&[404])),
        get("/ledger/tlog/bundle", VERIFY, export::export_bundle.layer(export::gzip_layer())).allow_tenant_tokens_with(Scopes::VERIFY)
            .openapi_doc("ledgerBundle", "Export the ledger, with what is needed to verify it without a node",
                |it| it.text_response("application/x-ndjson", "One event per line; see docs/reference/verifier.md.")),
        get("/ledger/tlog/checkpoint", VERIFY, proof::get_checkpoint)
            .openapi_doc("ledgerCheckpoint", "The size and the root of the ledger's Merkle tree, signed by the nodes",
                |it| it.text_response("text/plain", "A signed note; see docs/reference/verifier.md.")),
        get("/ledger/tlog/witnessed", VERIFY, proof::get_witnessed_checkpoint)
            .openapi_doc("ledgerWitnessed", "The ledger's last checkpoint that external witnesses have cosigned",
                |it| it.text_response("text/plain", "A signed note; see docs/reference/verifier.md.").error_statuses(&[404])),
        get("/ledger/tlog/policy", VERIFY, proof::get_trust_policy).allow_tenant_tokens()
            .openapi_doc("ledgerTrustPolicy", "The keys that verify the ledger's checkpoints",
                |it| it.text_response("text/plain", "A trust policy file; see docs/reference/verifier.md.")),
        get("/ledger/tlog/tile/{*tile}", VERIFY, proof::get_tile).without_openapi_doc(),
        get("/healthz", Open, status::healthz)
            .openapi_doc("healthz", "Liveness", |it| it.response_body::<api::Health>()),
        get("/readyz", Open, status::readyz)
            .openapi_doc("readyz", "Readiness", |it| it.response_body::<api::Health>()),
        get("/openapi.json", AnyToken, openapi::serve).mark_node_local().allow_tenant_tokens()
            .openapi_doc("openapi", "This API, as an OpenAPI 3.1 document",
                |it| it.object_response("This description.")),
        get("/metrics", METRICS, metrics::serve_metrics).mark_node_local()
            .openapi_doc("metrics", "This node's metrics, for Prometheus",
                |it| it.text_response(tallykeep_runtime::metrics::CONTENT_TYPE, "The metrics; see docs/reference/metrics.md.")),
        get("/admin/bindings", READ_OR_ADMIN, inspect::list_bindings)
            .openapi_doc("bindings", "List the bindings, with the number and size of their objects",
                |it| it.response_body::<api::Bindings>()),
        get("/admin/objects", READ_OR_ADMIN, inspect::list_objects)
            .openapi_doc("objects", "List the objects of a binding", |it| it.response_body::<api::Objects>()),
        get("/admin/objects/{object}", READ_OR_ADMIN, inspect::show_object).mark_audit_read()
            .openapi_doc("object", "Show the contents of an object", |it| it.response_body::<api::ObjectDetails>()),
        get("/admin/limiters/{object}", READ_OR_ADMIN, limiters::show).object_class(RateLimiter)
            .openapi_doc("limiter", "Show a limiter, without counting a request", |it| it.response_body::<api::Limiter>()),
        get("/admin/activity", READ_OR_ADMIN, denials::show_activity).mark_node_local()
            .openapi_doc("activity", "Count the checks of all reachable nodes, and list the limiters that deny the most", |it| it.response_body::<api::Activity>()),
        get("/admin/denials", READ_OR_ADMIN, denials::list)
            .openapi_doc("denials", "List the latest denials of an identifier", |it| it.response_body::<api::Denials>()),
        get("/admin/tail", READ_OR_ADMIN, tail::tail_requests).mark_node_local()
            .openapi_doc("tail", "Stream this node's requests, as they are served", operations::describe_tail),
        get("/admin/cluster", READ_OR_ADMIN, status::show_cluster).mark_node_local()
            .openapi_doc("cluster", "Show the cluster's status, as this node sees it", |it| it.response_body::<api::Cluster>()),
        get("/admin/hash", READ_OR_ADMIN, status::state_hash).mark_node_local()
            .openapi_doc("hash", "SHA-256 of this node's whole state", |it| it.response_body::<api::StateHash>()),
        get("/admin/backup", BACKUP, backup::get_backup).record_in_admin_log()
            .openapi_doc("backup", "Back up the cluster's state as one file",
                |it| it.text_response("application/x-tar", "A tar file, for `tallykeep restore`.")),
        post("/admin/members", ADMIN, status::change_members)
            .openapi_doc("members", "Change the cluster's members, one step at a time",
                |it| it.request_body::<api::Change>().response_body::<api::MembersResponse>()),
        post("/admin/endorsements", ADMIN, proof::endorse_keys)
            .openapi_doc("endorse", "Endorse the nodes' signing keys with the recovery key",
                |it| it.strict_request_body::<api::Endorsement>().response_body::<api::SuccessResponse>()),
        post("/admin/join-tokens", ADMIN, join::create_token)
            .openapi_doc("createJoinToken", "Create a token with which one machine can become a node; only for the operator",
                |it| it.request_body::<api::NewJoinToken>().response_body::<api::JoinTokenResponse>()),
        post("/admin/join", JOIN, join::admit)
            .openapi_doc("join", "Get the id, the settings and the files of a new node",
                |it| it.request_body::<api::JoinRequest>().response_body::<api::JoinResponse>()),
        post("/admin/join/promote", JOIN, join::promote)
            .openapi_doc("promoteJoined", "Promote the new node to a voter, once it has caught up",
                |it| it.request_body::<api::JoinRequest>().response_body::<api::MembersResponse>()),
        post("/admin/import", ADMIN, import::import_entries)
            .openapi_doc("import", "Import exported entries", operations::describe_import),
        get("/admin/settings", READ_OR_ADMIN, settings::show)
            .openapi_doc("settings", "Show the cluster's retention, archive, idempotency keys and quotas", operations::describe_settings),
        post("/admin/settings", ADMIN, settings::change_settings)
            .openapi_doc("changeSettings", "Change the cluster's settings", operations::describe_settings_change),
        get("/admin/clock", READ_BILLING_OR_ADMIN, clock::show)
            .openapi_doc("clock", "Show the cluster's clock and the wall clocks", |it| it.response_body::<api::Clock>()),
        post("/admin/clock/set", ADMIN, clock::set)
            .openapi_doc("setClock", "Set the cluster's clock to the wall clocks, forward or back", |it| it.response_body::<api::Clock>()),
        post("/admin/clock/confirm", ADMIN, clock::confirm)
            .openapi_doc("confirmClock", "Confirm the cluster's clock, so that deletion resumes",
                |it| it.strict_request_body::<api::ConfirmClock>().response_body::<api::Clock>()),
        get("/admin/legal-holds", READ_OR_ADMIN, legal_holds::list)
            .openapi_doc("legalHolds", "List the legal holds in force", |it| it.response_body::<api::LegalHolds>()),
        put("/admin/legal-holds/{name}", ADMIN, legal_holds::put)
            .openapi_doc("putLegalHold", "Keep the audit entries of a time range until the hold is released",
                |it| operations::add_hold_name_param(it).strict_request_body::<api::NewLegalHold>().response_body::<api::SuccessResponse>()),
        delete("/admin/legal-holds/{name}", ADMIN, legal_holds::delete)
            .openapi_doc("releaseLegalHold", "Release a legal hold", |it| operations::add_hold_name_param(it).response_body::<api::DeleteResponse>()),
        get("/admin/redactions", READ_OR_ADMIN, redactions::erasure_status)
            .openapi_doc("erasure", "List the nodes whose files may still contain redacted text",
                |it| it.response_body::<api::Erasure>()),
        post("/admin/redactions", ADMIN, redactions::redact_matching)
            .openapi_doc("redactMatching", "Remove the texts of all audit entries that match a filter",
                |it| it.strict_request_body::<api::FilteredRedaction<'_>>().response_body::<api::Redactions>().error_statuses(&[404])),
        post("/admin/redactions/repeat", ADMIN, redactions::repeat_redactions)
            .openapi_doc("repeatRedactions", "Repeat the redactions of an earlier ledger, after a restore",
                |it| it.strict_request_body::<api::RepeatedRedactions>().response_body::<api::Redactions>()),
        post("/admin/redactions/{object}", ADMIN, redactions::redact).object_class(AuditLogger)
            .openapi_doc("redact", "Remove the text of an audit entry",
                |it| it.strict_request_body::<api::NewRedaction>().response_body::<api::Redaction>()),
        get("/admin/policies", READ_OR_ADMIN, policies::list)
            .openapi_doc("policies", "List the policies", |it| it.response_body::<api::Policies>()),
        post("/admin/policies", ADMIN, domains::import_policies)
            .openapi_doc("importPolicies", "Replace all policies of some of Envoy's domains, in one step",
                |it| it.strict_request_body::<api::Domains>().response_body::<api::PolicyChanges>().error_statuses(&[409])),
        get("/admin/policies/{type}", READ_OR_ADMIN, policies::show)
            .openapi_doc("policy", "Show the policy of a type",
                |it| operations::add_policy_params(it).response_body::<api::Policy>()
                    .response_header(200, "ETag", "The policy's `revision` in quotes.", "string")),
        put("/admin/policies/{type}", ADMIN, policies::put)
            .openapi_doc("putPolicy", "Create or change the policy of a type",
                |it| operations::describe_policy_change(it).strict_request_body::<api::NewPolicy>()
                    .response_body::<api::StoreResponse>().error_statuses(&[409])),
        delete("/admin/policies/{type}", ADMIN, policies::delete)
            .openapi_doc("deletePolicy", "Delete the policy of a type",
                |it| operations::describe_policy_change(it).response_body::<api::DeleteResponse>().error_statuses(&[409])),
        put("/admin/policies/{type}/plans/{plan}", ADMIN, policies::put_plan)
            .openapi_doc("putPlan", "Create or change a plan of a policy",
                |it| operations::describe_plan_change(it).strict_request_body::<api::NewPlan>().response_body::<api::StoreResponse>()),
        delete("/admin/policies/{type}/plans/{plan}", ADMIN, policies::delete_plan)
            .openapi_doc("deletePlan", "Delete a plan that no identifier has",
                |it| operations::describe_plan_change(it).response_body::<api::DeleteResponse>()),
        get("/admin/policies/{type}/terms", READ_OR_ADMIN, policies::list_terms)
            .openapi_doc("listTerms", "List the identifiers that have terms under a policy",
                |it| operations::add_policy_params(it).response_body::<api::TermsPage>()),
        get("/admin/tokens", ADMIN, tokens::list)
            .openapi_doc("tokens", "List the API tokens", |it| it.response_body::<api::Tokens>()),
        post("/admin/tokens", ADMIN, tokens::create)
            .openapi_doc("createToken", "Create an API token", |it| it.request_body::<api::NewToken>().response_body::<api::TokenResponse>()),
        delete("/admin/tokens/{id}", ADMIN, tokens::revoke)
            .openapi_doc("revokeToken", "Revoke an API token", operations::describe_revoke_token),
        // The page is identical for all users. It prompts for a token, and sends it with each request.
        get("/", Open, ui::redirect_browser).without_openapi_doc(),
        get("/ui", Open, ui::serve_index).without_openapi_doc(),
        get("/ui/", Open, ui::redirect_trailing_slash).without_openapi_doc(),
        get("/ui/access", OptionalToken, ui::describe_access).mark_node_local().allow_tenant_tokens().without_openapi_doc(),
        get("/ui/{*file}", Open, ui::serve_file).without_openapi_doc(),
    ]
}
