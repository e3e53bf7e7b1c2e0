//! Invariant: once a redaction is reported as done, the redacted text is neither on a member's disk nor in the archive.
//!
//! Like a real disk, a simulated disk retains purged or truncated entries and overwritten rows. These remnants stay
//! until the node erases them, and snapshots can copy them to other nodes.

use std::fs;
use std::path::Path;

use memchr::memmem;

use tallykeep_machine::Write;
use tallykeep_primitives::codec;

use crate::environment::disk::{LogWrite, StateImage};
use crate::environment::host::Host;
use crate::environment::world::{World, lock};
use crate::invariants::archived;

pub const INVARIANT: &str = "no copy of a redacted text remains";

/// Searches a machine's disk for `texts`, in both durable data and unsynced writes that may survive a crash.
///
/// # Errors
/// If the disk contains one of the texts.
pub fn check(host: &Host, texts: &[String]) -> Result<(), String> {
    let search = |location: &str, bytes: &[u8]| match find(texts, bytes) {
        Some(text) => Err(format!("node {} has {text} in {location}", host.id)),
        None => Ok(()),
    };
    let log = lock(&host.disk.log);
    log.durable.entries.values().try_for_each(|entry| search("its log", entry))?;
    log.durable.remnants.iter().try_for_each(|(_, entry)| search("the files of its log", entry))?;
    for write in &log.written {
        if let LogWrite::Append(_, entry) = write {
            search("its log", entry)?;
        }
    }
    let state = lock(&host.disk.state);
    let StateImage { rows, remnants, .. } = &state.durable;
    search("its state", &codec::encode_versioned(1, rows))?;
    remnants.iter().try_for_each(|(_, (_, row))| search("the files of its state", row))?;
    for write in state.written.iter().flat_map(|commit| &commit.effects.writes) {
        if let Write::Put { value, .. } | Write::Insert { value, .. } = write {
            search("its state", value)?;
        }
    }
    search_files(&host.dir().join("snapshots"), &search)
}

/// # Errors
/// If a file in the archive contains one of the texts.
pub fn check_archive(world: &World, texts: &[String]) -> Result<(), String> {
    for (path, file) in lock(&world.bucket).files() {
        if let Some(text) = find(texts, &archived::decompress(&file).0) {
            return Err(format!("the archive has {text} in {path}"));
        }
    }
    Ok(())
}

fn find<'a>(texts: &'a [String], bytes: &[u8]) -> Option<&'a String> {
    texts.iter().find(|text| memmem::find(bytes, text.as_bytes()).is_some())
}

fn search_files(
    dir: &Path,
    search: &impl Fn(&str, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    for entry in fs::read_dir(dir).expect("the directory is accessible") {
        let path = entry.expect("the directory is accessible").path();
        match path.is_dir() {
            true => search_files(&path, search)?,
            false => search("a snapshot", &fs::read(&path).expect("the file is accessible"))?,
        }
    }
    Ok(())
}
