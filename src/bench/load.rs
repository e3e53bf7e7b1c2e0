//! One run: opens the connections, and sends requests on each of them until the run ends.
//!
//! All of it is one future on one thread, which can send more requests than three nodes on the same
//! machine can answer. So it needs no locks, and leaves the other cores to the nodes.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use indicatif::ProgressBar;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::net::lookup_host;
use tokio::time::sleep;

use tallykeep_cli::bounds::CLIENT_RETRY_INTERVAL;
use tallykeep_cli::{Endpoints, Error};
use tallykeep_tls::Trust;
use tallykeep_types::bounds::{BATCH_ITEMS_MAX, WINDOW_MS_MAX};

use super::Args;
use super::answer::{self, Expected};
use super::book::{Book, Next};
use super::connection::{Answer, Connection};
use super::grants::Grants;
use super::keys::Keys;
use super::mix::Operation;
use super::pace::Pace;
use super::request::{self, Asked, RequestBuilder, Subject};
use super::settled::COST;
use super::summary::{Identifiers, ScheduleSummary, Summary};
use crate::bounds::BENCH_RECONNECT_TIMEOUT;

/// What is needed to connect to a node.
struct Node {
    /// `host:port`, for errors.
    host: String,
    /// The headers of every request to it.
    headers: String,
    address: SocketAddr,
    /// For TLS: the trusted CAs, and the name that the node's certificate must have.
    tls: Option<(Trust, String)>,
}

impl Node {
    async fn open(&self) -> io::Result<Connection> {
        let tls = self.tls.as_ref().map(|(trust, name)| (trust, name.as_str()));
        Connection::open(self.address, tls).await
    }
}

/// A run in progress.
struct Load<'a> {
    pace: Pace,
    composer: RefCell<RequestBuilder>,
    book: RefCell<Book<'a>>,
}

/// Runs the load on this thread. `done` counts the finished requests, without the warm-up.
///
/// # Errors
/// If a node cannot be connected to, or does not answer at the start.
pub(super) async fn run(
    args: &Args,
    done: &AtomicU64,
    bar: &ProgressBar,
) -> Result<Summary, Error> {
    let nodes = nodes(&args.endpoints).await?;
    let mut connections = Vec::with_capacity(args.connections);
    // Connects one after the other, because a node has a short queue of connections that it has not
    // accepted yet.
    for node in nodes.iter().cycle().take(args.connections) {
        let connection = node.open().await.map_err(|error| {
            Error::Cluster(format!("cannot connect to any node at {}: {error}", node.host))
        })?;
        connections.push((node, connection));
    }
    let prefix = args.prefix.clone().unwrap_or_else(|| {
        // A unique prefix, so that earlier counts of the limiters do not matter.
        format!("bench-{:08x}-", rand::random::<u32>())
    });
    let composer = {
        let (node, connection) = &mut connections[0];
        let keys = Keys::new(args.distribution, args.keys, args.skew).map_err(Error::Cluster)?;
        let subject = subject(args, keys, &prefix, node, connection).await;
        RequestBuilder::new(subject.map_err(Error::Cluster)?, StdRng::from_os_rng())
    };

    let expected =
        Expected { kind: &args.kind, hour: composer.hour(), is_one_shard: args.days > 1 };
    let grants = Grants::new(args.limit, args.prefix.is_none());
    let pace = Pace::begin(args.plan(), args.connections)
        .map_err(|error| Error::Cluster(format!("cannot start a thread: {error}")))?;
    let load = Load {
        pace,
        composer: RefCell::new(composer),
        book: RefCell::new(Book::new(grants, &prefix, expected, done, bar)),
    };
    let connections = connections.into_iter().map(|(node, open)| load.connection(node, open));
    join_all(connections).await;
    load.compare_reservers(&nodes, args.limit).await?;
    Ok(load.summary(args, nodes.len()))
}

