//! Arguments that select the nodes, and the construction of a client from them.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use reqwest::Url;

use tallykeep_client::{Client, Fallback};
use tallykeep_primitives::bounds::IDEMPOTENCY_KEY_BYTES_MAX;

use super::Error;
use crate::bounds::{CLIENT_TIMEOUT, COMMAND_KEY_MARGIN, COMMAND_TIMEOUT_MAX};

/// The endpoints of the development cluster that `scripts/cluster.sh` starts.
const DEVELOPMENT: [&str; 3] =
    ["http://127.0.0.1:7001", "http://127.0.0.1:7002", "http://127.0.0.1:7003"];

static LOCAL: OnceLock<LocalNode> = OnceLock::new();

/// The node that `tallykeep init` or `join` has set up on this machine.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The node's URL, `https://host:port`.
    pub url: String,
    /// The path of the CA certificate, or `None` to trust the system's CAs.
    pub ca: Option<PathBuf>,
    /// The path of the operator's token.
    pub token_file: PathBuf,
}

impl LocalNode {
    /// Makes this node the default for all [`Endpoints`] that are parsed afterwards. Only the first call has an effect.
    pub fn set_as_default(self) {
        LOCAL.get_or_init(|| self);
    }
}

/// The URLs of the nodes, and the credentials for them.
#[derive(Clone, Debug, clap::Args)]
pub struct Endpoints {
    /// URL of a node; separate several with commas, or repeat the option.
    ///
    /// After `tallykeep init` or `join`, the default is this machine's node, with its CA and the operator's token.
    #[arg(
        long = "endpoint",
        global = true,
        value_name = "URL",
        env = "TALLYKEEP_ENDPOINT",
        value_delimiter = ',',
        value_parser = parse_endpoint,
        default_values = LOCAL.get().map_or(DEVELOPMENT.to_vec(), |local| vec![&local.url])
    )]
    pub urls: Vec<Url>,
    /// PEM file with the CA to trust for https://, instead of the system's CAs.
    #[arg(long, global = true, value_name = "FILE", env = "TALLYKEEP_CA")]
    pub ca: Option<PathBuf>,
    /// File with the API token in its first line.
    #[arg(long, global = true, value_name = "FILE", env = "TALLYKEEP_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// The API token, if there is no `--token-file`.
    ///
    /// Other users of this machine can see arguments: use the environment variable or a file instead.
    #[arg(
        long,
        global = true,
        value_name = "TOKEN",
        env = "TALLYKEEP_TOKEN",
        hide_env_values = true
    )]
    pub token: Option<String>,
}

impl Endpoints {
    /// Builds a client that retries for up to `timeout`, even while it cannot connect to any node. If the cluster is
    /// unreachable, a check fails instead of being decided by the client.
    ///
    /// # Errors
    /// If the token or the CA cannot be used.
    pub fn client(&self, timeout: Duration) -> Result<Client, Error> {
        let nodes = u32::try_from(self.urls.len()).unwrap_or(u32::MAX);
        // A paused node accepts a request but never responds, so the next node is tried after a share of the timeout.
        let share = (timeout / nodes).clamp(Duration::from_millis(1), CLIENT_TIMEOUT);
        let mut client = Client::builder(self.urls.iter().map(Url::as_str))
            .timeout(timeout)
            .hedge_delay(share)
            .wait_for_ready(true)
            .key_margin(COMMAND_KEY_MARGIN)
            .fallback(Fallback::Fail);
        if let Some(token) = self.token()? {
            client = client.token(token);
        }
        if let Some(path) = self.ca_file().filter(|_| self.has_tls()) {
            let unreadable = |source| Error::File { path: path.to_owned(), source };
            client = client.ca_certificate(std::fs::read(path).map_err(unreadable)?);
        }
        Ok(client.build()?)
    }

    /// Returns the API token from the token file or the argument, if there is one.
    ///
    /// # Errors
    /// If its file cannot be read, or it is not a valid token.
    pub fn token(&self) -> Result<Option<String>, Error> {
        let token = match self.token_file() {
            Some(path) => {
                let read = std::fs::read_to_string(path);
                let text = read.map_err(|source| Error::File { path: path.clone(), source })?;
                Some(text.lines().next().unwrap_or_default().trim().to_owned())
            }
            // An empty variable counts as none.
            None => self.token.clone().filter(|token| !token.is_empty()),
        };
        let is_token =
            |token: &String| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        // The message does not contain the text, because it may still be a secret.
        let wrong = || Error::Setting("the token must consist of visible ASCII characters".into());
        if token.as_ref().is_none_or(is_token) { Ok(token) } else { Err(wrong()) }
    }

