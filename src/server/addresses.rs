//! Caches the last resolved addresses of host names in a file, so that a node can start while DNS is unavailable.
//!
//! The file is only a hint. If it is missing, stale or corrupt, it is replaced after the next lookup.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::timeout;

use tallykeep_peer::{DnsCache, SystemLookup};

use crate::os::listener;

const FILE: &str = "ADDRESSES";
/// How long a starting node waits for the lookup of its own host name before it tries the cached address.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Creates the name resolver, with the addresses that are cached in the data directory `dir`.
pub(super) async fn load_cache(dir: &Path) -> DnsCache {
    let bytes = tokio::fs::read(dir.join(FILE)).await.unwrap_or_default();
    DnsCache::new(SystemLookup, serde_json::from_slice(&bytes).unwrap_or_default())
}

/// Writes the resolved addresses to the data directory `dir` whenever they change. Runs until dropped.
pub(super) async fn persist_changes(names: DnsCache, dir: PathBuf) {
    let mut resolved = names.watch_addresses();
    // This node's own names were resolved before the data directory was opened.
    if !resolved.borrow().is_empty() {
        resolved.mark_changed();
    }
    while resolved.changed().await.is_ok() {
        let bytes = serde_json::to_vec(&*resolved.borrow_and_update());
        if let Err(error) = async { write_cache(&dir, &bytes?).await }.await {
            tracing::warn!(%error, "cannot store the addresses of the nodes");
        }
    }
}

async fn write_cache(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = dir.join(FILE).with_extension("new");
    tokio::fs::write(&new, bytes).await?;
    tokio::fs::File::open(&new).await?.sync_all().await?;
    tokio::fs::rename(new, dir.join(FILE)).await
}

/// Listens at `name` (`host:port`). Uses the cached addresses if the DNS lookup fails or is slow.
///
/// # Errors
/// If the name does not resolve and no cached address works, or this machine cannot listen at the address.
pub(super) async fn listen(names: &DnsCache, name: &str) -> io::Result<TcpListener> {
    let last = names.watch_addresses().borrow().get(name).cloned();
    if let Some(last) = last
        && !matches!(timeout(LOOKUP_TIMEOUT, names.resolve(name)).await, Ok(Ok(_)))
        && let Ok(listener) = listener::listen(&*last).await
    {
        return Ok(listener);
    }
    listener::listen(&*names.resolve(name).await?).await
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tallykeep_peer::{Lookup, ResolvedNames};

    use super::*;

    struct UnresponsiveDns;

    impl Lookup for UnresponsiveDns {
        fn lookup(
            &self,
            _: &str,
        ) -> futures_util::future::BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn a_node_listens_at_its_cached_address_while_dns_is_unresponsive() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "damaged").unwrap();
        let names = load_cache(dir.path()).await;
        let found = names.resolve("localhost:0").await.unwrap();
        let stored = async {
            loop {
                let stored: ResolvedNames =
                    load_cache(dir.path()).await.watch_addresses().borrow().clone();
                if !stored.is_empty() {
                    return stored;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let stored = tokio::select! {
            stored = timeout(Duration::from_secs(60), stored) => stored.unwrap(),
            () = persist_changes(names, dir.path().to_owned()) => unreachable!("it runs until dropped"),
        };
        let listener =
            listen(&DnsCache::new(UnresponsiveDns, stored), "localhost:0").await.unwrap();
        let ip = listener.local_addr().unwrap().ip();
        assert!(found.iter().any(|address| address.ip() == ip));
    }
}
