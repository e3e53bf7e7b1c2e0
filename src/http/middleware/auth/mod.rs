//! Authenticates and authorizes requests by their heads. Only the names of limiters and the tenants of entries are
//! left to the handlers: see [`Restrictions`].
//!
//! With `[auth]` in the configuration, a request needs a token: either a configured token, or one that is stored in the
//! cluster ([`tallykeep_machine::cluster::token`]) and replicated to this node. The tokens are in memory, so a request
//! costs one hash and one lookup, and an atomic update if its token has a rate limit. Without `[auth]`, every client
//! that can connect may do everything. Web pages of other sites are restricted in both cases (`same_origin.rs`).
//!
//! A node that has just started does not know which tokens were revoked while it was down. Until it has caught up with
//! the cluster, it accepts the configured tokens, and responds to all others with 503. If it later stops receiving the
//! Raft log, a stored token can only read node-local data, such as metrics.

mod action;
mod lifetime;
mod pace;
mod record;
mod rejected;
mod rejected_entries;
mod same_origin;
mod shared;
mod table;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderName, Request};
use axum::response::Response;
use tokio::time::sleep;

use tallykeep_machine::audit::denials;
use tallykeep_machine::cluster::token::{self, TokenTotals};
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{ObjectRef, Operation, Token, TokenId, TokenPurpose, parse_day, utc_day};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_propose::Proposer;
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::deadline;
use tallykeep_runtime::metrics::metrics;

use crate::base::budget::Client;
use crate::base::percent::percent_decode;
use crate::base::request_id::RequestId;
use crate::bindings::{ADMIN_LOG, Bindings, Class};
use crate::bounds::TOKEN_USE_INTERVAL;
use crate::routing::route::{Access, Route};
use crate::routing::target::Target;

pub(crate) use action::{add_audit_detail, describe_filter, set_audit_details};
pub(crate) use rejected::Login;
pub(crate) use rejected_entries::RejectedWriter;
pub use same_origin::HostNames;
pub use shared::SharedFiles;

use action::AuditedRequest;
use record::AdminLog;
use rejected::RejectedLogins;
use rejected_entries::{RejectedEntries, writes_entries};
use table::{Bearer, TokenTable};

/// How long a node that has just started waits before it tries again to catch up with the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request header with the percent-encoded name of the script whose objects the client expects.
const SCRIPT: HeaderName = HeaderName::from_static("tallykeep-script");

/// The result of authorizing a request.
#[derive(Default)]
pub(crate) struct Admitted {
    /// Set if the request must be recorded in the admin audit log.
    pub(crate) action: Option<Box<AuditedRequest>>,
    /// The request's authenticated token. `None` if the request needs no token.
    pub(crate) bearer: Option<Arc<Bearer>>,
}

/// The restrictions of a request's token that handlers enforce: name prefixes, a tenant, and the scopes that only
/// some bodies need. The default has none.
#[derive(Clone, Default)]
pub(crate) struct Restrictions(pub(super) Option<Arc<Bearer>>);

impl Restrictions {
    /// Returns true if the request's token has `scope`, or the request needs no token.
    pub(crate) fn has_scope(&self, scope: Scopes) -> bool {
        self.0.as_ref().is_none_or(|bearer| bearer.token.scopes.intersects(scope))
    }

    /// Returns the id of the request's token, if clients need tokens.
    pub(crate) fn token_id(&self) -> Option<&str> {
        Some(&self.0.as_ref()?.id)
    }

    /// Returns the name of the request's token, if clients need tokens.
    pub(crate) fn token_name(&self) -> Option<String> {
        Some(self.0.as_ref()?.token.name.clone())
    }

    /// Returns the client that owns the token, if the token is restricted to object names with certain prefixes.
    pub(crate) fn prefix_limited_client(&self) -> Option<Client> {
        let bearer = self.0.as_ref()?;
        (!bearer.token.name_prefixes.is_empty()).then_some(bearer.client)
    }

