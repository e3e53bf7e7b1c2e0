//! The tests' client for the nodes' HTTP API.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Body, Client, Method, RequestBuilder};
use serde_json::{Value, json};

use tallykeep_tls::Trust;

use super::wait_until;

/// The client's timeout. It exceeds the server's deadline for any request, so a running node
/// responds before the client gives up.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A connection that has been idle for longer than this is not reused.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// An HTTP client that addresses each node by its id.
#[derive(Clone)]
pub struct Api {
    client: Client,
    urls: Vec<String>,
    token: Option<String>,
}

impl Api {
    /// Creates a client for the nodes at `urls`. The first URL belongs to node 1.
    pub fn new(urls: Vec<String>) -> Self {
        Self::trusting(&Trust::empty(), urls)
    }

    /// Like [`Self::new`], but the client verifies TLS certificates with `trust`.
    pub fn trusting(trust: &Trust, urls: Vec<String>) -> Self {
        Self { client: client(trust, None), urls, token: None }
    }

    /// Returns a copy of this client that connects from `address`, such as `127.0.0.2`. The copy
    /// does not support TLS.
    pub fn with_source(&self, address: IpAddr) -> Self {
        Self { client: client(&Trust::empty(), Some(address)), ..self.clone() }
    }

    /// Returns a copy of this client with the given API token, or without a token.
    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self.clone() }
    }

    /// The API token that requests carry.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// The ids of the nodes.
    pub fn ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.urls.len() as u64
    }

    /// `http://host:port` of a node.
    pub fn url(&self, id: u64) -> &str {
        &self.urls[usize::try_from(id).expect("a small id") - 1]
    }

    /// Starts building a request to node `id`. Send the finished request with [`Response::fetch`].
    pub fn request(&self, method: Method, id: u64, path: &str) -> RequestBuilder {
        let mut request = self.client.request(method, format!("{}{path}", self.url(id)));
        if path.starts_with("/admin/") {
            // Only the `/admin/` routes require a JSON content type.
            request = request.header(CONTENT_TYPE, "application/json");
        }
        match &self.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Sends a GET. Returns an error if there is no response.
    pub async fn try_get(&self, id: u64, path: &str) -> reqwest::Result<Response> {
        Response::fetch(self.request(Method::GET, id, path)).await
    }

    /// Sends a POST. Returns an error if there is no response.
    pub async fn try_post(
        &self,
        id: u64,
        path: &str,
        body: impl Into<Body>,
    ) -> reqwest::Result<Response> {
        Response::fetch(self.request(Method::POST, id, path).body(body)).await
    }

    /// Sends a GET. Panics if there is no response.
    pub async fn get(&self, id: u64, path: &str) -> Response {
        self.try_get(id, path).await.unwrap_or_else(|error| panic!("GET {path} at {id}: {error:?}"))
    }

    /// Sends a POST. Panics if there is no response.
    pub async fn post(&self, id: u64, path: &str, body: impl Into<Body>) -> Response {
        self.try_post(id, path, body)
            .await
            .unwrap_or_else(|error| panic!("POST {path} at {id}: {error:?}"))
    }

    /// Returns whether a node's metrics report the health problem ("finding") with this code.
    pub async fn has_finding(&self, id: u64, code: &str) -> bool {
        let series = format!("tallykeep_health_finding{{finding=\"{code}\"");
        let text = self.get(id, "/metrics").await.text();
        text.lines().find(|line| line.starts_with(&series)).expect("a series").ends_with(" 1")
    }

    /// Sends a request with any method.
    pub async fn send(
        &self,
        method: Method,
        id: u64,
        path: &str,
        body: impl Into<Body>,
    ) -> Response {
        let sent = Response::fetch(self.request(method, id, path).body(body)).await;
        sent.unwrap_or_else(|error| panic!("{path} at {id}: {error:?}"))
    }

    /// Sends a PUT that must succeed.
    pub async fn put(&self, id: u64, path: &str, body: &Value) {
        let response = self.send(Method::PUT, id, path, body.to_string()).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
    }

    /// Sends a DELETE.
    pub async fn delete(&self, id: u64, path: &str) -> Response {
        self.send(Method::DELETE, id, path, "").await
    }

    /// Sends a POST with an `Idempotency-Key`.
    pub async fn post_with_key(
        &self,
        id: u64,
        path: &str,
        key: &str,
        body: impl Into<Body>,
    ) -> Response {
        let request = self.request(Method::POST, id, path).header("Idempotency-Key", key);
        let sent = Response::fetch(request.body(body)).await;
        sent.unwrap_or_else(|error| panic!("POST {path} at {id}: {error:?}"))
    }

    /// Sends a GET that must succeed, and returns its JSON.
    pub async fn get_json(&self, id: u64, path: &str) -> Value {
        let response = self.get(id, path).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()
    }

    /// Waits until a node responds to a GET with `status`.
    pub async fn wait_status(&self, id: u64, path: &str, status: u16) {
        wait_until(&format!("node {id} responds to {path} with {status}"), async || {
            let response = self.try_get(id, path).await.map_err(|error| error.to_string())?;
            if response.status == status { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }

    /// Imports an array of audit entries through node 1. Panics if any entry is rejected or already
    /// exists.
    pub async fn import(&self, entries: Value) {
        let response = self.post(1, "/admin/import", json!({"entries": entries}).to_string()).await;
        let results = response.json()["results"].take();
        let is_new = |result: &Value| result["imported"] == true;
        assert!(
            results.as_array().is_some_and(|all| all.iter().all(is_new)),
            "{}",
            response.text()
        );
    }

    /// Returns the entries of the admin audit log that match a query.
    pub async fn admin_log(&self, id: u64, query: &Value) -> Vec<Value> {
        let page = self.query_at(id, "/do/AUDIT_LOGGER/name/tallykeep.system/query", query).await;
        page["entries"].as_array().expect("entries").clone()
    }

    /// Returns the value of a Prometheus metric, if the node exports it. `sample` must be the exact
    /// metric name, including any labels.
    pub async fn metric(&self, id: u64, sample: &str) -> Option<f64> {
        let text = self.get(id, "/metrics").await.text();
        let value = text.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
        value.map(|value| value.parse().expect("a number"))
    }

    /// Sends `POST /check` with a limit of `requests` per `window_ms`.
    pub async fn check(
        &self,
        id: u64,
        identifier: &str,
        requests: u64,
        window_ms: u64,
    ) -> Response {
        self.post(id, "/check", check_body(identifier, requests, window_ms)).await
    }

    /// Sends a `POST /log` that must succeed, and returns the entry's id.
    pub async fn log(&self, id: u64, body: impl Into<Body>) -> String {
        self.log_at(id, "/log", body).await
    }

    /// Like [`Self::log`], but posts to `path`.
    pub async fn log_at(&self, id: u64, path: &str, body: impl Into<Body>) -> String {
        let response = self.post(id, path, body).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()["id"].as_str().expect("an id").to_owned()
    }

    /// Sends a `POST /query` that must succeed, and returns the page of results.
    pub async fn query(&self, id: u64, body: &Value) -> Value {
        self.query_at(id, "/query", body).await
    }

    /// Like [`Self::query`], but posts to `path`.
    pub async fn query_at(&self, id: u64, path: &str, body: &Value) -> Value {
        let response = self.post(id, path, body.to_string()).await;
        assert_eq!(response.status, 200, "{body}: {}", response.text());
        response.json()
    }
}

fn client(trust: &Trust, address: Option<IpAddr>) -> Client {
    let builder = Client::builder()
        .tls_backend_preconfigured(trust.reqwest_config())
        .local_address(address)
        .timeout(TIMEOUT)
        .no_proxy()
        // Drop idle connections early. A node closes them when it shuts down, and a request sent at
        // that moment would have an unknown outcome.
        .pool_idle_timeout(IDLE_TIMEOUT)
        // Automatic retries would hide failed requests from the tests.
        .retry(reqwest::retry::never());
    builder.build().expect("an HTTP client")
}

/// Returns the body of a `POST /check` with a limit of `requests` per `window_ms`.
pub fn check_body(identifier: &str, requests: u64, window_ms: u64) -> String {
    let config = json!({"requests": requests, "windowMs": window_ms});
    json!({"identifier": identifier, "config": config}).to_string()
}

/// An HTTP response with its complete body.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl Response {
    /// Sends a request and reads the whole response.
    pub async fn fetch(request: RequestBuilder) -> reqwest::Result<Self> {
        let response = request.send().await?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        Ok(Self { status, headers, body: response.bytes().await?.to_vec() })
    }

    /// The body's text.
    pub fn text(&self) -> String {
        String::from_utf8(self.body.clone()).expect("a response is UTF-8")
    }

    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error} in {:?}", String::from_utf8_lossy(&self.body)))
    }

    /// A header's value; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("a header is ASCII"))
    }

    /// Asserts that this is an RFC 9457 error response with the given `status` and `code`. Returns
    /// its `detail` field.
    pub fn problem(&self, status: u16, code: &str) -> String {
        let text = self.text();
        assert_eq!(self.status, status, "{text}");
        assert_eq!(self.header("content-type"), "application/problem+json", "{text}");
        let problem = self.json();
        assert_eq!(problem["status"], status, "{text}");
        assert_eq!(problem["code"], code, "{text}");
        assert!(problem["type"].is_string(), "{text}");
        assert!(problem["title"].as_str().is_some_and(|title| !title.is_empty()), "{text}");
        assert_eq!(problem["error"], problem["title"], "{text}");
        let detail = problem["detail"].as_str().expect("a detail");
        assert!(!detail.is_empty(), "{text}");
        let retry_after = self.header("retry-after");
        let is_retryable = matches!(status, 429 | 503);
        assert_eq!(retry_after.parse::<u32>().is_ok(), is_retryable, "{text} {retry_after:?}");
        detail.to_owned()
    }

    /// Asserts that the check was allowed, and that the response reports `limit` and `remaining`.
    /// Compares the body byte for byte. Returns the `resetTime`.
    pub fn assert_allowed(&self, limit: u64, remaining: u64) -> u64 {
        let text = self.text();
        assert_eq!(self.status, 200, "{text}");
        let reset_ms = self.json()["resetTime"].as_u64().expect("a resetTime");
        let expected =
            format!(r#"{{"allowed":true,"remaining":{remaining},"resetTime":{reset_ms}}}"#);
        assert_eq!(text, expected);
        assert!(!self.headers.contains_key("retry-after"));
        self.assert_limit_headers(limit, remaining, reset_ms);
        reset_ms
    }

    /// Asserts that the check was denied, and that the response reports `limit`. Compares the body
    /// byte for byte. Returns the `resetTime` and the seconds to wait. Use this for checks that
    /// send their own `config`.
    pub fn assert_denied(&self, limit: u64) -> (u64, u64) {
        self.assert_denial(limit, "", "")
    }

    /// Like [`Self::assert_denied`], but for a check whose limit comes from a stored policy. Such a
    /// denial has the additional fields `reason` and `retryAfterMs`. Returns the `resetTime`.
    pub fn assert_denied_by_policy(&self, limit: u64, reason: &str) -> u64 {
        let reason_field = format!(r#","reason":"{reason}""#);
        let wait_ms = self.json()["retryAfterMs"].as_u64().expect("a retryAfterMs");
        let (reset_ms, seconds) =
            self.assert_denial(limit, &reason_field, &format!(r#","retryAfterMs":{wait_ms}"#));
        assert_eq!(seconds, wait_ms.div_ceil(1000));
        reset_ms
    }

    /// Asserts that the check was denied, and that the response has no retry time in its body or
    /// headers.
    pub fn assert_denied_permanently(&self) {
        let text = self.text();
        assert_eq!((self.status, self.header("retry-after")), (429, ""), "{text}");
        assert!(self.json()["allowed"] == false && !text.contains("retryAfter"), "{text}");
    }

    fn assert_denial(&self, limit: u64, reason_field: &str, more_fields: &str) -> (u64, u64) {
        let text = self.text();
        assert_eq!(self.status, 429, "{text}");
        let body = self.json();
        let reset_ms = body["resetTime"].as_u64().expect("a resetTime");
        let seconds = body["retryAfter"].as_u64().expect("a retryAfter");
        let expected = format!(
            r#"{{"allowed":false{reason_field},"remaining":0,"resetTime":{reset_ms},"retryAfter":{seconds}{more_fields}}}"#
        );
        assert_eq!(text, expected);
        assert_eq!(self.header("retry-after"), seconds.to_string());
        self.assert_limit_headers(limit, 0, reset_ms);
        (reset_ms, seconds)
    }

    fn assert_limit_headers(&self, limit: u64, remaining: u64, reset_ms: u64) {
        assert_eq!(self.header("content-type"), "application/json");
        assert_eq!(self.header("content-length"), self.body.len().to_string());
        assert_eq!(self.header("x-ratelimit-limit"), limit.to_string());
        assert_eq!(self.header("x-ratelimit-remaining"), remaining.to_string());
        assert_eq!(self.header("x-ratelimit-reset"), iso(reset_ms));
    }
}

/// Formats a time like JavaScript's `Date.toISOString`, for example `2021-10-18T12:00:00.000Z`.
pub fn iso(ms: u64) -> String {
    DateTime::from_timestamp_millis(i64::try_from(ms).expect("a time"))
        .expect("a valid timestamp")
        .to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// This machine's time, in ms since the Unix epoch.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("the time fits in 64 bits")
}
