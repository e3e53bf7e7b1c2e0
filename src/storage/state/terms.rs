//! A cache for the rows of terms, the only registers whose number grows with the number of customers.
//!
//! Every check under a policy with terms looks for such a row, and most find none, so the absence of a row is cached
//! too. Terms rarely change, and are listed by range. They are therefore written to RocksDB at once, and scans do not
//! need this cache.

use std::io;
use std::sync::{Mutex, MutexGuard};

use tallykeep_machine::{Table, keys};

use super::db::{Batch, StateDb};
use super::write_back::RowCache;

/// The recently read rows of terms.
pub(crate) struct TermsCache(Mutex<RowCache>);

/// Returns true if the row contains an identifier's terms.
pub(crate) fn is_terms(table: Table, key: &[u8]) -> bool {
    table == Table::Register && key.starts_with(keys::TERMS)
}

impl TermsCache {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self(Mutex::new(RowCache::new(max_bytes)))
    }

    /// Returns a row, and reads it from `db` unless it is cached. The row cannot change between that read and its
    /// insertion, because [`Self::set`] requires exclusive access.
    pub(crate) fn get(&self, db: &StateDb, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        if let Some(row) = self.lock().get(key) {
            return Ok(row);
        }
        let row = db.get_latest(Table::Register, key)?;
        self.insert(key.to_vec(), row.clone());
        Ok(row)
    }

    /// Sets or removes a row. `batch` must be written before the next call of [`Self::get`].
    pub(crate) fn set(&mut self, batch: &mut Batch<'_>, key: Vec<u8>, row: Option<Vec<u8>>) {
        batch.set(Table::Register, &key, row.as_deref());
        self.insert(key, row);
    }

    fn insert(&self, key: Vec<u8>, row: Option<Vec<u8>>) {
        let mut write_back = |_: &[u8], _: Option<&[u8]>| unreachable!("terms are never dirty");
        self.lock().put(key, row, false, &mut write_back);
    }

    fn lock(&self) -> MutexGuard<'_, RowCache> {
        self.0.lock().expect("the lock is not poisoned")
    }
}
