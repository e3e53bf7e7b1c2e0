//! Salvages the audit entries and accounts from the possibly corrupt data directory of a stopped node.
//!
//! The Raft log is replayed in memory on each state in the directory, up to the first gap. All audit entries come from
//! the replay that gets furthest. The last log entries are included, although they may never have been committed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use tallykeep_machine::audit::{EntryReader, ledger, redaction};
use tallykeep_machine::format::BLOCK_ENTRIES;
use tallykeep_machine::keys;
use tallykeep_machine::limits::billing::Account;
use tallykeep_machine::{
    Batch, BindingKeys, Machine, NamespaceId, ObjectRecord, ObjectRef, ObjectState, Row,
    SettingsRecord, Table, VERSION_MAX, View, Write,
};
use tallykeep_peer::Incarnation;
use tallykeep_primitives::codec::{self, invalid_data};
use tallykeep_storage::{SalvageReader, SalvagedState};

use crate::records::{ENTRY, METADATA};
use crate::wire::Payload;

/// Number of rows per scan.
const SCAN_ROWS: usize = 1024;

/// A callback that receives a description of any data that cannot be read.
pub type LossCallback<'a> = &'a mut dyn FnMut(String);

/// The state machine's data, recovered from a corrupt data directory by replaying its Raft log in memory.
pub struct Salvage<'a> {
    /// The stored data on which the log is replayed. `None` if the log is replayed from its first entry, on an empty
    /// store.
    base: Option<&'a SalvagedState>,
    /// The rows that the replay has changed. `None` marks a deleted row.
    changes: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
    /// The index of the first log entry that is not applied.
    next: u64,
    /// The incarnations that `recover` had replaced when the data was written.
    replaced: Vec<Incarnation>,
}

/// An audit log that was found in a data directory.
pub struct SalvagedLog {
    /// The log's object, with its name if known.
    pub object: ObjectRef,
    /// The sequence numbers of the log's entries.
    pub sequences: Range<u64>,
    /// The number of the log's shard, which is unique in the cluster.
    pub shard: u64,
}

impl<'a> Salvage<'a> {
    /// Replays the Raft log of `reader`, and reports the entries that cannot be applied to `on_loss`.
    ///
    /// # Errors
    /// If no state can be opened, and the log does not begin with its first entry.
    pub fn new(reader: &'a SalvageReader, on_loss: LossCallback<'_>) -> io::Result<Self> {
        let metadata = reader.node_metadata.as_ref().and_then(|bytes| METADATA.decode(bytes).ok());
        let replaced = metadata.map(|metadata| metadata.join.replaced).unwrap_or_default();
        let bases = [None].into_iter().chain(reader.bases.iter().map(Some));
        let (salvage, error) = bases
            .map(|base| {
                let next = base.map_or(0, |base| base.next);
                let mut salvage =
                    Self { base, changes: BTreeMap::new(), next, replaced: replaced.clone() };
                let error = salvage.replay(&reader.entries).err();
                (salvage, error)
            })
            .filter(|(salvage, _)| salvage.base.is_some() || salvage.next > 0)
            // Of those that get equally far, the first one that is fully readable.
            .min_by_key(|(salvage, _)| {
                Reverse((salvage.next, salvage.base.is_none_or(SalvagedState::is_readable)))
            })
            .ok_or_else(|| {
                io::Error::other(
                    "it has no readable state or snapshot, and its Raft log alone is incomplete",
                )
            })?;
        if let Some((last, _)) = reader.entries.range(salvage.next..).next_back() {
            let first = salvage.next;
            let reason = error.map_or("it is missing".to_owned(), |error| error.to_string());
            on_loss(format!(
                "log entries {first} to {last}, because entry {first} cannot be applied: {reason}"
            ));
        }
        Ok(salvage)
    }

    /// Returns the data of a state that has no Raft log, such as that of a backup.
    pub fn without_log(state: &'a SalvagedState) -> Self {
        Self { base: Some(state), changes: BTreeMap::new(), next: state.next, replaced: Vec::new() }
    }

