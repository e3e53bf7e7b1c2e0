//! Connection tests for HTTP/2, with hand-written frames (RFC 9113, section 4.1).

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::{Duration, LONG, ServerOptions, options, start, start_with};
use crate::bounds::CLIENT_HEAD_BYTES_MAX;

/// The client's connection preface, with default settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;

/// The flag of `DATA` and `HEADERS` that ends a stream.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The flag of `PING` that marks an acknowledgement.
const ACK: u8 = 1;

/// HPACK encodes `:status 200` as this single byte (RFC 7541, appendix A).
const OK: u8 = 0x88;

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    fn is_end(&self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Reads the next frame, or returns `None` at the end of the connection.
async fn read_frame(client: &mut TcpStream) -> Option<Frame> {
    let mut head = [0; 9];
    client.read_exact(&mut head).await.ok()?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    let mut payload = vec![0; usize::try_from(length).unwrap()];
    client.read_exact(&mut payload).await.ok()?;
    let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
    Some(Frame { kind: head[3], flags: head[4], stream, payload })
}

/// Returns the next frame of this kind, skipping all others.
async fn next_frame(client: &mut TcpStream, kind: u8) -> Option<Frame> {
    loop {
        let frame = read_frame(client).await?;
        if frame.kind == kind {
            return Some(frame);
        }
    }
}

/// Encodes the headers of a GET request with HPACK (RFC 7541): `:method GET`, `:scheme http`, `:path`, `:authority`.
fn get(path: &str) -> Vec<u8> {
    let length = u8::try_from(path.len()).unwrap();
    [b"\x82\x86\x04", &[length][..], path.as_bytes(), b"\x01\x01x"].concat()
}

/// Encodes `GET /now` with about `extra_bytes` of additional headers, in as many frames as they need.
fn get_now(stream: u32, extra_bytes: usize) -> Vec<u8> {
    let mut fields = get("/now");
    for _ in 0..extra_bytes.div_ceil(100) {
        fields.extend([&b"\0\x01x\x63"[..], &[b'x'; 99]].concat());
    }
    let pieces: Vec<&[u8]> = fields.chunks(16 * 1024).collect();
    let frames = pieces.iter().enumerate().map(|(index, piece)| {
        let end_headers = if index + 1 == pieces.len() { END_HEADERS } else { 0 };
        match index {
            0 => frame(HEADERS, END_STREAM | end_headers, stream, piece),
            _ => frame(CONTINUATION, end_headers, stream, piece),
        }
    });
    frames.collect::<Vec<_>>().concat()
}

#[tokio::test]
async fn an_unread_body_does_not_cause_a_stream_reset() {
    let running = start(10, LONG).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    // Start a request to `/slow`, whose handler responds without reading the request body.
    let request = frame(HEADERS, END_HEADERS, 1, &get("/slow"));
    client.write_all(&[PREFACE, &request].concat()).await.unwrap();
    running.requested.notified().await;
    running.release.notify_one();
    client.write_all(&frame(DATA, END_STREAM, 1, b"{}")).await.unwrap();
    loop {
        let frame = read_frame(&mut client).await.unwrap();
        assert_ne!(frame.kind, RST_STREAM);
        if frame.is_end() {
            break;
        }
    }
    // Use a ping to check that no late RST_STREAM follows the response. Frames arrive in order, so
    // a reset would arrive before the reply to the ping.
    client.write_all(&frame(PING, 0, 0, b"pingping")).await.unwrap();
    loop {
        let frame = read_frame(&mut client).await.unwrap();
        assert_ne!(frame.kind, RST_STREAM);
        if frame.kind == PING {
            break;
        }
    }
    drop(client);
    running.stop.send(LONG).unwrap();
    running.server.await.unwrap();
}

#[tokio::test]
async fn oversized_http2_headers_are_rejected_without_closing_the_connection() {
    let running = start(10, LONG).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(PREFACE).await.unwrap();
    // HTTP/2 counts an extra 32 bytes for each header. Headers that total `max_bytes` therefore
    // exceed the limit, while headers that total `max_bytes / 2` fit.
    let max_bytes = CLIENT_HEAD_BYTES_MAX as usize;
    // The second request is oversized and gets a 431. The third request shows that the connection
    // is still usable.
    for (stream, extra_bytes, is_accepted) in
        [(1, max_bytes / 2, true), (3, max_bytes, false), (5, 0, true)]
    {
        client.write_all(&get_now(stream, extra_bytes)).await.unwrap();
        let response = next_frame(&mut client, HEADERS).await.unwrap();
        assert_eq!((response.stream, response.payload[0] == OK), (stream, is_accepted));
    }
}

/// Two clients must be disconnected. The first reads its response, but then ignores GOAWAY and
/// pings. The second acknowledges pings, but never accepts the response body.
#[tokio::test]
async fn an_http2_client_that_stops_reading_is_disconnected() {
    let moment = Duration::from_millis(50);
    let running =
        start_with(ServerOptions { idle: moment, stall: moment, ..options(10) }, None).await;
    // Simulate a client that does not read: with `SETTINGS_INITIAL_WINDOW_SIZE` set to 0, flow
    // control stops the server from sending the response body.
    let no_window = [PREFACE, &frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])].concat();
    for (preface, reads_body) in [(PREFACE, true), (&no_window, false)] {
        let mut client = TcpStream::connect(running.address).await.unwrap();
        client.write_all(&[preface, &get_now(1, 0)].concat()).await.unwrap();
        let mut got_goaway = false;
        let mut data = false;
        while let Some(frame) = read_frame(&mut client).await {
            got_goaway |= frame.kind == GOAWAY;
            data |= frame.kind == DATA;
            if frame.kind == PING && !reads_body {
                // Ignore write errors, because the server may have just closed the connection.
                let _ = client.write_all(&self::frame(PING, ACK, 0, &frame.payload)).await;
            }
        }
        assert_eq!((got_goaway, data), (true, reads_body));
    }
}