    /// Returns the prefixes of the object names that the token allows. If there are none, it allows all names.
    pub(crate) fn name_prefixes(&self) -> &[String] {
        self.0.as_ref().map_or(&[], |bearer| &bearer.token.name_prefixes)
    }

    /// Checks that the token allows the object with this name. `None` stands for an object whose name is unknown.
    ///
    /// # Errors
    /// [`Code::NameNotAllowed`].
    pub(crate) fn check_name(&self, name: Option<&str>) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |bearer| check_name(&bearer.token, name))
    }

    /// Checks that the token may append to the daily logs of `binding`, as with `/log`.
    ///
    /// # Errors
    /// [`Code::ScopeMissing`], [`Code::BindingNotAllowed`] or [`Code::NameNotAllowed`].
    pub(crate) fn check_may_log(&self, binding: &str) -> Result<()> {
        let Some(token) = self.0.as_ref().map(|bearer| &bearer.token) else { return Ok(()) };
        if !token.scopes.intersects(Scopes::LOG) {
            let message = format!("entry: the token {:?} does not have the scope log", token.name);
            return Err(Error::new(Code::ScopeMissing, message));
        }
        if !token.bindings.is_empty() && token.bindings.iter().all(|name| name != binding) {
            let message = format!("entry: the token {:?} is not for {binding}", token.name);
            return Err(Error::new(Code::BindingNotAllowed, message));
        }
        check_name(token, None)
    }

    /// Returns the tenant that the token is bound to, if any.
    pub(crate) fn tenant(&self) -> Option<&str> {
        self.0.as_ref()?.token.tenant()
    }
}

/// Decides which audit logs a request may read, within a binding that it may use.
pub(crate) struct VisibleLogs {
    /// `None` if the request needs no token.
    bearer: Option<Arc<Bearer>>,
    record: Arc<AdminLog>,
}

impl VisibleLogs {
    /// Returns true if the request's token may read `log`. A token that is bound to a tenant may read the daily shards,
    /// which `/query` searches.
    pub(crate) fn contains(&self, log: &ObjectRef) -> bool {
        let Some(Bearer { token, .. }) = self.bearer.as_deref() else { return true };
        if token.tenant().is_some() {
            return log.name.as_deref().and_then(parse_day).is_some();
        }
        let is_limited = !token.bindings.is_empty() || !token.name_prefixes.is_empty();
        !(is_limited && self.record.matches(log)) && check_name(token, log.name.as_deref()).is_ok()
    }

    /// Returns true if `log` is the admin audit log. The name is not enough: clients can create a log with that name in
    /// another binding.
    pub(crate) fn is_admin_log(&self, log: &ObjectRef) -> bool {
        self.record.matches(log)
    }
}

/// The settings for token authentication.
#[derive(Clone, Copy, Debug)]
pub struct Auth<'a> {
    /// The SHA-256 hashes of operators' tokens.
    pub operators: &'a [[u8; 32]],
    /// Whether reads of audit entries are recorded in the admin audit log.
    pub record_reads: bool,
    /// The settings and files that are sent to a joining machine. `None` if machines cannot join through this node.
    pub shared: Option<&'a SharedFiles>,
}

/// Authenticates and authorizes requests, and records admin requests and rejected logins.
pub struct Guard {
    node: Node,
    proposer: Proposer,
    bindings: Bindings,
    /// `None` if clients need no tokens.
    table: Option<TokenTable>,
    record_reads: bool,
    /// The host names under which browsers reach this node.
    pub(crate) hosts: HostNames,
    /// Whether this node has applied everything that was acknowledged before it started.
    is_current: AtomicBool,
    pub(super) rejected_logins: RejectedLogins,
    pub(crate) rejected_entries: RejectedEntries,
    /// See [`Auth::shared`].
    pub(crate) shared: Option<SharedFiles>,
    /// The admin audit log.
    pub(crate) record: Arc<AdminLog>,
}

