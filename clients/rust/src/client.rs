//! The client.

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, slice};

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::api::omit_nulls;
use crate::api::{self, Kind};
use crate::audit::count::{CountQuery, Counts};
use crate::audit::entry::{FeedPage, NewEntry, Page};
use crate::audit::export::{Export, Format};
use crate::audit::filter::{Filter, Query};
use crate::builder::{Builder, validate_token};
use crate::connection_string::ConnectionString;
use crate::error::{Error, Result, require};
use crate::limits::backlog::Lane;
use crate::limits::cancellation::DenialsInDoubt;
use crate::limits::check::{Check, Group, OnExpiry};
use crate::limits::fallback::Fallback;
use crate::limits::limiter::{Cost, Decision, Refund};
use crate::limits::reservation::{Location, Reservation, Reserved};
use crate::limits::settlement::report;
use crate::limits::unacknowledged::has_expired;
use crate::transport::background::BackgroundEntry;
use crate::transport::batch::{self, Outcome};
use crate::transport::calls::Calls;
use crate::transport::request::{Request, json};
use crate::transport::response::Response;
use crate::transport::stream::Stream;
use crate::{lock, outside};

const KEY_BYTES_MAX: usize = 255;
const FEED_WAIT_MAX: Duration = Duration::from_secs(30);

/// A client of a tallykeep cluster. Create it once and reuse it: it keeps connections open, tracks the leader, and
/// stores the counts of the [`Fallback`]. Clones share all of that.
///
/// Calls need a Tokio runtime with time and I/O enabled. Concurrent checks, reservations, settlements, charges and log
/// entries are sent in batches. The cluster may still execute a call whose future is dropped.
///
/// A process that forks must create its client after the fork, like its runtime. In the child, all
/// calls of an older client fail with [`ErrorKind::Argument`].
///
/// An error's [`ErrorKind`] classifies the failure. With [`ErrorKind::Argument`], nothing was sent. The calls for
/// grants, terms, usage and refunds fail with that kind if the identifier is empty.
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
    /// How long a denied check or reservation waits for its turn.
    wait: Duration,
}

impl Client {
    pub(crate) fn from_calls(calls: Calls) -> Self {
        Self { calls: Arc::new(calls), key: None, node: None, wait: Duration::ZERO }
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
        let message = "TALLYKEEP_URL is not set: set it to a connection string, such as tallykeep://127.0.0.1:7001";
        Self::from_url(&url.map_err(|_| Error::argument(message))?)
    }

    /// Replaces the API token of this client and its clones. A request that was already sent keeps the old token.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] unless the token consists of visible ASCII characters.
    pub fn set_token(&self, token: &str) -> Result<()> {
        *lock(&self.calls.token) = Some(validate_token(token)?);
        Ok(())
    }

    /// Returns a clone that sends each write with this idempotency key: checks, reservations, `charge`,
    /// `refund`, `reset`, `change_terms` and `log`. The cluster executes calls with the same key and the same arguments
    /// only once. Use the clone for one call and its retries.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] unless the key has 1 to 255 printable ASCII characters.
    pub fn with_idempotency_key(&self, key: &str) -> Result<Self> {
        let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let rule = format_args!(
            "an idempotency key must be 1 to {KEY_BYTES_MAX} printable ASCII characters"
        );
        require(is_printable && (1..=KEY_BYTES_MAX).contains(&key.len()), rule)?;
        Ok(Self { key: Some(key.to_owned()), ..self.clone() })
    }

    /// Returns a clone whose checks and reservations wait for their turn, for up to `wait` each. Denied calls with
    /// the same checks queue, and proceed as the limits have room. A call returns the latest denial at its deadline, or
    /// earlier if waiting cannot help in time. To cancel, drop the future.
    ///
    /// Each retry needs a new key, so a call fails with [`crate::ErrorKind::Argument`] if the clone also has an
    /// [idempotency key](Client::with_idempotency_key).
    #[must_use]
    pub fn with_wait(&self, wait: Duration) -> Self {
        Self { wait, ..self.clone() }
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
        let keyed = match &self.key {
            Some(key) if request.has_own_key => {
                Some(Request { key: Some(key.clone()), has_own_key: false, ..request.clone() })
            }
            _ => None,
        };
        self.calls.send_single(keyed.as_ref().unwrap_or(request), self.node).await
    }

