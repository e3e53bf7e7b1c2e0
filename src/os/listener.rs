//! The sockets that a node listens on.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket, ToSocketAddrs, lookup_host};

use crate::bounds::LISTEN_BACKLOG;

/// Listens on the first address that `address` resolves to and that is available.
///
/// tokio's own `bind` has a backlog of 128 connections. In a larger burst, such as when a node
/// comes back and all its clients reconnect, the system drops the rest, and each of them retries
/// after a second.
///
/// # Errors
/// If `address` does not resolve, or this machine can listen on none of its addresses.
pub(crate) async fn listen(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let mut error = None;
    for address in lookup_host(address).await? {
        match listen_at(address) {
            Ok(listener) => return Ok(listener),
            Err(bind_error) => error = Some(bind_error),
        }
    }
    Err(error.unwrap_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "the address does not resolve")
    }))
}

fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() } {
        // `[::]` means all addresses of both families, also on a kernel without IPv6.
        Err(error)
            if error.raw_os_error() == Some(libc::EAFNOSUPPORT)
                && address.ip() == Ipv6Addr::UNSPECIFIED =>
        {
            return listen_at((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        created => created?,
    };
    // So that a restarted node can use its port again immediately.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_listen_backlog_queues_a_burst_of_connections() {
        // The kernel caps the listen backlog at `somaxconn`, so the burst must not exceed that
        // value.
        let somaxconn = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let burst = somaxconn.trim().parse::<usize>().unwrap().min(512);
        let listener = listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let clients: Vec<_> = (0..burst)
            .map(|_| TcpStream::connect_timeout(&address, Duration::from_millis(900)).unwrap())
            .collect();
        for _ in &clients {
            listener.accept().await.unwrap();
        }
    }

    #[tokio::test]
    async fn listening_on_a_used_port_fails() {
        let listener = listen("127.0.0.1:0").await.unwrap();
        let taken = listener.local_addr().unwrap().to_string();
        assert_eq!(listen(&taken).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(listen("127.0.0.1").await.is_err());
    }
}