impl Guard {
    /// Creates a guard. Clients need tokens if `auth` is set.
    pub(crate) fn new(
        node: Node,
        proposer: Proposer,
        bindings: Bindings,
        auth: Option<Auth<'_>>,
        hosts: HostNames,
    ) -> Self {
        let record = Arc::new(AdminLog::new(proposer.clone(), &bindings));
        let table = auth.map(|auth| TokenTable::new(auth.operators));
        Self {
            node,
            proposer,
            bindings,
            table,
            record_reads: auth.is_some_and(|auth| auth.record_reads),
            hosts,
            is_current: AtomicBool::new(false),
            rejected_logins: RejectedLogins::default(),
            rejected_entries: RejectedEntries::default(),
            shared: auth.and_then(|auth| auth.shared.cloned()),
            record,
        }
    }

    /// Whether clients need tokens.
    pub(crate) fn needs_tokens(&self) -> bool {
        self.table.is_some()
    }

    /// Returns true if the request carries an operator's token from the configuration.
    pub(crate) fn is_operator(&self, headers: &HeaderMap) -> bool {
        self.find_token(headers).is_some_and(|bearer| bearer.is_operator())
    }

    /// Returns the request's token, if clients need tokens and it is valid.
    pub(crate) fn token(&self, headers: &HeaderMap) -> Option<Token> {
        Some(self.find_token(headers)?.token.clone())
    }

    /// Returns the id and the settings of the request's join token, if it carries one.
    pub(crate) fn join_token(&self, headers: &HeaderMap) -> Option<(TokenId, token::JoinScope)> {
        let bearer = self.find_token(headers)?;
        let TokenPurpose::Join(join) = &bearer.token.purpose else { return None };
        Some((TokenId(hex::FromHex::from_hex(&bearer.id).ok()?), **join))
    }

    /// Returns the audit logs that an authorized request may currently read.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if its token has been revoked or has expired since.
    pub(crate) fn visible_logs(&self, headers: &HeaderMap) -> Result<VisibleLogs> {
        let bearer = self.find_token(headers);
        if bearer.is_none() && self.needs_tokens() {
            return Err(unauthenticated_error());
        }
        Ok(VisibleLogs { bearer, record: self.record.clone() })
    }

    /// Determines who sent a request that [`Self::authorize`] has rejected.
    pub(super) fn identify(&self, headers: &HeaderMap) -> Login {
        let Some(table) = &self.table else { return Login::default() };
        match table.find(headers, || self.node.now_ms()) {
            Ok(bearer) => Login::from_bearer(Some(&bearer)),
            Err(failure) => Login { token: table.find_label(headers), failure: Some(failure) },
        }
    }

    /// Returns the sender of a request that writes entries, unless it is a stranger or a tenant, who must not be able to
    /// alert an operator. `admitted` is the token that [`Self::authorize`] has accepted.
    pub(super) fn identify_writer<B>(
        &self,
        request: &Request<B>,
        target: &Target,
        admitted: Option<&Arc<Bearer>>,
    ) -> Option<Restrictions> {
        if !writes_entries(request, target) {
            return None;
        }
        let Some(table) = &self.table else { return Some(Restrictions::default()) };
        // At time 0, no token has expired. The secret is still checked.
        let bearer = admitted.cloned().or_else(|| table.find(request.headers(), || 0).ok())?;
        bearer.token.tenant().is_none().then_some(Restrictions(Some(bearer)))
    }

    fn find_token(&self, headers: &HeaderMap) -> Option<Arc<Bearer>> {
        self.table.as_ref()?.find(headers, || self.node.now_ms()).ok()
    }

    /// Whether this node is the leader.
    pub(super) fn is_leader(&self) -> bool {
        matches!(self.node.leadership(), Leadership::Local { .. })
    }

