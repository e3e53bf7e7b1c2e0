//! Compares the table files of the log and the state with their checksums, so that damage to rows that nobody reads is
//! found while the other copies are intact.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use tallykeep_primitives::corruption::Corruption;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{FileEntry, LogStorage, StateStorage, TableFiles, Verified};

use crate::node::Inner;

/// The pause between two passes. The first one begins at the start.
const INTERVAL: Duration = Duration::from_hours(1);
/// The pause after each read, as a multiple of the time that the read took.
const PAUSES: u32 = 19;
const PIECE_BYTES: usize = 256 * 1024;

type List = Arc<dyn Fn() -> io::Result<TableFiles> + Send + Sync>;

impl Inner {
    /// Runs for ever.
    pub(crate) async fn scrub(&self) {
        let stores = stores(self.log.clone(), self.state.clone());
        loop {
            for list in &stores {
                if let Err(error) = scrub(list, PAUSES).await {
                    match Corruption::of(&error) {
                        Some(corruption) => self.damage.report(corruption.into()),
                        None => tracing::warn!(%error, "cannot verify this node's files"),
                    }
                }
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Verifies the files of a node that serves nobody, at full speed.
///
/// # Errors
/// If a file cannot be read. [`Corruption`] if it is corrupt.
pub(crate) async fn verify_all(
    log: Arc<dyn LogStorage>,
    state: Arc<dyn StateStorage>,
) -> io::Result<()> {
    for list in &stores(log, state) {
        scrub(list, 0).await?;
    }
    Ok(())
}

fn stores(log: Arc<dyn LogStorage>, state: Arc<dyn StateStorage>) -> [List; 2] {
    [Arc::new(move || log.table_files()), Arc::new(move || state.table_files())]
}

async fn scrub(list: &List, pauses: u32) -> io::Result<()> {
    let listed = || {
        let list = list.clone();
        blocking(move || list())
    };
    let TableFiles { dir, files } = listed().await?;
    for file in files {
        if let Err(error) = verify(dir.clone(), file.clone(), pauses).await {
            // Otherwise a compaction or a snapshot has replaced the file.
            let now = listed().await?;
            if now.dir == dir && now.files.contains(&file) {
                return Err(error);
            }
        }
    }
    Ok(())
}

async fn verify(dir: std::path::PathBuf, file: FileEntry, pauses: u32) -> io::Result<()> {
    let mut left = file.bytes;
    let mut file = blocking(move || Verified::open(&dir, &file, &Damage::default())).await?;
    while left > 0 {
        let read = move || {
            let began = Instant::now();
            let bytes = file.piece(PIECE_BYTES)?.len() as u64;
            Ok((file, bytes, began.elapsed()))
        };
        let (bytes, took);
        (file, bytes, took) = blocking(read).await?;
        left -= bytes;
        metrics().scrubbed_bytes.inc_by(bytes);
        sleep(took * pauses).await;
    }
    Ok(())
}
