//! State reads that are aborted when their client disconnects.

use std::io;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use tallykeep_machine::{CellSnapshot, DerivedKey, Row, Table, View};
use tallykeep_query::{Snapshot, SnapshotSource};
use tallykeep_runtime::background;

use crate::bounds::QUERY_HELPERS_MAX;

/// A snapshot, or a source of snapshots, whose reads fail once they are cancelled.
pub(crate) struct Cancellable<T> {
    read: T,
    is_gone: CancellationToken,
}

impl<T> Cancellable<T> {
    /// Wraps a snapshot or a source of snapshots, so that reads fail once the cancellation token is cancelled.
    pub(crate) fn new(read: T, is_gone: CancellationToken) -> Self {
        Self { read, is_gone }
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if self.is_gone.is_cancelled() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the client disconnected"));
        }
        Ok(())
    }
}

impl View for Cancellable<Box<dyn Snapshot>> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.check_cancelled()?;
        self.read.get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.check_cancelled()?;
        self.read.scan(table, from, to, limit)
    }

    fn prefetch(&self, rows: Vec<(Table, Vec<u8>)>) {
        self.read.prefetch(rows);
    }

    fn report_corruption(&self, error: io::Error) -> io::Error {
        self.read.report_corruption(error)
    }
}

impl Snapshot for Cancellable<Box<dyn Snapshot>> {
    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        self.check_cancelled()?;
        self.read.scan_back(table, from, to, limit)
    }

    fn run_on_cores(&self, work: &(dyn Fn() + Sync)) {
        background::run_with_helpers("query", QUERY_HELPERS_MAX, work);
    }

    fn get_or_derive(
        &self,
        key: DerivedKey,
        derive: &mut dyn FnMut() -> io::Result<Vec<u8>>,
    ) -> io::Result<Arc<[u8]>> {
        self.read.get_or_derive(key, derive)
    }
}

impl SnapshotSource for Cancellable<Arc<dyn SnapshotSource>> {
    fn snapshot_with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot {
        let CellSnapshot(snapshot) = self.read.snapshot_with_cells(keys);
        CellSnapshot(Box::new(Cancellable::new(snapshot, self.is_gone.clone())))
    }

    fn full_snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        self.check_cancelled()?;
        Ok(Box::new(Cancellable::new(self.read.full_snapshot()?, self.is_gone.clone())))
    }
}
