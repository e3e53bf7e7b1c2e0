//! `tallykeep backup`: saves the state of a running cluster to a file.
//!
//! Any node can create the backup, which includes every write that any node acknowledged before the request. The backup
//! is verified while it is received, and gets its final name only after it is complete and synced to disk.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use futures_util::stream::try_unfold;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish};
use serde::Serialize;
use tokio::signal::ctrl_c;
use tokio::time::Instant;
use tokio_util::io::{StreamReader, SyncIoBridge};

use tallykeep_api_types::cluster::backup::{BackupManifest, verify};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounds::STREAM_STALL_TIMEOUT;
use tallykeep_runtime::partial::{PartialFile, check_overwrite};

use crate::bounds::COMMAND_TIMEOUT;
use crate::terminal::{Output, progress_bar, sanitize, to_json};
use crate::{Endpoints, Error, outln};

/// Arguments of `tallykeep backup`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The file to create, with mode 0600; it is called FILE.partial until the backup is complete.
    pub file: PathBuf,
    /// Replace the file if it exists.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    output: Output,
    /// The nodes to query. The first available node creates the backup.
    #[command(flatten)]
    pub endpoints: Endpoints,
}

/// The result of a backup, as printed by `--json`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary<'a> {
    file: &'a Path,
    bytes: u64,
    id: &'a str,
    elapsed_ms: u64,
    #[serde(flatten)]
    contents: BackupManifest,
}

/// Creates the backup and prints a summary of its contents. Progress goes to stderr.
///
/// # Errors
/// If the file already exists or cannot be written, or no node sends a complete backup. The partial file is then
/// removed.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let Args { file, force, output: Output { json }, endpoints } = args;
    let failed = |source| Error::Write { path: file.clone(), source };
    check_overwrite(&file, force).map_err(failed)?;
    let client = endpoints.client(COMMAND_TIMEOUT)?;
    let began = Instant::now();
    let partial = PartialFile::create_private(&file).map_err(failed)?;
    let output = partial.file.try_clone().map_err(failed)?;
    let saved = tokio::select! {
        saved = download(&client, output) => saved?,
        _ = ctrl_c() => return Err(failed(io::Error::new(ErrorKind::Interrupted, "interrupted"))),
    };
    let (contents, id, bytes) = saved.map_err(failed)?;
    check_overwrite(&file, force).and_then(|()| partial.finish()).map_err(failed)?;
    let elapsed = began.elapsed();
    if json {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let summary = Summary { file: &file, bytes, id: &id, elapsed_ms, contents };
        outln!("{}", to_json(&summary));
    } else {
        let BackupManifest { cluster, node, term, applied, state_hash, .. } = contents;
        let file = file.display();
        outln!("{file} has cluster {cluster:?} at entry {applied} of term {term}, by node {node}");
        outln!("size        {} in {:.1} s", HumanBytes(bytes), elapsed.as_secs_f64());
        outln!("state hash  {}", sanitize(&state_hash));
        outln!("id          {id}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Downloads a backup from the first available node into the file. Does not fail over once a node has started sending.
async fn download(client: &Client, file: File) -> Result<io::Result<BackupInfo>, Error> {
    let stream = client.stream(&Request::get(["admin", "backup"])).await?;
    let bar = transfer_progress_bar(stream.length().unwrap_or_default());
    let chunks = try_unfold(stream.stall_timeout(STREAM_STALL_TIMEOUT), async |mut stream| {
        let part = stream.next().await.map_err(io::Error::other)?;
        io::Result::Ok(part.map(|part| (part, stream)))
    });
    let from = SyncIoBridge::new(StreamReader::new(Box::pin(chunks)));
    let received = tokio::task::spawn_blocking(move || {
        let (contents, digests) =
            verify(BufReader::new(bar.wrap_read(TeeReader { from, to: &file })))?;
        file.sync_all()?;
        Ok((contents, digests.id, bar.position()))
    });
    Ok(received.await.map_err(io::Error::other).flatten())
}

/// The backup's contents, its id, and its length in bytes.
type BackupInfo = (BackupManifest, String, u64);

/// A reader that copies all bytes that it reads to a file.
struct TeeReader<'a, R> {
    from: R,
    to: &'a File,
}

impl<R: Read> Read for TeeReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(bytes)?;
        self.to.write_all(&bytes[..read])?;
        Ok(read)
    }
}

/// Creates a progress bar for transferring `bytes` bytes.
pub fn transfer_progress_bar(bytes: u64) -> ProgressBar {
    let template = "{bar:40} {bytes}/{total_bytes}  {bytes_per_sec}  {elapsed}";
    progress_bar(template, Some(bytes)).with_finish(ProgressFinish::AndClear)
}
