//! The version of a data folder as a whole.
//!
//! A build cannot tell files of a later format from damaged ones, and would set them aside. So before a later build writes
//! such files, it writes its number into the file `FORMAT`. Without that file, the number is 1.

use std::path::Path;
use std::{fs, io};

use rocksdb::BlockBasedOptions;

use super::files;

const FILE: &str = "FORMAT";
const FORMAT: &str = "1";
/// RocksDB's `format_version`. Its default grows with its releases, and an earlier build could not read such tables.
const TABLE_FORMAT: i32 = 7;

/// Checks that this build can open the data folder, which need not exist.
///
/// # Errors
/// If it cannot, with what to do.
pub fn check_format(data: &Path) -> io::Result<()> {
    let path = data.join(FILE);
    if !path.exists() {
        return Ok(());
    }
    let found = fs::read_to_string(&path).map_err(|error| files::fault("read", &path, error))?;
    match found.trim() {
        FORMAT => Ok(()),
        later => Err(io::Error::other(format!(
            "the data folder has format {later}, but this build supports format {FORMAT}: upgrade this node"
        ))),
    }
}

/// The options from which those of every table file begin.
pub(super) fn table_options() -> BlockBasedOptions {
    let mut options = BlockBasedOptions::default();
    options.set_format_version(TABLE_FORMAT);
    options
}