    /// Checks that this node's tokens are up to date, and that its bindings match the cluster's.
    ///
    /// # Errors
    /// [`Code::NoLeader`] if the node has just started, or its bindings differ.
    pub(crate) fn check_ready(&self) -> Result<()> {
        if self.needs_tokens() && !self.is_current.load(Ordering::Acquire) {
            return Err(stale_tokens_error());
        }
        self.proposer.check_serving()
    }

    /// Keeps the tokens in memory in sync with the replicated state, and records their uses and the rejected logins.
    /// Runs until dropped.
    pub async fn run(&self) {
        let record_uses = async {
            while self.needs_tokens() {
                sleep(TOKEN_USE_INTERVAL).await;
                self.record_uses().await;
            }
        };
        tokio::join!(self.sync_tokens(), record_uses, self.rejected_logins.run(&self.record));
    }

    /// Records the uses of tokens and the rejected logins that are still in memory. Call it before the node stops.
    pub async fn flush(&self) {
        tokio::join!(self.record_uses(), self.rejected_logins.write(&self.record));
    }

    /// Stores the day of each token's last use, unless it is stored already. After a failure, the next call retries.
    async fn record_uses(&self) {
        let Some(table) = &self.table else { return };
        let uses = table.collect_uses(utc_day(self.node.now_ms()));
        let operation = Operation::RecordTokenUses(uses.clone());
        if !uses.is_empty() && self.proposer.execute(None, operation).await.is_ok() {
            table.mark_recorded(&uses);
        }
    }

    /// Records an action that the node initiated itself in the admin audit log. Logs a warning on failure.
    pub async fn record_node_event(&self, entry: serde_json::Value) {
        if let Err(error) = self.record.write(&entry).await {
            tracing::warn!(%error, "cannot write to the admin audit log: {entry}");
        }
    }