    /// Sends a request like [`Client::call`], but streams the response body. Use it for `/admin/backup` and
    /// `/admin/tail`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`], until the response starts. [`Stream::next`] returns later errors.
    pub async fn stream(&self, request: &Request) -> Result<Stream> {
        let response = self.call(&Request { is_streamed: true, ..request.clone() }).await?;
        Stream::new(response, self.calls.timeout)
    }

    /// Counts a request, if its limits allow it.
    ///
    /// # Errors
    /// A usage error, such as a wrong token, a type without a policy, or [own limits](Check::limits) under a metered
    /// policy. A request over the limit is not an error, and in an outage the [`Fallback`] decides. A cost that exceeds
    /// a limit and its credits is denied. A cost with a name that no limit has is denied too, or is an error with
    /// [`Fallback::Fail`].
    pub async fn check(&self, check: Check<'_>) -> Result<Decision> {
        Ok(self.wait_for_turn(Group::new(slice::from_ref(&check), false)?).await?.decision)
    }

    /// Counts 1 to 16 checks atomically: all of them, or none if any is denied. They may have different identifiers and
    /// types. [`Decision::results`] has the decision of each.
    ///
    /// # Errors
    /// As [`Client::check`].
    pub async fn check_all(&self, checks: &[Check<'_>]) -> Result<Decision> {
        Ok(self.wait_for_turn(Group::new(checks, true)?).await?.decision)
    }

    /// Reserves the cost of `check` if its limits allow it. The reservation expires `ttl` (1 ms to a day) after its
    /// last renewal. [`Reservation::commit`] sets the actual cost.
    ///
    /// If the future is dropped, a reservation that still arrives is released. With an
    /// [idempotency key](Client::with_idempotency_key), it is left for your retry instead.
    ///
    /// # Errors
    /// As [`Client::check`]. A reservation of the [`Fallback`] is settled like any other, but has no id.
    pub async fn reserve(
        &self,
        check: Check<'_>,
        ttl: Duration,
        on_expiry: OnExpiry,
    ) -> Result<Reserved> {
        let group = Group::new(slice::from_ref(&check), false)?;
        self.wait_for_turn(group.reserve(ttl, on_expiry)?).await
    }

    /// Like [`Client::reserve`], for checks that are counted as by [`Client::check_all`]. They share one reservation.
    ///
    /// # Errors
    /// As [`Client::reserve`].
    pub async fn reserve_all(
        &self,
        checks: &[Check<'_>],
        ttl: Duration,
        on_expiry: OnExpiry,
    ) -> Result<Reserved> {
        self.wait_for_turn(Group::new(checks, true)?.reserve(ttl, on_expiry)?).await
    }

    /// Returns a handle to the reservation with this id, which [`Reservation::into_id`] has returned, possibly in
    /// another process. Dropping the handle leaves the reservation open. Begin each run of a queued job with
    /// [`Reservation::confirm`].
    pub fn reservation(&self, id: &str) -> Reservation {
        Reservation::from_id(&self.calls, id)
    }

    /// Repeats a denied check or reservation at its retry times, for as long as this clone may wait.
    async fn wait_for_turn(&self, group: Group<'_>) -> Result<Reserved> {
        let may_wait = self.key.is_none();
        let rule =
            "a call with an idempotency key cannot wait: remove with_wait or with_idempotency_key";
        require(may_wait || self.wait.is_zero(), rule)?;
        let decide = || async {
            let sent_at = Instant::now();
            let Reserved { decision, reservation } = self.decide(&group).await?;
            let reservation = reservation.zip(group.expiry).map(|(one, (ttl_ms, _))| {
                one.hand_over(&group, sent_at, Duration::from_millis(ttl_ms))
            });
            Ok(Reserved { decision, reservation })
        };
        self.calls.wait_queues.wait_for_turn(&group, self.wait, decide).await
    }

    /// Gets the decision on a group from the cluster, or from the fallback in an outage.
    async fn decide(&self, group: &Group<'_>) -> Result<Reserved> {
        self.calls.check_process()?;
        let local = &self.calls.local;
        // A cost may be untrusted input, so one that can never be allowed is a denial, not an error.
        let deny =
            |error| Ok(Reserved { decision: local.deny_cost(group, &error), reservation: None });
        let deny_name =
            |error| if local.fallback == Fallback::Fail { Err(error) } else { deny(error) };
        if let Err(error) = group.checks.iter().try_for_each(|one| one.cost.validate("cost")) {
            return deny(error);
        }
        if let Err(error) = group.checks.iter().try_for_each(|one| one.cost.validate_names()) {
            return deny_name(error);
        }
        let mut own = group.checks.iter().filter(|one| !one.limits.is_empty());
        if let Some(name) = own.find_map(|one| one.cost.find_unknown_name(&one.limits))
            && local.fallback != Fallback::Fail
        {
            return deny(Error::argument(format!("there is no limit {name:?}")));
        }
        // A caller that repeats its own key may have received and used the expired reservation, and must not get a
        // second one.
        let is_lost = |error: &Error| has_expired(error) && error.undone().is_some();
        let waiting = self.calls.backlog.add(group.checks);
        let time = SystemTime::now();
        match self.decide_remotely(group, waiting.lane).await {
            Err(error) if error.code() == Some("cost_exceeds_limit") => deny(error),
            Err(error) if error.code() == Some("unknown_limit") => deny_name(error),
            Err(error) if error.is_outage() || is_lost(&error) => {
                // The cluster may bill a check, or a reservation that is charged on expiry. Its usage is then only
                // logged, as a closed channel says, unless the call is undone.
                let is_charged = group.expiry.is_none_or(|(_, action)| action == OnExpiry::Charge);
                let unknown = error.may_be_applied().then(|| watch::channel(false).1);
                let undone = error.undone().cloned();
                let bill_after = undone.clone().or(unknown).filter(|_| is_charged);
                let (decision, key) = local.decide(group, error)?;
                if let Some(undone) = undone.filter(|_| !decision.allowed && group.expiry.is_none())
                {
                    let denials = DenialsInDoubt::new(local, group.checks, time, undone);
                    self.calls.spawn_delivery(&Handle::current(), denials.wait());
                }
                let billed = if decision.allowed { group.checks } else { &[] };
                let bills = billed
                    .iter()
                    .filter_map(|check| local.find_bill(check, self.calls.api.attach(check.entry)));
                let Some(key) = key else {
                    let usage = bills.map(|(usage, _)| usage).collect();
                    report(&self.calls, &Handle::current(), usage, bill_after);
                    return Ok(Reserved { decision, reservation: None });
                };
                let names = local.list_reserved_names(group.checks);
                let location =
                    Location::Fallback { key, names, bills: bills.collect(), bill_after };
                let reservation = Some(Reservation::new(&self.calls, location));
                Ok(Reserved { decision, reservation })
            }
            decided => decided,
        }
    }

    async fn decide_remotely(&self, group: &Group<'_>, lane: Lane) -> Result<Reserved> {
        let local = &self.calls.local;
        if local.fallback != Fallback::Fail {
            self.calls.check_outage(&group.checks[0])?;
        }
        let kind = if group.expiry.is_some() { Kind::Reservations } else { Kind::Checks };
        let Outcome { response, policies, reservation } =
            self.send_item(kind, lane, group.to_json(&self.calls.api)).await?;
        group.checks.iter().for_each(|check| local.cache_policies(check, &policies));
        let decision = response.decision()?;
        local.record_blocks(group, &decision);
        Ok(Reserved { decision, reservation })
    }

    /// Sends an item in a shared batch, or alone if this clone is pinned to a node.
    async fn send_item(&self, kind: Kind, lane: Lane, item: Vec<u8>) -> Result<Outcome> {
        if self.node.is_none() {
            return self.calls.send_batched(kind, lane, item, self.key.clone()).await;
        }
        let response = self.call(&self.calls.api.batch(kind, &[item], &[])).await?;
        Ok(batch::split(&self.calls, kind == Kind::Reservations, &response, 1)?.remove(0))
    }

    /// Counts the whole cost of `check` unconditionally, even beyond the limit: `allowed` is always true. Use it for a
    /// cost that is known only afterwards. Checks are then denied until the limit has capacity again.
    ///
    /// With a cost by name, an omitted unmetered limit counts 1, as in a check. Give it the cost 0 to avoid that.
    /// `time_ms` is when the usage happened, up to 35 days ago. It then counts only in the metered limits of the policy.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage the cost may or may not have been counted
    /// ([`Error::may_be_applied`]). To retry safely, repeat the call [with the same key](Client::with_idempotency_key).
    pub async fn charge(&self, check: Check<'_>, time_ms: Option<u64>) -> Result<Decision> {
        check.validate()?;
        check.cost.validate("cost")?;
        let mut charge = json!(check);
        charge["time"] = time_ms.into();
        let item = self.calls.api.attach(check.entry).add_to(&omit_nulls(charge));
        self.send_item(Kind::Charges, Lane::Ordinary, item.into_bytes()).await?.response.decision()
    }

    /// Waits until everything that the client sends in the background is delivered: commits, releases, cancellations,
    /// the entries of [`Client::log_in_background`], and the usage that the [`Fallback`] has allowed. Returns false if
    /// something is still pending after the client's timeout. Call this before the program exits.
    pub async fn flush(&self) -> bool {
        let Calls { reports, deliveries, .. } = &*self.calls;
        reports.pending.send_replace(());
        let delivered = async {
            deliveries.closed().await;
            // The release of an unacknowledged reservation can lead to a report.
            reports.pending.send_replace(());
            reports.pending.closed().await;
        };
        timeout(self.calls.timeout, delivered).await.is_ok()
    }

    /// Returns one page of `GET /usage`: `periods`, and a `cursor` if there may be more. The `parameters` are those of
    /// the HTTP API, such as `[("type", "api"), ("startDate", "2027-01-01")]`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn query_usage(&self, parameters: &[(&str, &str)]) -> Result<Value> {
        self.call(&self.calls.api.get("usage", parameters)?).await?.json()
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

    /// Returns an object with the `grants` that have a balance, in the order of their use.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn list_grants(&self, identifier: &str, type_: &str) -> Result<Value> {
        self.query_grants(&[("type", type_), ("identifier", identifier)]).await
    }

    /// Returns one page of `GET /grants`: the `grants` of all customers that have credits, and a `cursor` if there may
    /// be more, even if the page is empty. The `parameters` are those of the HTTP API, such as `[("type", "api")]`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn query_grants(&self, parameters: &[(&str, &str)]) -> Result<Value> {
        self.call(&self.calls.api.get("grants", parameters)?).await?.json()
    }