    /// Returns the path of the CA certificate to trust, if one is configured.
    pub fn ca_file(&self) -> Option<&Path> {
        self.ca.as_ref().or_else(|| self.local_node()?.ca.as_ref()).map(PathBuf::as_path)
    }

    fn token_file(&self) -> Option<&PathBuf> {
        let own = self.local_node().filter(|_| self.token.is_none()).map(|local| &local.token_file);
        self.token_file.as_ref().or(own)
    }

    /// Returns the endpoints for another member of the same cluster, with the same CA and token.
    pub(super) fn with_url(&self, url: Url) -> Self {
        let (ca, token_file) = (self.ca_file().map(Path::to_owned), self.token_file().cloned());
        Self { urls: vec![url], ca, token_file, token: self.token.clone() }
    }

    /// Returns this machine's node if it is the only endpoint. The node's token must not be sent to any other endpoint.
    fn local_node(&self) -> Option<&'static LocalNode> {
        LOCAL.get().filter(|local| parse_endpoint(&local.url).is_ok_and(|url| self.urls == [url]))
    }

    /// Returns true if any endpoint uses TLS.
    pub fn has_tls(&self) -> bool {
        self.urls.iter().any(|url| url.scheme() == "https")
    }
}

/// Parses an endpoint: `http://host:port` or `https://host:port`, with at most a slash after it.
fn parse_endpoint(text: &str) -> Result<Url, String> {
    let url = Url::parse(text)
        .map_err(|error| format!("{error}; expected a URL such as http://127.0.0.1:7001"))?;
    if !["http", "https"].contains(&url.scheme()) || !url.has_host() {
        return Err(
            "an endpoint must be a URL such as http://127.0.0.1:7001 or https://127.0.0.1:7001"
                .into(),
        );
    }
    if url.path() != "/" || url.query().is_some() || url.fragment().is_some() {
        return Err("an endpoint must have a host and a port, and no path".into());
    }
    Ok(url)
}

/// The nodes to send requests to, and the timeout.
#[derive(Clone, Debug, clap::Args)]
pub struct Nodes {
    /// How long to wait for a response; nodes are tried one after the other.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_timeout)]
    pub(super) timeout: Duration,
    #[command(flatten)]
    pub(super) endpoints: Endpoints,
}

impl Nodes {
    /// Builds a client for the nodes.
    ///
    /// # Errors
    /// See [`Endpoints::client`].
    pub(super) fn client(&self) -> Result<Client, Error> {
        self.endpoints.client(self.timeout)
    }

    /// Builds a client that sends its request with the user's idempotency key, if one is given.
    ///
    /// # Errors
    /// See [`Endpoints::client`].
    pub(super) fn client_with_key(&self, key: Option<&String>) -> Result<Client, Error> {
        let client = self.client()?;
        Ok(key.map(|key| client.with_idempotency_key(key)).transpose()?.unwrap_or(client))
    }
}

/// Parses a timeout.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if (Duration::from_millis(1)..=COMMAND_TIMEOUT_MAX).contains(&timeout) {
        Ok(timeout)
    } else {
        Err(format!("must be from 1ms to {}", humantime::format_duration(COMMAND_TIMEOUT_MAX)))
    }
}

/// Parses an idempotency key.
pub(super) fn parse_idempotency_key(text: &str) -> Result<String, String> {
    let is_printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_printable && (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(format!("a key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_bounded() {
        let long = "k".repeat(255);
        for (text, good) in
            [("a b", true), (long.as_str(), true), ("", false), ("é", false), ("a\n", false)]
        {
            assert_eq!(parse_idempotency_key(text).is_ok(), good, "{text}");
        }
        assert!(parse_idempotency_key(&format!("{long}k")).is_err());
    }

    #[test]
    fn a_timeout_is_bounded() {
        assert_eq!(parse_timeout("1500ms"), Ok(Duration::from_millis(1500)));
        for wrong in ["0s", "2days", "soon"] {
            assert!(parse_timeout(wrong).is_err(), "{wrong}");
        }
    }
}
