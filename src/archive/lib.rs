//! Writes each finished day of the audit log to a folder or a bucket, as a bundle that can be verified without a node.
//!
//! The leader does it. Once a bundle is complete, a command notes that in the day's shard. A day does not expire before,
//! see [`machine::audit`]. If entries are imported into the day later, or redacted, it is written again. A file with
//! entries that the cluster does not have is never replaced.
//!
//! The archive's URL is a setting of the cluster, so every leader writes to the same place, whatever its own file says.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::bufread::GzipDecoder;
use async_compression::tokio::write::GzipEncoder;
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, parse_url_opts};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::sleep;
use url::Url;

use common::metrics::counted;
use cosign::Cosign;
use machine::{Archived, ObjectRef, Operation, Settings};
use propose::Proposer;
use raft::{Leadership, Node};

/// How often the leader looks for finished days.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The first line of a bundle has a checkpoint and a policy, and is much shorter.
const HEAD_BYTES_MAX: u64 = 64 * 1024;

/// Where the bundles are written.
#[derive(Clone)]
pub struct Archive {
    url: String,
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// `None` for a bucket.
    folder: Option<PathBuf>,
}

impl Archive {
    /// Parses `file:///folder` or `s3://bucket/prefix`. The credentials for a bucket, and its region or endpoint, come from
    /// the environment: `AWS_ACCESS_KEY_ID` and others.
    ///
    /// # Errors
    /// One sentence, if the URL or the environment cannot be used.
    pub fn at(url: &str) -> Result<Self, String> {
        let parsed = Url::parse(url).map_err(|error| format!("{url:?} is not a URL: {error}"))?;
        // Others, such as `memory:`, would keep nothing. Whoever may read the settings sees the URL.
        let is_known = url.starts_with("file:///") || url.starts_with("s3://");
        let has_more = parsed.authority().contains('@') || url.contains(['?', '#']);
        if !is_known || has_more {
            return Err("expected file:///folder or s3://bucket/prefix, without credentials".into());
        }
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
        let folder = parsed.to_file_path().ok().filter(|_| parsed.scheme() == "file");
        Ok(Self { url: url.to_owned(), store, prefix, folder })
    }

    /// Checks that the archive's folder, if it is one, exists on this machine.
    ///
    /// # Errors
    /// One sentence, if it does not.
    pub async fn check_folder(&self) -> Result<(), String> {
        let Some(folder) = self.folder.clone() else { return Ok(()) };
        match tokio::task::spawn_blocking(move || folder.is_dir()).await {
            Ok(true) => Ok(()),
            _ => Err(format!("the folder {} does not exist on this node", self.url)),
        }
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        let path = format!("{}/{name}.ndjson.gz", self.prefix);
        Path::parse(path.trim_start_matches('/')).map_err(io::Error::other)
    }

    /// The first line of a bundle, as far as it can be decompressed. `None` if there is no such file, or the credentials only
    /// allow writing.
    async fn head(&self, path: &Path) -> io::Result<Option<String>> {
        use object_store::Error::{NotFound, PermissionDenied};
        let size = match self.store.head(path).await {
            Ok(file) if file.size > 0 => file.size,
            Ok(_) | Err(NotFound { .. } | PermissionDenied { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let bytes = self.store.get_range(path, 0..size.min(HEAD_BYTES_MAX)).await?;
        let mut lines = BufReader::new(GzipDecoder::new(&bytes[..]).take(HEAD_BYTES_MAX)).lines();
        Ok(lines.next_line().await.unwrap_or_default())
    }

    async fn write(
        &self,
        cosign: &Cosign,
        proposer: &Proposer,
        object: &ObjectRef,
    ) -> io::Result<()> {
        let bundle = cosign.bundle(object, 0).await.map_err(io::Error::other)?;
        // The day has expired meanwhile.
        let Some(mut bundle) = bundle else { return Ok(()) };
        let (shard, signed) = (bundle.shard().clone(), bundle.signed().checkpoint.clone());
        // If the day is written again, because an entry was redacted, no file keeps the text.
        let path = match shard.first_sequence {
            0 => self.path(&signed.origin)?,
            // These have expired while there was no archive. An earlier file may be their only copy.
            first => self.path(&format!("{}.from-{first}", signed.origin))?,
        };
        if let Some(head) = self.head(&path).await? {
            let compare = move || bundle.fork(&head).map(|fork| (bundle, fork));
            let (same, fork) = tokio::task::spawn_blocking(compare).await??;
            bundle = same;
            if let Some(fork) = fork {
                let kept =
                    self.path(&format!("{}.fork-{}", signed.origin, hex::encode(&fork.root[..8])))?;
                self.store.copy(&path, &kept).await?;
                tracing::error!(%kept, "the archive had another history of a day, which is kept");
            }
        }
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
        let archived = Archived {
            object,
            shard: shard.number,
            size,
            redacted: shard.redacted,
            url: self.url.clone(),
        };
        proposer.execute(None, Operation::Archived(archived)).await.map_err(io::Error::other)?;
        Ok(())
    }
}

/// Archives days while this node leads. `own_url` is the archive in this node's file, if it has one. Runs for ever.
pub async fn run(cosign: Cosign, proposer: Proposer, own_url: Option<String>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some((url, days)) = finished(cosign.node()) else { continue };
        let archive = open(&url, own_url.as_deref()).await;
        for object in days {
            let written = match &archive {
                Ok(archive) => archive.write(&cosign, &proposer, &object).await,
                Err(why) => Err(io::Error::other(why.clone())),
            };
            match written {
                Ok(()) => counted().audit_archived.inc(),
                Err(error) => {
                    counted().archive_failures.inc();
                    tracing::warn!(%error, "a day of the audit log is not archived yet");
                }
            }
        }
    }
}

/// A node makes a folder only if its own file names it. Otherwise the shared folder may not be mounted here, and the days
/// would go to this machine's disk.
async fn open(url: &str, own_url: Option<&str>) -> Result<Archive, String> {
    let archive = Archive::at(url)?;
    if own_url != Some(url) {
        archive.check_folder().await?;
    }
    Ok(archive)
}

/// The archive's URL, and the days that are over and not there; `None` unless there are some, and this node leads.
fn finished(node: &Node) -> Option<(String, Vec<ObjectRef>)> {
    if !matches!(node.leadership(), Leadership::Local { .. }) {
        return None;
    }
    let read = || -> io::Result<_> {
        let Some(url) = Settings::load(node.state())?.archive else { return Ok(None) };
        let days = query::days_to_archive(&*node.state().with_cells(Vec::new()), node.now_ms())?;
        Ok((!days.is_empty()).then_some((url, days)))
    };
    read().unwrap_or_else(|error| {
        tracing::error!(%error, "the days of the audit log cannot be read");
        None
    })
}