#[tokio::test]
async fn an_idle_http2_connection_is_closed_with_goaway() {
    let idle = Duration::from_millis(50);
    let running = start_with(ServerOptions { idle, ..options(10) }, None).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(&[PREFACE, &get_now(1, 0)].concat()).await.unwrap();
    let response = next_frame(&mut client, HEADERS).await.unwrap();
    assert_eq!((response.stream, response.payload[0]), (1, OK));
    assert!(next_frame(&mut client, GOAWAY).await.is_some());
    // After GOAWAY, the server sends a ping and waits for the reply before it closes the
    // connection. Acknowledge pings until the connection closes.
    while let Some(frame) = read_frame(&mut client).await {
        if frame.kind == PING {
            client.write_all(&self::frame(PING, ACK, 0, &frame.payload)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn draining_sends_goaway_immediately() {
    let running = start(10, LONG).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(&[PREFACE, &get_now(1, 0)].concat()).await.unwrap();
    next_frame(&mut client, HEADERS).await.unwrap();
    running.stop.send(LONG).unwrap();
    assert!(next_frame(&mut client, GOAWAY).await.is_some());
}

#[tokio::test]
async fn a_connection_with_a_pending_request_is_not_closed_as_idle() {
    let idle = Duration::from_millis(50);
    let running = start_with(ServerOptions { idle, stall: idle, ..options(10) }, None).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    let slow = frame(HEADERS, END_STREAM | END_HEADERS, 1, &get("/slow"));
    client.write_all(&[PREFACE, &slow].concat()).await.unwrap();
    running.requested.notified().await;
    sleep(10 * idle).await;
    running.release.notify_one();
    let response = next_frame(&mut client, HEADERS).await.expect("the connection is still open");
    assert_eq!((response.stream, response.payload[0]), (1, OK));
}
