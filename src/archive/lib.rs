//! Writes each finished day of the audit log to a folder or a bucket, as a bundle that can be verified without a node.
//!
//! The leader does it. Once a bundle is complete, a command notes that in the day's shard. A day does not expire before,
//! see [`machine::audit`]. If entries are imported into the day later, or redacted, it is written again.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::write::GzipEncoder;
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, parse_url_opts};
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;
use url::Url;

use common::metrics::counted;
use cosign::Cosign;
use machine::{Archived, ObjectRef, Operation};
use propose::Proposer;
use raft::{Leadership, Node};

/// How often the leader looks for finished days.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Where the bundles are written.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
}

impl Archive {
    /// Parses `file:///folder` or `s3://bucket/prefix`. The credentials for a bucket, and its region or endpoint, come from
    /// the environment: `AWS_ACCESS_KEY_ID` and others.
    ///
    /// # Errors
    /// One sentence, if the URL or the environment cannot be used.
    pub fn at(url: &str) -> Result<Self, String> {
        let parsed = Url::parse(url).map_err(|error| format!("{url:?} is not a URL: {error}"))?;
        tls::install_provider();
        let environment = std::env::vars().filter(|(name, _)| name.starts_with("AWS_"));
        let environment = environment.map(|(name, value)| (name.to_ascii_lowercase(), value));
        let (store, prefix) = parse_url_opts(&parsed, environment)
            .map_err(|error| format!("{url:?} cannot be used: {error}"))?;
        let store: Arc<dyn ObjectStore> = match parsed.scheme() {
            // The cluster's copy of a day may go once this one is there, also after a power failure.
            "file" => Arc::new(LocalFileSystem::new().with_fsync(true)),
            _ => store.into(),
        };
        Ok(Self { store, prefix })
    }

    /// Archives days while this node leads. Runs for ever.
    pub async fn run(self, cosign: Cosign, proposer: Proposer) {
        loop {
            sleep(POLL_INTERVAL).await;
            for object in finished(cosign.node()) {
                match self.write(&cosign, &proposer, &object).await {
                    Ok(()) => counted().audit_archived.inc(),
                    Err(error) => {
                        counted().archive_failures.inc();
                        tracing::warn!(%error, "a day of the audit log is not archived yet");
                    }
                }
            }
        }
    }

    async fn write(
        &self,
        cosign: &Cosign,
        proposer: &Proposer,
        object: &ObjectRef,
    ) -> io::Result<()> {
        let bundle = cosign.bundle(object).await.map_err(io::Error::other)?;
        // The day has expired meanwhile.
        let Some(mut bundle) = bundle else { return Ok(()) };
        let (shard, signed) = (bundle.shard().clone(), bundle.signed().checkpoint.clone());
        // If the day is written again, because an entry was redacted, no file keeps the text.
        let path = format!("{}/{}.ndjson.gz", self.prefix, signed.origin);
        let path = Path::parse(path.trim_start_matches('/')).map_err(io::Error::other)?;
        let mut file = GzipEncoder::new(BufWriter::new(self.store.clone(), path));
        loop {
            let read = move || bundle.read().map(|lines| (bundle, lines));
            let (rest, lines) = tokio::task::spawn_blocking(read).await??;
            let Some(lines) = lines else { break };
            bundle = rest;
            for line in lines {
                file.write_all(&line).await?;
                file.write_all(b"\n").await?;
            }
        }
        // Without this, the file does not appear.
        file.shutdown().await?;
        let (object, size) = (object.clone(), signed.size);
        let archived = Archived { object, shard: shard.number, size, redacted: shard.redacted };
        proposer.execute(None, Operation::Archived(archived)).await.map_err(io::Error::other)?;
        Ok(())
    }
}

/// The days that are over and not archived; none unless this node leads.
fn finished(node: &Node) -> Vec<ObjectRef> {
    if !matches!(node.leadership(), Leadership::Local { .. }) {
        return Vec::new();
    }
    query::days_to_archive(&*node.state().with_cells(Vec::new()), node.now_ms()).unwrap_or_else(
        |error| {
            tracing::error!(%error, "the days of the audit log cannot be read");
            Vec::new()
        },
    )
}
