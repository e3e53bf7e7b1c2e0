//! Stub servers that simulate network and node failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A running stub server, which stops when it is dropped.
pub struct Stub {
    url: String,
    dropped_responses: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Stub {
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Number of responses that were not forwarded.
    pub fn dropped_responses(&self) -> usize {
        self.dropped_responses.load(Ordering::SeqCst)
    }

    async fn serve<F: Future<Output = ()> + Send>(
        handle: impl Fn(TcpStream, Arc<AtomicUsize>) -> F + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("a local address"));
        let dropped_responses = Arc::new(AtomicUsize::new(0));
        let counter = dropped_responses.clone();
        let task = tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("a client");
                handle(client, counter.clone()).await;
            }
        });
        Self { url, dropped_responses, task }
    }
}

impl Drop for Stub {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads a whole request.
async fn read_request(client: &mut TcpStream) -> Vec<u8> {
    let mut request = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&request).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|line| {
                line.to_ascii_lowercase().strip_prefix("content-length:")?.trim().parse().ok()
            });
            if body.len() >= length.unwrap_or(0) {
                return request;
            }
        }
        if client.read_buf(&mut request).await.unwrap_or(0) == 0 {
            return request;
        }
    }
}

/// Starts a proxy that forwards each request to `node`, and drops the response.
pub async fn lossy(node: &str) -> Stub {
    let node = node.strip_prefix("http://").expect("a URL").to_owned();
    Stub::serve(move |mut client, dropped_responses| {
        let node = node.clone();
        async move {
            let request = read_request(&mut client).await;
            let mut server = TcpStream::connect(node).await.expect("the node listens");
            server.write_all(&request).await.expect("the node reads");
            let received_bytes = server.read(&mut [0; 16]).await.expect("a response");
            assert!(received_bytes > 0, "the node has responded");
            dropped_responses.fetch_add(1, Ordering::SeqCst);
        }
    })
    .await
}

/// Starts a server that answers every request with `bytes` and then closes the connection.
async fn fixed_response(bytes: &'static str) -> Stub {
    Stub::serve(move |mut client, _| async move {
        read_request(&mut client).await;
        // Ignore write errors, because the client may disconnect before it has read the whole response.
        client.write_all(bytes.as_bytes()).await.ok();
        client.shutdown().await.ok();
        client.read_to_end(&mut Vec::new()).await.ok();
    })
    .await
}

/// Starts a server that closes the connection in the middle of a chunked export.
pub async fn aborted_export() -> Stub {
    fixed_response("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n9\r\n\"broken\"\n\r\n")
        .await
}

/// Starts a server that sends an export without `Content-Length` or chunked encoding, so the client
/// cannot tell whether the export is complete.
pub async fn export_without_length() -> Stub {
    fixed_response("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n\"broken\"\n").await
}

/// Starts a server that sends a truncated export. The `Content-Length` matches the truncated body.
pub async fn truncated_export() -> Stub {
    fixed_response("HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n\"broken\"\n{").await
}
