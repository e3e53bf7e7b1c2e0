//! TCP with mutual TLS: both sides prove their node id.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};

use tallykeep_tls::{InboundStream, PeerTls};

use super::transport::{Accept, Caller, Connection, Dial};

/// Opens TLS connections to peers, with the current certificates.
pub struct TlsDial(pub Arc<PeerTls>);

impl Dial for TlsDial {
    fn dial(&self, to: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let peers = self.0.clone();
        let address = address.to_owned();
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(peers.connect(to, stream).await?) as Box<dyn Connection>)
        })
    }
}

/// Accepts TLS connections from peers, with the current certificates.
pub struct TlsListener {
    listener: TcpListener,
    peers: Arc<PeerTls>,
}

impl TlsListener {
    /// Wraps `listener`, so that its connections use TLS.
    pub fn new(listener: TcpListener, peers: Arc<PeerTls>) -> Self {
        Self { listener, peers }
    }
}

impl Accept for TlsListener {
    type Connection = InboundStream<TcpStream>;
    type Handshake = BoxFuture<'static, io::Result<(Self::Connection, Caller)>>;

    async fn accept(&mut self) -> io::Result<(Self::Handshake, IpAddr)> {
        let (stream, from) = self.listener.accept().await?;
        stream.set_nodelay(true)?;
        let peers = self.peers.clone();
        let handshake = async move {
            let (stream, certified) = peers.accept(stream).await?;
            Ok((stream, Caller::Certified(certified)))
        };
        Ok((Box::pin(handshake), from.ip()))
    }
}
