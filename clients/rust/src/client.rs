//! The client.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{ClientBuilder, Url, redirect};
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::answer::Answer;
use crate::api;
use crate::call::{Calls, Settings};
use crate::entry::{NewEntry, Page};
use crate::error::{Error, Result};
use crate::export::{Export, Format};
use crate::filter::{Filter, Query};
use crate::limiter::{Cost, Decision, Limit, Reserved};
use crate::request::Request;
use crate::stream::Stream;

const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const KEY_BYTES_MAX: usize = 255;
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(300);
/// Covers the 5 s in which a node carries out a request or gives up, and the difference between clocks.
const KEY_MARGIN: Duration = Duration::from_secs(60);
/// Shorter than the 75 s after which a node closes an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// A client of a tallykeep cluster. Create it once and reuse it: it keeps connections open and
/// remembers which nodes answer. Clones share both.
///
/// Calls need a Tokio runtime with time and I/O enabled. Dropping a call cancels it at once, but
/// the cluster may still carry it out.
///
/// A client has at most 64 requests in flight. Further calls wait in the client, which sends queued
/// checks and entries together. So you can make any number of calls at once.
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
        Builder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            token: None,
            timeout: TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            unreachable_timeout: UNREACHABLE_TIMEOUT,
            key_margin: KEY_MARGIN,
            turn: None,
            http: None,
            #[cfg(feature = "rustls")]
            ca_pem: None,
        }
    }

    /// Returns a clone that sends every change with this key: `check`, `charge`, `refund`, `reset` and
    /// `log`. The cluster carries out calls with the same key and the same arguments once. Use the
    /// clone for one call and its repetitions. Otherwise each call has a generated key, which all of
    /// its attempts share.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] unless the key has 1 to 255 printable ASCII characters.
    pub fn with_idempotency_key(&self, key: &str) -> Result<Self> {
        let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !is_printable || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Error::argument(format!(
                "an idempotency key must be 1 to {KEY_BYTES_MAX} printable characters of ASCII"
            )));
        }
        Ok(Self { key: Some(key.to_owned()), ..self.clone() })
    }

    /// Returns, for each endpoint, its URL and a clone that asks only this node, without retries.
    /// Use it to check the state of each node.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, Self)> {
        let of_node = |(index, endpoint)| (endpoint, Self { node: Some(index), ..self.clone() });
        self.calls.endpoints().enumerate().map(of_node)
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
        let request = keyed.as_ref().unwrap_or(request);
        match self.node {
            None => self.calls.call(request).await,
            Some(index) => self.calls.call_node(index, request).await,
        }
    }

    /// Like [`Client::call`], but streams the answer: for `/admin/backup` and `/admin/tail`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`], until the answer begins. [`Stream::next`] returns later errors.
    pub async fn stream(&self, request: &Request) -> Result<Stream> {
        let answer = self.call(&Request { is_streamed: true, ..request.clone() }).await?;
        answer.refuse()?;
        let response = answer.stream.expect("a 200 of a streamed request has its stream");
        Ok(Stream::new(response, self.calls.timeout()))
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
    /// Any [`crate::ErrorKind`]. A request over the limit is not an error.
    pub async fn check(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
    ) -> Result<Decision> {
        let request = api::check(identifier, type_.into(), limits, None)?;
        self.call(&request).await?.decision()
    }

    /// Like [`Client::check`], but the request counts as `cost` requests: a number, or one for each
    /// limit name, such as `[("tokens", 1_800)]`.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A request over the limit is not an error.
    pub async fn check_with_cost(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
    ) -> Result<Decision> {
        let request = api::check(identifier, type_.into(), limits, Some(cost.into()))?;
        self.call(&request).await?.decision()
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
        let request = api::charge(identifier, type_.into(), limits, cost.into())?;
        self.call(&request).await?.decision()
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
        let request = api::refund(identifier, type_.into(), amount.into())?;
        api::refunded(&self.call(&request).await?)
    }

    /// Counts `cost` requests for up to `ttl`, if the limits allow that. Afterwards, [`Client::commit`]
    /// sets what they have really cost. A reservation that is not committed or released in time is
    /// released by the cluster.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. In an outage, the requests may be reserved all the same, until `ttl` is
    /// over.
    pub async fn reserve(
        &self,
        identifier: &str,
        type_: impl Into<Option<&str>>,
        limits: impl IntoIterator<Item = Limit>,
        cost: impl Into<Cost>,
        ttl: Duration,
    ) -> Result<Reserved> {
        let request = api::reserve(identifier, type_.into(), limits, cost.into(), ttl)?;
        self.call(&request).await?.reserved()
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
        self.settle(reservation, "commit", &BTreeMap::from([("cost", cost)])).await
    }

    /// Gives back everything that a reservation has counted.
    ///
    /// # Errors
    /// As [`Client::commit`].
    pub async fn release(&self, reservation: &str) -> Result<()> {
        self.settle(reservation, "release", &BTreeMap::<&str, u64>::new()).await
    }

    /// Lets a reservation expire `ttl` from now on.
    ///
    /// # Errors
    /// As [`Client::commit`]; `reservation_expired` if it has expired.
    pub async fn extend(&self, reservation: &str, ttl: Duration) -> Result<()> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.settle(reservation, "extend", &BTreeMap::from([("ttlMs", ttl_ms)])).await
    }

    async fn settle(&self, reservation: &str, what: &str, body: &impl Serialize) -> Result<()> {
        self.call(&api::settle(reservation, what, body)).await?.json::<IgnoredAny>().map(drop)
    }

    /// Resets the count of a limiter, if it has one.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn reset(&self, identifier: &str, type_: impl Into<Option<&str>>) -> Result<()> {
        api::success(&self.call(&api::reset(identifier, type_.into())?).await?)
    }

    /// Logs an entry. Returns its id once the entry is on the disks of a majority.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn log(&self, entry: &NewEntry) -> Result<String> {
        api::id(&self.call(&api::log(entry)).await?)
    }

    /// Returns a page of the entries that match a filter.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]. A filter out of bounds is a [`crate::ErrorKind::Request`].
    pub async fn query(&self, query: &Query) -> Result<Page> {
        self.call(&Request::query(query)).await?.json()
    }

    /// Starts an export of all entries that match a filter, from one snapshot.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`].
    pub async fn export(&self, format: Format, filter: &Filter) -> Result<Export> {
        Ok(Export::new(self.stream(&Request::export(format, filter)).await?, format))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

/// Builds a [`Client`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    endpoints: Vec<String>,
    token: Option<String>,
    timeout: Duration,
    attempt_timeout: Duration,
    unreachable_timeout: Duration,
    key_margin: Duration,
    turn: Option<usize>,
    http: Option<reqwest::Client>,
    #[cfg(feature = "rustls")]
    ca_pem: Option<Vec<u8>>,
}

