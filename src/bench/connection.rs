//! A persistent HTTP/1.1 connection to a node, with or without TLS, and with one request in flight at a time.
//!
//! This module uses only [`httparse`], because a load generator must be much cheaper than the nodes: a request is one
//! `write`, a response is one `read`, and nothing is allocated in between. It supports only what nodes send: responses
//! with a `Content-Length` (RFC 9112, section 6.2).

use std::io;
use std::net::SocketAddr;

use httparse::Status;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use tallykeep_cli::bounds::CLIENT_TIMEOUT;
use tallykeep_primitives::bounds::CLIENT_CONNECT_TIMEOUT;
use tallykeep_tls::Trust;

use crate::bounds::BENCH_RESPONSE_BYTES_MAX;

/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 32;
/// Minimum size of the buffer for one read, in bytes.
const READ_BYTES: usize = 4 * 1024;

/// The reason why a request got no response. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    /// The connection broke.
    #[error("{0}")]
    Lost(#[from] io::Error),
    /// No response arrived within [`CLIENT_TIMEOUT`].
    #[error("no response within {} s", CLIENT_TIMEOUT.as_secs())]
    TimedOut,
    /// The received bytes are not a valid HTTP response.
    #[error("invalid HTTP response: {0}")]
    Malformed(&'static str),
}

/// A complete HTTP response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Response<'a> {
    /// The HTTP status code, such as 200.
    pub(super) status: u16,
    /// The complete body.
    pub(super) body: &'a [u8],
    /// Whether the node closes the connection after this response.
    pub(super) is_last: bool,
}

/// An open connection.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
}

/// A TCP stream, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// The parsed status line and headers of a response.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: u16,
    is_last: bool,
    /// Length of the status line and headers, in bytes.
    head_len: usize,
    /// Length of the whole response, including the body, in bytes.
    total_len: usize,
}

impl Connection {
    /// Connects to a node. With `tls`, the node's certificate must be signed by a trusted CA and be valid for the host
    /// name.
    ///
    /// # Errors
    /// If the connection fails; `TimedOut` after [`CLIENT_CONNECT_TIMEOUT`].
    pub(super) async fn open(address: SocketAddr, tls: Option<(&Trust, &str)>) -> io::Result<Self> {
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let stream: Box<dyn Stream> = match tls {
                None => Box::new(stream),
                Some((trust, host)) => Box::new(trust.connect(host, stream).await?),
            };
            Ok::<_, io::Error>(stream)
        };
        let stream = timeout(CLIENT_CONNECT_TIMEOUT, connect).await??;
        Ok(Self { stream, received: Vec::new() })
    }

    /// Sends a serialized HTTP request and reads the whole response.
    ///
    /// # Errors
    /// See [`ConnectionError`]. The node may have executed the request despite the error.
    pub(super) async fn send_request(
        &mut self,
        request: &[u8],
    ) -> Result<Response<'_>, ConnectionError> {
        let response = round_trip(&mut self.stream, &mut self.received, request);
        let Head { status, is_last, head_len, total_len } =
            timeout(CLIENT_TIMEOUT, response).await.map_err(|_| ConnectionError::TimedOut)??;
        Ok(Response { status, is_last, body: &self.received[head_len..total_len] })
    }
}

async fn round_trip(
    stream: &mut impl Stream,
    received: &mut Vec<u8>,
    request: &[u8],
) -> Result<Head, ConnectionError> {
    received.clear();
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut head = None;
    loop {
        let total_len = head.as_ref().map_or(0, |head: &Head| head.total_len);
        let missing = total_len.saturating_sub(received.len());
        received.reserve(missing.max(READ_BYTES));
        if stream.read_buf(received).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if head.is_none() {
            head = parse_head(received)?;
        }
        if let Some(head) = head.take_if(|head| head.total_len <= received.len()) {
            if head.total_len < received.len() {
                return Err(ConnectionError::Malformed("more bytes than Content-Length"));
            }
            return Ok(head);
        }
    }
}

