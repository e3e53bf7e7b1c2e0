//! TLS between nodes, with a certificate on both sides.

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::configs::{PeerConfigs, check_name};
use super::expiry::Expiry;
use super::files::{Error, FileContents, Files};
use super::name::server_name;
use super::watch::Reloadable;

/// An accepted connection of a peer.
pub type CallerStream<S> = server::TlsStream<S>;
/// A connection to a peer.
pub type CalledStream<S> = client::TlsStream<S>;

/// Makes and accepts TLS connections between nodes, with certificates that can be reloaded.
pub struct PeerTls {
    cluster: String,
    /// This node's own name.
    name: ServerName<'static>,
    files: Files,
    current: RwLock<Current>,
}

struct Current {
    configs: Arc<PeerConfigs>,
    expiry: Expiry,
}

impl PeerTls {
    /// Reads the files of node `id` of `cluster`; also returns their contents, for [`super::watch`].
    ///
    /// # Errors
    /// If a file cannot be read, or peers would refuse the certificate.
    pub fn load(files: Files, cluster: &str, id: u64) -> Result<(Self, FileContents), Error> {
        let name = server_name(cluster, id).map_err(|why| Error::new(&files.certificate, why))?;
        let contents = files.read()?;
        let current = make(&files, &contents, &name)?;
        let cluster = cluster.to_owned();
        Ok((Self { cluster, name, files, current: RwLock::new(current) }, contents))
    }

    fn configs(&self) -> Arc<PeerConfigs> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).configs.clone()
    }

    /// Does the handshake with a caller, whose certificate must be signed by a CA of this cluster. Which node it
    /// belongs to has to be checked with [`PeerCertificate::is_node`].
    ///
    /// # Errors
    /// If the caller has no such certificate, or the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(CallerStream<S>, PeerCertificate)> {
        let stream = TlsAcceptor::from(self.configs().server.clone()).accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate =
            shown.ok_or_else(|| io::Error::other("the peer presented no certificate"))?.clone();
        Ok((stream, PeerCertificate { certificate, cluster: self.cluster.clone() }))
    }

    /// Does the handshake on a connection to node `to`.
    ///
    /// # Errors
    /// If the certificate of the other side is not that of node `to`. If the other side refuses this node's
    /// certificate, only the first read fails.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        to: u64,
        stream: S,
    ) -> io::Result<CalledStream<S>> {
        let name = server_name(&self.cluster, to).map_err(io::Error::other)?;
        TlsConnector::from(self.configs().client.clone()).connect(name, stream).await
    }
}

/// Parses and checks the files.
fn make(
    files: &Files,
    contents: &FileContents,
    name: &ServerName<'static>,
) -> Result<Current, Error> {
    let parsed = files.parse(contents)?;
    let expiry = Expiry::of(&parsed, files)?;
    let configs =
        PeerConfigs::new(parsed, name).map_err(|why| Error::new(&files.certificate, why))?;
    Ok(Current { configs: Arc::new(configs), expiry })
}

impl Reloadable for PeerTls {
    fn listener(&self) -> &'static str {
        "peers"
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn reload(&self, contents: &FileContents) -> Result<(), Error> {
        let made = make(&self.files, contents, &self.name)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = made;
        Ok(())
    }

    fn expiry(&self) -> Expiry {
        self.current.read().unwrap_or_else(PoisonError::into_inner).expiry.clone()
    }
}

/// A caller's certificate, signed by a CA of this cluster.
pub struct PeerCertificate {
    certificate: CertificateDer<'static>,
    cluster: String,
}

impl PeerCertificate {
    /// Checks that the certificate belongs to node `id` of this cluster.
    ///
    /// # Errors
    /// The expected name, and the names that the certificate has instead.
    pub fn is_node(&self, id: u64) -> Result<(), String> {
        check_name(&self.certificate, &server_name(&self.cluster, id)?)
    }
}
