//! The format of a data folder as a whole, which the file `FORMAT` names.
//!
//! A build cannot tell files of another format from corrupt ones, and would quarantine them. So it checks this file before
//! it opens or locks anything else.

use std::path::Path;
use std::{fs, io};

use rocksdb::BlockBasedOptions;

use tallykeep_primitives::codec::{DATA_FORMAT, check_data_format};

use super::files;
use super::quarantine::PARTS;
use super::restoring::LOST_AND_FOUND;

const FILE: &str = "FORMAT";
/// The format of data without that file, which tallykeep 0.1.0 did not write.
const UNMARKED_FORMAT: u32 = 1;
/// RocksDB's `format_version`. Its default grows with its releases, and an earlier build could not read such tables.
const TABLE_FORMAT: i32 = 7;

/// Checks that this build can open the data folder, which need not exist. Changes nothing.
///
/// # Errors
/// `Unsupported`, with instructions for the operator, if the folder has another format. Also if `FORMAT` is unreadable.
pub fn check_format(data: &Path) -> io::Result<()> {
    let path = data.join(FILE);
    let found = if path.exists() {
        let text = fs::read_to_string(&path).map_err(|error| files::fault("read", &path, error))?;
        let invalid = |_| io::Error::other(format!("{} does not contain a number", path.display()));
        text.trim().parse().map_err(invalid)?
    } else if contains_data(data) {
        UNMARKED_FORMAT
    } else {
        return Ok(());
    };
    check_data_format("the data folder", found)
}

/// Checks the format of a data folder. A new folder is created, and durably marked before any data is written to it.
///
/// # Errors
/// As [`check_format`], and if the folder cannot be written.
pub fn prepare_folder(data: &Path) -> io::Result<()> {
    check_format(data)?;
    files::create_dirs(data)?;
    if data.join(FILE).exists() { Ok(()) } else { write_format(data) }
}

/// Durably marks the folder `data` with this build's format.
pub(super) fn write_format(data: &Path) -> io::Result<()> {
    files::replace(data, FILE, format!("{DATA_FORMAT}\n").as_bytes())
}

/// Whether a node has written to the folder. An empty part does not count, because it may be a mount point.
fn contains_data(data: &Path) -> bool {
    let parts = PARTS.iter().filter_map(|part| fs::read_dir(data.join(part)).ok());
    parts.flatten().flatten().any(|entry| entry.file_name() != LOST_AND_FOUND)
}

/// The options from which those of every table file begin.
pub(super) fn table_options() -> BlockBasedOptions {
    let mut options = BlockBasedOptions::default();
    options.set_format_version(TABLE_FORMAT);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_with_only_new_volumes_is_new() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join("log").join(LOST_AND_FOUND)).unwrap();
        prepare_folder(data.path()).unwrap();
        fs::write(data.path().join("log/CURRENT"), "").unwrap();
        check_format(data.path()).unwrap();
    }
}
