//! Connection strings, as specified in docs/reference/client-behaviour.md.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Result};

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Everything that a client needs to connect, as `tallykeep tokens create --connection-string` prints it:
/// `tallykeep+https://TOKEN@HOST:PORT,HOST:PORT?ca=CERTIFICATE`.
///
/// It does not implement `Debug`, because it contains a secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConnectionString {
    /// The URLs of the nodes. To be formatted as one string, all must have the same scheme.
    pub endpoints: Vec<String>,
    /// The API token.
    pub token: Option<String>,
    /// The only CA certificates to trust, as PEM text. `None` trusts those of the operating system.
    pub ca_pem: Option<String>,
}

impl ConnectionString {
    /// Returns true if any endpoint uses TLS.
    pub fn has_tls(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.starts_with("https:"))
    }
}

impl FromStr for ConnectionString {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // The message must not quote the text, which contains a secret.
        let message = "a connection string must have the form tallykeep+https://TOKEN@HOST:PORT,HOST:PORT?ca=CERTIFICATE";
        let (scheme, rest) = match text.trim().split_once("://") {
            Some(("tallykeep+https", rest)) => ("https", rest),
            Some(("tallykeep", rest)) if !rest.contains('?') => ("http", rest),
            _ => return Err(Error::argument(message)),
        };
        let (rest, ca) = rest.split_once("?ca=").map_or((rest, None), |(a, b)| (a, Some(b)));
        let (token, hosts) = rest.split_once('@').map_or((None, rest), |(a, b)| (Some(a), b));
        // In a truncated string, the token would be resolved as a host name.
        if hosts.starts_with("tk_") {
            return Err(Error::argument(message));
        }
        Ok(Self {
            endpoints: hosts.split(',').map(|host| format!("{scheme}://{host}")).collect(),
            token: token.map(str::to_owned),
            ca_pem: ca.map(|ca| ca.split(',').map(base64url_to_pem).collect()),
        })
    }
}

impl fmt::Display for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.has_tls() { "tallykeep+https" } else { "tallykeep" };
        let token = self.token.as_ref().map(|token| format!("{token}@")).unwrap_or_default();
        let hosts = self.endpoints.iter().filter_map(|url| url.split_once("://"));
        let hosts: Vec<_> = hosts.map(|(_, host)| host.trim_end_matches('/')).collect();
        write!(f, "{scheme}://{token}{}", hosts.join(","))?;
        if !self.has_tls() {
            return Ok(());
        }
        let Some(pem) = &self.ca_pem else { return Ok(()) };
        let blocks = pem.split(PEM_BEGIN).filter_map(|block| Some(block.split_once(PEM_END)?.0));
        let base64 = blocks.collect::<Vec<_>>().join(",").replace(['\n', '\r', ' ', '='], "");
        write!(f, "?ca={}", base64.replace('+', "-").replace('/', "_"))
    }
}

fn base64url_to_pem(text: &str) -> String {
    let base64 = text.replace('-', "+").replace('_', "/");
    let padding = "=".repeat(text.len().next_multiple_of(4) - text.len());
    format!("{PEM_BEGIN}\n{base64}{padding}\n{PEM_END}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[test]
    fn connection_string_round_trips() {
        let text = "tallykeep+https://tk_secret@a.example:7001,[::1]:7002?ca=A-_B,CQ";
        let parsed: ConnectionString = text.parse().unwrap();
        assert_eq!(parsed.endpoints, ["https://a.example:7001", "https://[::1]:7002"]);
        assert_eq!(parsed.token.as_deref(), Some("tk_secret"));
        let pem = format!("{PEM_BEGIN}\nA+/B\n{PEM_END}\n{PEM_BEGIN}\nCQ==\n{PEM_END}\n");
        assert_eq!(parsed.ca_pem, Some(pem));
        for text in [text, "tallykeep://127.0.0.1:7001"] {
            assert_eq!(text.parse::<ConnectionString>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_connection_string_is_rejected_without_revealing_the_token() {
        for text in [
            "https://tk_secret@a:1",
            "tallykeep://tk_secret@a:1?ca=AAAA",
            "tallykeep+https://tk_secret",
            "tallykeep+https://tk_secret@",
            "tallykeep+https://tk_secret@a:1?other=1",
            "tallykeep+https://tk_secret@a:1?ca=AAAA",
        ] {
            let error = Client::from_url(text).unwrap_err().to_string();
            assert!(!error.contains("tk_secret"), "{error}");
        }
    }
}
