//! The HTTP client for witnesses.

use std::io;

use futures_util::future::BoxFuture;
use reqwest::{Client, Url};

use tallykeep_tls::Trust;

use super::protocol::{AddCheckpoint, WitnessClient};
use crate::bounds::WITNESS_RESPONSE_BYTES_MAX;

/// A [`WitnessClient`] that uses HTTP.
pub struct HttpWitness {
    client: Client,
    url: Url,
}

impl HttpWitness {
    /// Creates a client for the witness with this submission prefix, such as `https://witness.example/`. Does not
    /// connect.
    ///
    /// # Errors
    /// If the URL is invalid, or requires TLS and the system has no CA certificates.
    pub fn new(prefix: &str) -> Result<Self, String> {
        let wrong = || "expected http://… or https://…, without a password or a query".to_owned();
        let mut url = Url::parse(prefix).map_err(|_| wrong())?;
        // Anyone who can read the settings sees the URL, so it must not contain secrets.
        if url.authority().contains('@') || prefix.contains(['?', '#']) {
            return Err(wrong());
        }
        let trust = match url.scheme() {
            "https" => Trust::system()?,
            "http" => Trust::empty(),
            _ => return Err(wrong()),
        };
        url.path_segments_mut().map_err(|()| wrong())?.pop_if_empty().push("add-checkpoint");
        let client = Client::builder()
            .tls_backend_preconfigured(trust.reqwest_config())
            // A witness must not be able to redirect this node to addresses in the node's own network.
            .redirect(reqwest::redirect::Policy::none())
            // Requests are rare, and a connection that the witness has closed meanwhile would count as silence.
            .pool_max_idle_per_host(0)
            .build();
        Ok(Self { client: client.map_err(|error| error.to_string())?, url })
    }
}

impl WitnessClient for HttpWitness {
    fn add_checkpoint(&self, request: AddCheckpoint) -> BoxFuture<'_, io::Result<(u16, String)>> {
        Box::pin(async move {
            let sent = self.client.post(self.url.clone()).body(request.to_text()).send();
            let mut response = sent.await.map_err(root_cause)?;
            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await.map_err(root_cause)? {
                if body.len() + chunk.len() > WITNESS_RESPONSE_BYTES_MAX {
                    return Err(io::Error::other("the response is too long"));
                }
                body.extend_from_slice(&chunk);
            }
            Ok((response.status().as_u16(), String::from_utf8_lossy(&body).into_owned()))
        })
    }
}

/// Returns the innermost error, such as a refused connection. reqwest's own message is only that the request failed.
fn root_cause(error: reqwest::Error) -> io::Error {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    io::Error::other(cause.to_string())
}
