//! A checkpoint's manifest, which lists its files so that they can be sent and verified.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::SNAPSHOT_FILES_MAX;
use tallykeep_primitives::codec::{self, Format};
use tallykeep_runtime::corruption::CorruptionMonitor;

use super::files;
use super::verify::{self, VerifyingReader};

/// Name of the manifest file, which is stored next to the files that it lists.
const MANIFEST: &str = "CHECKPOINT";
const NAME_BYTES_MAX: usize = 255;
/// Size of the chunks in which a file is read for verification.
const CHUNK_BYTES: usize = 256 * 1024;

/// The list of the files in a RocksDB checkpoint. It is stored next to the files, with a CRC-32 appended. In a
/// transfer, it is sent before the files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Opaque metadata that the checkpoint's creator supplied.
    pub meta: Vec<u8>,
    /// All files, sorted by name.
    pub files: Vec<FileEntry>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// The file's name, without a directory.
    pub name: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// The CRC-32C of the file. For a table file, this is the checksum that RocksDB computed while writing it.
    pub crc32c: u32,
}

tallykeep_primitives::records! { Manifest = Format::new("the manifest of a checkpoint"); }

impl Manifest {
    /// Returns the total size of all files, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the total size of the table files that are not among `others`, in bytes.
    pub fn table_bytes_except(&self, others: &[FileEntry]) -> u64 {
        let others: HashSet<_> = others.iter().map(|file| &file.name).collect();
        let tables = self.files.iter().filter(|file| file.name.ends_with(".sst"));
        tables.filter(|file| !others.contains(&file.name)).map(|file| file.bytes).sum()
    }

    /// Returns the entry of the file called `name`, if the manifest lists it.
    pub fn file(&self, name: &str) -> Option<&FileEntry> {
        let found = self.files.binary_search_by(|file| file.name.as_str().cmp(name)).ok()?;
        self.files.get(found)
    }

    /// Validates the manifest, which may come from another machine. Rejects invalid, duplicate or unsorted names, and
    /// more files than any state can have.
    ///
    /// # Errors
    /// `InvalidData` if the manifest is invalid.
    pub fn validate(&self) -> io::Result<()> {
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

/// Lists the files of the checkpoint in `dir` with their checksums. Table files are not read, because RocksDB has
/// already stored their checksums.
///
/// # Errors
/// If the files cannot be read. `Corruption` if the checkpoint's `MANIFEST` is corrupt.
pub(super) fn list_files(dir: &Path) -> io::Result<Vec<FileEntry>> {
    let mut found = Vec::new();
    for name in files::list_names(dir)? {
        if name != MANIFEST && !name.ends_with(".sst") {
            let (bytes, crc32c) = files::size_and_crc(&dir.join(&name))?;
            found.push(FileEntry { name, bytes, crc32c });
        }
    }
    // This call verifies the other files, so it must come after their checksums are computed.
    found.extend(verify::checkpoint_tables(dir)?);
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

/// Builds the manifest of the files in `dir`, and durably writes it next to them.
///
/// # Errors
/// See [`list_files`]. Also fails if the manifest cannot be written.
pub(super) fn create_manifest(dir: &Path, meta: Vec<u8>) -> io::Result<Manifest> {
    let manifest = Manifest { meta, files: list_files(dir)? };
    manifest.validate()?;
    store_manifest(dir, &manifest)?;
    Ok(manifest)
}

/// Durably writes `manifest` into `dir`, and syncs the directory.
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
    let bytes = fs::read(&path).map_err(|error| files::with_context("read", &path, error))?;
    let manifest = match bytes.split_last_chunk() {
        Some((body, crc)) if crc32fast::hash(body).to_le_bytes() == *crc => {
            codec::decode::<Manifest>(body).map_err(|error| files::corruption(&path, error))?
        }
        _ => return Err(files::corruption(&path, "checksum mismatch")),
    };
    manifest.validate().map_err(|error| files::corruption(&path, error))?;
    Ok(manifest)
}

/// Checks that `dir` contains the files of `manifest`, complete and unchanged, and no others, because RocksDB might
/// read those too. Table files must also match RocksDB's own checksums, regardless of who built the manifest.
///
/// # Errors
/// If a file cannot be read; `Corruption`, naming the file, if it is not as listed.
pub(super) fn verify(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    manifest.validate()?;
    manifest.files.iter().try_for_each(|file| verify_file(dir, file))?;
    verify_listing(dir, manifest)
}

/// Checks the size and the checksum of one file in `dir`.
pub(super) fn verify_file(dir: &Path, file: &FileEntry) -> io::Result<()> {
    // The caller decides whether to report a corruption.
    let mut file = VerifyingReader::open(dir, file, &CorruptionMonitor::default())?;
    while !file.read_chunk(CHUNK_BYTES)?.is_empty() {}
    Ok(())
}

/// Checks that `manifest` lists all files in `dir`, and agrees with RocksDB's own list of tables.
pub(super) fn verify_listing(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let names = files::list_names(dir)?;
    if let Some(other) =
        names.iter().find(|name| *name != MANIFEST && manifest.file(name).is_none())
    {
        return Err(files::corruption(&dir.join(other), "not in the manifest"));
    }
    let tables = verify::checkpoint_tables(dir)?;
    match tables.iter().find(|table| manifest.file(&table.name) != Some(table)) {
        Some(table) => Err(files::corruption(&dir.join(&table.name), "checksum mismatch")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn checkpoint_dir() -> TempDir {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("000012.dat"), vec![7; 300_000]).unwrap();
        fs::write(dir.path().join("CURRENT"), b"MANIFEST-000005\n").unwrap();
        dir
    }

    fn invalid_data_message(result: io::Result<()>) -> String {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        error.to_string()
    }

    #[test]
    fn a_checkpoint_manifest_lists_the_files_in_its_directory() {
        let dir = checkpoint_dir();
        assert_eq!(read_manifest(dir.path()).unwrap_err().kind(), io::ErrorKind::NotFound);
        let written = create_manifest(dir.path(), b"meta".to_vec()).unwrap();
        assert_eq!(read_manifest(dir.path()).unwrap(), written);
        assert_eq!((written.files.len(), written.total_bytes()), (2, 300_016));
        verify(dir.path(), &written).unwrap();
    }

    #[test]
    fn checkpoint_verification_detects_changed_missing_and_extra_files() {
        let dir = checkpoint_dir();
        let manifest = create_manifest(dir.path(), Vec::new()).unwrap();
        let table = dir.path().join("000012.dat");
        let check = || invalid_data_message(verify(dir.path(), &manifest));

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
        assert!(
            invalid_data_message(read_manifest(dir.path()).map(drop)).contains("checksum mismatch")
        );
    }

    #[test]
    fn a_manifest_with_unsafe_file_names_is_rejected() {
        for name in ["", "..", ".hidden", "a/b", "a\\b", "/etc/passwd", "a\0", MANIFEST] {
            let file = FileEntry { name: name.to_owned(), bytes: 0, crc32c: 0 };
            let manifest = Manifest { meta: Vec::new(), files: vec![file] };
            invalid_data_message(manifest.validate());
        }
        let file = FileEntry { name: "twice".to_owned(), bytes: 0, crc32c: 0 };
        invalid_data_message(
            Manifest { meta: Vec::new(), files: vec![file.clone(), file] }.validate(),
        );
    }
}