    /// Returns true if this data has the same incarnation as `earlier`, or has replaced that incarnation with `recover`.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn continues_incarnation_of(&self, earlier: &Self) -> io::Result<bool> {
        let incarnation = SettingsRecord::load(earlier)?.incarnation;
        Ok(SettingsRecord::load(self)?.incarnation == incarnation
            || incarnation.is_some_and(|id| self.replaced.contains(&id.into())))
    }

    /// Returns the number of Raft log entries that the data includes.
    pub fn entry_count(&self) -> u64 {
        self.next
    }

    /// Returns the time of the last write that the data includes, in ms since the Unix epoch.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn last_write_ms(&self) -> io::Result<u64> {
        let machine = Machine::load(self)?;
        Ok(machine.clock().to_unix_ms(machine.steady_ms()))
    }

    /// Calls `visit` with the namespace, the identifier and the contents of each account that `other` lacks or that
    /// differs there.
    ///
    /// # Errors
    /// If an account cannot be read.
    pub fn for_each_changed_account(
        &self,
        other: &Self,
        mut visit: impl FnMut(NamespaceId, &str, Account),
    ) -> io::Result<()> {
        let (from, to) = keys::account_range();
        let mut result = Ok(());
        self.for_each_row(Table::Cell, from, &to, |(key, row)| {
            match other.get(Table::Cell, &key) {
                Ok(Some(other_row)) if other_row == row => return,
                Ok(_) => {}
                Err(error) => result = Err(error),
            }
            match (keys::split_account(&key), codec::decode_stored(&row)) {
                (Some((namespace, _, identifier)), Ok(account)) => {
                    visit(namespace, identifier, account)
                }
                _ => result = Err(invalid_data("an account is corrupt")),
            }
        })?;
        result
    }

    /// Returns the bindings of the salvaged cluster, or none if they cannot be read.
    pub fn bindings(&self) -> BindingKeys {
        let Ok(record) = SettingsRecord::load(self) else { return BindingKeys::default() };
        record.bindings.into_values().chain([record.agreed_bindings]).flatten().collect()
    }

    /// Returns all audit logs except the ledger, which is specific to each cluster.
    pub fn audit_logs(&self, on_loss: LossCallback<'_>) -> Vec<SalvagedLog> {
        let mut logs = Vec::new();
        if let Err(error) = self.collect_shards(&mut logs) {
            on_loss(format!("the list of logs, so some may be missing: {error}"));
        }
        logs.retain(|log| log.shard != ledger::NUMBER);
        logs
    }

    /// Returns the time, in ms since the Unix epoch, and the JSON of each entry of `log` in `sequences`. Omits redacted
    /// and unreadable entries.
    pub fn read_entries(
        &self,
        log: &SalvagedLog,
        sequences: Range<u64>,
        on_loss: LossCallback<'_>,
    ) -> Vec<(u64, Vec<u8>)> {
        let mut entries = Vec::new();
        let mut missing = 0;
        let mut why = None;
        let mut reader = EntryReader::new(log.shard);
        // Read one by one, so that a corrupt block loses only its own entries.
        for sequence in sequences {
            let read = reader.get(self, sequence).and_then(|entry| {
                let is_redacted = redaction::find_redaction_event(&entry)?.is_some();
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
            let title = log.object.title();
            on_loss(format!(
                "{missing} entries of the log {title}, from number {first} on: {error}"
            ));
        }
        entries
    }

    /// Applies `entries` up to the first gap. Fails at an entry that needs an unreadable row.
    fn replay(&mut self, entries: &BTreeMap<u64, Vec<u8>>) -> io::Result<()> {
        let mut machine = Machine::load(self)?;
        while let Some(entry) = entries.get(&self.next) {
            if let Payload::Batch(batch) = ENTRY.decode(entry)?.payload {
                self.apply(&mut machine, &Batch::decode(&batch, VERSION_MAX)?)?;
            }
            self.next += 1;
        }
        Ok(())
    }

    fn apply(&mut self, machine: &mut Machine, batch: &Batch) -> io::Result<()> {
        let (_, effects) = machine.apply(self, batch)?;
        for write in effects.writes {
            match write {
                Write::Put { table, key, value } | Write::Insert { table, key, value } => {
                    self.changes.insert((table, key), Some(value))
                }
                Write::Delete { table, key } => self.changes.insert((table, key), None),
                // These are rows of an expired log, which are no longer referenced.
                Write::DeleteRange { .. } => None,
            };
        }
        Ok(())
    }

    /// Adds all shards to `logs`. After an error, some may be missing or truncated.
    fn collect_shards(&self, logs: &mut Vec<SalvagedLog>) -> io::Result<()> {
        // Each log has an alarm. Without those, all objects are read, of which most may be limiters.
        let (from, to) = keys::shard_alarm_range();
        let mut objects = BTreeSet::new();
        let by_alarm = self.for_each_row(Table::Alarm, from, &to, |(alarm, _)| {
            objects.extend(keys::split_alarm(&alarm).map(|(_, object)| object.to_vec()));
        });
        let mut listed = by_alarm.or_else(|_| {
            self.for_each_row(Table::Object, Vec::new(), &[u8::MAX; 32], |(key, _)| {
                objects.extend([key])
            })
        });
        for object in objects.iter().filter_map(|key| keys::split_object(key)) {
            match tallykeep_machine::read(self, Table::Object, &keys::object(&object)) {
                Ok(Some(ObjectRecord { name, state: ObjectState::Shard(shard), .. })) => {
                    let object = ObjectRef { name, ..object };
                    let sequences = shard.first_sequence..shard.next_sequence;
                    logs.push(SalvagedLog { object, sequences, shard: shard.number });
                }
                Ok(_) => {}
                Err(error) => {
                    logs.extend(self.shard_from_ledger(object));
                    listed = Err(error);
                }
            }
        }
        listed
    }

    /// Reconstructs the shard metadata of an object whose record is unreadable. Uses the last ledger event that opened
    /// a shard for the object.
    fn shard_from_ledger(&self, object: ObjectRef) -> Option<SalvagedLog> {
        let needle = format!(r#""object":"{}""#, ledger::encode_object_id(&object));
        let mut opened = None;
        let mut events = EntryReader::new(ledger::NUMBER);
        for sequence in self.find_sequences(ledger::NUMBER)? {
            let Ok(event) = events.get(self, sequence) else { continue };
            let text = String::from_utf8_lossy(event.body);
            if text.contains(&needle) {
                opened = Some(text.into_owned());
            }
        }
        let text = opened?;
        let number = text.split_once(r#""shard":"#)?.1.split_once(',')?.0.parse().ok()?;
        let title = text.split_once(r#""log":""#)?.1.split_once('"')?.0;
        let name = (title != object.title() && !title.contains('%')).then(|| title.to_owned());
        let object = ObjectRef { name, ..object };
        Some(SalvagedLog { object, sequences: self.find_sequences(number)?, shard: number })
    }

    /// Returns the sequence numbers of a shard according to its readable rows, if it has any.
    fn find_sequences(&self, shard: u64) -> Option<Range<u64>> {
        let (from, to) = keys::entry_range(shard);
        let mut start = u64::MAX;
        let mut end = 0;
        for (table, entries) in [(Table::Entry, 1), (Table::Summary, BLOCK_ENTRIES)] {
            // The caller reports an error anyway.
            let _ = self.for_each_row(table, from.clone(), &to, |(key, _)| {
                let first = keys::parse_sequence(&key).unwrap_or_default();
                start = start.min(first);
                end = end.max(first + entries);
            });
        }
        (start < end).then_some(start..end)
    }

    fn for_each_row(
        &self,
        table: Table,
        mut from: Vec<u8>,
        to: &[u8],
        mut visit: impl FnMut(Row),
    ) -> io::Result<()> {
        loop {
            let rows = self.scan(table, &from, to, SCAN_ROWS)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat();
            rows.into_iter().for_each(&mut visit);
        }
    }
}

impl View for Salvage<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let stored = || self.base.map_or(Ok(None), |base| base.rows().get(table, key));
        match self.changes.get(&(table, key.to_vec())) {
            Some(changed) => Ok(changed.clone()),
            // No audit entry depends on a count, but statements do on accounts.
            None if table == Table::Cell && keys::split_account(key).is_none() => {
                Ok(stored().unwrap_or_default())
            }
            None => stored(),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let changes = self.changes.range((table, from.to_vec())..(table, to.max(from).to_vec()));
        // Each change may remove one of the rows.
        let most = limit.saturating_add(changes.clone().count());
        let stored =
            self.base.map_or(Ok(Vec::new()), |base| base.rows().scan(table, from, to, most))?;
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