impl Load<'_> {
    /// Sends a request in each turn, until the run ends.
    async fn connection(&self, node: &Node, mut open: Connection) {
        let mut request = Vec::new();
        while let Some(turn) = self.pace.turn().await {
            let asked = self.composer.borrow_mut().compose(&node.headers, &mut request);
            let mut answer = open.exchange(&request).await;
            // Other nodes than this one may carry out a commit too, but a connection is to one.
            if matches!(asked, Asked::Reserve { .. })
                && let Ok(Answer { status: 200, body, .. }) = &answer
                && let Some(reservation) = answer::reservation(body)
            {
                let path = ["/reservations/", &reservation, "/commit"];
                let body = format!("{{\"cost\":{COST}}}");
                request::frame(&mut request, &node.headers, &path, body.as_bytes());
                answer = open.exchange(&request).await;
            }
            let next = self.book.borrow_mut().enter(turn, asked, answer);
            match next {
                Next::Send => {}
                // In an open loop only the schedule decides when requests are sent.
                Next::Pause if self.pace.is_open() => {}
                Next::Pause => sleep(CLIENT_RETRY_INTERVAL).await,
                Next::Reconnect => match self.reconnect(node).await {
                    Some(again) => open = again,
                    None => return,
                },
            }
        }
    }

    /// Reconnects to a node; `None` when the run has ended, or after [`BENCH_RECONNECT_TIMEOUT`].
    async fn reconnect(&self, node: &Node) -> Option<Connection> {
        let since = Instant::now();
        while !self.pace.is_over() && since.elapsed() < BENCH_RECONNECT_TIMEOUT {
            match node.open().await {
                Ok(connection) => return Some(connection),
                Err(_) => sleep(CLIENT_RETRY_INTERVAL).await,
            }
        }
        None
    }

    /// Compares what is counted of reserved requests in the end with what was committed.
    async fn compare_reservers(&self, nodes: &[Node], limit: u64) -> Result<(), Error> {
        let numbers = self.book.borrow().reservers();
        for numbers in numbers.chunks(BATCH_ITEMS_MAX) {
            let mut body = Vec::new();
            request::look(&mut body, self.composer.borrow().subject(), numbers);
            let mut answered = Err("there is no node".to_owned());
            for node in nodes {
                answered = match node.open().await {
                    Ok(mut open) => {
                        let read = answer::remaining;
                        ask(node, &mut open, "/check/batch", &body, 200, read).await
                    }
                    Err(error) => Err(format!("{}: {error}", node.host)),
                };
                if answered.is_ok() {
                    break;
                }
            }
            for (number, remaining) in numbers.iter().zip(answered.map_err(Error::Cluster)?) {
                let counted = limit.saturating_sub(remaining);
                self.book.borrow_mut().compare_reserver(*number, counted);
            }
        }
        Ok(())
    }

    /// The summary of the run, once all answers are there.
    fn summary(self, args: &Args, nodes: usize) -> Summary {
        let mut book = self.book.into_inner();
        book.close();
        let last = book.last().unwrap_or(self.pace.counts_from());
        let elapsed = last.saturating_duration_since(self.pace.counts_from());
        let operations = book.operations(args.mix, elapsed.as_secs_f64());
        let (untracked, counted_before) =
            (book.grants().untracked(), book.grants().counted_before());
        Summary {
            nodes,
            connections: args.connections,
            elapsed_ms: elapsed.as_secs_f64() * 1000.0,
            requests: operations.requests(),
            unsent: self.pace.unsent(),
            operations,
            identifiers: Identifiers { counted_before, untracked },
            wrong: book.wrong(),
            schedule: self.pace.into_lateness().zip(args.rate).map(|(late, rate)| {
                ScheduleSummary {
                    rate_per_s: rate.get(),
                    late_p50_ms: late.quantile_ms(0.5),
                    late_p99_ms: late.quantile_ms(0.99),
                    late_max_ms: late.max_ms(),
                }
            }),
        }
    }
}

