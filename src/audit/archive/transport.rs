//! Sends a bucket's HTTP requests, with timeouts that suit a slow link and still detect a silent server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// Maximum number of parts of one file that are buffered and uploaded concurrently.
pub const UPLOAD_PARTS_MAX: usize = 2;
/// How long one request may take. The concurrent parts of a segment and a backup need half of this at 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a server may take to respond to a small request, and to send each further piece of the response.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the body of a small request. It takes a second at 2 Mbit/s.
const SMALL_BODY_BYTES_MAX: usize = 256 << 10;

/// Returns the default options of a bucket's HTTP client.
pub(super) fn build_client_options() -> ClientOptions {
    ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_read_timeout(READ_TIMEOUT)
}

/// Creates the HTTP clients of one bucket.
#[derive(Clone, Debug, Default)]
pub(super) struct Connector {
    refuses_checksums: Arc<AtomicBool>,
}

impl Connector {
    /// Returns true if the last upload that the server rejected had a checksum. A rejection for another reason makes
    /// this wrong, but only until the server rejects an upload without one.
    pub fn refuses_checksums(&self) -> bool {
        self.refuses_checksums.load(Ordering::Relaxed)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let reqwest = ReqwestConnector::default();
        Ok(HttpClient::new(Transport {
            small: reqwest.connect(options)?,
            // reqwest counts the time that it takes to send the body toward the read timeout.
            large: reqwest.connect(&options.clone().with_read_timeout_disabled())?,
            refuses_checksums: self.refuses_checksums.clone(),
        }))
    }
}

#[derive(Debug)]
struct Transport {
    /// The client for requests with a small body, or none.
    small: HttpClient,
    large: HttpClient,
    refuses_checksums: Arc<AtomicBool>,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let has_checksum =
            request.headers().keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
        let is_upload = has_checksum || request.method() == "PUT";
        let is_small = request.body().content_length() <= SMALL_BODY_BYTES_MAX;
        let client = if is_small { &self.small } else { &self.large };
        let response = client.execute(request).await?;
        // Servers reject an unknown header as a bad request, or as not implemented.
        if is_upload && matches!(response.status().as_u16(), 400 | 501) {
            self.refuses_checksums.store(has_checksum, Ordering::Relaxed);
        }
        Ok(response)
    }
}
