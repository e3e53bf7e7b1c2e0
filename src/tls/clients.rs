//! TLS with clients: the node has a certificate, and clients need none.

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server};

use super::configs::client_listener_config;
use super::expiry::Expiry;
use super::files::{Error, FileContents, Files};
use super::watch::Reloadable;

/// A client's connection.
pub type ClientStream<S> = server::TlsStream<S>;

/// Accepts TLS connections of clients, with a certificate that can be reloaded.
pub struct ClientTls {
    files: Files,
    current: RwLock<(Arc<ServerConfig>, Expiry)>,
}

impl ClientTls {
    /// Loads the certificate and key files. Also returns their contents, to be passed to [`super::watch()`].
    ///
    /// # Errors
    /// If a file cannot be read, or the key does not belong to the certificate.
    pub fn load(files: Files) -> Result<(Self, FileContents), Error> {
        let contents = files.read()?;
        let current = RwLock::new(build_config(&files, &contents)?);
        Ok((Self { files, current }, contents))
    }

    /// Performs the TLS handshake with a client.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<ClientStream<S>> {
        let config = self.current.read().0.clone();
        TlsAcceptor::from(config).accept(stream).await
    }
}

/// Returns true if a connection that starts with `first_byte` is a TLS handshake.
pub fn is_tls_handshake(first_byte: u8) -> bool {
    first_byte == 0x16
}

fn build_config(
    files: &Files,
    contents: &FileContents,
) -> Result<(Arc<ServerConfig>, Expiry), Error> {
    let parsed = files.parse(contents)?;
    let expiry = Expiry::from_files(&parsed, files)?;
    let config =
        client_listener_config(parsed).map_err(|why| Error::new(&files.certificate, why))?;
    Ok((config, expiry))
}

impl Reloadable for ClientTls {
    fn listener_name(&self) -> &'static str {
        "clients"
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn reload(&self, contents: &FileContents) -> Result<(), Error> {
        let made = build_config(&self.files, contents)?;
        *self.current.write() = made;
        Ok(())
    }

    fn expiry(&self) -> Expiry {
        self.current.read().1.clone()
    }
}
