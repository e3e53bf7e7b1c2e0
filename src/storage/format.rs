//! The format version of a data directory, which is stored in the file `FORMAT`.
//!
//! A build cannot distinguish files of another format from corrupt ones, and would quarantine them. So it checks this
//! file before it opens or locks anything else.

use std::path::Path;
use std::{fs, io};

use rocksdb::BlockBasedOptions;

use tallykeep_primitives::codec::{DATA_FORMAT, check_data_format};

use super::files;
use super::quarantine::PARTS;
use super::restoring::LOST_AND_FOUND;

const FILE: &str = "FORMAT";
/// The format of a data directory without a `FORMAT` file. The earliest builds did not write that file.
const UNMARKED_FORMAT: u32 = 1;
/// RocksDB's `format_version`. It is pinned because new RocksDB releases raise the default, and an earlier build could
/// not read such tables.
const TABLE_FORMAT: i32 = 7;

/// Checks that this build can open the data directory, which need not exist. Writes nothing.
///
/// # Errors
/// `Unsupported`, with instructions for the operator, if the directory has another format. An I/O error if `FORMAT` is
/// unreadable.
pub fn check_format(data_dir: &Path) -> io::Result<()> {
    let path = data_dir.join(FILE);
    let found = if path.exists() {
        let text =
            fs::read_to_string(&path).map_err(|error| files::with_context("read", &path, error))?;
        let invalid = |_| io::Error::other(format!("{} does not contain a number", path.display()));
        text.trim().parse().map_err(invalid)?
    } else if contains_data(data_dir) {
        UNMARKED_FORMAT
    } else {
        return Ok(());
    };
    check_data_format("the data directory", found)
}

/// Checks the format of a data directory. If the directory is new, creates it and durably writes `FORMAT` before any
/// data.
///
/// # Errors
/// See [`check_format`]. Also fails if the directory cannot be written.
pub fn prepare_data_dir(dir: &Path) -> io::Result<()> {
    check_format(dir)?;
    files::create_dirs(dir)?;
    if dir.join(FILE).exists() { Ok(()) } else { write_format(dir) }
}

/// Durably writes this build's format version into the data directory.
pub(super) fn write_format(data_dir: &Path) -> io::Result<()> {
    files::replace_file(data_dir, FILE, format!("{DATA_FORMAT}\n").as_bytes())
}

/// Returns true if a node has written to the data directory. Empty subdirectories are ignored, because they may be
/// mount points.
fn contains_data(data_dir: &Path) -> bool {
    let parts = PARTS.iter().filter_map(|part| fs::read_dir(data_dir.join(part)).ok());
    parts.flatten().flatten().any(|entry| entry.file_name() != LOST_AND_FOUND)
}

/// Returns the base options of all table files.
pub(super) fn table_options() -> BlockBasedOptions {
    let mut options = BlockBasedOptions::default();
    options.set_format_version(TABLE_FORMAT);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_that_contains_only_empty_mount_points_counts_as_new() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join("log").join(LOST_AND_FOUND)).unwrap();
        prepare_data_dir(data.path()).unwrap();
        fs::write(data.path().join("log/CURRENT"), "").unwrap();
        check_format(data.path()).unwrap();
    }
}