    /// Returns an identifier's `plan`, `pendingPlan`, `overrides`, `block` and `billingPeriod`, and the `limits` that
    /// result from them.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn get_terms(&self, identifier: &str, type_: &str) -> Result<Value> {
        let request =
            self.calls.api.get("terms", &[("type", type_), ("identifier", identifier)])?;
        self.call(&request).await?.json()
    }

    /// Sets or removes some terms of an identifier, atomically, and returns all of them like [`Client::get_terms`].
    /// `change` is an object with fields of `POST /terms`, such as `json!({"plan": "pro"})`. The scope `billing` allows
    /// overrides and blocks only under a policy with a metered limit. The call is safe to repeat.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `confirmation_required` if a new billing period would end an open metered period.
    pub async fn change_terms(
        &self,
        identifier: &str,
        type_: &str,
        mut change: Value,
    ) -> Result<Value> {
        require(change.is_object(), r#"change must be an object, such as json!({"plan": "pro"})"#)?;
        for (name, argument) in [("identifier", identifier), ("type", type_)] {
            let rule =
                format_args!("change has another {name} than the call: remove it from change");
            require(change.get(name).is_none_or(|value| value == argument), rule)?;
        }
        change["type"] = type_.into();
        self.call(&self.calls.api.post(&["terms"], identifier, change)?).await?.json()
    }

    /// Refunds requests that a check or a charge has counted, but never more than were counted. Window boundaries do
    /// not change.
    ///
    /// `amount` is a number for each limit name, such as `[("tokens", 300)]`, or one number for all limits, of which at most
    /// one may have metered usage. Unlisted limits are not refunded. `time_ms` is when the usage happened, up to 35 days
    /// ago. Only the metered limits of the policy are then refunded.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `scope_missing` if the refund would lower a bill, and the token lacks the scope
    /// `billing`. In an outage, the same applies as to [`Client::charge`].
    pub async fn refund(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        amount: impl Into<Cost>,
        time_ms: Option<u64>,
    ) -> Result<Refund> {
        self.refund_with_entry(identifier, type_, amount, time_ms, None).await
    }

    /// Like [`Client::refund`], and stores `entry` with the negative amounts, as [`Check::entry`] describes.
    ///
    /// # Errors
    /// As [`Client::refund`].
    pub async fn refund_with_entry(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        amount: impl Into<Cost>,
        time_ms: Option<u64>,
        entry: impl Into<Option<&NewEntry>>,
    ) -> Result<Refund> {
        let type_ = type_.into();
        let amount = amount.into();
        amount.validate("amount")?;
        let body = omit_nulls(json!({"type": type_, "amount": amount, "time": time_ms}));
        let request =
            self.calls.api.post_with_entry(&["refund"], identifier, body, entry.into())?;
        self.call(&request).await?.json()
    }

    /// Resets a limiter's unmetered counts, or only that of the limit with the name `limit`. Returns whether the
    /// cluster had a count. The local counts of the [`Fallback`] are reset even if the call fails.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A metered limit cannot be reset.
    pub async fn reset(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limit: Option<&str>,
    ) -> Result<bool> {
        self.calls.check_process()?;
        let identifier = outside::identifier(identifier);
        let type_ = type_.into();
        self.calls.local.counts().reset(type_, &identifier, limit);
        let body = omit_nulls(json!({"type": type_, "limit": limit}));
        let response = self.call(&self.calls.api.post(&["reset"], &identifier, body)?).await?;
        match response.json::<Value>()?["success"] {
            Value::Bool(true) => Ok(response.existed() == Some(true)),
            _ => Err(response.protocol_error("does not report success")),
        }
    }

    /// Logs an entry. Returns its id once the entry is on the disks of a majority.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn log(&self, entry: &NewEntry) -> Result<String> {
        api::parse_id(
            &self.send_item(Kind::Entries, Lane::Ordinary, entry.to_json()).await?.response,
        )
    }

    /// Logs an entry without waiting. During an outage, the entry is resent for up to five minutes, and is stored once.
    ///
    /// The task returns the entry's id; you may drop its handle. It returns `None` if the entry was rejected, the time
    /// has run out, or about 100 MiB of entries are waiting. In those cases, and if the runtime shuts down first, the
    /// entry's JSON goes to the `log` crate, with the target `tallykeep::audit`, or to standard error if there is no
    /// logger.
    ///
    /// In case the process is killed, an entry that waits for the end of an outage is written there too, after the
    /// prefix `tallykeep: pending entry: `.
    pub fn log_in_background(&self, entry: &NewEntry) -> JoinHandle<Option<String>> {
        let entry = BackgroundEntry::new(&self.calls, entry.to_json().into());
        self.calls.spawn_delivery(&Handle::current(), entry.send(Arc::clone(&self.calls)))
    }

    /// Returns a page of the entries that match a filter.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A filter out of bounds is a [`crate::ErrorKind::Request`].
    pub async fn query(&self, query: &Query) -> Result<Page> {
        self.call(&self.calls.api.log_request(Request::query(query))).await?.json()
    }

    /// Counts all entries that match a filter, and adds up their numbers.
    ///
    /// # Errors
    /// As [`Client::query`].
    pub async fn count(&self, query: &CountQuery) -> Result<Counts> {
        let (mut pages, mut cursor) = (Vec::new(), None);
        while pages.is_empty() || cursor.is_some() {
            let request = self.calls.api.log_request(query.to_request(cursor.as_deref()));
            let mut page: Counts = self.call(&request).await?.json()?;
            cursor = page.cursor.take();
            pages.push(page);
        }
        Ok(Counts::add_pages(pages))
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
        let mut body = json!(filter);
        let wait = wait.min(FEED_WAIT_MAX);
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

    /// Starts an export of the archived and the live entries that match a filter, always oldest first. The filter needs
    /// both times, and the token must not be bound to a tenant.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn export_with_archive(&self, format: Format, filter: &Filter) -> Result<Export> {
        let request = self.calls.api.log_request(Request::export_with_archive(format, filter)?);
        let stream = self.stream(&request).await?.stall_timeout(Export::ARCHIVE_STALL_TIMEOUT);
        Ok(Export::new(stream, format))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}
