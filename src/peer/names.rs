//! A DNS cache for the host names of peers.
//!
//! All nodes depend on the same name servers, and an election needs new connections. So a connection never waits for a
//! name that has resolved before: it uses the cached addresses, while the name is looked up again for the next
//! connection. A failed lookup changes nothing. An outdated address is harmless, because the handshake identifies the
//! node that listens there.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use tallykeep_runtime::log_throttle::LogThrottle;

use super::transport::{Connection, Dial};
use crate::bounds::{HOST_NAMES_MAX, PEER_LINE_INTERVAL};

/// Minimum interval between lookups of the same name.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// A lookup that takes longer than this is logged.
const LOOKUP_SLOW: Duration = Duration::from_secs(1);

/// For each `host:port`, the addresses that it last resolved to.
pub type ResolvedNames = BTreeMap<String, Vec<SocketAddr>>;

/// Resolves host names.
pub trait Lookup: Send + Sync + 'static {
    /// Resolves `name`, which is `host:port`. The future may take long, but must complete.
    ///
    /// # Errors
    /// The future fails if the name is unknown, or no name server responds.
    fn lookup(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;
}

/// The system's resolver.
#[derive(Clone, Copy, Debug)]
pub struct SystemLookup;

impl Lookup for SystemLookup {
    fn lookup(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let name = name.to_owned();
        let (done, found) = oneshot::channel();
        // Uses a dedicated thread, because disk I/O needs tokio's blocking threads, and process exit would wait for
        // them.
        let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            // The receiver is gone only if the node is being stopped.
            let _ = done.send(name.to_socket_addrs().map(Iterator::collect));
        });
        Box::pin(async move {
            thread?;
            found.await.map_err(io::Error::other)?
        })
    }
}

/// A cache of resolved host names, with at most one lookup in progress per name. Clones share the cache.
#[derive(Clone)]
pub struct DnsCache(Arc<Inner>);

struct Inner {
    lookup: Box<dyn Lookup>,
    resolved: watch::Sender<ResolvedNames>,
    /// The last lookup of each name, and when it started.
    lookups: Mutex<BTreeMap<String, (Instant, SharedLookup)>>,
    failure_lines: LogThrottle,
}

/// A DNS lookup whose result is shared by all callers that wait for it.
type SharedLookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, String>>>;

impl DnsCache {
    /// Creates a cache that starts with the addresses that an earlier process had `resolved`.
    pub fn new(lookup: impl Lookup, resolved: ResolvedNames) -> Self {
        Self(Arc::new(Inner {
            lookup: Box::new(lookup),
            resolved: watch::Sender::new(resolved),
            lookups: Mutex::default(),
            failure_lines: LogThrottle::new(1, PEER_LINE_INTERVAL),
        }))
    }

    /// Returns a receiver for the cached addresses, so that they can be saved for the next process.
    pub fn watch_addresses(&self) -> watch::Receiver<ResolvedNames> {
        self.0.resolved.subscribe()
    }

    /// Returns the cached addresses of `host:port`, and refreshes them in the background. Waits only if the name has
    /// never resolved.
    ///
    /// # Errors
    /// If the name is not cached and does not resolve.
    pub async fn resolve_cached(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let current = self.resolve(name);
        let last = self.0.resolved.borrow().get(name).cloned();
        match last {
            Some(last) => Ok(last),
            None => current.await,
        }
    }

    /// Resolves `host:port` with the name servers. The lookup continues if the future is dropped.
    ///
    /// # Errors
    /// The future fails if the name does not resolve.
    pub fn resolve(
        &self,
        name: &str,
    ) -> impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + use<> {
        let address = name.parse().map_err(|_| self.start_lookup(name));
        async move {
            match address {
                Ok(address) => Ok(vec![address]),
                Err(pending) => pending?.await.map_err(io::Error::other),
            }
        }
    }

    /// Starts a lookup of `name`, or returns the previous lookup if it is in progress or very recent.
    fn start_lookup(&self, name: &str) -> io::Result<SharedLookup> {
        let mut lookups = self.0.lookups.lock();
        match lookups.get(name) {
            Some((at, pending)) if pending.peek().is_none() || at.elapsed() < LOOKUP_INTERVAL => {
                return Ok(pending.clone());
            }
            None if lookups.len() >= HOST_NAMES_MAX => {
                let ended = lookups.iter().filter(|(_, (_, pending))| pending.peek().is_some());
                let oldest = ended.min_by_key(|(_, (at, _))| *at).map(|(name, _)| name.clone());
                lookups.remove(
                    &oldest.ok_or_else(|| io::Error::other("too many pending DNS lookups"))?,
                );
            }
            _ => {}
        }
        let pending = self.clone().run_lookup(name.to_owned()).boxed().shared();
        lookups.insert(name.to_owned(), (Instant::now(), pending.clone()));
        drop(lookups);
        tokio::spawn(pending.clone());
        Ok(pending)
    }