/// Parses the status line and headers of a response. Returns `None` if they are incomplete.
fn parse_head(received: &[u8]) -> Result<Option<Head>, ConnectionError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let head_len = match response.parse(received) {
        Ok(Status::Complete(head_len)) => head_len,
        Ok(Status::Partial) if received.len() < BENCH_RESPONSE_BYTES_MAX => return Ok(None),
        Ok(Status::Partial) => return Err(ConnectionError::Malformed("the headers are too long")),
        Err(_) => return Err(ConnectionError::Malformed("invalid status line or header")),
    };
    let mut body_len = None;
    let mut is_last = response.version == Some(0);
    for header in response.headers.iter() {
        if header.name.eq_ignore_ascii_case("content-length") {
            let length = std::str::from_utf8(header.value).ok().and_then(|text| text.parse().ok());
            body_len = length.filter(|length: &usize| *length <= BENCH_RESPONSE_BYTES_MAX);
        } else if header.name.eq_ignore_ascii_case("connection") {
            is_last |= header.value.eq_ignore_ascii_case(b"close");
        }
    }
    let body_len =
        body_len.ok_or(ConnectionError::Malformed("Content-Length is missing or too large"))?;
    let status = response.code.ok_or(ConnectionError::Malformed("no status"))?;
    Ok(Some(Head { status, is_last, head_len, total_len: head_len + body_len }))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn head(text: &str) -> Option<Head> {
        parse_head(text.as_bytes()).unwrap()
    }

    #[test]
    fn response_headers_are_parsed_once_they_are_complete() {
        let text = "HTTP/1.1 429 Too Many Requests\r\nContent-Length: 5\r\nretry-after: 1\r\n\r\n";
        let len = text.len();
        let expected = Head { status: 429, is_last: false, head_len: len, total_len: len + 5 };
        assert_eq!(head(text), Some(expected));
        assert_eq!(head(&text[..len - 1]), None);
        let last = "HTTP/1.1 200 OK\r\nconnection: Close\r\ncontent-length: 0\r\n\r\n";
        assert!(head(last).unwrap().is_last);
    }

    #[test]
    fn malformed_responses_are_rejected() {
        for wrong in [
            "ICY 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
        ] {
            assert!(
                matches!(parse_head(wrong.as_bytes()), Err(ConnectionError::Malformed(_))),
                "{wrong}"
            );
        }
    }

    /// Connects to a fake node that answers each request with the next item of `responses`. Each
    /// item is a list of chunks to write. The node closes the connection after the last response.
    async fn connect_to_fake_node(responses: &'static [&'static [&'static str]]) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            for response in responses {
                let mut request = [0; 4];
                stream.read_exact(&mut request).await.unwrap();
                assert_eq!(&request, b"ping");
                for piece in *response {
                    stream.write_all(piece.as_bytes()).await.unwrap();
                    tokio::task::yield_now().await;
                }
            }
        });
        Connection::open(address, None).await.unwrap()
    }

    #[tokio::test]
    async fn a_response_that_arrives_in_several_pieces_is_reassembled() {
        let mut connection = connect_to_fake_node(&[
            &["HTTP/1.1 200 OK\r\ncon", "tent-length: 6\r\n\r", "\nfo", "obar"],
            &["HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n"],
        ])
        .await;
        let response = connection.send_request(b"ping").await.unwrap();
        assert_eq!((response.status, response.body), (200, b"foobar".as_slice()));
        let response = connection.send_request(b"ping").await.unwrap();
        assert_eq!((response.status, response.body), (503, b"".as_slice()));
        assert!(matches!(connection.send_request(b"ping").await, Err(ConnectionError::Lost(_))));
    }

    #[tokio::test]
    async fn a_truncated_response_counts_as_a_lost_connection() {
        let mut connection =
            connect_to_fake_node(&[&["HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nfoo"]]).await;
        assert!(matches!(connection.send_request(b"ping").await, Err(ConnectionError::Lost(_))));
    }

    #[tokio::test]
    async fn a_response_longer_than_its_content_length_is_malformed() {
        let mut connection =
            connect_to_fake_node(&[&["HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nfoo"]]).await;
        assert!(matches!(
            connection.send_request(b"ping").await,
            Err(ConnectionError::Malformed(_))
        ));
    }
}
