//! The last checkpoint of the ledger that each outside witness has cosigned.
//!
//! These checkpoints are replicated state, so that every node can serve them. They are not ledger events, because each
//! such event would have to be cosigned in turn.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::command::CosignedNotes;
use crate::error::ApplyResult;
use crate::format::WITNESS_NOTES_MAX;
use crate::outcome::Outcome;
use crate::table::{Table, View, read};
use crate::{Transaction, keys};

/// The latest ledger checkpoint that a witness has cosigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessedNote {
    /// The number of ledger events that the checkpoint covers.
    pub size: u64,
    /// When the checkpoint was stored, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The checkpoint, signed by the log, by a majority of the nodes, and by the witness.
    pub note: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct WitnessesRecord {
    /// The incarnation that the cosigned checkpoints belong to. Witnesses treat each incarnation's ledger as a separate
    /// log.
    incarnation: u128,
    /// The latest checkpoint that each witness has cosigned, by the name of the witness's key.
    notes: BTreeMap<String, WitnessedNote>,
}

/// Reads the latest checkpoint of this incarnation's ledger that each witness has cosigned, by the name of the
/// witness's key.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_checkpoints(
    view: &dyn View,
    incarnation: u128,
) -> io::Result<BTreeMap<String, WitnessedNote>> {
    let record: WitnessesRecord = read(view, Table::Register, keys::WITNESSES)?.unwrap_or_default();
    Ok(if record.incarnation == incarnation { record.notes } else { BTreeMap::new() })
}

/// Stores each witness's cosigned checkpoint, unless a larger checkpoint is already stored for that witness.
pub(crate) fn store_checkpoints(tx: &mut Transaction, new: &CosignedNotes) -> ApplyResult<Outcome> {
    let incarnation = new.incarnation;
    let size = new.size;
    let at_ms = tx.now_ms();
    let mut notes = load_checkpoints(&tx.rows, incarnation)?;
    for (name, note) in &new.notes {
        if notes.get(name).is_none_or(|last| last.size <= size) {
            notes.insert(name.clone(), WitnessedNote { size, at_ms, note: note.clone() });
        }
    }
    // Evicts the oldest notes, which belong to witnesses that were removed from the configuration.
    while notes.len() > WITNESS_NOTES_MAX {
        let oldest = notes.iter().min_by_key(|(_, note)| (note.size, note.at_ms));
        let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
        notes.remove(&oldest);
    }
    let record = WitnessesRecord { incarnation, notes };
    tx.rows.write(Table::Register, keys::WITNESSES.to_vec(), &record);
    Ok(Outcome::Done)
}
