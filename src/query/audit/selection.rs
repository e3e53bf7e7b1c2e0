//! Finds the entries to redact: those that match a filter, in all logs of a namespace.

use std::io;

use tallykeep_machine::format::REDACT_ENTRIES_MAX;
use tallykeep_machine::{NamespaceId, ObjectRecord, ObjectRef, ObjectState, Table, keys};
use tallykeep_primitives::codec;
use tallykeep_tlog::{RedactedEntry, parse_redacted};

use super::reader::{Match, Reader};
use crate::bounds::{QUERY_ROWS_MAX, REDACT_LOGS_MAX};
use crate::{Filter, Order, Snapshot, inconsistent};

/// An incremental search for entries to redact. Each step can use a new snapshot, so that no long-lived snapshot keeps
/// redacted texts on disk.
pub struct Selection {
    filter: Filter,
    /// The keys of the objects that are left: `from` (inclusive) to `to` (exclusive).
    from: Vec<u8>,
    to: Vec<u8>,
    /// The number of the partially read shard, and the boundary at which to resume.
    resume_at: Option<(u64, u64)>,
}

/// The matching, unredacted entries of one log.
pub struct SelectedEntries {
    /// The log, with its name if that is known.
    pub object: ObjectRef,
    /// Each entry, and its time in ms since the Unix epoch.
    pub entries: Vec<(RedactedEntry, u64)>,
}

impl Selection {
    /// Creates a search over all logs of a namespace, both daily and named.
    pub fn in_namespace(namespace: NamespaceId, filter: Filter) -> Self {
        Self::in_key_range(keys::object_range(namespace), filter)
    }

    /// Creates a search over one log.
    pub fn in_log(object: &ObjectRef, filter: Filter) -> Self {
        let key = keys::object(object);
        let after = [&key[..], &[0]].concat();
        Self::in_key_range((key, after), filter)
    }

    fn in_key_range((from, to): (Vec<u8>, Vec<u8>), filter: Filter) -> Self {
        // Newest first, so that the search ends even if a log grows faster than it is read.
        Self { filter: Filter { order: Order::Desc, ..filter }, from, to, resume_at: None }
    }

    /// Whether all logs were searched.
    pub fn is_done(&self) -> bool {
        self.from >= self.to
    }

    /// Advances the search. Returns at most [`REDACT_ENTRIES_MAX`] entries, or `None` if this step found none.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn step(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<SelectedEntries>> {
        let mut rows_read = 0;
        for _ in 0..REDACT_LOGS_MAX {
            if self.is_done() || rows_read >= QUERY_ROWS_MAX {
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
                if let Some((_, boundary)) = self.resume_at.filter(|begun| begun.0 == shard.number)
                {
                    reader.resume(boundary);
                }
                matches =
                    reader.next(snapshot, &self.filter, REDACT_ENTRIES_MAX, &mut rows_read)?;
                self.resume_at = Some((shard.number, reader.boundary()));
            }
            let Some(matches) = matches else {
                self.from = [&key[..], &[0]].concat();
                continue;
            };
            let object =
                keys::split_object(&key).ok_or_else(|| inconsistent("invalid object key"))?;
            // An object that is created meanwhile must not come before this one.
            self.from = key;
            let unredacted = matches.iter().filter(|found| parse_redacted(&found.text).is_none());
            let entries = unredacted.map(to_redacted_entry).collect::<io::Result<Vec<_>>>()?;
            if !entries.is_empty() {
                return Ok(Some(SelectedEntries { object: ObjectRef { name, ..object }, entries }));
            }
        }
        Ok(None)
    }
}

fn to_redacted_entry(found: &Match) -> io::Result<(RedactedEntry, u64)> {
    #[derive(serde::Deserialize)]
    struct Start {
        id: String,
        timestamp: u64,
    }
    let Start { id, timestamp } = serde_json::from_slice(&found.text)?;
    Ok((RedactedEntry { index: found.sequence, id }, timestamp))
}
