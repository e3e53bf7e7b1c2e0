//! The file with the addresses that host names last resolved to, so that a node can start while no name server answers.
//!
//! It is only a hint: a file that is missing, old or damaged is replaced after the next lookup.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::timeout;

use tallykeep_peer::{Names, SystemLookup};

use crate::os::listener;

const FILE: &str = "ADDRESSES";
/// How long a node that starts waits for the current address of its own name, before it tries the last one.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The names, with the addresses in the data folder `dir`.
pub(super) async fn load(dir: &Path) -> Names {
    let bytes = tokio::fs::read(dir.join(FILE)).await.unwrap_or_default();
    Names::new(SystemLookup, serde_json::from_slice(&bytes).unwrap_or_default())
}

/// Writes the addresses to the data folder `dir` whenever they change. Runs until dropped.
pub(super) async fn keep(names: Names, dir: PathBuf) {
    let mut resolved = names.resolved();
    // This node's own names were resolved before the folder was opened.
    if !resolved.borrow().is_empty() {
        resolved.mark_changed();
    }
    while resolved.changed().await.is_ok() {
        let bytes = serde_json::to_vec(&*resolved.borrow_and_update());
        if let Err(error) = async { store(&dir, &bytes?).await }.await {
            tracing::warn!(%error, "cannot store the addresses of the nodes");
        }
    }
}

async fn store(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = dir.join(FILE).with_extension("new");
    tokio::fs::write(&new, bytes).await?;
    tokio::fs::File::open(&new).await?.sync_all().await?;
    tokio::fs::rename(new, dir.join(FILE)).await
}

/// Listens at `host:port`. Uses the last addresses of the name, if the current ones are not known soon.
///
/// # Errors
/// If the name does not resolve and has no last address that works, or this machine cannot listen there.
pub(super) async fn listen(names: &Names, name: &str) -> io::Result<TcpListener> {
    let last = names.resolved().borrow().get(name).cloned();
    if let Some(last) = last
        && !matches!(timeout(LOOKUP_TIMEOUT, names.current(name)).await, Ok(Ok(_)))
        && let Ok(listener) = listener::listen(&*last).await
    {
        return Ok(listener);
    }
    listener::listen(&*names.current(name).await?).await
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tallykeep_peer::{Lookup, Resolved};

    use super::*;

    struct Silent;

    impl Lookup for Silent {
        fn lookup(
            &self,
            _: &str,
        ) -> futures_util::future::BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn a_node_listens_at_its_stored_address_while_name_servers_are_silent() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "damaged").unwrap();
        let names = load(dir.path()).await;
        let found = names.current("localhost:0").await.unwrap();
        let stored = async {
            loop {
                let stored: Resolved = load(dir.path()).await.resolved().borrow().clone();
                if !stored.is_empty() {
                    return stored;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let stored = tokio::select! {
            stored = timeout(Duration::from_secs(60), stored) => stored.unwrap(),
            () = keep(names, dir.path().to_owned()) => unreachable!("it runs until dropped"),
        };
        let listener = listen(&Names::new(Silent, stored), "localhost:0").await.unwrap();
        let ip = listener.local_addr().unwrap().ip();
        assert!(found.iter().any(|address| address.ip() == ip));
    }
}
