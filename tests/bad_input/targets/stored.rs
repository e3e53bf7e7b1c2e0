//! Values on a node's disk.

use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep::fuzzing::{self, Stored};
use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::feed::{Expiries, Extent};
use tallykeep_machine::cluster::idempotency::{KeyRecord, KeysRecord};
use tallykeep_machine::cluster::session::SessionRecord;
use tallykeep_machine::cluster::token::{TokenRecord, TokensRecord};
use tallykeep_machine::limits::limiter::{Cell, Meters, MetersRecord};
use tallykeep_machine::limits::policy::{PoliciesRecord, PolicyRecord};
use tallykeep_machine::limits::sweep::SweepRecord;
use tallykeep_machine::{Machine, ObjectRecord, SettingsRecord, Table, keys, records};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec::{Format, Record};

use super::{Verdict, is_invalid_data, stable};

/// `sort (1) ‖ value`.
pub fn value(input: &[u8]) -> Verdict {
    let Some((sort, value)) = input.split_first() else { return Verdict::Refused };
    match sort {
        0 => again(Cell::FORMAT, value),
        1 => again(ObjectRecord::FORMAT, value),
        2 => again(SessionRecord::FORMAT, value),
        3 => again(records::ANSWER, value),
        4 => entry(value),
        5 => registers(value),
        6 => stored(Stored::Entry, value),
        7 => stored(Stored::Vote, value),
        8 => stored(Stored::LogId, value),
        9 => stored(Stored::Membership, value),
        10 => stored(Stored::SnapshotMeta, value),
        11 => again(KeyRecord::FORMAT, value),
        12 => again(KeysRecord::FORMAT, value),
        13 => again(PolicyRecord::FORMAT, value),
        14 => again(PoliciesRecord::FORMAT, value),
        15 => again(TokenRecord::FORMAT, value),
        16 => again(TokensRecord::FORMAT, value),
        17 => again(records::USAGE, value),
        18 => again(SettingsRecord::FORMAT, value),
        19 => again(Meters::FORMAT, value),
        20 => again(MetersRecord::FORMAT, value),
        21 => again(SweepRecord::FORMAT, value),
        22 => again(Extent::FORMAT, value),
        23 => again(Expiries::FORMAT, value),
        _ => Verdict::Refused,
    }
}

fn again<T: Serialize + DeserializeOwned>(format: Format<T>, value: &[u8]) -> Verdict {
    stable(value, |bytes| format.recode(bytes), is_invalid_data)
}

fn stored(what: Stored, value: &[u8]) -> Verdict {
    stable(value, |bytes| fuzzing::stored(what, bytes), is_invalid_data)
}

/// A log entry's row has its own encoding, and its body may be any bytes.
fn entry(value: &[u8]) -> Verdict {
    match EntryRecord::decode(value) {
        Ok(record) => {
            assert_eq!(EntryRecord::decode(&record.encode()).ok(), Some(record));
            Verdict::Taken
        }
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            Verdict::Refused
        }
    }
}

/// Only the machine can decode its registers.
fn registers(value: &[u8]) -> Verdict {
    let mut store = Memory::default();
    store.put(Table::Register, keys::MACHINE.to_vec(), value.to_vec());
    match Machine::load(&store) {
        Ok(machine) => {
            assert_eq!(Machine::load(&store).ok(), Some(machine));
            Verdict::Taken
        }
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            Verdict::Refused
        }
    }
}