    async fn sync_tokens(&self) {
        let Some(table) = &self.table else { return };
        let mut changes = self.node.token_changes();
        loop {
            changes.borrow_and_update();
            self.reload_tokens(table);
            if self.is_current.load(Ordering::Relaxed) {
                if changes.changed().await.is_err() {
                    return;
                }
                continue;
            }
            match self.node.reads().barrier(deadline::current()).await {
                Ok(_) => {
                    self.reload_tokens(table);
                    self.is_current.store(true, Ordering::Release);
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until this node has caught up with the leader, and reloads the tokens. Call it after changing a token,
    /// because this node may apply the change later than the leader.
    ///
    /// # Errors
    /// See [`tallykeep_raft::Reads::barrier`]. [`Self::run`] then updates the tokens later.
    pub(crate) async fn refresh_tokens(&self) -> Result<()> {
        let Some(table) = &self.table else { return Ok(()) };
        self.node.reads().barrier(deadline::current()).await?;
        self.reload_tokens(table);
        Ok(())
    }

    fn reload_tokens(&self, table: &TokenTable) {
        let read = || {
            *table.removed.write() = TokenTotals::load(self.node.state())?.removed;
            token::list(self.node.state())
        };
        if let Err(error) = table.replace(read) {
            // Other code stops the node if its state cannot be read.
            tracing::error!(%error, "cannot read the tokens");
        }
    }

    /// Checks that a request for `target` is allowed. `id` is the request's id.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`], [`Code::TokenRateLimited`], or a 403; [`Code::NoLeader`] if this node's tokens may be
    /// stale, or its bindings differ from the cluster's.
    pub(crate) fn authorize<B>(
        &self,
        request: &Request<B>,
        target: &Target,
        source: IpAddr,
        id: &RequestId,
    ) -> Result<Admitted> {
        let uri = request.uri();
        let headers = request.headers();
        // Unknown paths need a token too. Otherwise clients without one could find out which routes exist.
        let access = target.any_route_for_path().map_or(Access::AnyToken, |route| route.access);
        let bearer = match &self.table {
            _ if access == Access::Open => None,
            None => self.hosts.check(uri, headers).map(|()| None)?,
            Some(_) if access == Access::OptionalToken && !headers.contains_key(AUTHORIZATION) => {
                None
            }
            Some(table) => Some(self.check_token(table, request, target)?),
        };
        if access != Access::Open && !target.route().is_some_and(|route| route.is_node_local) {
            self.proposer.check_serving()?;
        }
        if let Some(script) = headers.get(SCRIPT)
            && let Some(binding) = target.binding(&self.bindings)
        {
            let script = String::from_utf8_lossy(script.as_bytes());
            binding.check_script(&percent_decode(&script, "Tallykeep-Script")?)?;
        }
        let is_recorded =
            |route: &&Route| route.is_recorded || (self.record_reads && route.returns_entries);
        let action = target.route().filter(is_recorded).map(|route| {
            let record = self.record.clone();
            Box::new(AuditedRequest::new(record, id, route, uri, source, bearer.as_deref()))
        });
        Ok(Admitted { action, bearer })
    }

    /// Aborts a streamed response when the token of `bearer` is revoked or expires.
    pub(crate) fn abort_on_token_end(&self, response: Response, bearer: Arc<Bearer>) -> Response {
        lifetime::abort_on_token_end(response, bearer, &self.node)
    }

    fn check_token<B>(
        &self,
        table: &TokenTable,
        request: &Request<B>,
        target: &Target,
    ) -> Result<Arc<Bearer>> {
        let found = table.find(request.headers(), || self.node.now_ms());
        let has_started = || self.is_current.load(Ordering::Acquire);
        let is_of_node = target.route().is_some_and(|route| route.is_node_local);
        let is_current = || has_started() && self.node.reads().check_recent_read().is_ok();
        let bearer = match found {
            Ok(bearer) if bearer.is_operator() => bearer,
            Ok(bearer) if is_current() || has_started() && is_of_node => bearer,
            Err(why) if why == table::AuthFailure::Missing || is_current() => {
                return Err(unauthenticated_error());
            }
            Ok(_) | Err(_) => return Err(stale_tokens_error()),
        };
        bearer.mark_used();
        // Rejected requests count towards the rate limit too, because checking them costs work.
        if let Err(max) = bearer.check_rate() {
            metrics().http_token_limited.inc();
            let name = &bearer.token.name;
            let why =
                format!("the token {name:?} is limited to {max} requests a second on each node");
            return Err(Error::new(Code::TokenRateLimited, why));
        }
        self.hosts.check_form(request)?;
        if let Some(route) = target.any_route_for_path() {
            self.check_access(&bearer.token, route, target)?;
        }
        Ok(bearer)
    }

    /// Checks that a token has the scope for a route, and allows the route, the binding and the object of the request.
    fn check_access(&self, token: &Token, route: &Route, target: &Target) -> Result<()> {
        // A tenant may not name a log: it could discover which logs exist, and exhaust the quota of objects.
        let allows_tenant = token.scopes.intersects(route.tenant_scopes) && !target.has_object();
        if token.tenant().is_some() && !allows_tenant {
            let message = format!(
                "the token {:?} is bound to a tenant, and cannot use this route",
                token.name
            );
            return Err(Error::new(Code::TenantNotAllowed, message));
        }
        let Access::Scopes(mut scopes) = route.access else { return Ok(()) };
        if target.binding_name().is_ok_and(|name| name == Some(denials::NAME))
            && !(token.bindings.is_empty()
                && token.name_prefixes.is_empty()
                && token.tenant().is_none())
        {
            let message = format!(
                "{} covers the whole cluster, but the token {:?} is limited to some bindings or names, or to a tenant",
                denials::NAME,
                token.name
            );
            return Err(Error::new(Code::ProtectedObject, message));
        }
        if scopes.intersects(Scopes::READ)
            && route.class == Some(Class::AuditLogger)
            && target.binding_name().is_ok_and(|name| name == Some(usage_log::NAME))
        {
            scopes = scopes.union(Scopes::BILLING);
        }
        if !token.scopes.intersects(scopes) {
            let scopes = scopes.names().collect::<Vec<_>>().join(" or ");
            let message = format!("the token {:?} does not have the scope {scopes}", token.name);
            return Err(Error::new(Code::ScopeMissing, message));
        }
        if token.bindings.is_empty() && token.name_prefixes.is_empty() {
            return Ok(());
        }
        let binding = match (route.object_class(), target.binding_name()) {
            // The ledger and its trust policy, which verify the tenant's receipts.
            (None, _) if token.tenant().is_some() => return Ok(()),
            (None, _) => None,
            (Some(_), Ok(Some(name))) => Some(name),
            (Some(class), Ok(None)) => {
                self.bindings.default_binding(class).map(|binding| binding.name.as_str())
            }
            // The path is badly encoded. The route detects the same error, and rejects the request.
            (Some(_), Err(_)) => return Ok(()),
        };
        let is_in = |binding: &str| {
            token.bindings.is_empty() || token.bindings.iter().any(|name| name == binding)
        };
        if !binding.is_some_and(is_in) {
            let message = format!("the token {:?} is for other bindings", token.name);
            return Err(Error::new(Code::BindingNotAllowed, message));
        }
        // The admin audit log is about the whole cluster, like `/admin`. Its binding is only where it is stored.
        if route.class == Some(Class::AuditLogger)
            && target.object(&self.bindings).is_ok_and(|(object, _)| self.record.matches(&object))
        {
            let message = format!(
                "{ADMIN_LOG} covers the whole cluster, but the token {:?} is limited to some bindings or names",
                token.name
            );
            return Err(Error::new(Code::ProtectedObject, message));
        }
        // The names of the usage logs are days, and each has the statements of all identifiers.
        if binding == Some(usage_log::NAME) {
            return check_name(token, None);
        }
        match target.object_name().or(target.object_id()) {
            None if route.checks_names => Ok(()),
            _ => check_name(token, target.object_name()),
        }
    }
}

fn check_name(token: &Token, name: Option<&str>) -> Result<()> {
    let has = |name: &str| token.name_prefixes.iter().any(|prefix| name.starts_with(prefix));
    if token.name_prefixes.is_empty() || name.is_some_and(has) {
        return Ok(());
    }
    let message = format!(
        "the token {:?} allows only objects whose names begin with one of {:?}: a limiter's name is TYPE:IDENTIFIER, and \
         a log's is in the path, /do/BINDING/name/NAME/…",
        token.name, token.name_prefixes
    );
    Err(Error::new(Code::NameNotAllowed, message))
}

fn stale_tokens_error() -> Error {
    let message = "this node is behind the cluster, and cannot determine which tokens are valid";
    Error::unavailable(message)
}

/// Returns the 401 error. It is identical for every cause, so that it reveals nothing about existing tokens.
fn unauthenticated_error() -> Error {
    let message = "a valid token is needed: Authorization: Bearer tk_…";
    Error::new(Code::Unauthenticated, message)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use tallykeep_api_types::cluster::secret::{OPERATOR, Secret};
    use tallykeep_machine::StoredToken;
    use tallykeep_machine::cluster::token::TokenRecord;

    use super::*;
    use crate::routes::{ROUTER, routes};
    use crate::tests::isolated_node;

    const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn guard(dir: &std::path::Path, operators: Option<&[[u8; 32]]>) -> Guard {
        let node = isolated_node(dir).await;
        let proposals =
            tallykeep_propose::start_pipeline(&node, tallykeep_propose::NodeFile::default());
        let bindings = Bindings::default_for("script");
        let hosts = HostNames::default();
        let auth = operators.map(|operators| Auth { operators, record_reads: true, shared: None });
        Guard::new(node, proposals.proposer, bindings, auth, hosts)
    }

    fn token(scopes: Scopes, bindings: &[&str], prefixes: &[&str]) -> Token {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Token {
            name: "n".to_owned(),
            scopes,
            bindings: texts(bindings),
            name_prefixes: texts(prefixes),
            expires_ms: None,
            requests_per_second: None,
            sha256: [0; 32],
            purpose: TokenPurpose::General,
        }
    }

    /// Returns the error code if the request is rejected.
    fn admit(
        guard: &Guard,
        method: Method,
        path: &str,
        token: Option<&str>,
    ) -> Option<&'static str> {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        authorize_request(guard, &request.body(()).unwrap()).err().map(|error| error.code.as_str())
    }

    fn authorize_request(guard: &Guard, request: &Request<()>) -> Result<Admitted> {
        let target = ROUTER.find(request.method(), request.uri().path());
        guard.authorize(request, &target, SOURCE, &RequestId::new())
    }

    #[tokio::test]
    async fn without_a_leader_only_operator_tokens_are_authenticated() {
        let dir = tempfile::tempdir().unwrap();
        let operator = Secret::generate(OPERATOR).unwrap();
        let guard = guard(dir.path(), Some(&[operator.sha256()])).await;
        let unknown = Secret::generate("0011223344556677").unwrap();
        let wrong = Secret::generate(OPERATOR).unwrap();
        for path in ["/check", "/admin/tokens", "/metrics", "/nothing", "/openapi.json"] {
            let get = |token| admit(&guard, Method::GET, path, token);
            assert_eq!(get(None), Some("unauthenticated"), "{path}");
            assert_eq!(get(Some(operator.text())), None, "{path}");
            // The token may be valid but not yet replicated to this node, so the error is
            // `no_leader` instead of `unauthenticated`.
            assert_eq!(get(Some(unknown.text())), Some("no_leader"), "{path}");
            assert_eq!(get(Some(wrong.text())), Some("no_leader"), "{path}");
        }
        assert_eq!(admit(&guard, Method::GET, "/readyz", None), None);
        assert_eq!(admit(&guard, Method::GET, "/healthz", Some("anything")), None);
        assert_eq!(guard.check_ready().unwrap_err().code, Code::NoLeader);
        // Simulate a node that was ready, and has since lost contact with the leader.
        guard.is_current.store(true, Ordering::Relaxed);
        assert_eq!(guard.check_ready(), Ok(()));
        let known = Secret::generate("8899aabbccddeeff").unwrap();
        let id = TokenId(hex::decode("8899aabbccddeeff").unwrap().try_into().unwrap());
        let token = Token { sha256: known.sha256(), ..token(Scopes::ALL, &[], &[]) };
        let record = TokenRecord { token, created_ms: 0, last_used_day: None };
        let read = || Ok::<_, ()>(vec![StoredToken { id, record }]);
        guard.table.as_ref().unwrap().replace(read).unwrap();
        for (token, read, changed) in
            [(&known, None, Some("no_leader")), (&unknown, Some("no_leader"), Some("no_leader"))]
        {
            assert_eq!(admit(&guard, Method::GET, "/metrics", Some(token.text())), read);
            assert_eq!(admit(&guard, Method::POST, "/check", Some(token.text())), changed);
        }
    }

    #[tokio::test]
    async fn admin_changes_are_audited_even_when_authentication_is_disabled() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard(dir.path(), None).await;
        assert_eq!(guard.check_ready(), Ok(()));
        let admit = |method: Method, path: &str| {
            let request = Request::builder().method(method).uri(path).body(()).unwrap();
            authorize_request(&guard, &request).unwrap().action
        };
        assert!(admit(Method::POST, "/check").is_none());
        assert!(admit(Method::GET, "/admin/cluster").is_none());
        assert!(admit(Method::POST, "/admin/members").is_some());
    }

    #[tokio::test]
    async fn a_token_restricted_to_bindings_or_name_prefixes_cannot_access_the_admin_audit_log() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard(dir.path(), Some(&[])).await;
        let namespace = &guard.bindings.default_binding(Class::AuditLogger).unwrap().namespace;
        let id = namespace.format_id(namespace.object(ADMIN_LOG).id);
        let restricted =
            [token(Scopes::ALL, &["AUDIT_LOGGER"], &[]), token(Scopes::ALL, &[], &["tally"])];
        for route in routes().filter(|route| route.class != Some(Class::RateLimiter)) {
            for (path, _) in route.paths().into_iter().filter(|(_, by)| by.is_some()) {
                let path = path.replace("{binding}", "AUDIT_LOGGER").replace("{id}", &id);
                let target = ROUTER.find(&route.method, &path.replace("{name}", ADMIN_LOG));
                assert_eq!(
                    guard.check_access(&token(Scopes::ALL, &[], &[]), route, &target),
                    Ok(())
                );
                for token in &restricted {
                    assert!(guard.check_access(token, route, &target).is_err(), "{path}");
                }
            }
        }
    }

    #[tokio::test]
    async fn the_metrics_and_backup_scopes_each_allow_exactly_one_route() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard(dir.path(), Some(&[])).await;
        for (scope, path) in [(Scopes::METRICS, "/metrics"), (Scopes::BACKUP, "/admin/backup")] {
            let token = token(scope, &[], &[]);
            let closed = routes().filter(|route| matches!(route.access, Access::Scopes(_)));
            let opened = closed
                .filter(|route| guard.check_access(&token, route, &Target::default()).is_ok());
            assert_eq!(opened.map(|route| route.path).collect::<Vec<_>>(), [path]);
        }
    }

