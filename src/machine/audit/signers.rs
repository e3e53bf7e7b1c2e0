//! The public keys that verify the signatures on audit shards' trees: one for each node, and one for the log, whose
//! private key all nodes share.
//!
//! Private keys are never part of the state, so they are not in snapshots or backups either.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_tlog::Event;

use crate::audit::{archive, ledger};
use crate::command::Enroll;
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
pub(crate) fn register_node_key(tx: &mut Transaction, enroll: &Enroll) -> io::Result<Outcome> {
    let mut record = load_signers(&tx.rows)?;
    let Enroll { node, key, log, replaces, incarnation } = enroll;
    if record.incarnation != *incarnation {
        // After a restore from a backup, the stored keys belong to the nodes of the old cluster.
        record = SignersRecord { incarnation: *incarnation, ..SignersRecord::default() };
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
