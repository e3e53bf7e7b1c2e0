//! The settings of a client.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use reqwest::{ClientBuilder, Url, redirect};
use tokio::sync::Semaphore;

use crate::api::Api;
use crate::client::Client;
use crate::connection_string::ConnectionString;
use crate::error::{Error, Result, require};
use crate::limits::backlog::Backlog;
use crate::limits::fallback::{Fallback, FallbackLimiter};
use crate::limits::limiter::{Limit, check_limits};
use crate::limits::report::UNREPORTED_MAX;
use crate::limits::unacknowledged::UndoPermits;
use crate::transport::batch::ITEMS_IN_FLIGHT_MAX;
use crate::transport::calls::Calls;
use crate::transport::failover::Nodes;

const TIMEOUT: Duration = Duration::from_secs(5);
const HEDGE_DELAY: Duration = Duration::from_secs(2);
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Covers the 5 s within which a node executes a request or gives up, plus clock skew.
const KEY_MARGIN: Duration = Duration::from_secs(60);
/// Shorter than the 75 s after which a node closes an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Builds a [`Client`].
#[derive(Clone)]
#[must_use]
pub struct Builder {
    connection: ConnectionString,
    timeout: Duration,
    hedge_delay: Duration,
    wait_for_ready: bool,
    key_margin: Duration,
    #[cfg(feature = "rustls")]
    tls_config: Option<rustls::ClientConfig>,
    fallback: Fallback,
    fallback_limits: Vec<Limit>,
    renew_reservations: bool,
    api: Api,
}

impl Builder {
    /// Starts with the endpoints, the token and the CA of a connection string: `Builder::new(url.parse()?)`.
    pub fn new(connection: ConnectionString) -> Self {
        Self {
            connection,
            timeout: TIMEOUT,
            hedge_delay: HEDGE_DELAY,
            wait_for_ready: false,
            key_margin: KEY_MARGIN,
            #[cfg(feature = "rustls")]
            tls_config: None,
            fallback: Fallback::default(),
            fallback_limits: Vec::new(),
            renew_reservations: true,
            api: Api::default(),
        }
    }

