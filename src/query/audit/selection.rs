//! Finds the entries to redact: those that match a filter, in all logs of a namespace.

use std::io;

use tallykeep_machine::format::REDACT_ENTRIES_MAX;
use tallykeep_machine::{NamespaceId, ObjectRecord, ObjectRef, ObjectState, Table, keys};
use tallykeep_primitives::codec;
use tallykeep_tlog::{RedactedEntry, read_redacted};

use super::reader::{Match, Reader};
use crate::bounds::{QUERY_ROWS_MAX, REDACT_LOGS_MAX};
use crate::{Filter, Order, Snapshot, inconsistent};

/// A search in bounded steps. Each step may get another snapshot, so that none keeps the redacted texts on the disk.
pub struct Selection {
    filter: Filter,
    /// The keys of the objects that are left: `from` (inclusive) to `to` (exclusive).
    from: Vec<u8>,
    to: Vec<u8>,
    /// The number of the shard that was begun, and the boundary that reading it has reached.
    begun: Option<(u64, u64)>,
}

/// Entries of one log that match, and are not redacted.
pub struct Selected {
    /// The log, with its name if that is known.
    pub object: ObjectRef,
    /// Each entry, and its time in ms since the Unix epoch.
    pub entries: Vec<(RedactedEntry, u64)>,
}

impl Selection {
    /// A search in all logs of a namespace: the days, and those with other names.
    pub fn in_namespace(namespace: NamespaceId, filter: Filter) -> Self {
        Self::between(keys::objects(namespace), filter)
    }

    /// A search in one log.
    pub fn in_log(object: &ObjectRef, filter: Filter) -> Self {
        let key = keys::object(object);
        let after = [&key[..], &[0]].concat();
        Self::between((key, after), filter)
    }

    fn between((from, to): (Vec<u8>, Vec<u8>), filter: Filter) -> Self {
        // Newest first, so that the search ends even if a log grows faster than it is read.
        Self { filter: Filter { order: Order::Desc, ..filter }, from, to, begun: None }
    }

    /// Whether all logs were searched.
    pub fn is_done(&self) -> bool {
        self.from >= self.to
    }

    /// Takes one step. Returns at most [`REDACT_ENTRIES_MAX`] entries, or `None` if this step has found none.
    ///
    /// # Errors
    /// If the state cannot be read or is damaged.
    pub fn step(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Selected>> {
        let mut looked_at = 0;
        for _ in 0..REDACT_LOGS_MAX {
            if self.is_done() || looked_at >= QUERY_ROWS_MAX {
                break;
            }
            let Some((key, row)) = snapshot.scan(Table::Object, &self.from, &self.to, 1)?.pop()
            else {
                self.from.clone_from(&self.to);
                break;
            };
            let ObjectRecord { name, state, .. } = codec::decode_stored(&row)?;
            let mut matches = None;
            if let ObjectState::Shard(shard) = state {
                let mut reader = Reader::new(snapshot, &shard, &self.filter)?;
                if let Some((_, boundary)) = self.begun.filter(|begun| begun.0 == shard.number) {
                    reader.resume(boundary);
                }
                let wanted = REDACT_ENTRIES_MAX;
                matches = reader.next(snapshot, &self.filter, wanted, &mut looked_at)?;
                self.begun = Some((shard.number, reader.boundary()));
            }
            let Some(matches) = matches else {
                self.from = [&key[..], &[0]].concat();
                continue;
            };
            let object =
                keys::split_object(&key).ok_or_else(|| inconsistent("invalid object key"))?;
            // An object that is created meanwhile must not come before this one.
            self.from = key;
            let mut entries = Vec::new();
            for found in &matches {
                if read_redacted(&found.text).is_none() {
                    entries.push(entry(found)?);
                }
            }
            if !entries.is_empty() {
                return Ok(Some(Selected { object: ObjectRef { name, ..object }, entries }));
            }
        }
        Ok(None)
    }
}

fn entry(found: &Match) -> io::Result<(RedactedEntry, u64)> {
    #[derive(serde::Deserialize)]
    struct Start {
        id: String,
        timestamp: u64,
    }
    let Start { id, timestamp } = serde_json::from_slice(&found.text)?;
    Ok((RedactedEntry { index: found.sequence, id }, timestamp))
}
