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
use crate::middleware::request::Answer;
use crate::openapi::{self, Doc, operations};
use crate::routing::route::Access::{self, AnyToken, Open};
use crate::routing::route::Route;
use crate::routing::target::Router;

const CHECK: Access = Access::Scopes(Scopes::CHECK);
const LOG: Access = Access::Scopes(Scopes::LOG);
const READ: Access = Access::Scopes(Scopes::READ);
const ADMIN: Access = Access::Scopes(Scopes::ADMIN);
const VERIFY: Access = Access::Scopes(Scopes::READ.and(Scopes::VERIFY));
/// `read` too, because the page shows metrics.
const METRICS: Access = Access::Scopes(Scopes::READ.and(Scopes::METRICS));
const BACKUP: Access = Access::Scopes(Scopes::ADMIN.and(Scopes::BACKUP));
const JOIN: Access = Access::Scopes(Scopes::JOIN);
/// For routes under `/admin` that change nothing. Not for the list of tokens, nor for a backup, which contains all
/// data.
const READ_OR_ADMIN: Access = Access::Scopes(Scopes::READ.and(Scopes::ADMIN));

static TABLE: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let mut entries = table();
    for (index, entry) in entries.iter_mut().enumerate() {
        entry.route.index = index;
    }
    entries
});

/// Finds the routes of requests.
pub(crate) static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(routes()));

/// Every route, in the order of docs/reference/api.md.
pub(crate) fn routes() -> impl Iterator<Item = &'static Route> {
    TABLE.iter().map(|entry| &entry.route)
}

/// The routes that `/openapi.json` describes.
pub(crate) fn documented() -> impl Iterator<Item = (&'static Route, &'static Doc)> {
    TABLE.iter().filter_map(|entry| Some((&entry.route, entry.doc.as_ref()?)))
}

/// Calls the handler of a route.
pub(crate) fn answer(route: &Route, request: Request, api: Arc<Api>) -> Answer {
    (TABLE[route.index].handler)(request, api)
}

