//! TLS between nodes, with a certificate on both sides.

use std::io;

use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::configs::{PeerConfigs, check_name};
use super::files::{Error, FileContents, Files};
use super::listener::Listener;
use super::name::server_name;

/// An accepted connection of a peer.
pub type InboundStream<S> = server::TlsStream<S>;

/// Opens and accepts TLS connections between nodes, with certificates that can be reloaded.
pub type PeerTls = Listener<PeerConfigs>;

impl PeerTls {
    /// Loads the certificate files of node `id` of `cluster`. Also returns their contents, to be passed to
    /// [`super::watch()`].
    ///
    /// # Errors
    /// If a file cannot be read, or peers would reject the certificate.
    pub fn load(files: Files, cluster: &str, id: u64) -> Result<(Self, FileContents), Error> {
        let name = server_name(cluster, id).map_err(|why| Error::new(&files.certificate, why))?;
        let cluster = cluster.to_owned();
        let build = move |parsed| PeerConfigs::new(parsed, &cluster, &name);
        Self::open("peers", files, Box::new(build))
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
        let configs = self.config();
        let stream = TlsAcceptor::from(configs.server.clone()).accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate =
            shown.ok_or_else(|| io::Error::other("the peer presented no certificate"))?.clone();
        Ok((stream, PeerCertificate { certificate, cluster: configs.cluster.clone() }))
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
    ) -> io::Result<client::TlsStream<S>> {
        let configs = self.config();
        let name = server_name(&configs.cluster, peer_id).map_err(io::Error::other)?;
        TlsConnector::from(configs.client.clone()).connect(name, stream).await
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
