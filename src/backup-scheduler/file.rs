//! Reads a backup and its shared copies, from this machine or from a bucket.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Arc;

use object_store::path::{Path as Key, PathPart};
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, buffered};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio_util::io::SyncIoBridge;

use tallykeep_api_types::bounds::BACKUP_CHUNK_BYTES;
use tallykeep_api_types::cluster::backup::{self, CorruptBackup, Digests, Reader, SharedCopy};
use tallykeep_archive::Location;

/// Size of one read request to a bucket, and minimum size of one upload part.
pub(crate) const REQUEST_BYTES: usize = 8 << 20;
/// The directory of the shared copies, beside the backups.
pub(crate) const SHARED_DIR: &str = "files";

/// A backup's tar file or one of its shared copies. It is displayed as its path or its URL. Reading blocks, so it must
/// not happen on a thread of the async runtime.
#[derive(Clone, derive_more::Display)]
pub enum BackupFile {
    /// A file on this machine.
    #[display("{}", _0.display())]
    Path(PathBuf),
    /// A file in a bucket.
    #[display("{}", _0.url)]
    Object(Object),
}

/// The address of a file in a bucket.
#[derive(Clone)]
pub struct Object {
    url: String,
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) key: Key,
    pub(crate) runtime: Handle,
}

impl BackupFile {
    pub(crate) fn at(url: String, Location { store, prefix: key, dir, .. }: Location) -> Self {
        dir.map_or(Self::Object(Object { url, store, key, runtime: Handle::current() }), Self::Path)
    }

    /// Returns the file of one of this backup's shared copies.
    pub(crate) fn locate(&self, copy: &SharedCopy) -> Self {
        // This escapes `/` and `..`, so that a manifest cannot refer to a file elsewhere.
        let name = PathPart::from(copy.name.as_str());
        match self {
            Self::Path(path) => Self::Path(path.with_file_name(SHARED_DIR).join(name.as_ref())),
            Self::Object(object) => {
                let key = object.key.parent().unwrap_or_default().join(SHARED_DIR).join(name);
                Self::Object(Object { url: key.to_string(), key, ..object.clone() })
            }
        }
    }

    /// Opens the file.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Self::Path(path) => {
                let file = File::open(path)?;
                // Drops the cached pages, so that the bytes on the disk are verified.
                #[cfg(target_os = "linux")]
                let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
                Ok(Box::new(file))
            }
            Self::Object(Object { store, key, runtime, .. }) => {
                let meta = runtime.block_on(store.head(key))?;
                let bytes = buffered::BufReader::with_capacity(store.clone(), &meta, REQUEST_BYTES);
                Ok(Box::new(SyncIoBridge::new_with_handle(bytes, runtime.clone())))
            }
        }
    }

    /// Like [`Reader::read_all`], but includes the shared copies. `tar` must read this file.
    ///
    /// # Errors
    /// As [`Reader::read_all`]. A missing copy is a [`CorruptBackup`] too.
    pub fn read_all(
        &self,
        tar: Reader<impl Read>,
        mut on_chunk: impl FnMut(&backup::File, u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<Digests> {
        let contents = tar.manifest().clone();
        let digests = tar.read_all(&mut on_chunk)?;
        for (file, copy) in contents.shared_files() {
            self.locate(copy)
                .verify(&copy.sha256, |offset, chunk| on_chunk(file, offset, chunk))?;
        }
        Ok(digests)
    }

    /// Verifies a stored file, and returns its ETag if it is in a bucket. If it still has `trusted_etag`, it is not
    /// downloaded.
    pub(crate) fn read_back(
        &self,
        bytes: u64,
        sha256: &str,
        trusted_etag: Option<&str>,
    ) -> io::Result<Option<String>> {
        // This comes first, so that a file that is replaced meanwhile is not trusted.
        let etag = self.read_etag(bytes)?;
        if etag.is_none() || etag.as_deref() != trusted_etag {
            self.verify(sha256, |_, _| Ok(()))?;
        }
        Ok(etag)
    }

    /// Returns the ETag of a file in a bucket, if the file has this size and is not empty.
    fn read_etag(&self, bytes: u64) -> io::Result<Option<String>> {
        let (Self::Object(Object { store, key, runtime, .. }), 1..) = (self, bytes) else {
            return Ok(None);
        };
        // Unlike a listing or a HEAD, this fails for a file in cold storage, or whose encryption key is gone.
        let first_byte = GetOptions::new().with_range(Some(0..1));
        let response = runtime.block_on(store.get_opts(key, first_byte))?;
        let meta = response.meta.clone();
        // Otherwise the connection could not be used again.
        runtime.block_on(response.bytes())?;
        Ok(meta.e_tag.filter(|_| meta.size == bytes))
    }

    /// Reads the file like [`hash`]. Fails with [`CorruptBackup`] if it is missing or has another hash.
    pub(crate) fn verify(
        &self,
        sha256: &str,
        on_chunk: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let reason = match self.open().and_then(|reader| hash(reader, on_chunk)) {
            Ok(found) if found == sha256 => return Ok(()),
            Ok(_) => "checksum mismatch",
            Err(error) if error.kind() == ErrorKind::NotFound => {
                "the file is missing; a scheduled backup needs the directory `files` beside it"
            }
            Err(error) => return Err(error),
        };
        Err(io::Error::new(ErrorKind::InvalidData, CorruptBackup(format!("{self}: {reason}"))))
    }
}

/// Returns the SHA-256 of all bytes of `reader`, in hexadecimal. Calls `on_chunk` with each chunk and its offset.
pub(crate) fn hash(
    reader: impl Read,
    mut on_chunk: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<String> {
    let mut reader = BufReader::with_capacity(BACKUP_CHUNK_BYTES, reader);
    let mut hash = Sha256::new();
    let mut offset = 0;
    while !reader.fill_buf()?.is_empty() {
        let chunk = reader.buffer();
        hash.update(chunk);
        on_chunk(offset, chunk)?;
        offset += chunk.len() as u64;
        reader.consume(chunk.len());
    }
    Ok(hex::encode(hash.finalize()))
}
