//! The audit entries of a data folder that no node runs on, and that may be damaged.
//!
//! They are in its state, or in log entries that the state on disk lacks. Those are applied in memory, also the last ones,
//! which may never have been committed.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use openraft::EntryPayload;

use common::codec;
use machine::audit::EntryRecord;
use machine::keys::{self, Alarm};
use machine::{
    Batch, Machine, ObjectRecord, ObjectRef, ObjectState, Row, Shard, Table, VERSION_MAX, View,
    Write, ledger, redaction,
};
use storage::Remains;

use super::types::Entry;

/// Rows that are read at once.
const ROWS: usize = 1024;

/// Is told what cannot be read.
pub type Lost<'a> = &'a mut dyn FnMut(String);

/// A data folder, after all entries of its log.
pub struct Salvage {
    remains: Remains,
    /// What the log adds to the state. `None` is a removed row.
    changes: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
}

impl Salvage {
    /// Opens the data folder `data`. Nothing in it is changed.
    ///
    /// # Errors
    /// If it is no data folder, or a node runs on it.
    pub fn open(data: &Path, lost: Lost<'_>) -> io::Result<Self> {
        let mut salvage = Self { remains: Remains::open(data, lost)?, changes: BTreeMap::new() };
        if let Err(error) = salvage.apply_log(lost) {
            lost(format!("the end of the log, which cannot be applied: {error}"));
        }
        Ok(salvage)
    }

    fn apply_log(&mut self, lost: Lost<'_>) -> io::Result<()> {
        let mut machine = Machine::load(self)?;
        let first = self.remains.applied()?.map_or(0, |applied| applied + 1);
        for entry in self.remains.entries(first) {
            let Ok(entry) = entry.map_err(|error| lost(error.to_string())) else { continue };
            let EntryPayload::Normal(batch) = codec::decode::<Entry>(&entry)?.payload else {
                continue;
            };
            let effects = match machine.apply(self, &Batch::decode(&batch.0, VERSION_MAX)?) {
                Ok((_, effects)) => effects,
                Err(error) => {
                    lost(format!("a log entry, which cannot be applied: {error}"));
                    machine = Machine::load(self)?;
                    continue;
                }
            };
            for write in effects.writes {
                match write {
                    Write::Put { table, key, value } => {
                        self.changes.insert((table, key), Some(value))
                    }
                    Write::Delete { table, key } => self.changes.insert((table, key), None),
                    // Rows of a log that has expired, which nothing leads to any more.
                    Write::DeleteRange { .. } => None,
                };
            }
        }
        Ok(())
    }

    /// All audit logs but the ledger, which is each cluster's own.
    pub fn logs(&self, lost: Lost<'_>) -> Vec<(ObjectRef, Shard)> {
        // Each log has an alarm. Without those, all objects are read, of which most may be limiters.
        let (from, to) = keys::alarms_between(Alarm::Shard, 0, u64::MAX - 1);
        let mut objects = Vec::new();
        let by_alarm = self.each(Table::Alarm, from, &to, |(alarm, _)| {
            objects.extend(keys::split_alarm(&alarm).map(|(_, object)| object.to_vec()));
        });
        if by_alarm.is_err() {
            let end = [u8::MAX; 32];
            if let Err(error) =
                self.each(Table::Object, Vec::new(), &end, |(key, _)| objects.push(key))
            {
                lost(format!("the names of some logs, and so their entries: {error}"));
            }
        }
        let mut logs = BTreeMap::new();
        for key in objects {
            let record = self.get(Table::Object, &key).and_then(|record| {
                record.map(|record| codec::decode::<ObjectRecord>(&record)).transpose()
            });
            match (keys::split_object(&key), record) {
                (Some(object), Ok(Some(ObjectRecord { state: ObjectState::Shard(shard), .. }))) => {
                    logs.insert(shard.number, (object, shard));
                }
                (_, Err(error)) => lost(format!("the log {}: {error}", hex::encode(key))),
                _ => {}
            }
        }
        logs.remove(&ledger::NUMBER);
        logs.into_values().collect()
    }

    /// The time, in ms since the Unix epoch, and the JSON of each entry of a log that has one of these sequence numbers.
    /// Leaves out redacted entries, and those that cannot be read.
    pub fn entries(&self, log: &Shard, wanted: Range<u64>, lost: Lost<'_>) -> Vec<(u64, Vec<u8>)> {
        let (mut entries, mut missing, mut why) = (Vec::new(), 0, None);
        // One by one, so that a damaged block costs no more than its own entries.
        for sequence in wanted {
            let read = self.get(Table::Entry, &keys::entry(log.number, sequence)).and_then(|row| {
                let row = row.ok_or_else(|| io::Error::other("its row is missing"))?;
                let entry = EntryRecord::decode(&row)?;
                entry.check()?;
                let is_redacted = redaction::event_of(&entry)?.is_some();
                Ok((!is_redacted).then(|| (entry.at_ms, entry.body.to_vec())))
            });
            match read {
                Ok(entry) => entries.extend(entry),
                Err(error) => {
                    missing += 1;
                    why.get_or_insert((sequence, error));
                }
            }
        }
        if let Some((first, error)) = why {
            lost(format!(
                "{missing} entries of the log {}, from number {first} on: {error}",
                log.title
            ));
        }
        entries
    }

    fn each(
        &self,
        table: Table,
        mut from: Vec<u8>,
        to: &[u8],
        mut show: impl FnMut(Row),
    ) -> io::Result<()> {
        loop {
            let rows = self.scan(table, &from, to, ROWS)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat();
            rows.into_iter().for_each(&mut show);
        }
    }
}

impl View for Salvage {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.changes.get(&(table, key.to_vec())) {
            Some(changed) => Ok(changed.clone()),
            // No audit entry depends on a count.
            None if table == Table::Cell => Ok(self.remains.get(table, key).unwrap_or_default()),
            None => self.remains.get(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let changes = self.changes.range((table, from.to_vec())..(table, to.max(from).to_vec()));
        // Each change may remove one of the rows.
        let stored =
            self.remains.scan(table, from, to, limit.saturating_add(changes.clone().count()))?;
        let mut rows: BTreeMap<_, _> = stored.into_iter().collect();
        for ((_, key), value) in changes {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}
