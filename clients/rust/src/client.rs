//! The client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde_json::json;

use crate::answer::Answer;
use crate::api::{self, Check, Kind};
use crate::batch::{self, Outcome};
use crate::builder::Builder;
use crate::calls::Calls;
use crate::counts::Counts;
use crate::entry::{NewEntry, Page};
use crate::error::{Error, Result};
use crate::export::{Export, Format};
use crate::fallback::{Fallback, LOCAL_PREFIX};
use crate::filter::{Filter, Query};
use crate::limiter::{Cost, Decision, Limit, Reserved};
use crate::request::{Request, json};
use crate::stream::Stream;

const KEY_BYTES_MAX: usize = 255;

/// A client of a tallykeep cluster. Create it once and reuse it: it keeps connections open, knows the
/// leader, and has the counts of the [`Fallback`]. Clones share all that.
///
/// Calls need a Tokio runtime with time and I/O enabled. Checks and entries that are made at the same
/// time travel together. The cluster may still carry out a call that is dropped.
///
/// A process that forks must create its client after the fork, like its runtime. In the child, all
/// calls of an older client fail with [`ErrorKind::Argument`].
///
/// The [`ErrorKind`] of an error says what went wrong. With [`ErrorKind::Argument`] nothing was sent.
///
/// [`ErrorKind`]: crate::ErrorKind
/// [`ErrorKind::Argument`]: crate::ErrorKind::Argument
#[derive(Clone)]
pub struct Client {
    calls: Arc<Calls>,
    /// The `Idempotency-Key`, if the caller chose it.
    key: Option<String>,
    /// The index of the endpoint to ask, if the client asks only one.
    node: Option<usize>,
}

impl Client {
    pub(crate) fn of(calls: Calls) -> Self {
        Self { calls: Arc::new(calls), key: None, node: None }
    }

