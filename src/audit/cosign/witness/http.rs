//! Reaches a witness over HTTP.

use std::io;

use futures_util::future::BoxFuture;
use reqwest::{Client, Url};

use tallykeep_tls::Trust;

use super::protocol::{AddCheckpoint, WitnessClient};
use crate::bounds::WITNESS_ANSWER_BYTES_MAX;

/// A witness at a URL.
pub struct HttpWitness {
    client: Client,
    url: Url,
}

impl HttpWitness {
    /// The witness with this submission prefix, such as `https://witness.example/`. Does not connect to it.
    ///
    /// # Errors
    /// One sentence, if the URL cannot be used, or needs TLS and the system has no CAs.
    pub fn at(prefix: &str) -> Result<Self, String> {
        let wrong = || "expected http://… or https://…, without a password or a query".to_owned();
        let mut url = Url::parse(prefix).map_err(|_| wrong())?;
        // Whoever may read the settings sees the URL.
        if url.authority().contains('@') || prefix.contains(['?', '#']) {
            return Err(wrong());
        }
        let trust = match url.scheme() {
            "https" => Trust::system()?,
            "http" => Trust::nobody(),
            _ => return Err(wrong()),
        };
        url.path_segments_mut().map_err(|()| wrong())?.pop_if_empty().push("add-checkpoint");
        let client = Client::builder()
            .tls_backend_preconfigured(trust.for_reqwest())
            // A stranger must not be able to send this node to addresses of its own network.
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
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
            let mut response = sent.await.map_err(cause)?;
            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await.map_err(cause)? {
                if body.len() + chunk.len() > WITNESS_ANSWER_BYTES_MAX {
                    return Err(io::Error::other("the answer is too long"));
                }
                body.extend_from_slice(&chunk);
            }
            Ok((response.status().as_u16(), String::from_utf8_lossy(&body).into_owned()))
        })
    }
}

/// The innermost error, such as a refused connection. reqwest's own says only that the request has failed.
fn cause(error: reqwest::Error) -> io::Error {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    io::Error::other(cause.to_string())
}
