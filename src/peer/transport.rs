//! Connections between nodes: TCP, with TLS (`secure.rs`) or without, or a test's simulated network.

use std::future::{Future, Ready, ready};
use std::io;
use std::net::IpAddr;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use tallykeep_tls::PeerCertificate;

/// A bidirectional, ordered byte stream between two nodes.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for C {}

/// Opens connections to peers.
pub trait Dial: Send + Sync + 'static {
    /// Connects to node `to` at `address`. With TLS, the peer must prove that it is node `to`.
    ///
    /// # Errors
    /// The future fails if no connection can be established. Nothing was sent in that case.
    fn dial(&self, to: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>>;
}

/// Accepts connections from peers.
pub trait Accept: Send + 'static {
    /// An accepted connection.
    type Connection: Connection;
    /// A future that completes the setup of a connection, such as its TLS handshake, while other connections are being
    /// accepted.
    type Handshake: Future<Output = io::Result<(Self::Connection, Caller)>> + Send + 'static;

    /// Accepts the next connection, and also returns the address that it comes from.
    ///
    /// # Errors
    /// The future fails if this connection could not be accepted. Later calls may still succeed.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Handshake, IpAddr)>> + Send;
}

/// Returns the network by which connections and requests from `address` are limited. An ISP usually assigns an IPv4
/// address, or the first 64 bits of an IPv6 address, to one customer.
pub fn network_of(address: IpAddr) -> [u8; 16] {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => (u128::from(ip) & !u128::from(u64::MAX)).to_be_bytes(),
    }
}

/// The identity of a connecting peer, as far as the transport has verified it.
pub enum Caller {
    /// The connection has no TLS, so the node id that the caller sends in the handshake is trusted.
    Unauthenticated,
    /// The peer has presented a certificate from the cluster's CA.
    Certified(PeerCertificate),
}

impl Caller {
    /// Checks that the caller may act as node `id`.
    ///
    /// # Errors
    /// A message that names the node to which the certificate belongs.
    pub fn check_node_id(&self, id: u64) -> Result<(), String> {
        match self {
            Self::Unauthenticated => Ok(()),
            Self::Certified(certified) => certified.verify_node(id),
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

    async fn accept(&mut self) -> io::Result<(Self::Handshake, IpAddr)> {
        let (stream, from) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((ready(Ok((stream, Caller::Unauthenticated))), from.ip()))
    }
}
