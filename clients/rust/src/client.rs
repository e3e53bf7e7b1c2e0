//! The client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::api::{self, Check, Kind};
use crate::background::PendingItem;
use crate::batch::{self, Outcome};
use crate::builder::{Builder, validate_token};
use crate::calls::Calls;
use crate::connection_string::ConnectionString;
use crate::entry::{FeedPage, NewEntry, Page};
use crate::error::{Error, Result};
use crate::export::{Export, Format};
use crate::fallback::{Fallback, LOCAL_PREFIX};
use crate::filter::{Filter, Query};
use crate::limiter::{Cost, Decision, Limit, Refund, Reserved};
use crate::request::{Request, json};
use crate::response::Response;
use crate::stream::Stream;
use crate::{lock, outside};

const KEY_BYTES_MAX: usize = 255;
const FEED_WAIT_MAX: Duration = Duration::from_secs(30);

/// A client of a tallykeep cluster. Create it once and reuse it: it keeps connections open, tracks the leader, and
/// stores the counts of the [`Fallback`]. Clones share all of that.
///
/// Calls need a Tokio runtime with time and I/O enabled. Concurrent checks and log entries are sent in batches. The
/// cluster may still execute a call whose future is dropped.
///
/// A process that forks must create its client after the fork, like its runtime. In the child, all
/// calls of an older client fail with [`ErrorKind::Argument`].
///
/// An error's [`ErrorKind`] classifies the failure. With [`ErrorKind::Argument`], nothing was sent.
///
/// [`ErrorKind`]: crate::ErrorKind
/// [`ErrorKind::Argument`]: crate::ErrorKind::Argument
#[derive(Clone)]
pub struct Client {
    calls: Arc<Calls>,
    /// The `Idempotency-Key`, if the caller chose it.
    key: Option<String>,
    /// The index of the endpoint to use, if this clone is pinned to one node.
    node: Option<usize>,
}

impl Client {
    pub(crate) fn from_calls(calls: Calls) -> Self {
        Self { calls: Arc::new(calls), key: None, node: None }
    }

    /// Creates a client of these nodes with default settings. [`Client::builder`] can change them.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] if the endpoints are invalid. The message describes the expected form.
    pub fn new<I>(endpoints: I) -> Result<Self>
    where
        I: IntoIterator<Item: Into<String>>,
    {
        Self::builder(endpoints).build()
    }

    /// Configures a client. The endpoints are the URLs of the nodes, like `http://10.0.0.1:7001`,
    /// or of a proxy in front of them. At least one is required.
    pub fn builder<I>(endpoints: I) -> Builder
    where
        I: IntoIterator<Item: Into<String>>,
    {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Builder::new(ConnectionString { endpoints, ..ConnectionString::default() })
    }

    /// Creates a client with default settings from a [`ConnectionString`]. [`Builder::new`] can change the settings.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] if the string is invalid.
    pub fn from_url(url: &str) -> Result<Self> {
        Builder::new(url.parse()?).build()
    }

    /// Calls [`Client::from_url`] with the environment variable `TALLYKEEP_URL`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] if the variable is missing or invalid.
    pub fn from_env() -> Result<Self> {
        let url = std::env::var("TALLYKEEP_URL");
        Self::from_url(&url.map_err(|_| Error::argument("TALLYKEEP_URL is not set"))?)
    }

    /// Replaces the API token of this client and its clones. A request that was already sent keeps the old token.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] unless the token consists of visible ASCII characters.
    pub fn set_token(&self, token: &str) -> Result<()> {
        *lock(&self.calls.token) = Some(validate_token(token)?);
        Ok(())
    }