impl Builder {
    /// The API token, sent as `Authorization: Bearer`.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// The timeout of a call, including attempts at further nodes: 1 ms to 600 s, 5 s by default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The timeout of one attempt at one node: 1 ms to 600 s, 2 s by default. It does not apply if
    /// there is only one endpoint.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.attempt_timeout = timeout;
        self
    }

    /// How long a call continues while no node accepts a connection: 300 ms by default, so that a program
    /// soon knows that the cluster is down. Set a longer time for work that can wait for the cluster.
    pub fn unreachable_timeout(mut self, timeout: Duration) -> Self {
        self.unreachable_timeout = timeout;
        self
    }

    /// How much longer than `timeout` the cluster remembers the key of a call: a minute by default.
    /// During this time you can repeat the call with [`Error::idempotency_key`].
    pub fn key_margin(mut self, margin: Duration) -> Self {
        self.key_margin = margin;
        self
    }

    /// The index of the endpoint that the first call asks first. Random by default, to spread clients.
    pub fn first_turn(mut self, index: usize) -> Self {
        self.turn = Some(index);
        self
    }

    /// The only CA certificates to trust at `https` endpoints, as PEM text: `ca.crt` of
    /// `tallykeep certs`. By default, the client trusts those of the operating system.
    #[cfg(feature = "rustls")]
    pub fn ca_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca_pem = Some(pem.into());
        self
    }

    /// Replaces the default HTTP client, which follows no redirects and uses no proxies. The new
    /// one brings its own TLS configuration.
    pub fn http_client(mut self, http: reqwest::Client) -> Self {
        self.http = Some(http);
        self
    }

    /// Builds the client, which does not connect yet.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] names the wrong setting and what it must be.
    pub fn build(self) -> Result<Client> {
        if self.endpoints.is_empty() {
            return Err(Error::argument("there must be at least one endpoint"));
        }
        let mut endpoints = Vec::with_capacity(self.endpoints.len());
        for text in &self.endpoints {
            let endpoint = endpoint(text)?;
            if endpoints.contains(&endpoint) {
                return Err(Error::argument("an endpoint is there twice"));
            }
            endpoints.push(endpoint);
        }
        let is_token =
            |token: &String| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        if !self.token.as_ref().is_none_or(is_token) {
            return Err(Error::argument("token must be a string of visible ASCII characters"));
        }
        let (timeout, attempt_timeout) = (self.timeout, self.attempt_timeout);
        for (name, value) in [("timeout", timeout), ("attempt_timeout", attempt_timeout)] {
            if !(TIMEOUT_MIN..=TIMEOUT_MAX).contains(&value) {
                return Err(Error::argument(format!("{name} must be from 1 ms to 600 s")));
            }
        }
        let has_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https:"));
        let http = match &self.http {
            Some(http) => http.clone(),
            None => self.with_tls(default_http(), has_tls)?.build().map_err(|error| {
                Error::argument("the HTTP client cannot be made").with_source(error)
            })?,
        };
        let turn = self.turn.unwrap_or_else(|| fastrand::usize(..endpoints.len()));
        let settings = Settings {
            endpoints,
            token: self.token,
            timeout,
            attempt_timeout,
            unreachable_timeout: self.unreachable_timeout,
            key_margin: self.key_margin,
        };
        Ok(Client { calls: Arc::new(Calls::new(settings, http, turn)), key: None, node: None })
    }

    #[cfg(feature = "rustls")]
    fn with_tls(&self, http: ClientBuilder, has_tls: bool) -> Result<ClientBuilder> {
        // Without this, reqwest needs the program's default crypto provider, and panics if there is none.
        let config = match has_tls {
            true => crate::tls::config(self.ca_pem.as_deref())?,
            false => crate::tls::nobody(),
        };
        Ok(http.tls_backend_preconfigured(config))
    }

    #[cfg(not(feature = "rustls"))]
    fn with_tls(&self, http: ClientBuilder, has_tls: bool) -> Result<ClientBuilder> {
        match has_tls {
            true => Err(Error::argument(
                "an https endpoint needs the feature \"rustls\", or an http_client with TLS",
            )),
            false => Ok(http),
        }
    }
}

