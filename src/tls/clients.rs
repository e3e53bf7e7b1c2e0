//! TLS with clients: the node has a certificate, and clients need none.
//!
//! A node may have two certificates for clients: an *external* one from a company's or a public CA, and the one that it
//! issues to itself from the cluster's CA. It presents the external one by default, because a proxy may verify that
//! certificate without sending a server name.

use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{Acceptor, ClientHello};
use rustls::{DistinguishedName, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{LazyConfigAcceptor, server};

use super::certificate::Certificate;
use super::configs::{check_name, client_listener_config};
use super::files::{Error, FileContents, Files, ParsedFiles};
use super::listener::Listener;
use super::watch::Reloadable;

/// Accepts TLS connections of clients, with certificates that can be reloaded.
pub type ClientTls = Listener<ClientConfigs>;

/// One certificate of the listener for clients.
pub struct ClientConfigs {
    server: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
    issuer: DistinguishedName,
    names: Arc<[String]>,
    /// If this is an external certificate, the one from the cluster's CA.
    internal: Option<Arc<ClientTls>>,
}

impl ClientConfigs {
    fn new(parsed: ParsedFiles, internal: Option<Arc<ClientTls>>) -> Result<Self, String> {
        let certificate = parsed.chain.first().ok_or("no certificate")?.clone();
        let server = Arc::new(client_listener_config(parsed)?);
        let own = webpki::EndEntityCert::try_from(&certificate).map_err(|it| it.to_string())?;
        let issuer = DistinguishedName::in_sequence(own.issuer());
        let names = Certificate::from_der(&certificate)?.names.into();
        Ok(Self { server, certificate, issuer, names, internal })
    }

    fn is_valid_for(&self, host: &str) -> bool {
        ServerName::try_from(host).is_ok_and(|name| check_name(&self.certificate, &name).is_ok())
    }

    /// Selects the internal certificate if the client says that it trusts the cluster's CA, or requests a name for which
    /// only that certificate is valid.
    fn select(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let internal = self.internal.as_ref().map(|internal| internal.config());
        let is_wanted = |internal: &Arc<Self>| {
            let mut trusted = hello.certificate_authorities().into_iter().flatten();
            let is_trusted = trusted.any(|ca| ca.as_ref() == internal.issuer.as_ref());
            hello.server_name().map_or(is_trusted, |name| {
                internal.is_valid_for(name) && (is_trusted || !self.is_valid_for(name))
            })
        };
        internal.filter(is_wanted).as_deref().unwrap_or(self).server.clone()
    }
}

impl ClientTls {
    /// Loads the certificate and key files. Also returns their contents, to be passed to [`super::watch()`]. If the
    /// certificate is an external one, `internal` is the result of [`Self::load_internal`].
    ///
    /// # Errors
    /// If a file cannot be read, or the key does not belong to the certificate.
    pub fn load(files: Files, internal: Option<Arc<Self>>) -> Result<(Self, FileContents), Error> {
        let build = move |parsed| ClientConfigs::new(parsed, internal.clone());
        Self::open("clients", files, Box::new(build))
    }

    /// Like [`Self::load`], for the certificate from the cluster's CA that accompanies an external one.
    ///
    /// # Errors
    /// If the CA's files cannot be used.
    pub fn load_internal(files: Files) -> Result<(Self, FileContents), Error> {
        Self::open("ca", files, Box::new(|parsed| ClientConfigs::new(parsed, None)))
    }

    /// Returns the files of the cluster's CA, if the node issues a certificate for clients to itself.
    pub fn ca_files(&self) -> Option<Files> {
        let config = self.config();
        let files = config.internal.as_deref().unwrap_or(self).files();
        files.issuance.is_some().then(|| files.clone())
    }

    /// Returns the DNS names and IP addresses of the external certificate, or `None` if the node has only one
    /// certificate.
    pub fn external_names(&self) -> Option<Arc<[String]>> {
        let config = self.config();
        config.internal.is_some().then(|| config.names.clone())
    }

    /// Returns true if the node has an external certificate that is not valid for `host`, a DNS name or an IP address.
    pub fn external_certificate_lacks(&self, host: &str) -> bool {
        let config = self.config();
        config.internal.is_some() && !config.is_valid_for(host)
    }

    /// Performs the TLS handshake with a client.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<server::TlsStream<S>> {
        let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = self.config().select(&started.client_hello());
        started.into_stream(config).await
    }
}

/// Returns true if a connection that starts with `first_byte` is a TLS handshake.
pub fn is_tls_handshake(first_byte: u8) -> bool {
    first_byte == 0x16
}