    /// Creates a client of these nodes with default settings. [`Client::builder`] can change them.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] if the endpoints are not valid. Its message says what they must be.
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
        Builder::new(endpoints.into_iter().map(Into::into).collect())
    }

    /// Returns a clone that sends every change by itself, with this key: `check`, `charge`, `refund`,
    /// `reserve`, `reset` and `log`. The cluster carries out calls with the same key and the same arguments
    /// once. Use the clone for one call and its repetitions.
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

    /// Returns, for each endpoint, its URL and a clone that asks only this node, without retries.
    /// Use it to check the state of each node.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, Self)> {
        let of_node = |(index, endpoint)| (endpoint, Self { node: Some(index), ..self.clone() });
        self.calls.nodes.endpoints.iter().map(String::as_str).enumerate().map(of_node)
    }

    /// Sends a request to any endpoint of the API, with the same retries as the other methods.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`], but not for a refused request: [`Answer::json`] returns that error.
    pub async fn call(&self, request: &Request) -> Result<Answer> {
        let keyed = self.key.as_ref().filter(|_| request.has_own_key).map(|key| Request {
            key: Some(key.clone()),
            has_own_key: false,
            ..request.clone()
        });
        self.calls.single(keyed.as_ref().unwrap_or(request), self.node).await
    }

    /// Like [`Client::call`], but streams the answer: for `/admin/backup` and `/admin/tail`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`], until the answer begins. [`Stream::next`] returns later errors.
    pub async fn stream(&self, request: &Request) -> Result<Stream> {
        let answer = self.call(&Request { is_streamed: true, ..request.clone() }).await?;
        answer.refuse()?;
        let response = answer.stream.expect("a 200 of a streamed request has its stream");
        Ok(Stream::new(response, self.calls.timeout))
    }

    /// Counts a request against the limiter `type:identifier`, or `identifier` without a `type_`.
    ///
    /// `type_` is a name that you choose, of 1 to 512 bytes. Limits with the same `type_` share one
    /// count. `limits` is a [`Limit`], or up to 8 with different names or windows: a request is counted in
    /// all of them, or in none. With `None`, the cluster applies its stored policy for `type_`
    /// (`tallykeep policy`), and it is an error if there is none. Outsiders may choose the `identifier`,
    /// so one that the cluster would refuse is counted under another name: an empty one becomes `-`,
    /// control characters are escaped, and a text over 512 bytes is cut and gets its digest.
    ///
    /// # Errors
    /// A mistake, such as a wrong token. A request over the limit is not an error, and in an outage the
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
    /// As [`Client::check`]. A cost that is higher than a limit is refused. So is one with a name that
    /// no limit has, but with [`Fallback::Fail`] that is an error.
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

    /// Decides a check or a reservation: by the cluster, or else by the fallback.
    async fn decide(&self, check: &Check<'_>) -> Result<Reserved> {
        self.calls.check_process()?;
        let local = &self.calls.local;
        // Outsiders may choose a cost, so one that can never be admitted is no mistake.
        let refuse_name = |error| match local.fallback {
            Fallback::Fail => Err(error),
            _ => Ok(local.refuse(&error)),
        };
        if let Err(error) = check.cost.validate("cost") {
            return Ok(local.refuse(&error));
        }
        if let Err(error) = check.cost.validate_names() {
            return refuse_name(error);
        }
        match self.ask_cluster(check).await {
            Err(error) if error.code() == Some("cost_exceeds_limit") => Ok(local.refuse(&error)),
            Err(error) if error.code() == Some("unknown_limit") => refuse_name(error),
            // The first answer was lost, and the reservation expired before a retry arrived.
            Err(error) if error.code() == Some("reservation_expired") => local.decide(check, error),
            Err(error) if error.is_outage() => local.decide(check, error),
            decided => decided,
        }
    }

    async fn ask_cluster(&self, check: &Check<'_>) -> Result<Reserved> {
        let Calls { api, local, .. } = &*self.calls;
        if local.fallback != Fallback::Fail {
            self.calls.check_outage(check)?;
        }
        if check.ttl_ms.is_some() {
            let answer = self.call(&api.for_decision(&["reserve"], json(check))).await?;
            let reserved = answer.reserved()?;
            local.learn(check, &api::policies(&answer)?);
            return Ok(reserved);
        }
        let (answer, policies) = self.batched(Kind::Checks, json(check)).await?;
        local.learn(check, &policies);
        Ok(Reserved { decision: answer.decision()?, reservation: None })
    }

    /// Sends an item with others, unless this clone has a key or a node of its own.
    async fn batched(&self, kind: Kind, item: Vec<u8>) -> Result<Outcome> {
        if self.key.is_none() && self.node.is_none() {
            return self.calls.batched(kind, item).await;
        }
        let answer = self.call(&self.calls.api.batch(kind, &[item])).await?;
        Ok(batch::split(&answer, 1)?.remove(0))
    }

    /// Like [`Client::check_with_cost`], but always counts the whole `cost`, also beyond the limit:
    /// `allowed` is always true. Use it for a cost that is known only afterwards. Checks are then
    /// refused until there is room again.
    ///
    /// Limits that a `cost` by name does not name count nothing, because the check has counted the request already.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage the cost may be missing, or it may have been counted all
    /// the same ([`Error::may_be_carried_out`]). To repeat the call safely, use the same key
    /// ([`Error::idempotency_key`]).
    pub async fn charge(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
    ) -> Result<Decision> {
        let charge = Check::new(identifier, type_.into(), limits, cost.into())?;
        charge.cost.validate("cost")?;
        self.call(&self.calls.api.to_limiters(&["charge"], json(&charge))).await?.decision()
    }

    /// Gives back requests that a check or a charge has counted, and never more than that. Returns
    /// how many: of several limits, the most that one gave back. Windows stay the same.
    ///
    /// `amount` is a number for all limits, or one for each limit name, such as `[("tokens", 300)]`.
    /// Limits that are not in it give nothing back.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage, the same applies as to [`Client::charge`].
    pub async fn refund(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        amount: impl Into<Cost>,
    ) -> Result<u64> {
        let (type_, amount) = (type_.into(), amount.into());
        amount.validate("amount")?;
        let body = api::correction(&api::limiter(identifier, type_)?, type_, Some(amount));
        api::refunded(&self.call(&self.calls.api.to_limiters(&["refund"], body)).await?)
    }

    /// Counts `cost` requests for up to `ttl` (1 ms to a day), if the limits allow that. Afterwards,
    /// [`Client::commit`] sets what they have really cost. A reservation that is not committed or released
    /// in time is released by the cluster.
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

    /// Sets what the requests of a reservation have really cost. What they cost less is given back;
    /// what they cost more is counted too, also beyond the limit. Limits that a `cost` by name does not
    /// name have cost what was reserved.
    ///
    /// A commit is counted once, however often it is repeated.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was released, or committed with another
    /// cost. After an outage, repeat the call.
    pub async fn commit(&self, reservation: &str, cost: impl Into<Cost>) -> Result<()> {
        let cost = cost.into();
        cost.validate("cost")?;
        let locally = |counts: &mut Counts, now_ms| counts.settle(reservation, &cost, now_ms);
        self.settle(reservation, "commit", json!({"cost": cost}), locally).await
    }

    /// Gives back everything that a reservation has counted.
    ///
    /// # Errors
    /// As [`Client::commit`].
    pub async fn release(&self, reservation: &str) -> Result<()> {
        let locally = |counts: &mut Counts, now_ms| counts.settle(reservation, &0.into(), now_ms);
        self.settle(reservation, "release", json!({}), locally).await
    }

    /// Lets a reservation expire `ttl` from now on.
    ///
    /// # Errors
    /// As [`Client::commit`]; `reservation_expired` if it has expired.
    pub async fn extend(&self, reservation: &str, ttl: Duration) -> Result<()> {
        let ttl_ms = api::ttl_ms(ttl)?;
        let locally = |counts: &mut Counts, now_ms| counts.extend(reservation, now_ms + ttl_ms);
        self.settle(reservation, "extend", json!({"ttlMs": ttl_ms}), locally).await
    }

    async fn settle(
        &self,
        reservation: &str,
        what: &str,
        body: serde_json::Value,
        locally: impl FnOnce(&mut Counts, u64),
    ) -> Result<()> {
        self.calls.check_process()?;
        let Calls { api, local, .. } = &*self.calls;
        if reservation.starts_with(LOCAL_PREFIX) {
            locally(&mut local.counts(), local.now_ms());
            return Ok(());
        }
        self.call(&api.settle(reservation, what, &body)).await?.json::<IgnoredAny>().map(drop)
    }

    /// Resets the count of a limiter, if it has one. That of the [`Fallback`] is reset even if the call fails.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn reset(&self, identifier: &str, type_: impl Into<Option<&str>>) -> Result<()> {
        self.calls.check_process()?;
        let type_ = type_.into();
        let identifier = api::limiter(identifier, type_)?;
        self.calls.local.counts().reset(type_, &identifier);
        let body = api::correction(&identifier, type_, None);
        api::success(&self.call(&self.calls.api.to_limiters(&["reset"], body)).await?)
    }

    /// Logs an entry. Returns its id once the entry is on the disks of a majority.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn log(&self, entry: &NewEntry) -> Result<String> {
        api::id(&self.batched(Kind::Entries, entry.to_json()).await?.0)
    }

    /// Returns a page of the entries that match a filter.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A filter out of bounds is a [`crate::ErrorKind::Request`].
    pub async fn query(&self, query: &Query) -> Result<Page> {
        self.call(&self.calls.api.to_log(Request::query(query))).await?.json()
    }

    /// Starts an export of all entries that match a filter, from one snapshot.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn export(&self, format: Format, filter: &Filter) -> Result<Export> {
        let request = self.calls.api.to_log(Request::export(format, filter)?);
        Ok(Export::new(self.stream(&request).await?, format))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}
