//! TLS between nodes, with a certificate on both sides.

use std::io;

use parking_lot::RwLock;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::configs::{PeerConfigs, check_name};
use super::expiry::Expiry;
use super::files::{Error, FileContents, Files};
use super::name::server_name;
use super::watch::Reloadable;

/// An accepted connection of a peer.
pub type InboundStream<S> = server::TlsStream<S>;
/// An outgoing TLS connection to a peer.
pub type OutboundStream<S> = client::TlsStream<S>;

/// Opens and accepts TLS connections between nodes, with certificates that can be reloaded.
pub struct PeerTls {
    cluster: String,
    /// The DNS name that this node's certificate must contain.
    name: ServerName<'static>,
    files: Files,
    current: RwLock<Current>,
}

struct Current {
    configs: PeerConfigs,
    expiry: Expiry,
}

impl PeerTls {
    /// Loads the certificate files of node `id` of `cluster`. Also returns their contents, to be passed to
    /// [`super::watch()`].
    ///
    /// # Errors
    /// If a file cannot be read, or peers would reject the certificate.
    pub fn load(files: Files, cluster: &str, id: u64) -> Result<(Self, FileContents), Error> {
        let name = server_name(cluster, id).map_err(|why| Error::new(&files.certificate, why))?;
        let contents = files.read()?;
        let current = build_configs(&files, &contents, &name)?;
        let cluster = cluster.to_owned();
        Ok((Self { cluster, name, files, current: RwLock::new(current) }, contents))
    }

    /// Performs the handshake with a connecting peer, whose certificate must be signed by a CA of this cluster. The
    /// caller must then verify the peer's node id with [`PeerCertificate::verify_node`].
    ///
    /// # Errors
    /// If the peer has no such certificate, or the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(InboundStream<S>, PeerCertificate)> {
        let config = self.current.read().configs.server.clone();
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate =
            shown.ok_or_else(|| io::Error::other("the peer presented no certificate"))?.clone();
        Ok((stream, PeerCertificate { certificate, cluster: self.cluster.clone() }))
    }

    /// Performs the handshake on an outgoing connection to node `peer_id`.
    ///
    /// # Errors
    /// If the server's certificate does not belong to node `peer_id`. If the server rejects this node's certificate,
    /// the error only appears on the first read.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer_id: u64,
        stream: S,
    ) -> io::Result<OutboundStream<S>> {
        let name = server_name(&self.cluster, peer_id).map_err(io::Error::other)?;
        let config = self.current.read().configs.client.clone();
        TlsConnector::from(config).connect(name, stream).await
    }
}

/// Parses the certificate files, checks that the certificate is valid for `name`, and builds the TLS configurations for
/// peer connections.
fn build_configs(
    files: &Files,
    contents: &FileContents,
    name: &ServerName<'static>,
) -> Result<Current, Error> {
    let parsed = files.parse(contents)?;
    let expiry = Expiry::from_files(&parsed, files)?;
    let configs =
        PeerConfigs::new(parsed, name).map_err(|why| Error::new(&files.certificate, why))?;
    Ok(Current { configs, expiry })
}

impl Reloadable for PeerTls {
    fn listener_name(&self) -> &'static str {
        "peers"
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn reload(&self, contents: &FileContents) -> Result<(), Error> {
        let made = build_configs(&self.files, contents, &self.name)?;
        *self.current.write() = made;
        Ok(())
    }

    fn expiry(&self) -> Expiry {
        self.current.read().expiry.clone()
    }
}

/// The certificate of a connecting peer, signed by a CA of this cluster.
pub struct PeerCertificate {
    certificate: CertificateDer<'static>,
    cluster: String,
}

impl PeerCertificate {
    /// Checks that the certificate belongs to node `id` of this cluster.
    ///
    /// # Errors
    /// If it does not. The message contains the expected name and the certificate's actual names.
    pub fn verify_node(&self, id: u64) -> Result<(), String> {
        check_name(&self.certificate, &server_name(&self.cluster, id)?)
    }
}
