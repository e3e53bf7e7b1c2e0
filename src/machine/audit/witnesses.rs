//! The last checkpoint of the ledger that each outside witness has cosigned.
//!
//! It is state, so that every node can serve it. It is no event of the ledger: that would have to be cosigned in turn.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::command::Witnessed;
use crate::format::WITNESS_NOTES_MAX;
use crate::outcome::Outcome;
use crate::table::{Table, View, read};
use crate::{Transaction, keys};

/// What a witness has cosigned last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessedNote {
    /// The number of the ledger's events that it covers.
    pub size: u64,
    /// When it was stored, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The checkpoint, signed by the log, by a majority of the nodes, and by the witness.
    pub note: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct WitnessesRecord {
    /// The ledger of another incarnation is another log to a witness.
    incarnation: u128,
    /// By the name of the witness's key.
    notes: BTreeMap<String, WitnessedNote>,
}

/// The last note of each witness about this incarnation's ledger, by the name of the witness's key.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn notes(view: &dyn View, incarnation: u128) -> io::Result<BTreeMap<String, WitnessedNote>> {
    let record: WitnessesRecord = read(view, Table::Register, keys::WITNESSES)?.unwrap_or_default();
    Ok(if record.incarnation == incarnation { record.notes } else { BTreeMap::new() })
}

/// Stores the notes, except for those that another node has overtaken.
pub(crate) fn witnessed(tx: &mut Transaction, new: &Witnessed) -> io::Result<Outcome> {
    let (incarnation, size, at_ms) = (new.incarnation, new.size, tx.now_ms());
    let mut notes = notes(&tx.rows, incarnation)?;
    for (name, note) in &new.notes {
        if notes.get(name).is_none_or(|last| last.size <= size) {
            notes.insert(name.clone(), WitnessedNote { size, at_ms, note: note.clone() });
        }
    }
    // Witnesses that were removed from the nodes' files fall behind, and make room.
    while notes.len() > WITNESS_NOTES_MAX {
        let oldest = notes.iter().min_by_key(|(_, note)| (note.size, note.at_ms));
        let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
        notes.remove(&oldest);
    }
    let record = WitnessesRecord { incarnation, notes };
    tx.rows.write(Table::Register, keys::WITNESSES.to_vec(), &record);
    Ok(Outcome::Done)
}
