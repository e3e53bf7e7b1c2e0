//! One run: opens the connections, and sends requests on each of them until the run ends.
//!
//! The whole run is one future on one thread, which can send more requests than three nodes on the same machine can
//! serve. It therefore needs no locks, and leaves the other cores to the nodes.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use futures_util::future::join_all;
use tokio::net::lookup_host;
use tokio::time::sleep;
use url::Url;

use tallykeep_cli::bounds::CLIENT_RETRY_INTERVAL;
use tallykeep_cli::{Endpoints, Error, progress_bar};
use tallykeep_tls::Trust;

use super::Args;
use super::connection::Connection;
use super::connection::ConnectionError::{Lost, Malformed, TimedOut};
use super::pace::Pacer;
use super::request::RequestGenerator;
use super::response::{Completion, classify};
use super::summary::{Recorder, Summary};
use crate::bounds::BENCH_RECONNECT_TIMEOUT;

/// The connection parameters of one node.
struct Node {
    /// `host:port`, for error messages.
    host: String,
    /// The header lines that every request to this node includes.
    headers: String,
    address: SocketAddr,
    /// For TLS: the trusted CAs, and the name that the node's certificate must have.
    tls: Option<(Trust, String)>,
}

impl Node {
    async fn connect(&self) -> io::Result<Connection> {
        let tls = self.tls.as_ref().map(|(trust, name)| (trust, name.as_str()));
        Connection::open(self.address, tls).await
    }
}

/// A run in progress.
struct Load<'a> {
    pace: Pacer,
    generator: RefCell<RequestGenerator<'a>>,
    recorder: RefCell<Recorder>,
}

/// Runs the load on this thread. Progress, and the first invalid responses, go to stderr.
///
/// # Errors
/// If a node cannot be connected to at the start. Later errors are counted in the summary.
pub(super) async fn run(args: &Args) -> Result<Summary, Error> {
    let nodes = resolve_nodes(&args.endpoints).await?;
    let mut connections = Vec::with_capacity(args.connections);
    // Connects one after the other, because a node has a short queue of connections that it has not
    // accepted yet.
    for node in nodes.iter().cycle().take(args.connections) {
        let connection = node.connect().await.map_err(|error| {
            Error::Cluster(format!("cannot connect to any node at {}: {error}", node.host))
        })?;
        connections.push((node, connection));
    }
    let progress = progress_bar("{spinner} {pos} requests  {elapsed}", None);
    let generator = RefCell::new(RequestGenerator::new(args));
    let pace = Pacer::start(args.to_plan(), args.connections)
        .map_err(|error| Error::Cluster(format!("cannot start a thread: {error}")))?;
    let load = Load { pace, generator, recorder: RefCell::new(Recorder::new(progress)) };
    join_all(connections.into_iter().map(|(node, open)| load.send_requests(node, open))).await;
    Ok(load.recorder.into_inner().finish(args, nodes.len(), &load.pace))
}

impl Load<'_> {
    /// Sends requests on one connection until the run ends.
    async fn send_requests(&self, node: &Node, mut connection: Connection) {
        let mut request = Vec::new();
        while let Some(turn) = self.pace.wait_for_turn().await {
            let operation = self.generator.borrow_mut().write_next(&node.headers, &mut request);
            let (completion, is_closed) = match connection.send_request(&request).await {
                Ok(response) => {
                    (classify(operation, response.status, response.body), response.is_last)
                }
                Err(Lost(_) | TimedOut) => (Completion::Lost, true),
                Err(error @ Malformed(_)) => (Completion::Invalid(error.to_string()), true),
            };
            self.recorder.borrow_mut().record(turn, operation, &completion);
            if is_closed {
                let Some(reopened) = self.reconnect(node).await else { return };
                connection = reopened;
            } else if completion == Completion::Unavailable && !self.pace.is_open_loop() {
                // In an open loop only the schedule decides when requests are sent.
                sleep(CLIENT_RETRY_INTERVAL).await;
            }
        }
    }

    /// Reconnects to a node. Returns `None` when the run has ended, or after [`BENCH_RECONNECT_TIMEOUT`].
    async fn reconnect(&self, node: &Node) -> Option<Connection> {
        let since = Instant::now();
        while !self.pace.is_over() && since.elapsed() < BENCH_RECONNECT_TIMEOUT {
            match node.connect().await {
                Ok(connection) => return Some(connection),
                Err(_) => sleep(CLIENT_RETRY_INTERVAL).await,
            }
        }
        None
    }
}

/// Resolves the host name of each endpoint.
async fn resolve_nodes(endpoints: &Endpoints) -> Result<Vec<Node>, Error> {
    let connection = endpoints.resolve()?;
    let trust = match &connection.ca_pem {
        _ if !connection.has_tls() => Trust::empty(),
        Some(pem) => Trust::from_pem(pem).map_err(Error::Setting)?,
        None => Trust::system().map_err(Error::Setting)?,
    };
    let authorization = connection.token.map(|token| format!("authorization: Bearer {token}\r\n"));
    let authorization = authorization.unwrap_or_default();
    let mut nodes = Vec::with_capacity(connection.endpoints.len());
    for url in &connection.endpoints {
        let url = Url::parse(url).map_err(|error| Error::Setting(format!("{url}: {error}")))?;
        let name = url.host_str().unwrap_or_default();
        let tls = (url.scheme() == "https").then(|| (trust.clone(), name.to_owned()));
        let host = format!("{name}:{}", url.port_or_known_default().unwrap_or(80));
        let address = lookup_host(&host).await.ok().and_then(|mut addresses| addresses.next());
        let address = address.ok_or_else(|| Error::Cluster(format!("{host} has no address")))?;
        let headers = format!("host: {host}\r\n{authorization}");
        nodes.push(Node { host, headers, address, tls });
    }
    Ok(nodes)
}