    async fn run_lookup(self, name: String) -> Result<Vec<SocketAddr>, String> {
        let began = Instant::now();
        let found = match self.0.lookup.lookup(&name).await {
            Ok(found) if found.is_empty() => Err(format!("{name} has no address")),
            found => found.map_err(|error| format!("{name} does not resolve: {error}")),
        };
        if (found.is_err() || began.elapsed() > LOOKUP_SLOW)
            && let Some(left_out) = self.0.failure_lines.try_acquire()
        {
            tracing::warn!(
                name,
                elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                error = found.as_ref().err(),
                left_out,
                "DNS lookup is slow or failing: using the last known addresses, if any"
            );
        }
        if let Ok(found) = &found {
            self.cache_addresses(name, found);
        }
        found
    }

    fn cache_addresses(&self, name: String, addresses: &[SocketAddr]) {
        let lookups = self.0.lookups.lock();
        self.0.resolved.send_if_modified(|resolved| {
            let before = resolved.insert(name, addresses.to_vec());
            if resolved.len() > HOST_NAMES_MAX {
                resolved.retain(|name, _| lookups.contains_key(name));
            }
            before.as_deref() != Some(addresses)
        });
    }
}

/// A dialer that resolves a host name through the cache, and tries its addresses in turn.
pub struct ResolvingDial {
    /// The cache that resolves host names.
    pub names: DnsCache,
    /// The underlying dialer, which receives only IP addresses.
    pub dial: Arc<dyn Dial>,
}

impl Dial for ResolvingDial {
    fn dial(&self, to: u64, name: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let names = self.names.clone();
        let dial = self.dial.clone();
        let name = name.to_owned();
        Box::pin(async move {
            let mut failure = io::ErrorKind::AddrNotAvailable.into();
            for address in names.resolve_cached(&name).await? {
                match dial.dial(to, &address.to_string()).await {
                    Ok(connection) => return Ok(connection),
                    // A node listens there, with a wrong certificate. This error is more informative than a later
                    // refused connection.
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const DELAY: Duration = Duration::from_secs(5);

    /// A name server that replies after [`DELAY`] with `port`, or fails if `port` is 0.
    #[derive(Default)]
    struct Server {
        port: AtomicU16,
        lookups: AtomicUsize,
    }

    impl Lookup for Arc<Server> {
        fn lookup(&self, _: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
            self.lookups.fetch_add(1, Ordering::Relaxed);
            let port = self.port.load(Ordering::Relaxed);
            Box::pin(async move {
                sleep(DELAY).await;
                if port == 0 { Err(io::ErrorKind::TimedOut.into()) } else { Ok(addresses(port)) }
            })
        }
    }

    fn addresses(port: u16) -> Vec<SocketAddr> {
        vec![([10, 0, 0, 1], port).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn the_dns_cache_keeps_old_addresses_until_a_lookup_succeeds() {
        let server = Arc::new(Server::default());
        let names = DnsCache::new(server.clone(), ResolvedNames::new());
        let last = || names.resolve_cached("a:1").now_or_never().map(Result::unwrap);
        assert_eq!(names.resolve_cached("10.0.0.1:7").await.unwrap(), addresses(7));
        assert!(names.resolve_cached("a:1").await.is_err());
        for (port, before, after) in
            [(1, None, 1), (0, Some(addresses(1)), 1), (2, Some(addresses(1)), 2)]
        {
            server.port.store(port, Ordering::Relaxed);
            // Wait for any lookup that started before the port changed, so that the calls below
            // start a new lookup.
            sleep(2 * DELAY).await;
            (0..100).for_each(|_| assert_eq!(last(), before));
            sleep(2 * DELAY).await;
            assert_eq!(names.watch_addresses().borrow()["a:1"], addresses(after));
        }
        assert_eq!(server.lookups.load(Ordering::Relaxed), 4, "callers share a lookup");
    }

    #[tokio::test(start_paused = true)]
    async fn the_dns_cache_limits_the_number_of_concurrent_lookups_and_cached_names() {
        let server = Arc::new(Server { port: 1.into(), ..Server::default() });
        let names = DnsCache::new(server.clone(), ResolvedNames::new());
        for round in 1..=3 {
            join_all((0..1000).map(|name| names.resolve(&format!("{round}-{name}:1")))).await;
            assert_eq!(server.lookups.load(Ordering::Relaxed), round * HOST_NAMES_MAX);
            assert_eq!(names.watch_addresses().borrow().len(), HOST_NAMES_MAX);
        }
    }
}
