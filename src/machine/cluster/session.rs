//! Sessions: a group of commands is applied once, however often a node sends it.
//!
//! A node opens a session and numbers its groups. The machine keeps the outcomes of a group until the node acknowledges
//! them in a later group. If the group arrives again, the stored outcomes are returned. After the acknowledgement, the
//! group's number is rejected, so a delayed copy is never applied a second time. Session numbers are never reused.
//! (Ongaro's dissertation, section 6.3.)

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;

use crate::format::{SESSION_OUTCOMES_MAX, SESSION_TTL_MS};
use crate::outcome::Outcome;
use crate::records::OUTCOMES;
use crate::table::{Overlay, Table, View, corrupt, read_as};
use crate::{SteadyMs, keys};

/// The stored record of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The node that opened the session.
    pub node: u64,
    /// When the session last applied a group, in ms of steady time.
    pub used_ms: SteadyMs,
    /// Groups below this sequence number are acknowledged, and their outcomes are deleted.
    pub acked_below: u64,
}

/// An in-memory copy of the open sessions' rows. Each node has at most one open session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sessions {
    open: BTreeMap<u64, (SessionRecord, BTreeSet<u64>)>,
}

/// The status of a group before it is applied.
pub(crate) enum GroupStatus {
    New,
    Applied(Vec<Outcome>),
    Unknown,
    Acknowledged,
    Full,
}

impl Sessions {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        let mut open = BTreeMap::new();
        for (key, value) in view.scan(Table::Session, &[], &[0xff; 9], usize::MAX)? {
            let session = keys::parse_sequence(&key).unwrap_or_default();
            let (from, to) = keys::outcome_range(session);
            let outcomes = view.scan(Table::Outcome, &from, &to, usize::MAX)?;
            let kept = outcomes.iter().filter_map(|(key, _)| keys::parse_sequence(key)).collect();
            open.insert(session, (codec::decode_stored(&value)?, kept));
        }
        Ok(Self { open })
    }

    /// Opens `session` for `node` and ends the node's earlier ones.
    pub(crate) fn open(
        &mut self,
        rows: &mut Overlay,
        steady_ms: SteadyMs,
        session: u64,
        node: u64,
    ) {
        self.close_if(rows, |record| record.node == node);
        let record = SessionRecord { node, used_ms: steady_ms, acked_below: 1 };
        rows.write(Table::Session, keys::session_key(session), &record);
        self.open.insert(session, (record, BTreeSet::new()));
    }

    /// Ends the sessions that were not used for [`SESSION_TTL_MS`].
    pub(crate) fn expire(&mut self, rows: &mut Overlay, steady_ms: SteadyMs) {
        self.close_if(rows, |record| record.used_ms.saturating_add(SESSION_TTL_MS) <= steady_ms);
    }

    pub(crate) fn group_status(
        &self,
        rows: &Overlay,
        session: u64,
        sequence: u64,
    ) -> io::Result<GroupStatus> {
        let Some((record, kept)) = self.open.get(&session) else { return Ok(GroupStatus::Unknown) };
        if sequence < record.acked_below {
            return Ok(GroupStatus::Acknowledged);
        }
        if kept.contains(&sequence) {
            let key = keys::outcome_key(session, sequence);
            let outcomes = read_as(&OUTCOMES, rows, Table::Outcome, &key)?;
            let outcomes = outcomes.ok_or_else(|| corrupt("a stored outcome is missing"))?;
            return Ok(GroupStatus::Applied(outcomes));
        }
        // The oldest group must never be rejected, because the node can acknowledge the later ones only after it.
        let is_oldest = kept.first().is_none_or(|first| sequence < *first);
        let has_capacity = kept.len() < SESSION_OUTCOMES_MAX;
        Ok(if has_capacity || is_oldest { GroupStatus::New } else { GroupStatus::Full })
    }

    /// Stores the encoded outcomes of a group for which [`Self::group_status`] returned `New`.
    pub(crate) fn store_outcomes(
        &mut self,
        rows: &mut Overlay,
        steady_ms: SteadyMs,
        session: u64,
        sequence: u64,
        outcomes: Vec<u8>,
    ) {
        let Some((record, kept)) = self.open.get_mut(&session) else { return };
        rows.put(Table::Outcome, keys::outcome_key(session, sequence), outcomes);
        kept.insert(sequence);
        record.used_ms = steady_ms;
        rows.write(Table::Session, keys::session_key(session), record);
    }

    /// Deletes the outcomes that the node has acknowledged.
    pub(crate) fn acknowledge(&mut self, rows: &mut Overlay, session: u64, acked_below: u64) {
        let Some((record, kept)) = self.open.get_mut(&session) else { return };
        if acked_below <= record.acked_below {
            return;
        }
        record.acked_below = acked_below;
        let still = kept.split_off(&acked_below);
        for sequence in std::mem::replace(kept, still) {
            rows.delete(Table::Outcome, keys::outcome_key(session, sequence));
        }
        rows.write(Table::Session, keys::session_key(session), record);
    }

    fn close_if(&mut self, rows: &mut Overlay, should_close: impl Fn(&SessionRecord) -> bool) {
        for (session, (_, kept)) in self.open.extract_if(.., |_, (record, _)| should_close(record))
        {
            for sequence in kept {
                rows.delete(Table::Outcome, keys::outcome_key(session, sequence));
            }
            rows.delete(Table::Session, keys::session_key(session));
        }
    }
}
