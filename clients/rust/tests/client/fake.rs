//! Fake nodes: small HTTP servers whose responses and failures are scripted by a test.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// The response body for a batch that contains a single allowed check.
pub(crate) const ALLOWED: &str = r#"{"results":[{"status":200,"limit":100,"allowed":true,"remaining":95,"resetTime":1634567890000}]}"#;

/// A request to a node. Header names are in lower case.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRequest {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    pub(crate) is_on_reused_connection: bool,
}

impl ReceivedRequest {
    /// Returns the items of a batch of checks.
    pub(crate) fn checks(&self) -> Vec<serde_json::Value> {
        self.items("checks")
    }

    /// Returns the items of the array `name` in the request body.
    pub(crate) fn items(&self, name: &str) -> Vec<serde_json::Value> {
        let body: serde_json::Value = serde_json::from_str(&self.body).unwrap();
        body[name].as_array().unwrap().clone()
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.headers.get("idempotency-key").map(String::as_str)
    }
}

/// How a fake node responds.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// Sends a complete response with this status, these raw header lines, and this body.
    Complete(u16, String, String),
    /// Sends a 200 response with this body after a delay.
    Delayed(Duration, String),
    /// Closes the connection without a response.
    Drop,
    /// Never responds.
    Hang,
    /// Sends only these bytes and closes the connection.
    Raw(&'static str),
    /// Sends a chunked body, pausing after each chunk, and finishes as [`End`] specifies.
    Chunked(&'static [&'static str], Duration, End),
}

/// How a chunked body ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Complete,
    Drop,
    Hang,
}

pub(crate) fn allow() -> Reply {
    Reply::Complete(200, String::new(), ALLOWED.to_owned())
}

/// Returns an error response in tallykeep's format (RFC 9457).
pub(crate) fn problem(status: u16, code: &str, headers: &str) -> Reply {
    let body = format!(r#"{{"status":{status},"detail":"detail of {code}","code":"{code}"}}"#);
    Reply::Complete(status, headers.to_owned(), body)
}

/// An HTTP server that sends scripted replies, and records the requests that it receives.
pub(crate) struct FakeNode {
    pub(crate) endpoint: String,
    state: Arc<State>,
    task: JoinHandle<()>,
}

/// Chooses a reply. The arguments are the request's index (starting at 0) and the request itself.
type Responder = dyn Fn(usize, &ReceivedRequest) -> Reply + Send + Sync;

struct State {
    respond: Box<Responder>,
    requests: Mutex<Vec<ReceivedRequest>>,
    connections: AtomicUsize,
    closed: AtomicUsize,
}

impl FakeNode {
    /// Starts a fake node that calls `respond(request_index, request)` to choose each reply.
    pub(crate) async fn start(
        respond: impl Fn(usize, &ReceivedRequest) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(State {
            respond: Box::new(respond),
            requests: Mutex::default(),
            connections: AtomicUsize::new(0),
            closed: AtomicUsize::new(0),
        });
        let task_state = Arc::clone(&state);
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                task_state.connections.fetch_add(1, Ordering::SeqCst);
                let state = Arc::clone(&task_state);
                tokio::spawn(async move {
                    // I/O errors are expected, because the client may close the connection at any time.
                    let _ = serve(&state, stream).await;
                    state.closed.fetch_add(1, Ordering::SeqCst);
                });
            }
        });
        Self { endpoint, state, task }
    }

    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.state.requests.lock().unwrap().clone()
    }

    /// Returns the number of connections that the node has accepted.
    pub(crate) fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that have been closed.
    pub(crate) fn closed(&self) -> usize {
        self.state.closed.load(Ordering::SeqCst)
    }
}

impl Drop for FakeNode {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(state: &State, stream: TcpStream) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut is_reused = false;
    while let Some(request) = read_request(&mut stream, is_reused).await? {
        is_reused = true;
        let request_index = {
            let mut requests = state.requests.lock().unwrap();
            requests.push(request.clone());
            requests.len() - 1
        };
        match (state.respond)(request_index, &request) {
            Reply::Complete(status, headers, body) => {
                write_response(&mut stream, status, &headers, &body).await?;
            }
            Reply::Delayed(delay, body) => {
                tokio::time::sleep(delay).await;
                write_response(&mut stream, 200, "", &body).await?;
            }
            Reply::Drop => return Ok(()),
            Reply::Hang => return wait_for_close(&mut stream).await,
            Reply::Raw(bytes) => return stream.write_all(bytes.as_bytes()).await,
            Reply::Chunked(parts, gap, end) => {
                stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await?;
                for part in parts {
                    let chunk = format!("{:x}\r\n{part}\r\n", part.len());
                    stream.write_all(chunk.as_bytes()).await?;
                    tokio::time::sleep(gap).await;
                }
                match end {
                    End::Complete => stream.write_all(b"0\r\n\r\n").await?,
                    End::Drop => return Ok(()),
                    End::Hang => return wait_for_close(&mut stream).await,
                }
            }
        }
    }
    Ok(())
}

async fn write_response(
    stream: &mut BufReader<TcpStream>,
    status: u16,
    headers: &str,
    body: &str,
) -> std::io::Result<()> {
    let length = body.len();
    let head = format!("HTTP/1.1 {status} Phrase\r\n{headers}content-length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).await
}

/// Waits until the client has closed the connection.
async fn wait_for_close(stream: &mut BufReader<TcpStream>) -> std::io::Result<()> {
    let mut byte = [0];
    while stream.read(&mut byte).await? > 0 {}
    Ok(())
}

async fn read_request(
    stream: &mut BufReader<TcpStream>,
    is_on_reused_connection: bool,
) -> std::io::Result<Option<ReceivedRequest>> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Ok(None);
    }
    let mut words = line.split(' ');
    let (method, path) = (words.next().unwrap().to_owned(), words.next().unwrap().to_owned());
    let mut headers = BTreeMap::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let Some((name, value)) = line.trim_end().split_once(": ") else { break };
        headers.insert(name.to_lowercase(), value.to_owned());
    }
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let body = String::from_utf8(body).unwrap();
    Ok(Some(ReceivedRequest { method, path, headers, body, is_on_reused_connection }))
}

/// Returns an endpoint on which nothing listens.
pub(crate) async fn dead_endpoint() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    format!("http://{}", listener.local_addr().unwrap())
}
