//! The CAs that a client trusts.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client};

use super::configs::{provider, system_roots};
use super::files::{Error, parse_authorities, read};

/// The CAs that a client trusts.
#[derive(Clone, Debug)]
pub struct Trust {
    config: Arc<ClientConfig>,
}

impl Trust {
    /// Trusts only the CAs in a PEM file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        Ok(Self::from_roots(parse_authorities(path, &read(path)?)?.roots))
    }

    /// Trusts only the CAs in a PEM text.
    ///
    /// # Errors
    /// If the text contains no valid certificate.
    pub fn from_pem(pem: &str) -> Result<Self, String> {
        let parsed = parse_authorities(Path::new("the CA"), pem.as_bytes());
        parsed.map(|ca| Self::from_roots(ca.roots)).map_err(|error| error.to_string())
    }

    /// Trusts the operating system's CAs.
    ///
    /// # Errors
    /// If the system has no CA certificates.
    pub fn system() -> Result<Self, String> {
        system_roots().map(Self::from_roots)
    }

    /// Trusts no CA. This is for clients that do not use TLS.
    pub fn empty() -> Self {
        Self::from_roots(RootCertStore::empty())
    }

    fn from_roots(roots: impl Into<Arc<RootCertStore>>) -> Self {
        let builder =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect("the provider supports the default TLS versions");
        Self { config: Arc::new(builder.with_root_certificates(roots).with_no_client_auth()) }
    }

    /// The configuration for `tls_backend_preconfigured` of `reqwest`.
    pub fn reqwest_config(&self) -> ClientConfig {
        ClientConfig::clone(&self.config)
    }

    /// Performs the TLS handshake on a connection to `host`, a DNS name or an IP address.
    ///
    /// # Errors
    /// If the certificate of the other side is not valid for that host.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let name = ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']'))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?
            .to_owned();
        TlsConnector::from(self.config.clone()).connect(name, stream).await
    }
}
