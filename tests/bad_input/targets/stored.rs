//! Fuzzes the decoders of the values that a node stores on disk.

use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep::fuzzing::{self, Stored};
use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::feed::{Expiries, Extent};
use tallykeep_machine::cluster::idempotency::{KeyRecord, KeyTotals};
use tallykeep_machine::cluster::session::SessionRecord;
use tallykeep_machine::cluster::token::{TokenRecord, TokenTotals};
use tallykeep_machine::limits::billing::{Account, BillingRecord, PeriodUsage};
use tallykeep_machine::limits::limiter::Cell;
use tallykeep_machine::limits::plan::PlanRecord;
use tallykeep_machine::limits::policy::{PolicyRecord, PolicyTotals};
use tallykeep_machine::limits::terms::TermsRecord;
use tallykeep_machine::{Machine, ObjectRecord, SettingsRecord, Table, keys, records};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec::{Format, Record};

use super::{Verdict, assert_stable_encoding, is_invalid_data};

/// Decodes a stored value. The first byte of the input selects the record type, and the rest is the
/// encoded value.
pub fn value(input: &[u8]) -> Verdict {
    let Some((kind, value)) = input.split_first() else { return Verdict::Rejected };
    match kind {
        0 => round_trip(Cell::FORMAT, value),
        1 => round_trip(ObjectRecord::FORMAT, value),
        2 => round_trip(SessionRecord::FORMAT, value),
        3 => round_trip(records::OUTCOMES, value),
        4 => entry(value),
        5 => registers(value),
        6 => round_trip_raft(Stored::Entry, value),
        7 => round_trip_raft(Stored::Vote, value),
        8 => round_trip_raft(Stored::LogId, value),
        9 => round_trip_raft(Stored::Membership, value),
        10 => round_trip_raft(Stored::SnapshotMeta, value),
        11 => round_trip(KeyRecord::FORMAT, value),
        12 => round_trip(KeyTotals::FORMAT, value),
        13 => round_trip(PolicyRecord::FORMAT, value),
        14 => round_trip(PolicyTotals::FORMAT, value),
        15 => round_trip(TokenRecord::FORMAT, value),
        16 => round_trip(TokenTotals::FORMAT, value),
        17 => round_trip(records::USAGE, value),
        18 => round_trip(SettingsRecord::FORMAT, value),
        19 => round_trip(Account::FORMAT, value),
        20 => round_trip(BillingRecord::FORMAT, value),
        21 => round_trip(PeriodUsage::FORMAT, value),
        22 => round_trip(Extent::FORMAT, value),
        23 => round_trip(Expiries::FORMAT, value),
        24 => round_trip(PlanRecord::FORMAT, value),
        25 => round_trip(TermsRecord::FORMAT, value),
        _ => Verdict::Rejected,
    }
}

fn round_trip<T: Serialize + DeserializeOwned>(format: Format<T>, value: &[u8]) -> Verdict {
    assert_stable_encoding(value, |bytes| format.recode(bytes), is_invalid_data)
}

fn round_trip_raft(kind: Stored, value: &[u8]) -> Verdict {
    assert_stable_encoding(value, |bytes| fuzzing::reencode_stored(kind, bytes), is_invalid_data)
}

/// Decodes a stored audit entry. Entries have a custom encoding, and their bodies may contain any
/// bytes.
fn entry(value: &[u8]) -> Verdict {
    match EntryRecord::decode(value) {
        Ok(record) => {
            assert_eq!(EntryRecord::decode(&record.encode()).ok(), Some(record));
            Verdict::Accepted
        }
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            Verdict::Rejected
        }
    }
}

/// Decodes the state machine's global fields (its registers). Their type is private, so this
/// function stores the bytes and loads a `Machine` from the store.
fn registers(value: &[u8]) -> Verdict {
    let mut store = Memory::default();
    store.put(Table::Register, keys::MACHINE.to_vec(), value.to_vec());
    match Machine::load(&store) {
        Ok(machine) => {
            assert_eq!(Machine::load(&store).ok(), Some(machine));
            Verdict::Accepted
        }
        Err(error) => {
            assert!(is_invalid_data(&error), "{error:?}");
            Verdict::Rejected
        }
    }
}
