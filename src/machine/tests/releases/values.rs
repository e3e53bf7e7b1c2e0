//! Tests the encoding of every variant of every command, outcome and row.

use std::any::type_name;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec::{Format, Record};

use super::generator::generate;
use super::{ADVICE, read_samples, write_sample};
use crate::*;

/// The generated values of a release, hex-encoded.
#[derive(Serialize, Deserialize)]
struct Values {
    version_max: u8,
    commands: BTreeSet<String>,
    rows: Vec<BTreeSet<String>>,
}

fn encode_command(command: &Command) -> String {
    hex::encode(codec::encode_versioned(VERSION_MIN, command))
}

/// Reads each release's values. The commands get the version of [`encode_command`], because theirs is no part of the layout.
fn read_values() -> impl Iterator<Item = (PathBuf, Values)> {
    read_samples::<Values>("values").map(|(path, values)| {
        let commands = values.commands.iter().map(|it| format!("{VERSION_MIN:02x}{}", &it[2..]));
        (path, Values { commands: commands.collect(), ..values })
    })
}

/// Returns the name of a format's type, and its generated values.
fn encode_all<T: Serialize + DeserializeOwned>(
    format: Format<T>,
) -> (&'static str, BTreeSet<String>) {
    let encode = |value: &T| {
        let bytes = format.encode(value);
        assert_eq!(format.recode(&bytes).unwrap(), bytes, "{}", type_name::<T>());
        hex::encode(bytes)
    };
    (type_name::<T>(), generate().iter().map(encode).collect())
}

/// Generates each kind of row. The samples identify a kind by its position here.
fn encode_rows() -> Vec<(&'static str, BTreeSet<String>)> {
    let rows = vec![
        encode_all(limits::billing::Account::FORMAT),
        encode_all(audit::archive::ArchiveRecord::FORMAT),
        encode_all(limits::billing::BillingRecord::FORMAT),
        encode_all(limits::limiter::Cell::FORMAT),
        encode_all(audit::feed::Expiries::FORMAT),
        encode_all(audit::feed::Extent::FORMAT),
        encode_all(limits::billing::FinishedGrant::FORMAT),
        encode_all(cluster::idempotency::KeyRecord::FORMAT),
        encode_all(cluster::idempotency::KeyTotals::FORMAT),
        encode_all(ObjectRecord::FORMAT),
        encode_all(limits::billing::PeriodUsage::FORMAT),
        encode_all(limits::plan::PlanRecord::FORMAT),
        encode_all(limits::terms::TermsRecord::FORMAT),
        encode_all(limits::policy::PolicyTotals::FORMAT),
        encode_all(limits::policy::PolicyRecord::FORMAT),
        encode_all(audit::dry_run::DryRunCursor::FORMAT),
        encode_all(audit::head::RecordedHead::FORMAT),
        encode_all(Registers::FORMAT),
        encode_all(limits::reservation::ReservationRecord::FORMAT),
        encode_all(limits::reservation::ReservationsRecord::FORMAT),
        encode_all(cluster::idempotency::KeyUsage::FORMAT),
        encode_all(cluster::session::SessionRecord::FORMAT),
        encode_all(SettingsRecord::FORMAT),
        encode_all(audit::signers::SignersRecord::FORMAT),
        encode_all(cluster::token::TokenRecord::FORMAT),
        encode_all(cluster::token::TokenTotals::FORMAT),
        encode_all(limits::billing::TypeTotals::FORMAT),
        encode_all(audit::archive::Watermark::FORMAT),
        encode_all(audit::witnesses::WitnessesRecord::FORMAT),
        encode_all(records::OUTCOMES),
        encode_all(records::LEGAL_HOLDS),
        encode_all(records::OPEN_RESERVATIONS),
        encode_all(records::USAGE),
        encode_all(records::VERSION),
        encode_all(limits::caps::CapsRecord::FORMAT),
        encode_all(limits::billing::GrantHistory::FORMAT),
        encode_all(limits::billing::MonthsRecord::FORMAT),
        encode_all(records::HOLD_NAMESPACES),
        encode_all(records::SWEEP_CURSORS),
    ];
    let formats = fs::read_to_string("records.rs").unwrap().matches("Format::new").count();
    assert_eq!(rows.len(), formats, "append each new format of records.rs to this list");
    rows
}

#[test]
fn commands_that_a_release_cannot_read_require_a_later_version() {
    for (path, released) in read_values().filter(|(_, it)| it.version_max >= VERSION_SERVED_MIN) {
        for command in generate::<Command>() {
            let is_known = released.commands.contains(&encode_command(&command));
            assert!(
                is_known || command.min_version() > released.version_max,
                "{command:?} is not in {path:?}, so it needs a new version in description.rs. {ADVICE}"
            );
        }
    }
}

#[test]
fn released_commands_outcomes_and_rows_keep_their_encoding() {
    let commands = ("Command", generate().iter().map(encode_command).collect());
    let current = [vec![commands], encode_rows()].concat();
    for (path, Values { commands, rows, .. }) in read_values() {
        for (released, (name, values)) in [commands].into_iter().chain(rows).zip(&current) {
            if let Some(value) = released.difference(values).next() {
                panic!("no {name} is encoded as {value} any more, unlike in {path:?}. {ADVICE}");
            }
        }
    }
}

#[test]
#[ignore = "writes tests/data/formats"]
fn write_samples() {
    let commands = generate().iter().map(encode_command).collect();
    let rows = encode_rows().into_iter().map(|(_, values)| values).collect();
    write_sample("values", &Values { version_max: VERSION_MAX, commands, rows });
}
