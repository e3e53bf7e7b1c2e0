//! All routes of a node: their handlers, who may use them, and their descriptions in `/openapi.json`.
//!
//! Routes are defined only here. `serve.rs` passes this table to the router, the metrics and `/openapi.json`, and
//! authentication, log lines and the admin audit log get a request's route from the router. So a new endpoint is one entry
//! here, and its handler.
//!
//! Single routes deliberately have no middleware, except for the compression of exports. `middleware/request.rs` has the steps of
//! every request, in their order.

mod entry;

use std::sync::{Arc, LazyLock};

use axum::extract::Request;
use axum::handler::Handler;

use tallykeep_api_types as api;
use tallykeep_primitives::scopes::Scopes;

use self::entry::{Entry, delete, get, post, put};
use crate::bindings::Class::{AuditLogger, RateLimiter};
use crate::context::api::Api;
use crate::handlers::audit::{
    count, entries, export, feed, import, legal_holds, proof, redactions,
};
use crate::handlers::cluster::{
    backup, clock, inspect, join, metrics, settings, status, tail, tokens,
};
use crate::handlers::limits::envoy;
use crate::handlers::limits::{check, reserve, usage};
use crate::handlers::limits::{domains, limiters, policies};
use crate::handlers::{batch, ui};
use crate::middleware::request::ResponseFuture;
use crate::openapi::{self, Doc, operations};
use crate::routing::route::Access::{self, AnyToken, Open};
use crate::routing::route::Route;
use crate::routing::target::Router;

const CHECK: Access = Access::Scopes(Scopes::CHECK);
const LOG: Access = Access::Scopes(Scopes::LOG);
const READ: Access = Access::Scopes(Scopes::READ);
const ADMIN: Access = Access::Scopes(Scopes::ADMIN);
const VERIFY: Access = Access::Scopes(Scopes::READ.union(Scopes::VERIFY));
/// Includes `read`, because the web interface shows metrics.
const METRICS: Access = Access::Scopes(Scopes::READ.union(Scopes::METRICS));
const BACKUP: Access = Access::Scopes(Scopes::ADMIN.union(Scopes::BACKUP));
const JOIN: Access = Access::Scopes(Scopes::JOIN);
/// For routes under `/admin` that change nothing. Not for the list of tokens, nor for a backup, which contains all
/// data.
const READ_OR_ADMIN: Access = Access::Scopes(Scopes::READ.union(Scopes::ADMIN));

static TABLE: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let mut entries = table();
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
    (TABLE[route.index].handler)(request, api)
}

