//! RocksDB's own metrics, set when the node's metrics are read.

use std::io;

use rocksdb::{ColumnFamily, DB, properties};

use tallykeep_runtime::metrics::{IntGaugeVec, gauges};

use super::rocks;

/// Updates the gauges of one RocksDB instance. `name` is its label value, and `families` must be all of its column
/// families.
pub(super) fn update_db_gauges(name: &str, db: &DB, families: &[&ColumnFamily]) -> io::Result<()> {
    let gauges = gauges();
    let sum = |property| -> io::Result<u64> {
        families.iter().map(|family| int_property(db, family, property)).sum()
    };
    let set = |gauge: &IntGaugeVec, value: u64| {
        gauge.with_label_values(&[name]).set(i64::try_from(value).unwrap_or(i64::MAX));
    };
    set(&gauges.memtable_bytes, sum(properties::CUR_SIZE_ALL_MEM_TABLES)?);
    set(&gauges.pending_compaction_bytes, sum(properties::ESTIMATE_PENDING_COMPACTION_BYTES)?);
    // These belong to the instance, so any family returns them.
    if let Some(family) = families.first() {
        let of = |property| int_property(db, family, property);
        set(&gauges.running_compactions, of(properties::NUM_RUNNING_COMPACTIONS)?);
        set(&gauges.running_flushes, of(properties::NUM_RUNNING_FLUSHES)?);
        set(&gauges.write_stopped, of(properties::IS_WRITE_STOPPED)?);
    }
    Ok(())
}

/// Updates the gauges of one table (RocksDB column family) of the state machine.
pub(super) fn update_table_gauges(name: &str, db: &DB, family: &ColumnFamily) -> io::Result<()> {
    let gauges = gauges();
    for (gauge, property) in [
        (&gauges.table_rows, properties::ESTIMATE_NUM_KEYS),
        (&gauges.table_bytes, properties::TOTAL_SST_FILES_SIZE),
    ] {
        let value = int_property(db, family, property)?;
        gauge.with_label_values(&[name]).set(i64::try_from(value).unwrap_or(i64::MAX));
    }
    Ok(())
}

fn int_property(
    db: &DB,
    family: &ColumnFamily,
    property: &properties::PropName,
) -> io::Result<u64> {
    let value = db.property_int_value_cf(family, property);
    let value =
        value.map_err(|error| rocks::to_io_error("read a property of", db.path(), &error))?;
    Ok(value.unwrap_or(0))
}
