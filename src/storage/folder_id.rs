//! The id of the data folder, in a file in `state/` and in `snapshots/`.

use std::io;
use std::path::Path;

use super::files;

const NAME: &str = "FOLDER_ID";

/// The id in `dir`, if it has one.
///
/// # Errors
/// If it cannot be read; `Corruption` if it is not an id.
pub(super) fn read(dir: &Path) -> io::Result<Option<u128>> {
    let path = dir.join(NAME);
    let Some(bytes) = files::read_if_there(&path)? else { return Ok(None) };
    let id = std::str::from_utf8(&bytes).ok().and_then(|text| text.split(' ').next());
    let id = id.and_then(|id| u128::from_str_radix(id, 16).ok());
    let id = id.filter(|id| line(*id).as_bytes() == bytes);
    id.map(Some).ok_or_else(|| files::damaged(&path, "invalid data folder id"))
}

/// Durably writes the id into `dir`.
///
/// # Errors
/// If it cannot be written.
pub(super) fn write(dir: &Path, id: u128) -> io::Result<()> {
    files::replace(dir, NAME, line(id).as_bytes())
}

/// The id and its checksum, which tells a damaged id from that of another folder.
fn line(id: u128) -> String {
    format!("{id:032x} {:08x}\n", crc32fast::hash(&id.to_be_bytes()))
}