/// `{object}` in a path stands for `{binding}/name/{name}` and for `{binding}/id/{id}`.
#[rustfmt::skip] // As a table: a route is two lines.
fn table() -> Vec<Entry> {
    vec![
        post("/check", CHECK, check::check).on(RateLimiter).idempotent()
            .doc("check", "Count a request against a limit", operations::check),
        post("/check/batch", CHECK, batch::check).class(RateLimiter).checks_names().idempotent()
            .doc("checkBatch", "Count several requests, in order", operations::check_batch),
        post("/charge", CHECK, check::charge).on(RateLimiter).idempotent()
            .doc("charge", "Count a request, also beyond its limit",
                |it| it.takes_exactly::<api::Check>().answers::<api::Decision>()),
        post("/refund", CHECK, check::refund).on(RateLimiter).idempotent()
            .doc("refund", "Give back counted requests",
                |it| it.takes_exactly::<api::Refund>().answers::<api::Refunded>()),
        post("/reserve", CHECK, reserve::reserve).on(RateLimiter).idempotent()
            .doc("reserve", "Count a request now, and set its real cost later", operations::reserve),
        get("/reservations/{reservation}", CHECK, reserve::show).on(RateLimiter)
            .doc("reservation", "Show a reservation", operations::reservation),
        post("/reservations/{reservation}/commit", CHECK, reserve::commit).on(RateLimiter)
            .doc("commit", "Set what a reserved request has cost",
                |it| operations::reservation(it).takes_exactly::<api::Commit>().optional_body()),
        post("/reservations/{reservation}/release", CHECK, reserve::release).on(RateLimiter)
            .doc("release", "Give back what a reservation has counted", operations::reservation),
        post("/reservations/{reservation}/extend", CHECK, reserve::extend).on(RateLimiter)
            .doc("extend", "Let a reservation expire later",
                |it| operations::reservation(it).takes_exactly::<api::Extend>()),
        post("/reset", CHECK, check::reset).on(RateLimiter).idempotent()
            .doc("reset", "Reset a count", |it| it.takes::<api::Reset>().answers::<api::Done>()
                .header(200, "X-RateLimit-Existed", "Only at the root: whether there was a count.", "boolean")),
        get("/usage", READ, usage::usage).class(RateLimiter).checks_names()
            .doc("usage", "Show what identifiers have used of metered limits, period by period", operations::usage),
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
        post("/log", LOG, entries::log).on(AuditLogger).idempotent().for_tenants()
            .doc("log", "Log an entry", |it| operations::logged(it).takes::<api::LogEntry>().answers::<api::Logged>()),
        post("/log/batch", LOG, batch::log).on(AuditLogger).idempotent().for_tenants()
            .doc("logBatch", "Log several entries, in order",
                |it| operations::logged(it).takes::<api::LogBatch<'_>>().answers::<api::LogResults>()),
        post("/query", READ, entries::query).on(AuditLogger).shows_entries().for_tenants()
            .doc("query", "Read entries, page by page", |it| it.takes::<api::Query<'_>>().answers::<api::Page>()),
        post("/count", READ, count::count).on(AuditLogger).shows_entries().for_tenants()
            .doc("count", "Count entries, by time and by a field", |it| it.takes::<api::Count<'_>>().answers::<api::Counts>()),
        post("/feed", READ, feed::feed).class(AuditLogger).checks_names().shows_entries().for_tenants()
            .doc("feed", "Follow all logs of a binding, in the order of commit",
                |it| it.takes::<api::Feed<'_>>().answers::<api::FeedPage>().problems(&[410])),
        get("/export", READ, export::export.layer(export::gzip())).on(AuditLogger).shows_entries().for_tenants()
            .doc("export", "Export the entries of a period", operations::export),
        get("/proof", READ, proof::proof).on(AuditLogger).shows_entries().for_tenants()
            .doc("proof", "Prove that the log has an entry", operations::proof),
        get("/do/{object}/tlog/checkpoint", VERIFY, proof::checkpoint).class(AuditLogger)
            .doc("checkpoint", "The size and the root of a log's Merkle tree, signed by the nodes",
                |it| it.answers_text("text/plain", "A signed note; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/policy", VERIFY, proof::policy).class(AuditLogger)
            .doc("keys", "The keys that verify a log's checkpoints",
                |it| it.answers_text("text/plain", "A trust policy file; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/bundle", READ, export::bundle.layer(export::gzip())).class(AuditLogger).shows_entries()
            .doc("bundle", "Export a whole log, with what is needed to verify it without a node",
                |it| it.answers_text("application/x-ndjson", "An entry a line; see docs/guide/evidence.md.")),
        get("/do/{object}/tlog/tile/{*tile}", VERIFY, proof::tile).class(AuditLogger).undocumented(),
        get("/ledger", VERIFY, export::ledger.layer(export::gzip()))
            .doc("ledger", "List which logs were opened and have expired, and with which Merkle trees",
                |it| it.answers_text("application/x-ndjson", "An event a line; see docs/guide/evidence.md.")),
        get("/ledger/proof", VERIFY, proof::ledger_proof)
            .doc("ledgerProof", "Prove that the ledger has an event", |it| operations::proof(it).problems(&[404])),
        get("/ledger/tlog/bundle", VERIFY, export::bundle.layer(export::gzip()))
            .doc("ledgerBundle", "Export the ledger, with what is needed to verify it without a node",
                |it| it.answers_text("application/x-ndjson", "An event a line; see docs/guide/evidence.md.")),
        get("/ledger/tlog/checkpoint", VERIFY, proof::checkpoint)
            .doc("ledgerCheckpoint", "The size and the root of the ledger's Merkle tree, signed by the nodes",
                |it| it.answers_text("text/plain", "A signed note; see docs/guide/evidence.md.")),
        get("/ledger/tlog/witnessed", VERIFY, proof::witnessed)
            .doc("ledgerWitnessed", "The ledger's last checkpoint that outside witnesses have cosigned",
                |it| it.answers_text("text/plain", "A signed note; see docs/guide/evidence.md.").problems(&[404])),
        get("/ledger/tlog/policy", VERIFY, proof::policy).for_tenants()
            .doc("ledgerKeys", "The keys that verify the ledger's checkpoints",
                |it| it.answers_text("text/plain", "A trust policy file; see docs/guide/evidence.md.")),
        get("/ledger/tlog/tile/{*tile}", VERIFY, proof::tile).undocumented(),
        get("/healthz", Open, status::healthz)
            .doc("healthz", "Liveness", |it| it.answers::<api::Health>()),
        get("/readyz", Open, status::readyz)
            .doc("readyz", "Readiness", |it| it.answers::<api::Health>()),
        get("/openapi.json", AnyToken, openapi::serve).of_node().for_tenants()
            .doc("openapi", "This API, as an OpenAPI 3.1 document",
                |it| it.answers_object("This description.")),
        get("/metrics", METRICS, metrics::metrics).of_node()
            .doc("metrics", "This node's metrics, for Prometheus",
                |it| it.answers_text(tallykeep_runtime::metrics::CONTENT_TYPE, "The metrics; see docs/reference/metrics.md.")),
        get("/admin/bindings", READ_OR_ADMIN, inspect::bindings)
            .doc("bindings", "List the bindings, with the number and size of their objects",
                |it| it.answers::<api::Bindings>()),
        get("/admin/objects", READ_OR_ADMIN, inspect::list)
            .doc("objects", "List the objects of a binding", operations::objects),
        get("/admin/objects/{object}", READ_OR_ADMIN, inspect::show).shows_entries()
            .doc("object", "Show the contents of an object", operations::object),
        get("/admin/limiters/top", READ_OR_ADMIN, limiters::top).of_node()
            .doc("topLimiters", "List the limiters that refuse the most requests on this node", operations::top),
        get("/admin/limiters/{object}", READ_OR_ADMIN, limiters::show).class(RateLimiter)
            .doc("limiter", "Show a limiter, without counting a request", operations::limiter),
        get("/admin/tail", READ_OR_ADMIN, tail::tail).of_node()
            .doc("tail", "Stream this node's requests, as they are answered", operations::tail),
        get("/admin/cluster", READ_OR_ADMIN, status::cluster).of_node()
            .doc("cluster", "Show the cluster's status, as this node sees it", |it| it.answers::<api::Cluster>()),
        get("/admin/hash", READ_OR_ADMIN, status::hash).of_node()
            .doc("hash", "SHA-256 of this node's whole state", |it| it.answers::<api::StateHash>()),
        get("/admin/backup", BACKUP, backup::backup).recorded()
            .doc("backup", "Back up the cluster's state as one file",
                |it| it.answers_text("application/x-tar", "A tar file, for `tallykeep restore`.")),
        post("/admin/members", ADMIN, status::members)
            .doc("members", "Change the cluster's members, one step at a time",
                |it| it.takes::<api::Change>().answers::<api::Changed>()),
        post("/admin/join-tokens", ADMIN, join::create_token)
            .doc("createJoinToken", "Create a token with which one machine can become a node; only for the operator",
                |it| it.takes::<api::NewJoinToken>().answers::<api::CreatedJoinToken>()),
        post("/admin/join", JOIN, join::admit)
            .doc("join", "Get the id, the settings and the files of a new node",
                |it| it.takes::<api::Candidate>().answers::<api::Admission>()),
        post("/admin/join/promote", JOIN, join::promote)
            .doc("promoteJoined", "Give the new node a vote, once it runs and has caught up",
                |it| it.takes::<api::Candidate>().answers::<api::Changed>()),
        post("/admin/import", ADMIN, import::import)
            .doc("import", "Import exported entries", operations::import),
        get("/admin/settings", READ_OR_ADMIN, settings::show)
            .doc("settings", "Show the cluster's retention, archive, idempotency keys and quotas", operations::settings),
        post("/admin/settings", ADMIN, settings::change)
            .doc("changeSettings", "Change the cluster's settings", operations::change_settings),
        get("/admin/clock", READ_OR_ADMIN, clock::show)
            .doc("clock", "Show the cluster's clock and the wall clocks", |it| it.answers::<api::Clock>()),
        post("/admin/clock/set", ADMIN, clock::set)
            .doc("setClock", "Set the cluster's clock to the wall clocks, forward or back", |it| it.answers::<api::Clock>()),
        post("/admin/clock/confirm", ADMIN, clock::confirm)
            .doc("confirmClock", "Confirm the cluster's clock, so that deletion goes on",
                |it| it.takes_exactly::<api::ConfirmClock>().answers::<api::Clock>()),
        get("/admin/holds", READ_OR_ADMIN, legal_holds::list)
            .doc("holds", "List the legal holds in force", |it| it.answers::<api::LegalHolds>()),
        put("/admin/holds/{name}", ADMIN, legal_holds::put)
            .doc("putHold", "Keep the audit entries of a time until the hold is ended",
                |it| operations::hold(it).takes_exactly::<api::NewLegalHold>().answers::<api::Done>()),
        delete("/admin/holds/{name}", ADMIN, legal_holds::delete)
            .doc("endHold", "End a legal hold", |it| operations::hold(it).answers::<api::Deleted>()),
        get("/admin/redactions", READ_OR_ADMIN, redactions::erasure)
            .doc("erasure", "List the nodes whose files may still have redacted texts", operations::erasure),
        post("/admin/redactions", ADMIN, redactions::redact_matching)
            .doc("redactMatching", "Remove the texts of all audit entries that match a filter",
                |it| it.takes_exactly::<api::FilteredRedaction<'_>>().answers::<api::Redactions>().problems(&[404])),
        post("/admin/redactions/repeat", ADMIN, redactions::repeat)
            .doc("repeatRedactions", "Repeat the redactions of an earlier ledger, after a restore",
                |it| it.takes_exactly::<api::RepeatedRedactions>().answers::<api::Redactions>()),
        post("/admin/redactions/{object}", ADMIN, redactions::redact).class(AuditLogger)
            .doc("redact", "Remove the text of an audit entry",
                |it| it.takes_exactly::<api::NewRedaction>().answers::<api::Redaction>()),
        get("/admin/policies", READ_OR_ADMIN, policies::list)
            .doc("policies", "List the policies", |it| operations::policies(it).answers::<api::Policies>()),
        post("/admin/policies", ADMIN, domains::import)
            .doc("importPolicies", "Replace all policies of some of Envoy's domains, in one step",
                |it| operations::policies(it).takes_exactly::<api::Domains>().answers::<api::PolicyChanges>().problems(&[409])),
        get("/admin/policies/{type}", READ_OR_ADMIN, policies::show)
            .doc("policy", "Show the policy of a type",
                |it| operations::policy(it).answers::<api::Policy>()
                    .header(200, "ETag", "The policy's `revision` in quotes.", "string")),
        put("/admin/policies/{type}", ADMIN, policies::put)
            .doc("putPolicy", "Create or change the policy of a type",
                |it| operations::new_limits(operations::changed_policy(it)).takes_exactly::<api::NewPolicy>()),
        delete("/admin/policies/{type}", ADMIN, policies::delete)
            .doc("deletePolicy", "Delete the policy of a type",
                |it| operations::changed_policy(it).answers::<api::Deleted>()),
        get("/admin/policies/{type}/identifiers", READ_OR_ADMIN, policies::exceptions)
            .doc("exceptions", "List the identifiers with an exception from the policy",
                operations::exceptions),
        get("/admin/policies/{type}/identifiers/{identifier}", READ_OR_ADMIN, policies::explain)
            .doc("rule", "Show what applies to an identifier, and why",
                |it| operations::exception(it).answers::<api::Rule>()),
        put("/admin/policies/{type}/identifiers/{identifier}", ADMIN, policies::put_exception)
            .doc("putException", "Except an identifier from the policy of its type",
                |it| operations::new_limits(operations::changed_exception(it)).takes_exactly::<api::Exception>()),
        delete("/admin/policies/{type}/identifiers/{identifier}", ADMIN, policies::delete_exception)
            .doc("deleteException", "Delete the exception that applies to an identifier",
                |it| operations::changed_exception(it).answers::<api::Deleted>()),
        get("/admin/tokens", ADMIN, tokens::list)
            .doc("tokens", "List the API tokens", |it| it.answers::<api::Tokens>()),
        post("/admin/tokens", ADMIN, tokens::create)
            .doc("createToken", "Create an API token", |it| it.takes::<api::NewToken>().answers::<api::CreatedToken>()),
        delete("/admin/tokens/{id}", ADMIN, tokens::revoke)
            .doc("revokeToken", "Revoke an API token", operations::revoke),
        // The page is the same for everybody. It asks its user for a token, and sends it with each request.
        get("/ui", Open, ui::page).undocumented(),
        get("/ui/", Open, ui::redirect_trailing_slash).undocumented(),
        get("/ui/{*file}", Open, ui::file).undocumented(),
    ]
}
