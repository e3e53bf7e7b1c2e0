//! A checkpoint's manifest: which files it has, so that it can be sent and checked.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::SNAPSHOT_FILES_MAX;
use tallykeep_primitives::codec::{self, Format};
use tallykeep_runtime::damage::Damage;

use super::files;
use super::verify::{self, Verified};

/// The manifest's file, beside the files that it lists.
const MANIFEST: &str = "CHECKPOINT";
const NAME_BYTES_MAX: usize = 255;
/// How much of a file is verified at once.
const PIECE_BYTES: usize = 256 * 1024;

/// The content of a checkpoint. It is stored beside the files, followed by a CRC-32, and sent before them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The caller's data about the checkpoint.
    pub meta: Vec<u8>,
    /// All files, sorted by name.
    pub files: Vec<FileEntry>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// A plain file name.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The CRC-32C of all its bytes. For a table file it is the one from when the file was written.
    pub crc32c: u32,
}

tallykeep_primitives::records! { Manifest = Format::new("the manifest of a checkpoint"); }

impl Manifest {
    /// Bytes of all files together.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// The file with this name.
    pub fn file(&self, name: &str) -> Option<&FileEntry> {
        let found = self.files.binary_search_by(|file| file.name.as_str().cmp(name)).ok()?;
        self.files.get(found)
    }

    /// Refuses invalid and duplicate names, and more files than any state has, because a manifest may come from another
    /// machine.
    ///
    /// # Errors
    /// `InvalidData`.
    pub fn check(&self) -> io::Result<()> {
        let invalid = |message| Err(io::Error::new(io::ErrorKind::InvalidData, message));
        if self.files.len() > SNAPSHOT_FILES_MAX {
            return invalid(format!("too many files in a checkpoint: {}", self.files.len()));
        }
        for file in &self.files {
            let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            let fits = (1..=NAME_BYTES_MAX).contains(&file.name.len());
            if !fits || !file.name.bytes().all(plain) || file.name.starts_with('.') {
                return invalid(format!("invalid checkpoint file name {:?}", file.name));
            }
            if file.name == MANIFEST {
                return invalid("the checkpoint's manifest lists itself".to_owned());
            }
        }
        if !self.files.is_sorted_by(|a, b| a.name < b.name) {
            return invalid("the checkpoint's files are not sorted".to_owned());
        }
        Ok(())
    }
}

