//! Verifies files against the checksums that were computed when they were written.
//!
//! RocksDB computes the CRC-32C of each table file while writing it, and stores it in the `MANIFEST`, whose records
//! have their own checksums. A checksum computed later, for example during a copy, would also match corrupt bytes.

use std::ffi::{CStr, c_char};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::ptr;

use crc_fast::{CrcAlgorithm, Digest};
use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, DB};

use tallykeep_runtime::corruption::CorruptionMonitor;

use super::checkpoint::FileEntry;
use super::{files, rocks};

/// An incremental CRC-32C, used to checksum entire files.
pub struct Crc32c(Digest);

impl Default for Crc32c {
    fn default() -> Self {
        Self(Digest::new(CrcAlgorithm::Crc32Iscsi))
    }
}

impl Crc32c {
    /// Feeds `bytes` into the checksum.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The checksum of all bytes so far.
    pub fn value(&self) -> u32 {
        self.0.finalize() as u32
    }
}

/// A file reader that verifies the file's checksum. On a mismatch, the last bytes are never returned: the read fails
/// with a `Corruption`, which is also reported to the monitor.
pub struct VerifyingReader {
    path: PathBuf,
    file: File,
    left: u64,
    expected: u32,
    found: Crc32c,
    monitor: CorruptionMonitor,
}

impl VerifyingReader {
    /// Opens the file in `dir` that `entry` describes.
    ///
    /// # Errors
    /// If the file cannot be opened. `Corruption` if it is missing or has the wrong length.
    pub fn open(dir: &Path, entry: &FileEntry, monitor: &CorruptionMonitor) -> io::Result<Self> {
        let path = dir.join(&entry.name);
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let error = match opened {
            Ok((bytes, file)) if bytes == entry.bytes => {
                let expected = entry.crc32c;
                let found = Crc32c::default();
                let monitor = monitor.clone();
                return Ok(Self { path, file, left: bytes, expected, found, monitor });
            }
            Ok((bytes, _)) => files::corruption(
                &path,
                format!("size mismatch: {bytes} bytes, but {} were written", entry.bytes),
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                files::corruption(&path, "file is missing")
            }
            Err(error) => files::map_read_error(&path, error),
        };
        Err(monitor.report_if_corrupt(error))
    }

    /// Reads the next chunk of up to `bytes` bytes. Returns an empty chunk at the end of the file.
    ///
    /// # Errors
    /// If the file cannot be read, or its checksum does not match.
    pub fn read_chunk(&mut self, bytes: usize) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; self.next_chunk_len(bytes)];
        self.read_exact(&mut piece)?;
        Ok(piece)
    }

    fn next_chunk_len(&self, bytes: usize) -> usize {
        usize::try_from(self.left).map_or(bytes, |left| left.min(bytes))
    }
}

impl Read for VerifyingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.next_chunk_len(buffer.len());
        let piece = &mut buffer[..bytes];
        let error = match self.file.read_exact(piece) {
            Ok(()) => {
                self.found.update(piece);
                self.left -= bytes as u64;
                if self.left > 0 || self.found.value() == self.expected {
                    return Ok(bytes);
                }
                files::corruption(&self.path, "checksum mismatch")
            }
            Err(error) => files::map_read_error(&self.path, error),
        };
        Err(self.monitor.report_if_corrupt(error))
    }
}

/// The live table (SST) files of an open database, with the sizes and checksums that RocksDB recorded when it wrote
/// them.
#[derive(Debug, Default)]
pub struct TableFiles {
    /// The directory that contains the files.
    pub dir: PathBuf,
    /// The name, size and checksum of each file.
    pub files: Vec<FileEntry>,
}

/// Returns the table files of the checkpoint in `dir`, with their original checksums. Verifies the `MANIFEST`, but
/// reads no table.
///
/// # Errors
/// If the checkpoint cannot be opened. `Corruption` if its `MANIFEST` is corrupt, or does not list exactly the tables
/// in `dir`.
pub(super) fn checkpoint_tables(dir: &Path) -> io::Result<Vec<FileEntry>> {
    let there = rocks::sst_file_names(dir)?;
    if there.is_empty() {
        return Ok(Vec::new());
    }
    let listed = rocks::inspect(dir, |db| Ok(live_tables(&db)?.files))?;
    // A truncated `MANIFEST` is still valid, but describes an earlier state.
    if listed.len() != there.len() || listed.iter().any(|table| !there.contains(&table.name)) {
        return Err(files::corruption(dir, "the MANIFEST does not list the table files"));
    }
    Ok(listed)
}

/// Returns the live table files of `db`, without flushing it.
///
/// # Errors
/// If the files cannot be listed, or a file was written without a checksum.
#[expect(unsafe_code, reason = "the rocksdb crate has no method for the checksums of files")]
pub(super) fn live_tables(db: &DB) -> io::Result<TableFiles> {
    let mut tables = Vec::new();
    let mut error: *mut c_char = ptr::null_mut();
    // SAFETY: `db` is open throughout. The options, the list and the error are each freed once, after their last use.
    // Indexes are below the list's count. Its strings end with a zero, and are copied while it lives. A checksum is 4
    // bytes, which may be zeros, if its function has this name.
    let failure = unsafe {
        let options = ffi::rocksdb_livefiles_storage_info_options_create();
        ffi::rocksdb_livefiles_storage_info_options_set_include_checksum_info(options, 1);
        ffi::rocksdb_livefiles_storage_info_options_set_wal_size_for_flush(options, u64::MAX);
        let list = ffi::rocksdb_get_livefiles_storage_info(db.as_raw_ptr(), options, &mut error);
        ffi::rocksdb_livefiles_storage_info_options_destroy(options);
        let text = |text: *const c_char| CStr::from_ptr(text).to_string_lossy().into_owned();
        if error.is_null() {
            for at in 0..ffi::rocksdb_livefiles_storage_info_count(list) {
                let name = text(ffi::rocksdb_livefiles_storage_info_relative_filename(list, at));
                let function =
                    ffi::rocksdb_livefiles_storage_info_file_checksum_func_name(list, at);
                let checksum = ffi::rocksdb_livefiles_storage_info_file_checksum(list, at);
                let crc32c = (text(function) == "FileChecksumCrc32c")
                    .then(|| u32::from_be_bytes(checksum.cast::<[u8; 4]>().read()));
                tables.push((name, ffi::rocksdb_livefiles_storage_info_size(list, at), crc32c));
            }
            ffi::rocksdb_livefiles_storage_info_destroy(list);
            None
        } else {
            let failure = text(error);
            ffi::rocksdb_free(error.cast());
            Some(failure)
        }
    };
    let dir = db.path().to_owned();
    let failed = |why| files::with_context("list the tables in", db.path(), io::Error::other(why));
    if let Some(failure) = failure {
        return Err(failed(failure));
    }
    let tables = tables.into_iter().filter(|(name, ..)| name.ends_with(".sst"));
    let files = tables.map(|(name, bytes, crc32c)| match crc32c {
        Some(crc32c) => Ok(FileEntry { name, bytes, crc32c }),
        None => Err(failed(format!("{name} was written without a checksum"))),
    });
    Ok(TableFiles { dir, files: files.collect::<io::Result<_>>()? })
}