/// The nodes at the endpoints, with resolved host names.
async fn nodes(endpoints: &Endpoints) -> Result<Vec<Node>, Error> {
    let trust = trust(endpoints)?;
    let token = endpoints.token()?;
    let mut nodes = Vec::with_capacity(endpoints.urls.len());
    for url in &endpoints.urls {
        let name = url.host_str().unwrap_or_default();
        let tls = (url.scheme() == "https").then(|| (trust.clone(), name.to_owned()));
        let host = format!("{name}:{}", url.port_or_known_default().unwrap_or(80));
        let address = lookup_host(&host).await.ok().and_then(|mut addresses| addresses.next());
        let address = address.ok_or_else(|| Error::Cluster(format!("{host} has no address")))?;
        let headers = request::headers(&host, token.as_deref());
        nodes.push(Node { host, headers, address, tls });
    }
    Ok(nodes)
}

/// The trusted CAs. Reads the file, or the system's CAs, only if an endpoint uses TLS.
fn trust(endpoints: &Endpoints) -> Result<Trust, Error> {
    let trust = match endpoints.ca() {
        _ if !endpoints.has_tls() => Ok(Trust::nobody()),
        Some(path) => Trust::file(path).map_err(|error| error.to_string()),
        None => Trust::system(),
    };
    trust.map_err(Error::Setting)
}

/// The subject of the run's requests. Asks a node for what only the cluster knows: its time, and
/// the time of the newest entry.
async fn subject(
    args: &Args,
    keys: Keys,
    prefix: &str,
    node: &Node,
    connection: &mut Connection,
) -> Result<Subject, String> {
    let mut body = Vec::new();
    // With a limit of 0 a check counts nothing. Its `resetTime` is the end of a window that would
    // begin now.
    let none = request::config(0, WINDOW_MS_MAX, 1);
    request::check(&mut body, &args.kind, format_args!("{prefix}clock"), 1, &none);
    let now_ms = ask(node, connection, "/check", &body, 429, answer::reset_ms).await?;
    let now_ms = now_ms.saturating_sub(WINDOW_MS_MAX);
    let mut hour_end_ms = None;
    if args.mix.has(Operation::Query) {
        let newest = br#"{"limit":1}"#;
        hour_end_ms = ask(node, connection, "/query", newest, 200, answer::first_timestamp).await?;
    }
    let window_ms = u64::try_from(args.window.as_millis()).unwrap_or(WINDOW_MS_MAX);
    Ok(Subject {
        mix: args.mix,
        keys,
        prefix: prefix.to_owned(),
        kind: args.kind.clone(),
        config: request::config(args.limit, window_ms, args.limits),
        // Its window does not end during the run: see `settled.rs`.
        reserve_config: request::config(args.limit, WINDOW_MS_MAX, 1),
        types: args.types,
        details_bytes: args.details_bytes,
        days: args.days,
        now_ms,
        // If the log is empty, queries can only find the entries of this run.
        hour_end_ms: hour_end_ms.unwrap_or(now_ms + HALF_HOUR_MS),
    })
}

/// Half an hour, in ms.
const HALF_HOUR_MS: u64 = Duration::from_secs(30 * 60).as_millis() as u64;

/// Sends one request before the load begins, and parses the answer, which must have this status.
async fn ask<T>(
    node: &Node,
    connection: &mut Connection,
    path: &str,
    body: &[u8],
    status: u16,
    read: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, String> {
    let mut request = Vec::new();
    request::frame(&mut request, &node.headers, &[path], body);
    let whole = async {
        let answer = connection.exchange(&request).await.map_err(|error| error.to_string())?;
        if answer.status == status {
            read(answer.body)
        } else {
            Err(answer::unexpected(answer.status, answer.body))
        }
    };
    whole.await.map_err(|why| format!("{}{path}: {why}", node.host))
}
