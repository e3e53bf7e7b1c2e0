//! TLS with clients: the node has a certificate, and clients need none.

use std::io;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server};

use super::configs::client_listener_config;
use super::files::{Error, FileContents, Files};
use super::listener::Listener;

/// Accepts TLS connections of clients, with a certificate that can be reloaded.
pub type ClientTls = Listener<ServerConfig>;

impl ClientTls {
    /// Loads the certificate and key files. Also returns their contents, to be passed to [`super::watch()`].
    ///
    /// # Errors
    /// If a file cannot be read, or the key does not belong to the certificate.
    pub fn load(files: Files) -> Result<(Self, FileContents), Error> {
        Self::open("clients", files, Box::new(client_listener_config))
    }

    /// Performs the TLS handshake with a client.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<server::TlsStream<S>> {
        TlsAcceptor::from(self.config()).accept(stream).await
    }
}

/// Returns true if a connection that starts with `first_byte` is a TLS handshake.
pub fn is_tls_handshake(first_byte: u8) -> bool {
    first_byte == 0x16
}