    /// The API token, sent as `Authorization: Bearer`.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.connection.token = Some(token.into());
        self
    }

    /// The timeout of a call, including retries at other nodes: 1 ms to 600 s, 5 s by default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how checks are decided during an outage: [`Fallback::Local`] by default.
    pub fn fallback(mut self, fallback: Fallback) -> Self {
        self.fallback = fallback;
        self
    }

    /// Sets the limits that [`Fallback::Local`] uses for a type whose policy this client has never seen in a response.
    /// Without them, a new client denies every check of a policy during an outage. They also apply if that policy is
    /// metered, so they can exceed an allowance or a cap.
    pub fn fallback_limit(mut self, limits: impl IntoIterator<Item = Limit>) -> Self {
        self.fallback_limits = limits.into_iter().collect();
        self
    }

    /// Sets whether a [`Reservation`](crate::Reservation) is renewed whenever half of its time has passed, for up to a
    /// day. The default is true. Renewal runs on the Tokio runtime in which the handle was created, if there is one.
    pub fn renew_reservations(mut self, renew: bool) -> Self {
        self.renew_reservations = renew;
        self
    }

    /// The binding of the limiters, instead of the cluster's default.
    pub fn limiter_binding(mut self, binding: impl Into<String>) -> Self {
        self.api.limiter_binding = Some(binding.into());
        self
    }

    /// The binding of the audit log, instead of the cluster's default.
    pub fn log_binding(mut self, binding: impl Into<String>) -> Self {
        self.api.log_binding = Some(binding.into());
        self
    }

    /// Sets how long a query, an export or a [`Request`](crate::Request) without a key waits for a node before it is
    /// also sent to the next node: 1 ms to 600 s, 2 s by default.
    pub fn hedge_delay(mut self, delay: Duration) -> Self {
        self.hedge_delay = delay;
        self
    }

    /// Sets whether calls keep retrying until their timeout while no node accepts a connection. By default, they fail
    /// immediately.
    pub fn wait_for_ready(mut self, wait: bool) -> Self {
        self.wait_for_ready = wait;
        self
    }

    /// How much longer than `timeout` the cluster remembers the key of a call: a minute by default.
    /// During this time you can repeat the call with [`Error::idempotency_key`], and the client undoes a call that got no
    /// decision. The cluster cancels a check only if `timeout` and `margin` add up to at most ten minutes.
    pub fn key_margin(mut self, margin: Duration) -> Self {
        self.key_margin = margin;
        self
    }

    /// The only CA certificates to trust at `https` endpoints, as PEM text: `ca.crt` of
    /// `tallykeep certs`. By default, the client trusts those of the operating system.
    #[cfg(feature = "rustls")]
    pub fn ca_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.connection.ca_pem = Some(String::from_utf8_lossy(&pem.into()).into_owned());
        self
    }

    /// Replaces the TLS configuration. It exists for the `tallykeep` command, and is not a stable interface, because it
    /// exposes a type of rustls.
    #[cfg(feature = "rustls")]
    #[doc(hidden)]
    pub fn tls_config(mut self, config: Option<rustls::ClientConfig>) -> Self {
        self.tls_config = config;
        self
    }

    /// Builds the client, which does not connect yet.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Argument`] names the wrong setting and what it must be.
    pub fn build(self) -> Result<Client> {
        require(!self.connection.endpoints.is_empty(), "there must be at least one endpoint")?;
        let mut endpoints = Vec::new();
        for text in &self.connection.endpoints {
            let endpoint = parse_endpoint(text)?;
            require(
                !endpoints.contains(&endpoint),
                format_args!("duplicate endpoint {endpoint}: list each node once"),
            )?;
            endpoints.push(endpoint);
        }
        let token = self.connection.token.as_deref().map(validate_token).transpose()?;
        check_limits(&self.fallback_limits)?;
        for (name, value) in [("timeout", self.timeout), ("hedge_delay", self.hedge_delay)] {
            let is_in_range = (TIMEOUT_MIN..=TIMEOUT_MAX).contains(&value);
            require(is_in_range, format_args!("{name} must be from 1 ms to 600 s"))?;
        }
        let has_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https:"));
        #[cfg(not(feature = "rustls"))]
        require(!has_tls, "an https endpoint needs the feature \"rustls\"")?;
        #[cfg(feature = "rustls")]
        let tls = crate::transport::tls::config(has_tls, self.connection.ca_pem.as_deref())?;
        #[cfg(feature = "rustls")]
        let tls = self.tls_config.unwrap_or(tls);
        let new_http = move || {
            let http = default_http();
            #[cfg(feature = "rustls")]
            let http = http.tls_backend_preconfigured(tls.clone());
            http.build().map_err(|error| {
                Error::argument("cannot create the HTTP client").with_source(error)
            })
        };
        Ok(Client::from_calls(Calls {
            api: self.api,
            nodes: Nodes::new(endpoints, self.hedge_delay, self.wait_for_ready),
            local: FallbackLimiter::new(self.fallback, self.fallback_limits),
            timeout: self.timeout,
            key_margin: self.key_margin,
            token: Mutex::new(token),
            new_http: Box::new(new_http),
            backlog: Backlog::new(ITEMS_IN_FLIGHT_MAX),
            outage: Mutex::default(),
            wait_queues: Default::default(),
            reports: Default::default(),
            deliveries: Default::default(),
            are_entries_failing: Default::default(),
            undo_permits: UndoPermits::default(),
            resent_settlements: Semaphore::new(UNREPORTED_MAX),
            renew_reservations: self.renew_reservations,
            sessions: Mutex::default(),
            process_id: std::process::id(),
        }))
    }
}

/// Returns the base HTTP client settings. Redirects are not followed, because other servers must not receive the token.
/// Proxy environment variables are ignored, because the endpoints determine where calls go.
fn default_http() -> ClientBuilder {
    reqwest::Client::builder()
        // Keeps the protocol fixed, whichever features of reqwest other crates enable.
        .http1_only()
        .redirect(redirect::Policy::none())
        .no_proxy()
        .pool_idle_timeout(KEEPALIVE)
        .user_agent(concat!("tallykeep-rust/", env!("CARGO_PKG_VERSION")))
}

pub(crate) fn validate_token(token: &str) -> Result<Arc<str>> {
    let is_visible = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    require(is_visible, "token must be a string of visible ASCII characters")?;
    Ok(token.into())
}

pub(crate) fn parse_endpoint(text: &str) -> Result<String> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host())
        .ok_or_else(|| {
            Error::argument(format!("endpoint {text:?} must be a URL like http://10.0.0.1:7001"))
        })?;
    let has_user = !url.username().is_empty() || url.password().is_some();
    let is_bare = !has_user && url.query().is_none() && url.fragment().is_none();
    require(is_bare, "an endpoint must have no user, query or fragment; pass a secret as token")?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn builder_rejects_invalid_arguments() {
        let good = "http://10.0.0.1:7001";
        let invalid = [
            (Client::builder([""; 0]), "at least one endpoint"),
            (Client::builder([good, "http://10.0.0.1:7001/"]), "duplicate endpoint"),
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
            (Client::builder([good]).hedge_delay(Duration::ZERO), "hedge_delay must be"),
            (Client::builder([good]).fallback_limit(Limit::new(1, 0)), "window_ms must be"),
        ];
        for (builder, expected) in invalid {
            let error = builder.build().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Argument);
            assert!(error.to_string().contains(expected), "{error}");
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
        assert_eq!(parse_endpoint("http://A:1/").unwrap(), "http://a:1");
        assert_eq!(parse_endpoint("https://b/base/").unwrap(), "https://b/base");
    }
}