/// Describes the files of the checkpoint in `dir`. Reads only the small ones: tables have their checksums already.
///
/// # Errors
/// If the files cannot be read. `Corruption` if the checkpoint's `MANIFEST` is damaged.
pub(super) fn describe(dir: &Path) -> io::Result<Vec<FileEntry>> {
    let mut found = Vec::new();
    for name in files::names(dir)? {
        if name != MANIFEST && !name.ends_with(".sst") {
            let (bytes, crc32c) = files::checksum(&dir.join(&name))?;
            found.push(FileEntry { name, bytes, crc32c });
        }
    }
    // This verifies the others, so it comes after their checksums.
    found.extend(verify::tables_at(dir)?);
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

/// Makes the manifest of the files in `dir`, and writes it beside them, durably.
///
/// # Errors
/// As [`describe`], or if the manifest cannot be written.
pub(super) fn write_manifest(dir: &Path, meta: Vec<u8>) -> io::Result<Manifest> {
    let manifest = Manifest { meta, files: describe(dir)? };
    manifest.check()?;
    store_manifest(dir, &manifest)?;
    Ok(manifest)
}

/// Writes a manifest, and makes it durable together with the names of the files in `dir`.
pub(super) fn store_manifest(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let mut bytes = codec::encode(manifest);
    let crc = crc32fast::hash(&bytes).to_le_bytes();
    bytes.extend_from_slice(&crc);
    files::write_synced(&dir.join(MANIFEST), &bytes)?;
    files::sync_dir(dir)
}

/// Reads the manifest in `dir`.
///
/// # Errors
/// If there is none (`NotFound`), or it is corrupt (`Corruption`).
pub(super) fn read_manifest(dir: &Path) -> io::Result<Manifest> {
    let path = dir.join(MANIFEST);
    let bytes = fs::read(&path).map_err(|error| files::fault("read", &path, error))?;
    let manifest = match bytes.split_last_chunk() {
        Some((body, crc)) if crc32fast::hash(body).to_le_bytes() == *crc => {
            codec::decode::<Manifest>(body).map_err(|error| files::damaged(&path, error))?
        }
        _ => return Err(files::damaged(&path, "checksum mismatch")),
    };
    manifest.check().map_err(|error| files::damaged(&path, error))?;
    Ok(manifest)
}

/// Checks that `dir` holds the files of `manifest`, complete and unchanged, and no others, because RocksDB might read
/// those too. The tables must also be as they were written, whoever has made the manifest.
///
/// # Errors
/// If a file cannot be read; `Corruption`, naming the file, if it is not as listed.
pub(super) fn verify(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    manifest.check()?;
    let names = files::names(dir)?;
    if let Some(other) =
        names.iter().find(|name| *name != MANIFEST && manifest.file(name).is_none())
    {
        return Err(files::damaged(&dir.join(other), "not in the manifest"));
    }
    for file in &manifest.files {
        // The caller decides whether to report a corruption.
        let mut file = Verified::open(dir, file, &Damage::default())?;
        while !file.piece(PIECE_BYTES)?.is_empty() {}
    }
    let tables = verify::tables_at(dir)?;
    match tables.iter().find(|table| manifest.file(&table.name) != Some(table)) {
        Some(table) => Err(files::damaged(&dir.join(&table.name), "checksum mismatch")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn folder() -> TempDir {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("000012.dat"), vec![7; 300_000]).unwrap();
        fs::write(dir.path().join("CURRENT"), b"MANIFEST-000005\n").unwrap();
        dir
    }

    fn refusal(result: io::Result<()>) -> String {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        error.to_string()
    }

    #[test]
    fn a_manifest_describes_its_folder() {
        let dir = folder();
        assert_eq!(read_manifest(dir.path()).unwrap_err().kind(), io::ErrorKind::NotFound);
        let written = write_manifest(dir.path(), b"meta".to_vec()).unwrap();
        assert_eq!(read_manifest(dir.path()).unwrap(), written);
        assert_eq!((written.files.len(), written.bytes()), (2, 300_016));
        verify(dir.path(), &written).unwrap();
    }

    #[test]
    fn every_alteration_is_found() {
        let dir = folder();
        let manifest = write_manifest(dir.path(), Vec::new()).unwrap();
        let table = dir.path().join("000012.dat");
        let check = || refusal(verify(dir.path(), &manifest));

        let mut bytes = fs::read(&table).unwrap();
        bytes[299_999] ^= 1;
        fs::write(&table, &bytes).unwrap();
        assert!(check().contains("000012.dat: checksum mismatch"));
        fs::write(&table, &bytes[..299_999]).unwrap();
        assert!(check().contains("299999 bytes"));
        fs::remove_file(&table).unwrap();
        assert!(verify(dir.path(), &manifest).is_err());
        bytes[299_999] ^= 1;
        fs::write(&table, &bytes).unwrap();
        verify(dir.path(), &manifest).unwrap();
        fs::write(dir.path().join("000013.log"), b"").unwrap();
        assert!(check().contains("000013.log: not in the manifest"));

        let path = dir.path().join(MANIFEST);
        let mut bytes = fs::read(&path).unwrap();
        bytes[5] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(refusal(read_manifest(dir.path()).map(drop)).contains("checksum mismatch"));
    }

    #[test]
    fn names_that_lead_elsewhere_are_refused() {
        for name in ["", "..", ".hidden", "a/b", "a\\b", "/etc/passwd", "a\0", MANIFEST] {
            let file = FileEntry { name: name.to_owned(), bytes: 0, crc32c: 0 };
            let manifest = Manifest { meta: Vec::new(), files: vec![file] };
            refusal(manifest.check());
        }
        let file = FileEntry { name: "twice".to_owned(), bytes: 0, crc32c: 0 };
        refusal(Manifest { meta: Vec::new(), files: vec![file.clone(), file] }.check());
    }
}
