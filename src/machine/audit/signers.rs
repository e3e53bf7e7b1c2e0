//! The public keys that verify the signatures on audit shards' trees: one for each node, and one for the log, whose
//! private key all nodes share.
//!
//! Private keys are never part of the state, so they are not in snapshots or backups either.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::{Event, Signer, Signers};

use crate::audit::{archive, ledger};
use crate::command::{Endorsement, Enroll};
use crate::error::ApplyResult;
use crate::outcome::Outcome;
use crate::table::{Table, View, read};
use crate::{Transaction, keys};

/// The stored public keys of the log and the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignersRecord {
    /// The public key that signs the logs' checkpoints. `None` if no node has registered its keys yet.
    pub log: Option<[u8; 32]>,
    /// The cluster's incarnation, which is part of the names of its logs.
    pub incarnation: u128,
    /// The public signing key of each node that has registered one, by node id.
    pub nodes: BTreeMap<u64, [u8; 32]>,
    /// The keys that the ledger has announced last.
    pub announced: Option<Signers>,
    /// The index of the event with that announcement.
    pub announcement: u64,
    /// The keys of which a majority must endorse the announced ones. Both are equal once that has happened.
    pub endorsed: Option<Signers>,
    /// Whether the chain of endorsements is broken, by a restore or by the loss of a majority of the keys.
    pub needs_recovery_key: bool,
}

impl SignersRecord {
    /// Returns the keys of the log and of these nodes, or `None` if one is not registered.
    pub fn select(&self, nodes: impl IntoIterator<Item = u64>) -> Option<Signers> {
        let nodes =
            nodes.into_iter().map(|node| Some(Signer { node, key: *self.nodes.get(&node)? }));
        Some(Signers { log: self.log?, nodes: nodes.collect::<Option<_>>()? })
    }
}

/// Reads the public keys of the log and the nodes.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_signers(view: &dyn View) -> io::Result<SignersRecord> {
    Ok(read(view, Table::Register, keys::SIGNERS)?.unwrap_or_default())
}

/// Stores a node's public signing key. The first node to do so also sets the key that signs the logs, which stays until
/// a node replaces it.
pub(crate) fn register_node_key(tx: &mut Transaction, enroll: &Enroll) -> ApplyResult<Outcome> {
    let mut record = load_signers(&tx.rows)?;
    let Enroll { node, key, log, replaces, incarnation } = enroll;
    if record.incarnation != *incarnation {
        // After a restore from a backup, the stored keys belong to the nodes of the old cluster.
        let incarnation = *incarnation;
        let needs_recovery_key = record.log.is_some();
        record = SignersRecord { incarnation, needs_recovery_key, ..SignersRecord::default() };
        archive::start_generation(tx)?;
        ledger::log(tx, &Event::Cluster { incarnation: format!("{incarnation:032x}") })?;
    }
    if record.nodes.insert(*node, *key) != Some(*key) {
        ledger::log(tx, &Event::NodeKey { node: *node, key: *key })?;
    }
    if record.log == *replaces && record.log != Some(*log) {
        record.log = Some(*log);
        ledger::log(tx, &Event::LogKey { key: *log })?;
    }
    tx.rows.write(Table::Register, keys::SIGNERS.to_vec(), &record);
    Ok(Outcome::Done)
}

/// Records in the ledger that the keys of `voters` sign from now on. Does nothing if the ledger says so already, or if a
/// key is not registered.
pub(crate) fn announce(tx: &mut Transaction, voters: &[u64]) -> ApplyResult<Outcome> {
    let mut record = load_signers(&tx.rows)?;
    let new = record.select(voters.iter().copied());
    let Some(new) = new.filter(|new| record.announced.as_ref() != Some(new)) else {
        return Ok(Outcome::Done);
    };
    let can_endorse = |old: &Signers| {
        old.nodes.iter().filter(|node| new.nodes.contains(node)).count() > old.nodes.len() / 2
    };
    if !record.endorsed.as_ref().is_some_and(can_endorse) {
        // A new chain begins, which serves the auditors who get their trust policy from now on.
        record.needs_recovery_key |= record.endorsed.replace(new.clone()).is_some();
    }
    record.announcement = ledger::log(tx, &Event::Signers(new.clone()))?;
    record.announced = Some(new);
    tx.rows.write(Table::Register, keys::SIGNERS.to_vec(), &record);
    Ok(Outcome::Done)
}

/// Records an endorsement in the ledger. Does nothing if its checkpoint ends before the last announcement.
pub(crate) fn endorse(tx: &mut Transaction, endorsement: &Endorsement) -> ApplyResult<Outcome> {
    let mut record = load_signers(&tx.rows)?;
    if record.announced.is_some() && record.announcement < endorsement.size {
        let event =
            ledger::log(tx, &Event::Endorsed { checkpoint: endorsement.checkpoint.clone() })?;
        // Until then, auditors cannot verify the archived files that the new keys have signed.
        archive::require_ledger_event(tx, event)?;
        record.endorsed.clone_from(&record.announced);
        record.needs_recovery_key &= !endorsement.is_by_recovery_key;
        tx.rows.write(Table::Register, keys::SIGNERS.to_vec(), &record);
    }
    Ok(Outcome::Done)
}