/// Follows no redirects, because other servers must not get the token. Ignores proxies of the
/// environment, because the endpoints say where calls go.
fn default_http() -> ClientBuilder {
    reqwest::Client::builder()
        // The same, whatever features of reqwest other crates turn on.
        .http1_only()
        .redirect(redirect::Policy::none())
        .no_proxy()
        .pool_idle_timeout(KEEPALIVE)
        .user_agent(concat!("tallykeep-rust/", env!("CARGO_PKG_VERSION")))
}

fn endpoint(text: &str) -> Result<String> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host())
        .ok_or_else(|| {
            Error::argument(format!("endpoint {text:?} must be a URL like http://10.0.0.1:7001"))
        })?;
    let has_user = !url.username().is_empty() || url.password().is_some();
    if has_user || url.query().is_some() || url.fragment().is_some() {
        return Err(Error::argument(
            "an endpoint must have no user, query or fragment; there is token for a secret",
        ));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn arguments_are_checked() {
        let good = "http://10.0.0.1:7001";
        let wrong = [
            (Client::builder([""; 0]), "at least one endpoint"),
            (Client::builder([good, "http://10.0.0.1:7001/"]), "is there twice"),
            (Client::builder(["10.0.0.1:7001"]), "must be a URL like"),
            (Client::builder(["ftp://a"]), "must be a URL like"),
            (Client::builder(["http://"]), "must be a URL like"),
            (Client::builder(["http://a:x"]), "must be a URL like"),
            (Client::builder(["http://u:p@a"]), "no user, query or fragment"),
            (Client::builder(["http://a/?q"]), "no user, query or fragment"),
            (Client::builder(["http://a/#f"]), "no user, query or fragment"),
            (Client::builder([good]).token(""), "token must be"),
            (Client::builder([good]).token("a\r\nb"), "token must be"),
            (Client::builder([good]).timeout(Duration::ZERO), "timeout must be"),
            (Client::builder([good]).timeout(Duration::from_secs(601)), "timeout must be"),
            (Client::builder([good]).attempt_timeout(Duration::ZERO), "attempt_timeout must be"),
        ];
        for (builder, what) in wrong {
            let error = builder.build().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Argument);
            assert!(error.to_string().contains(what), "{error}");
        }
        #[cfg(feature = "rustls")]
        for pem in ["", "no PEM", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
        {
            let error = Client::builder(["https://a"]).ca_certificate(pem).build().unwrap_err();
            assert!(error.to_string().starts_with("ca_certificate must be PEM"), "{error}");
        }
        #[cfg(not(feature = "rustls"))]
        assert!(Client::new(["https://a"]).unwrap_err().to_string().contains("needs the feature"));
        let client = Client::new([good]).unwrap();
        assert!(client.with_idempotency_key("order \"17\"").is_ok());
        for key in ["", "é", "a\n", &"k".repeat(256)] {
            assert_eq!(client.with_idempotency_key(key).unwrap_err().kind(), ErrorKind::Argument);
        }
        assert_eq!(endpoint("http://A:1/").unwrap(), "http://a:1");
        assert_eq!(endpoint("https://b/base/").unwrap(), "https://b/base");
    }
}
