//! An in-memory implementation of the state machine's tables, for the tests of all crates.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use tallykeep_machine::audit::EntryReader;
use tallykeep_machine::format::BLOCK_ENTRIES;
use tallykeep_machine::{Effects, Overlay, Row, Snapshot, Table, View, Write, keys};

/// Stores each table in a copy-on-write map, so a clone is a cheap snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    tables: [Arc<BTreeMap<Vec<u8>, Vec<u8>>>; Table::ALL.len()],
}

impl Memory {
    /// Applies the writes, in order.
    pub fn apply(&mut self, effects: &Effects) {
        for write in effects.writes.iter().cloned() {
            match write {
                Write::Put { table, key, value } => self.put(table, key, value),
                Write::Insert { table, key, value } => {
                    assert_eq!(self.rows(table).insert(key, value), None, "the row exists");
                }
                Write::Delete { table, key } => self.delete(table, &key),
                Write::DeleteRange { table, from, to } => self.delete_range(table, &from, &to),
            }
        }
    }

    /// Runs `change` and applies its writes. Panics if `change` fails.
    pub fn update(&mut self, change: impl FnOnce(&mut Overlay) -> io::Result<()>) {
        let mut rows = Overlay::new(self, 0);
        change(&mut rows).unwrap();
        self.apply(&Effects { writes: rows.into_writes(), events: Vec::new() });
    }

    /// Returns the encoded record of every audit entry, keyed by [`keys::entry`]. Entries that share a row are returned
    /// separately.
    pub fn entries(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut all = BTreeMap::new();
        for (table, count) in [(Table::Entry, 1), (Table::Summary, BLOCK_ENTRIES)] {
            for (key, _) in self.table(table) {
                let shard = u64::from_be_bytes(*key.first_chunk().unwrap());
                let first = keys::parse_sequence(key).unwrap();
                let read =
                    EntryReader::new(shard).for_each(self, first..first + count, |at, entry| {
                        let previous = all.insert(keys::entry(shard, at), entry.encode());
                        assert_eq!(previous, None, "an entry is stored twice");
                        Ok(())
                    });
                read.unwrap();
            }
        }
        all
    }

    /// Sets a row.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.rows(table).insert(key, value);
    }

    /// Removes a row.
    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.rows(table).remove(key);
    }

    /// Removes the rows from `from` (inclusive) to `to` (exclusive).
    pub fn delete_range(&mut self, table: Table, from: &[u8], to: &[u8]) {
        self.rows(table).retain(|key, _| &key[..] < from || &key[..] >= to);
    }

    fn rows(&mut self, table: Table) -> &mut BTreeMap<Vec<u8>, Vec<u8>> {
        Arc::make_mut(&mut self.tables[table as usize])
    }

    /// All rows of a table, in key order.
    pub fn table(&self, table: Table) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.tables[table as usize].iter().map(|(key, value)| (&key[..], &value[..]))
    }

    fn range(&self, table: Table, from: &[u8], to: &[u8]) -> impl DoubleEndedIterator<Item = Row> {
        // Treat a range that ends before it starts as empty, as the real storage does. `BTreeMap::range` would panic.
        let rows = self.tables[table as usize].range(from.to_vec()..to.max(from).to_vec());
        rows.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl View for Memory {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.tables[table as usize].get(key).cloned())
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        Ok(self.range(table, from, to).take(limit).collect())
    }

    /// Enough for a few rows, so that tests have both hits and evictions.
    fn decoded_cache_bytes(&self) -> usize {
        16 * 1024
    }
}

impl Snapshot for Memory {
    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        Ok(self.range(table, from, to).rev().take(limit).collect())
    }
}