    /// Returns a clone that sends each write unbatched, with this idempotency key: `check`, `charge`, `refund`,
    /// `reserve`, `reset`, `change_terms` and `log`. The cluster executes calls with the same key and the same arguments
    /// only once. Use the clone for one call and its retries.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] unless the key has 1 to 255 printable ASCII characters.
    pub fn with_idempotency_key(&self, key: &str) -> Result<Self> {
        let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !is_printable || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Error::argument(format!(
                "an idempotency key must be 1 to {KEY_BYTES_MAX} printable ASCII characters"
            )));
        }
        Ok(Self { key: Some(key.to_owned()), ..self.clone() })
    }

    /// Returns, for each configured endpoint, its URL and a clone that sends requests only to that node, without retries. Use it
    /// to check the state of each node.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, Self)> {
        let of_node = |(index, endpoint)| (endpoint, Self { node: Some(index), ..self.clone() });
        self.calls.nodes.endpoints.iter().map(String::as_str).enumerate().map(of_node)
    }

    /// Sends a request to any endpoint of the API, with the same retries as the other methods.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A rejected request is not an error here: [`Response::json`] returns that error.
    pub async fn call(&self, request: &Request) -> Result<Response> {
        let keyed = self.key.as_ref().filter(|_| request.has_own_key).map(|key| Request {
            key: Some(key.clone()),
            has_own_key: false,
            ..request.clone()
        });
        self.calls.send_single(keyed.as_ref().unwrap_or(request), self.node).await
    }

    /// Sends a request like [`Client::call`], but streams the response body. Use it for `/admin/backup` and
    /// `/admin/tail`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`], until the response starts. [`Stream::next`] returns later errors.
    pub async fn stream(&self, request: &Request) -> Result<Stream> {
        let response = self.call(&Request { is_streamed: true, ..request.clone() }).await?;
        response.error_for_status()?;
        let body = response.stream.expect("a 200 of a streamed request has its stream");
        Ok(Stream::new(body, self.calls.timeout))
    }

    /// Counts a request against the limiter `type:identifier`, or `identifier` without a `type_`.
    ///
    /// `type_` is a name that you choose, of 1 to 512 bytes. Limits with the same `type_` share one count. `limits` is
    /// a [`Limit`], or up to 8 with different names or windows: a request is counted in all of them, or in none. With
    /// `None`, the cluster applies its stored policy for `type_` (`tallykeep policy`), and it is an error if there is
    /// none. The `identifier` may be untrusted input, so one that the cluster would reject is sanitized: an empty one
    /// becomes `-`, control characters are escaped, and a text over 512 bytes is truncated and suffixed with its
    /// digest.
    ///
    /// # Errors
    /// A usage error, such as a wrong token. A request over the limit is not an error, and in an outage the
    /// [`Fallback`] decides.
    pub async fn check(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
    ) -> Result<Decision> {
        self.check_with_cost(identifier, type_, limits, 1).await
    }

    /// Like [`Client::check`], but the request counts as `cost` requests: a number, or one for each
    /// limit name, such as `[("tokens", 1_800)]`.
    ///
    /// # Errors
    /// See [`Client::check`]. A cost that exceeds a limit and its credits is denied. A cost with a name that no limit
    /// has is denied too, or is an error with [`Fallback::Fail`].
    pub async fn check_with_cost(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
    ) -> Result<Decision> {
        let check = Check::new(identifier, type_.into(), limits, cost.into())?;
        Ok(self.decide(&check).await?.decision)
    }

    /// Gets the decision on a check or a reservation from the cluster, or from the fallback in an outage.
    async fn decide(&self, check: &Check<'_>) -> Result<Reserved> {
        self.calls.check_process()?;
        let local = &self.calls.local;
        // A cost may be untrusted input, so one that can never be allowed is a denial, not an error.
        let deny_name = |error| match local.fallback {
            Fallback::Fail => Err(error),
            _ => Ok(local.deny_cost(&error)),
        };
        if let Err(error) = check.cost.validate("cost") {
            return Ok(local.deny_cost(&error));
        }
        if let Err(error) = check.cost.validate_names() {
            return deny_name(error);
        }
        match self.decide_remotely(check).await {
            Err(error) if error.code() == Some("cost_exceeds_limit") => Ok(local.deny_cost(&error)),
            Err(error) if error.code() == Some("unknown_limit") => deny_name(error),
            // A reservation can expire before its retry arrives, if the first response was lost.
            Err(error) if error.is_outage() || error.code() == Some("reservation_expired") => {
                // The cluster may have billed a check. A reservation that it has made expires without a cost.
                let is_unbilled = check.ttl_ms.is_some() || !error.may_be_applied();
                let reserved = local.decide(check, error)?;
                if is_unbilled
                    && reserved.decision.allowed
                    && let Some(usage) = local.bill(check, reserved.reservation.as_deref())
                {
                    usage.report(&self.calls);
                }
                Ok(reserved)
            }
            decided => decided,
        }
    }

    async fn decide_remotely(&self, check: &Check<'_>) -> Result<Reserved> {
        let Calls { api, local, .. } = &*self.calls;
        if local.fallback != Fallback::Fail {
            self.calls.check_outage(check)?;
        }
        if check.ttl_ms.is_some() {
            let response = self.call(&api.decision_request(&["reserve"], json(check))).await?;
            let reserved = response.reserved()?;
            local.cache_policies(check, &api::parse_policies(&response)?);
            return Ok(reserved);
        }
        let (response, policies) = self.send_item(Kind::Checks, json(check)).await?;
        local.cache_policies(check, &policies);
        Ok(Reserved { decision: response.decision()?, reservation: None })
    }

    /// Sends an item in a shared batch, or alone if this clone has its own idempotency key or is pinned to a node.
    async fn send_item(&self, kind: Kind, item: Vec<u8>) -> Result<Outcome> {
        if self.key.is_none() && self.node.is_none() {
            return self.calls.send_batched(kind, item).await;
        }
        let response = self.call(&self.calls.api.batch(kind, &[item])).await?;
        Ok(batch::split(&response, 1)?.remove(0))
    }

    /// Counts the whole `cost` unconditionally, even beyond the limit: `allowed` is always true. Use it for a cost that
    /// is known only afterwards. Checks are then denied until the limit has capacity again. The arguments are those of
    /// [`Client::check_with_cost`].
    ///
    /// With a `cost` by name, an omitted unmetered limit counts 1, as in a check. Give it the cost 0 to avoid that.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage the cost may or may not have been counted
    /// ([`Error::may_be_applied`]). To retry safely, use the same key ([`Error::idempotency_key`]).
    pub async fn charge(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
    ) -> Result<Decision> {
        let charge = Check::new(identifier, type_.into(), limits, cost.into())?;
        charge.cost.validate("cost")?;
        self.call(&self.calls.api.limiter_request(&["charge"], json(&charge))).await?.decision()
    }

    /// Bills usage that happened at `time_ms`, up to 35 days ago. It counts only in the metered limits of the policy.
    ///
    /// # Errors
    /// As [`Client::charge`].
    pub async fn charge_at(
        &self,
        identifier: &str,
        type_: &str,
        cost: impl Into<Cost>,
        time_ms: u64,
    ) -> Result<Decision> {
        let body = json!({"type": type_, "cost": cost.into(), "time": time_ms});
        self.call(&self.calls.api.post(&["charge"], identifier, body)?).await?.decision()
    }

    /// Sends the usage that the [`Fallback`] has allowed, and waits for up to the client's timeout. Returns false if
    /// some is still waiting. Call this before the program exits.
    pub async fn flush_usage(&self) -> bool {
        self.calls.reports.pending.send_replace(());
        tokio::time::timeout(self.calls.timeout, self.calls.reports.pending.closed()).await.is_ok()
    }

    /// Returns one page of `GET /usage`: `periods`, and a `cursor` if there may be more. The `parameters` are those of
    /// the HTTP API, such as `[("type", "api"), ("startDate", "2027-01-01")]`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn query_usage(&self, parameters: &[(&str, &str)]) -> Result<Value> {
        self.call(&self.calls.api.get("usage", parameters)).await?.json()
    }

    /// Grants `amount` credits for the metered `limit`, and returns the grant. Repeating an `id` changes nothing.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `grant_exists` if the `id` was used with another limit or amount.
    pub async fn grant(
        &self,
        identifier: &str,
        type_: &str,
        id: &str,
        (limit, amount): (&str, u64),
        expires_time_ms: Option<u64>,
    ) -> Result<Value> {
        let mut body = json!({"type": type_, "id": id, "limit": limit, "amount": amount});
        body["expiresTime"] = expires_time_ms.into();
        self.call(&self.calls.api.post(&["grants"], identifier, body)?.repeatable()).await?.json()
    }

    /// Lowers a grant to `amount`, which is 0 to revoke all of it. Returns the grant, whose field `removed` is the
    /// number of credits that it lost. Repeating the call changes nothing.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn revoke_grant(
        &self,
        identifier: &str,
        type_: &str,
        id: &str,
        amount: u64,
    ) -> Result<Value> {
        let body = json!({"type": type_, "id": id, "amount": amount});
        let request = self.calls.api.post(&["grants", "revoke"], identifier, body)?;
        self.call(&request.repeatable()).await?.json()
    }

    /// Returns an object with the `grants` that have a balance, in the order of their use, and with the credits that
    /// refunds have `returned`, by limit name.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn list_grants(&self, identifier: &str, type_: &str) -> Result<Value> {
        let request = self.calls.api.get("grants", &[("type", type_), ("identifier", identifier)]);
        self.call(&request).await?.json()
    }

    /// Returns an identifier's `plan`, `pendingPlan`, `overrides`, `block` and `billingPeriod`, and the `limits` that
    /// result from them.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn get_terms(&self, identifier: &str, type_: &str) -> Result<Value> {
        let request = self.calls.api.get("terms", &[("type", type_), ("identifier", identifier)]);
        self.call(&request).await?.json()
    }

    /// Sets or removes some terms of an identifier, atomically, and returns all of them like [`Client::get_terms`].
    /// `change` is an object with fields of `POST /terms`, such as `json!({"plan": "pro"})`. The scope `billing` allows
    /// `plan`, `pendingPlan`, `billingPeriod`, `remove` and `confirm`. The call is safe to repeat.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `confirmation_required` if a new billing period would end an open metered period.
    pub async fn change_terms(
        &self,
        identifier: &str,
        type_: &str,
        mut change: Value,
    ) -> Result<Value> {
        let fields =
            change.as_object_mut().ok_or_else(|| Error::argument("change must be an object"))?;
        fields.insert("type".to_owned(), type_.into());
        self.call(&self.calls.api.post(&["terms"], identifier, change)?).await?.json()
    }

    /// Refunds requests that a check or a charge has counted, but never more than were counted. Window boundaries do
    /// not change.
    ///
    /// `amount` is a number for all limits, or one for each limit name, such as `[("tokens", 300)]`. Unlisted limits
    /// are not refunded. Metered limits are refunded only if the token has the scope `billing`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage, the same applies as to [`Client::charge`].
    pub async fn refund(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        amount: impl Into<Cost>,
    ) -> Result<Refund> {
        let (type_, amount) = (type_.into(), amount.into());
        amount.validate("amount")?;
        let body = json!({"type": type_, "amount": amount});
        self.call(&self.calls.api.post(&["refund"], identifier, body)?).await?.json()
    }

    /// Refunds usage that happened at `time_ms`, up to 35 days ago. It affects only the metered limits of the policy.
    ///
    /// # Errors
    /// As [`Client::refund`].
    pub async fn refund_at(
        &self,
        identifier: &str,
        type_: &str,
        amount: impl Into<Cost>,
        time_ms: u64,
    ) -> Result<Refund> {
        let body = json!({"type": type_, "amount": amount.into(), "time": time_ms});
        self.call(&self.calls.api.post(&["refund"], identifier, body)?).await?.json()
    }

    /// Reserves `cost` requests for up to `ttl` (1 ms to a day), if the limits allow it. Afterwards, [`Client::commit`]
    /// sets the actual cost. The cluster releases a reservation that is not committed or released in time.
    ///
    /// # Errors
    /// As [`Client::check`]. A reservation of the [`Fallback`] is settled like any other, with this client.
    pub async fn reserve(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
        ttl: Duration,
    ) -> Result<Reserved> {
        let check = Check::new(identifier, type_.into(), limits, cost.into())?;
        self.decide(&Check { ttl_ms: Some(api::ttl_ms(ttl)?), ..check }).await
    }

    /// Settles a reservation at its actual cost. Any unused amount is refunded, and any excess is counted, even beyond
    /// the limit. With a `cost` by name, unlisted limits keep the reserved amount.
    ///
    /// A commit is counted once, however often it is repeated.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was released, or committed with another
    /// cost; `unknown_limit` if `cost` names a metered limit that was not reserved, not even with 0. After an outage
    /// error, the client also resends it in the background for five minutes.
    pub async fn commit(&self, reservation: &str, cost: impl Into<Cost>) -> Result<()> {
        let cost = cost.into();
        cost.validate("cost")?;
        self.calls.check_process()?;
        if self.calls.local.counts().names_unreserved(reservation, &cost) {
            let message = "the cost names a limit that was not reserved";
            return Err(Error::from_status(message, 400, Some("unknown_limit".to_owned())));
        }
        let locally = |now_ms| self.settle_locally(reservation, &cost, now_ms);
        self.settle(reservation, "commit", json!({"cost": cost}), locally).await
    }

    /// Releases a reservation, and refunds everything that it has counted.
    ///
    /// # Errors
    /// As [`Client::commit`].
    pub async fn release(&self, reservation: &str) -> Result<()> {
        let locally = |now_ms| self.settle_locally(reservation, &0.into(), now_ms);
        self.settle(reservation, "release", json!({}), locally).await
    }

    /// Sets a reservation to expire `ttl` from now.
    ///
    /// # Errors
    /// As [`Client::commit`]; `reservation_expired` if it has expired.
    pub async fn extend(&self, reservation: &str, ttl: Duration) -> Result<()> {
        let ttl_ms = api::ttl_ms(ttl)?;
        let locally = |now_ms| self.calls.local.counts().extend(reservation, now_ms + ttl_ms);
        self.settle(reservation, "extend", json!({"ttlMs": ttl_ms}), locally).await
    }

    fn settle_locally(&self, reservation: &str, cost: &Cost, now_ms: u64) {
        if let Some(usage) = self.calls.local.counts().settle(reservation, cost, now_ms) {
            usage.report(&self.calls);
        }
    }

    async fn settle(
        &self,
        reservation: &str,
        action: &str,
        body: Value,
        locally: impl FnOnce(u64),
    ) -> Result<()> {
        self.calls.check_process()?;
        let Calls { api, local, .. } = &*self.calls;
        if reservation.starts_with(LOCAL_PREFIX) {
            locally(local.now_ms());
            return Ok(());
        }
        let request = api.settle(reservation, action, &body);
        let response = self.call(&request).await;
        if action == "commit" && response.as_ref().is_err_and(Error::is_outage) {
            let line = json!({"reservation": reservation, "cost": body["cost"]});
            tokio::spawn(Arc::clone(&self.calls).resend_commit(request, line));
        }
        response?.json::<IgnoredAny>().map(drop)
    }

    /// Resets a limiter's unmetered counts. The local counts of the [`Fallback`] are reset even if the call fails.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn reset(&self, identifier: &str, type_: impl Into<Option<&str>>) -> Result<()> {
        self.reset_limit(identifier, type_, None).await
    }

    /// Like [`Client::reset`], but only for the limit with the given name. A metered limit cannot be reset.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn reset_limit(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limit: impl Into<Option<&str>>,
    ) -> Result<()> {
        self.calls.check_process()?;
        let (type_, limit) = (type_.into(), limit.into());
        self.calls.local.counts().reset(type_, &outside::identifier(identifier), limit);
        let body = json!({"type": type_, "limit": limit});
        api::check_success(&self.call(&self.calls.api.post(&["reset"], identifier, body)?).await?)
    }

    /// Logs an entry. Returns its id once the entry is on the disks of a majority.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn log(&self, entry: &NewEntry) -> Result<String> {
        api::parse_id(&self.send_item(Kind::Entries, entry.to_json()).await?.0)
    }

    /// Logs an entry without waiting. During an outage, the entry is resent for up to five minutes, and is stored once.
    ///
    /// The task returns the entry's id; you may drop its handle. It returns `None` if the entry was rejected, the time
    /// has run out, or about 100 MiB of entries are waiting. In those cases, and if the runtime shuts down first, the
    /// entry's JSON goes to the `log` crate, with the target `tallykeep::audit`.
    pub fn log_in_background(&self, entry: &NewEntry) -> JoinHandle<Option<String>> {
        let item = PendingItem(Kind::BackgroundEntries, Some(entry.to_json()));
        tokio::spawn(item.send(Arc::clone(&self.calls), api::parse_id))
    }

    /// Returns a page of the entries that match a filter.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A filter out of bounds is a [`crate::ErrorKind::Request`].
    pub async fn query(&self, query: &Query) -> Result<Page> {
        self.call(&self.calls.api.log_request(Request::query(query))).await?.json()
    }

    /// Returns the entries after `cursor` that match a filter, in commit order: the filter's `order` is ignored. Without
    /// a cursor, the feed starts at the oldest entry. If there are no entries, the node waits for up to `wait`, but at
    /// most 30 s, which is added to the client's timeout.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `cursor_expired` or `foreign_cursor` if the feed cannot continue at `cursor`.
    pub async fn read_feed(
        &self,
        filter: &Filter,
        cursor: Option<&str>,
        wait: Duration,
    ) -> Result<FeedPage> {
        let (mut body, wait) = (json!(filter), wait.min(FEED_WAIT_MAX));
        body.as_object_mut().expect("a filter is an object").remove("order");
        body["cursor"] = json!(cursor);
        body["waitMs"] = json!(wait.as_millis() as u64);
        let request = Request { wait, ..Request::post(["feed"], json(&body)).repeatable() };
        self.call(&self.calls.api.log_request(request)).await?.json()
    }

    /// Starts an export of all entries that match a filter, from one snapshot.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn export(&self, format: Format, filter: &Filter) -> Result<Export> {
        let request = self.calls.api.log_request(Request::export(format, filter)?);
        Ok(Export::new(self.stream(&request).await?, format))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}
