//! Values on a node's disk.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep::fuzzing::{self, Stored};
use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::idempotency::{KeyRecord, KeysRecord};
use tallykeep_machine::limiter::Cell;
use tallykeep_machine::policy::{PoliciesRecord, PolicyRecord};
use tallykeep_machine::session::SessionRecord;
use tallykeep_machine::token::{TokenRecord, TokensRecord};
use tallykeep_machine::{
    Machine, NamespaceId, NamespaceUsage, ObjectRecord, Outcome, SettingsRecord, Table, keys,
};
use tallykeep_memory::Memory;
use tallykeep_types::codec;

use super::{Verdict, is_invalid_data, stable};

/// `sort (1) ‖ value`.
pub fn value(input: &[u8]) -> Verdict {
    let Some((sort, value)) = input.split_first() else { return Verdict::Refused };
    match sort {
        0 => again::<Cell>(value),
        1 => again::<ObjectRecord>(value),
        2 => again::<SessionRecord>(value),
        3 => again::<Vec<Outcome>>(value),
        4 => entry(value),
        5 => registers(value),
        6 => stored(Stored::Entry, value),
        7 => stored(Stored::Vote, value),
        8 => stored(Stored::LogId, value),
        9 => stored(Stored::Membership, value),
        10 => stored(Stored::SnapshotMeta, value),
        11 => again::<KeyRecord>(value),
        12 => again::<KeysRecord>(value),
        13 => again::<PolicyRecord>(value),
        14 => again::<PoliciesRecord>(value),
        15 => again::<TokenRecord>(value),
        16 => again::<TokensRecord>(value),
        17 => again::<BTreeMap<NamespaceId, NamespaceUsage>>(value),
        18 => again::<SettingsRecord>(value),
        _ => Verdict::Refused,
    }
}

fn again<T: Serialize + DeserializeOwned>(value: &[u8]) -> Verdict {
    stable(value, |bytes| Ok(codec::encode(&codec::decode::<T>(bytes)?)), is_invalid_data)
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
