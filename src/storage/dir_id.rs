//! The id of the data directory, which is stored in a file in both `state/` and `snapshots/`.

use std::io;
use std::path::Path;

use super::files;

const NAME: &str = "DIRECTORY_ID";

/// Reads the data directory id from `dir`. Returns `None` if no id has been written.
///
/// # Errors
/// If the file cannot be read; `Corruption` if it does not contain a valid id.
pub(super) fn read(dir: &Path) -> io::Result<Option<u128>> {
    let path = dir.join(NAME);
    let Some(bytes) = files::read_if_exists(&path)? else { return Ok(None) };
    let id = std::str::from_utf8(&bytes).ok().and_then(|text| text.split(' ').next());
    let id = id.and_then(|id| u128::from_str_radix(id, 16).ok());
    let id = id.filter(|id| format_id(*id).as_bytes() == bytes);
    id.map(Some).ok_or_else(|| files::corruption(&path, "invalid data directory id"))
}

/// Durably writes the data directory id into `dir`.
///
/// # Errors
/// If the file cannot be written.
pub(super) fn write(dir: &Path, id: u128) -> io::Result<()> {
    files::replace_file(dir, NAME, format_id(id).as_bytes())
}

/// Formats a data directory id with a checksum, which distinguishes a corrupt id from the id of another data directory.
fn format_id(id: u128) -> String {
    format!("{id:032x} {:08x}\n", crc32fast::hash(&id.to_be_bytes()))
}