    #[tokio::test]
    async fn a_token_is_limited_to_its_scopes_bindings_and_object_names() {
        let dir = tempfile::tempdir().unwrap();
        let guard = guard(dir.path(), Some(&[])).await;
        let check = |token: &Token, method: Method, path: &str| {
            let target = ROUTER.find(&method, path);
            let route = target.route().unwrap();
            guard.check_access(token, route, &target).err().map(|error| error.code.as_str())
        };
        let post = |token: &Token, path: &str| check(token, Method::POST, path);
        let any = token(Scopes::CHECK, &[], &[]);
        assert_eq!(post(&any, "/check"), None);
        assert_eq!(post(&any, "/do/AUDIT_LOGGER/name/a/log"), Some("scope_missing"));
        assert_eq!(check(&any, Method::GET, "/metrics"), Some("scope_missing"));
        let bound = token(Scopes::ALL, &["RATE_LIMITER"], &[]);
        assert_eq!(post(&bound, "/check/batch"), None);
        assert_eq!(post(&bound, "/do/RATE%5FLIMITER/id/00/check"), None);
        for path in ["/log", "/query", "/do/AUDIT_LOGGER/name/a/log", "/admin/tokens"] {
            assert_eq!(post(&bound, path), Some("binding_not_allowed"), "{path}");
        }
        assert_eq!(check(&bound, Method::GET, "/metrics"), Some("binding_not_allowed"));
        let named = token(Scopes::ALL, &[], &["wix:", "a/"]);
        for path in ["wix%3A1/check", "wix:/reset", "a%2Fb/check"] {
            assert_eq!(post(&named, &format!("/do/RATE_LIMITER/name/{path}")), None, "{path}");
        }
        for path in [
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            "/log",
            "/do/RATE_LIMITER/name/wi/check",
            "/do/RATE_LIMITER/name/a/check",
            "/do/RATE_LIMITER/id/00/check",
        ] {
            assert_eq!(post(&named, path), Some("name_not_allowed"), "{path}");
        }
        assert_eq!(post(&named, "/admin/tokens"), Some("binding_not_allowed"));
        // `%zz` is invalid percent-encoding, but rejecting it is not the guard's job.
        assert_eq!(post(&named, "/do/RATE_LIMITER/name/%zz/check"), None);
    }
}