/// Builds the route table. `{object}` in a path stands for `{binding}/name/{name}` and for `{binding}/id/{id}`.
#[rustfmt::skip] // As a table: a route is two lines.
fn table() -> Vec<Entry> {
    vec![
        post("/check", CHECK, check::check).per_object(RateLimiter).idempotent()
            .doc("check", "Count a request against a limit", operations::check),
        post("/check/batch", CHECK, batch::check).class(RateLimiter).checks_names().idempotent()
            .doc("checkBatch", "Count several requests, in order", operations::check_batch),
        post("/charge", CHECK, check::charge).per_object(RateLimiter).idempotent()
            .doc("charge", "Count a request, even beyond its limit",
                |it| it.accepts_strict::<api::Check>().returns::<api::Decision>()),
        post("/refund", CHECK, check::refund).per_object(RateLimiter).idempotent()
            .doc("refund", "Refund counted requests",
                |it| it.accepts_strict::<api::Refund>().returns::<api::RefundResponse>()),
        post("/reserve", CHECK, reserve::reserve).per_object(RateLimiter).idempotent()
            .doc("reserve", "Count a request now, and set its real cost later", operations::reserve),
        get("/reservations/{reservation}", CHECK, reserve::show).per_object(RateLimiter)
            .doc("reservation", "Show a reservation", operations::reservation),
        post("/reservations/{reservation}/commit", CHECK, reserve::commit).per_object(RateLimiter)
            .doc("commit", "Set the actual cost of a reserved request",
                |it| operations::reservation(it).accepts_strict::<api::Commit>().optional_body()),
        post("/reservations/{reservation}/release", CHECK, reserve::release).per_object(RateLimiter)
            .doc("release", "Release a reservation, and refund its cost", operations::reservation),
        post("/reservations/{reservation}/extend", CHECK, reserve::extend).per_object(RateLimiter)
            .doc("extend", "Extend a reservation",
                |it| operations::reservation(it).accepts_strict::<api::Extend>()),
        post("/reset", CHECK, check::reset).per_object(RateLimiter).idempotent()
            .doc("reset", "Reset a count", |it| it.accepts::<api::Reset>().returns::<api::SuccessResponse>()
                .header(200, "X-RateLimit-Existed", "Only at the root: whether there was a count.", "boolean")),
        get("/usage", READ, usage::usage).class(RateLimiter).checks_names()
            .doc("usage", "Show the metered usage of identifiers, by period", operations::usage),
        post("/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", CHECK, envoy::should_rate_limit)
            .class(RateLimiter).undocumented(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/CheckRateLimit", CHECK, envoy::check)
            .class(RateLimiter).undocumented(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Report", CHECK, envoy::report)
            .class(RateLimiter).undocumented(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Reserve", CHECK, envoy::reserve)
            .class(RateLimiter).undocumented(),
        post("/kuadrant.service.ratelimit.v1.RateLimitService/Commit", CHECK, envoy::commit)
            .class(RateLimiter).undocumented(),
        post("/log", LOG, entries::log).per_object(AuditLogger).idempotent().allow_tenants()
            .doc("log", "Log an entry", |it| operations::log(it).accepts::<api::LogEntry>().returns::<api::LogResponse>()),
        post("/log/batch", LOG, batch::log).per_object(AuditLogger).idempotent().allow_tenants()
            .doc("logBatch", "Log several entries, in order",
                |it| operations::log(it).accepts::<api::LogBatch<'_>>().returns::<api::LogResults>()),
        post("/query", READ, entries::query).per_object(AuditLogger).returns_entries().allow_tenants()
            .doc("query", "Read entries, page by page", |it| it.accepts::<api::Query<'_>>().returns::<api::Page>()),
        post("/count", READ, count::count).per_object(AuditLogger).returns_entries().allow_tenants()
            .doc("count", "Count entries, by time and by a field", |it| it.accepts::<api::Count<'_>>().returns::<api::Counts>()),
        post("/feed", READ, feed::feed).class(AuditLogger).checks_names().returns_entries().allow_tenants()
            .doc("feed", "Follow all logs of a binding, in the order of commit",
                |it| it.accepts::<api::Feed<'_>>().returns::<api::FeedPage>().errors(&[410])),
        get("/export", READ, export::export.layer(export::gzip())).per_object(AuditLogger).returns_entries().allow_tenants()
            .doc("export", "Export the entries of a period", operations::export),
        get("/proof", READ, proof::proof).per_object(AuditLogger).returns_entries().allow_tenants()
            .doc("proof", "Prove that the log has an entry", operations::proof),
        get("/do/{object}/tlog/checkpoint", VERIFY, proof::checkpoint).class(AuditLogger)
            .doc("checkpoint", "The size and the root of a log's Merkle tree, signed by the nodes",
                |it| it.returns_text("text/plain", "A signed note; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/policy", VERIFY, proof::trust_policy).class(AuditLogger)
            .doc("keys", "The keys that verify a log's checkpoints",
                |it| it.returns_text("text/plain", "A trust policy file; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/bundle", READ, export::bundle.layer(export::gzip())).class(AuditLogger).returns_entries()
            .doc("bundle", "Export a whole log, with what is needed to verify it without a node",
                |it| it.returns_text("application/x-ndjson", "One entry per line; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/tile/{*tile}", VERIFY, proof::tile).class(AuditLogger).undocumented(),
        get("/ledger", VERIFY, export::ledger.layer(export::gzip()))
            .doc("ledger", "List which logs were opened and have expired, and with which Merkle trees",
                |it| it.returns_text("application/x-ndjson", "One event per line; see docs/guide/evidence.md.")),
        get("/ledger/proof", VERIFY, proof::ledger_proof)
            .doc("ledgerProof", "Prove that the ledger has an event", |it| operations::proof(it).errors(&[404])),
        get("/ledger/tlog/bundle", VERIFY, export::bundle.layer(export::gzip()))
            .doc("ledgerBundle", "Export the ledger, with what is needed to verify it without a node",
                |it| it.returns_text("application/x-ndjson", "One event per line; see docs/guide/evidence.md.")),
        get("/ledger/tlog/checkpoint", VERIFY, proof::checkpoint)
            .doc("ledgerCheckpoint", "The size and the root of the ledger's Merkle tree, signed by the nodes",
                |it| it.returns_text("text/plain", "A signed note; see docs/guide/evidence.md.")),
        get("/ledger/tlog/witnessed", VERIFY, proof::witnessed)
            .doc("ledgerWitnessed", "The ledger's last checkpoint that external witnesses have cosigned",
                |it| it.returns_text("text/plain", "A signed note; see docs/guide/evidence.md.").errors(&[404])),
        get("/ledger/tlog/policy", VERIFY, proof::trust_policy).allow_tenants()
            .doc("ledgerKeys", "The keys that verify the ledger's checkpoints",
                |it| it.returns_text("text/plain", "A trust policy file; see docs/guide/evidence.md.")),
        get("/ledger/tlog/tile/{*tile}", VERIFY, proof::tile).undocumented(),
        get("/healthz", Open, status::healthz)
            .doc("healthz", "Liveness", |it| it.returns::<api::Health>()),
        get("/readyz", Open, status::readyz)
            .doc("readyz", "Readiness", |it| it.returns::<api::Health>()),
        get("/openapi.json", AnyToken, openapi::serve).node_local().allow_tenants()
            .doc("openapi", "This API, as an OpenAPI 3.1 document",
                |it| it.returns_object("This description.")),
        get("/metrics", METRICS, metrics::metrics).node_local()
            .doc("metrics", "This node's metrics, for Prometheus",
                |it| it.returns_text(tallykeep_runtime::metrics::CONTENT_TYPE, "The metrics; see docs/reference/metrics.md.")),
        get("/admin/bindings", READ_OR_ADMIN, inspect::bindings)
            .doc("bindings", "List the bindings, with the number and size of their objects",
                |it| it.returns::<api::Bindings>()),
        get("/admin/objects", READ_OR_ADMIN, inspect::list)
            .doc("objects", "List the objects of a binding", operations::objects),
        get("/admin/objects/{object}", READ_OR_ADMIN, inspect::show).returns_entries()
            .doc("object", "Show the contents of an object", operations::object),
        get("/admin/limiters/top", READ_OR_ADMIN, limiters::top).node_local()
            .doc("topLimiters", "List the limiters that deny the most requests on this node", operations::top),
        get("/admin/limiters/{object}", READ_OR_ADMIN, limiters::show).class(RateLimiter)
            .doc("limiter", "Show a limiter, without counting a request", operations::limiter),
        get("/admin/tail", READ_OR_ADMIN, tail::tail).node_local()
            .doc("tail", "Stream this node's requests, as they are served", operations::tail),
        get("/admin/cluster", READ_OR_ADMIN, status::cluster).node_local()
            .doc("cluster", "Show the cluster's status, as this node sees it", |it| it.returns::<api::Cluster>()),
        get("/admin/hash", READ_OR_ADMIN, status::state_hash).node_local()
            .doc("hash", "SHA-256 of this node's whole state", |it| it.returns::<api::StateHash>()),
        get("/admin/backup", BACKUP, backup::backup).audit_logged()
            .doc("backup", "Back up the cluster's state as one file",
                |it| it.returns_text("application/x-tar", "A tar file, for `tallykeep restore`.")),
        post("/admin/members", ADMIN, status::change_members)
            .doc("members", "Change the cluster's members, one step at a time",
                |it| it.accepts::<api::Change>().returns::<api::MembersResponse>()),
        post("/admin/join-tokens", ADMIN, join::create_token)
            .doc("createJoinToken", "Create a token with which one machine can become a node; only for the operator",
                |it| it.accepts::<api::NewJoinToken>().returns::<api::JoinTokenResponse>()),
        post("/admin/join", JOIN, join::admit)
            .doc("join", "Get the id, the settings and the files of a new node",
                |it| it.accepts::<api::Candidate>().returns::<api::Admission>()),
        post("/admin/join/promote", JOIN, join::promote)
            .doc("promoteJoined", "Give the new node a vote, once it runs and has caught up",
                |it| it.accepts::<api::Candidate>().returns::<api::MembersResponse>()),
        post("/admin/import", ADMIN, import::import)
            .doc("import", "Import exported entries", operations::import),
        get("/admin/settings", READ_OR_ADMIN, settings::show)
            .doc("settings", "Show the cluster's retention, archive, idempotency keys and quotas", operations::settings),
        post("/admin/settings", ADMIN, settings::change)
            .doc("changeSettings", "Change the cluster's settings", operations::change_settings),
        get("/admin/clock", READ_OR_ADMIN, clock::show)
            .doc("clock", "Show the cluster's clock and the wall clocks", |it| it.returns::<api::Clock>()),
        post("/admin/clock/set", ADMIN, clock::set)
            .doc("setClock", "Set the cluster's clock to the wall clocks, forward or back", |it| it.returns::<api::Clock>()),
        post("/admin/clock/confirm", ADMIN, clock::confirm)
            .doc("confirmClock", "Confirm the cluster's clock, so that deletion resumes",
                |it| it.accepts_strict::<api::ConfirmClock>().returns::<api::Clock>()),
        get("/admin/holds", READ_OR_ADMIN, legal_holds::list)
            .doc("holds", "List the legal holds in force", |it| it.returns::<api::LegalHolds>()),
        put("/admin/holds/{name}", ADMIN, legal_holds::put)
            .doc("putHold", "Keep the audit entries of a time range until the hold is ended",
                |it| operations::legal_hold(it).accepts_strict::<api::NewLegalHold>().returns::<api::SuccessResponse>()),
        delete("/admin/holds/{name}", ADMIN, legal_holds::delete)
            .doc("endHold", "Release a legal hold", |it| operations::legal_hold(it).returns::<api::DeleteResponse>()),
        get("/admin/redactions", READ_OR_ADMIN, redactions::erasure_status)
            .doc("erasure", "List the nodes whose files may still have redacted texts", operations::erasure),
        post("/admin/redactions", ADMIN, redactions::redact_matching)
            .doc("redactMatching", "Remove the texts of all audit entries that match a filter",
                |it| it.accepts_strict::<api::FilteredRedaction<'_>>().returns::<api::Redactions>().errors(&[404])),
        post("/admin/redactions/repeat", ADMIN, redactions::repeat)
            .doc("repeatRedactions", "Repeat the redactions of an earlier ledger, after a restore",
                |it| it.accepts_strict::<api::RepeatedRedactions>().returns::<api::Redactions>()),
        post("/admin/redactions/{object}", ADMIN, redactions::redact).class(AuditLogger)
            .doc("redact", "Remove the text of an audit entry",
                |it| it.accepts_strict::<api::NewRedaction>().returns::<api::Redaction>()),
        get("/admin/policies", READ_OR_ADMIN, policies::list)
            .doc("policies", "List the policies", |it| operations::policies(it).returns::<api::Policies>()),
        post("/admin/policies", ADMIN, domains::import)
            .doc("importPolicies", "Replace all policies of some of Envoy's domains, in one step",
                |it| operations::policies(it).accepts_strict::<api::Domains>().returns::<api::PolicyChanges>().errors(&[409])),
        get("/admin/policies/{type}", READ_OR_ADMIN, policies::show)
            .doc("policy", "Show the policy of a type",
                |it| operations::policy(it).returns::<api::Policy>()
                    .header(200, "ETag", "The policy's `revision` in quotes.", "string")),
        put("/admin/policies/{type}", ADMIN, policies::put)
            .doc("putPolicy", "Create or change the policy of a type",
                |it| operations::new_limits(operations::policy_change(it)).accepts_strict::<api::NewPolicy>()),
        delete("/admin/policies/{type}", ADMIN, policies::delete)
            .doc("deletePolicy", "Delete the policy of a type",
                |it| operations::policy_change(it).returns::<api::DeleteResponse>()),
        get("/admin/policies/{type}/identifiers", READ_OR_ADMIN, policies::list_exceptions)
            .doc("exceptions", "List the identifiers with an exception from the policy",
                operations::exceptions),
        get("/admin/policies/{type}/identifiers/{identifier}", READ_OR_ADMIN, policies::explain)
            .doc("rule", "Show what applies to an identifier, and why",
                |it| operations::exception(it).returns::<api::Rule>()),
        put("/admin/policies/{type}/identifiers/{identifier}", ADMIN, policies::put_exception)
            .doc("putException", "Give an identifier an exception from the policy of its type",
                |it| operations::new_limits(operations::exception_change(it)).accepts_strict::<api::Exception>()),
        delete("/admin/policies/{type}/identifiers/{identifier}", ADMIN, policies::delete_exception)
            .doc("deleteException", "Delete the exception that applies to an identifier",
                |it| operations::exception_change(it).returns::<api::DeleteResponse>()),
        get("/admin/tokens", ADMIN, tokens::list)
            .doc("tokens", "List the API tokens", |it| it.returns::<api::Tokens>()),
        post("/admin/tokens", ADMIN, tokens::create)
            .doc("createToken", "Create an API token", |it| it.accepts::<api::NewToken>().returns::<api::TokenResponse>()),
        delete("/admin/tokens/{id}", ADMIN, tokens::revoke)
            .doc("revokeToken", "Revoke an API token", operations::revoke),
        // The page is identical for all users. It prompts for a token, and sends it with each request.
        get("/ui", Open, ui::page).undocumented(),
        get("/ui/", Open, ui::redirect_trailing_slash).undocumented(),
        get("/ui/{*file}", Open, ui::file).undocumented(),
    ]
}
