//! Connections between nodes: TCP, with TLS (`secure.rs`) or without, or a test's simulated network.

use std::future::{Future, Ready, ready};
use std::io;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use tallykeep_tls::PeerCertificate;

/// A connection: bytes both ways, in order, until it breaks.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for C {}

/// Makes connections to peers.
pub trait Dial: Send + Sync + 'static {
    /// A connection to node `to`, which listens at `address`. With TLS, the node has proved that it is `to`.
    ///
    /// # Errors
    /// (of the future) If it cannot be made: nothing was sent then.
    fn dial(&self, to: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>>;
}

/// Accepts connections of peers.
pub trait Accept: Send + 'static {
    /// An accepted connection.
    type Connection: Connection;
    /// Completes a connection, such as by a TLS handshake, while others are being accepted.
    type Handshake: Future<Output = io::Result<(Self::Connection, Caller)>> + Send + 'static;

    /// Accepts the next connection.
    ///
    /// # Errors
    /// (of the future) If this connection could not be accepted. The next one may be.
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Handshake>> + Send;
}

/// Who made a connection, as far as the transport has proved it.
pub enum Caller {
    /// Without TLS, the node believes its hello.
    Unauthenticated,
    /// It has shown a certificate of the cluster's CA.
    Certified(PeerCertificate),
}

impl Caller {
    /// Whether it may be node `id`.
    ///
    /// # Errors
    /// Which node the certificate belongs to instead.
    pub fn is_node(&self, id: u64) -> Result<(), String> {
        match self {
            Self::Unauthenticated => Ok(()),
            Self::Certified(certified) => certified.is_node(id),
        }
    }
}

/// Dials over TCP. Disables Nagle's algorithm, because frames are written whole.
#[derive(Clone, Copy, Debug)]
pub struct Tcp;

impl Dial for Tcp {
    fn dial(&self, _: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let address = address.to_owned();
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}

impl Accept for TcpListener {
    type Connection = TcpStream;
    type Handshake = Ready<io::Result<(TcpStream, Caller)>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, _) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok(ready(Ok((stream, Caller::Unauthenticated))))
    }
}
