//! Verifies the table files of the log and the state against their checksums, so that corruption in rows that are never
//! read is found while the other replicas are intact.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use tallykeep_primitives::corruption::Corruption;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{FileEntry, LogStorage, StateStorage, TableFiles, VerifyingReader};

use crate::node::Inner;

/// The pause between two passes. The first pass runs at startup.
const INTERVAL: Duration = Duration::from_hours(1);
/// The pause after each read, as a multiple of the time that the read took.
const PAUSE_FACTOR: u32 = 19;
const CHUNK_BYTES: usize = 256 * 1024;

type FileLister = Arc<dyn Fn() -> io::Result<TableFiles> + Send + Sync>;

impl Inner {
    /// Periodically verifies all table files, and reports corruption. Runs until dropped.
    pub(crate) async fn scrub(&self) {
        let stores = file_listers(self.log.clone(), self.state.clone());
        loop {
            for list in &stores {
                if let Err(error) = scrub_store(list, PAUSE_FACTOR).await {
                    match Corruption::from_io(&error) {
                        Some(corruption) => self.corruption.report(corruption.into()),
                        None => tracing::warn!(%error, "cannot verify this node's files"),
                    }
                }
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Verifies all table files without throttling, for a node that is not serving.
///
/// # Errors
/// If a file cannot be read. [`Corruption`] if it is corrupt.
pub(crate) async fn verify_all(
    log: Arc<dyn LogStorage>,
    state: Arc<dyn StateStorage>,
) -> io::Result<()> {
    for list in &file_listers(log, state) {
        scrub_store(list, 0).await?;
    }
    Ok(())
}

fn file_listers(log: Arc<dyn LogStorage>, state: Arc<dyn StateStorage>) -> [FileLister; 2] {
    [Arc::new(move || log.table_files()), Arc::new(move || state.table_files())]
}

async fn scrub_store(list: &FileLister, pause_factor: u32) -> io::Result<()> {
    let listed = || {
        let list = list.clone();
        blocking(move || list())
    };
    let TableFiles { dir, files } = listed().await?;
    for file in files {
        if let Err(error) = verify_file(dir.clone(), file.clone(), pause_factor).await {
            // Otherwise a compaction or a snapshot has replaced the file.
            let now = listed().await?;
            if now.dir == dir && now.files.contains(&file) {
                return Err(error);
            }
        }
    }
    Ok(())
}

async fn verify_file(
    dir: std::path::PathBuf,
    file: FileEntry,
    pause_factor: u32,
) -> io::Result<()> {
    let mut left = file.bytes;
    let mut file =
        blocking(move || VerifyingReader::open(&dir, &file, &CorruptionMonitor::default())).await?;
    while left > 0 {
        let read = move || {
            let began = Instant::now();
            let bytes = file.read_chunk(CHUNK_BYTES)?.len() as u64;
            Ok((file, bytes, began.elapsed()))
        };
        let (bytes, took);
        (file, bytes, took) = blocking(read).await?;
        left -= bytes;
        metrics().scrubbed_bytes.inc_by(bytes);
        sleep(took * pause_factor).await;
    }
    Ok(())
}
