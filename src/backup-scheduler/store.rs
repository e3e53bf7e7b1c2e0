//! Lists, writes, reads and removes the backups in a directory or a bucket.
//!
//! A backup is a small tar file `NAME`, which refers to shared copies in `files/`. It is written after them, while there is a
//! marker `NAME.partial`. A marker never invalidates a tar file, because it is not signed. The nodes do not coordinate,
//! so these rules keep one node from removing a copy that another needs:
//!
//! 1. A node reuses only the copies of a backup of its own, which it finds after it has written the marker.
//! 2. Every other copy gets a new name. So a copy that was garbage once is never needed again, however late its removal
//!    arrives.
//! 3. The copies of a node are not garbage to the others while it has a marker.
//! 4. A backup refers to no copy that is newer than itself. So even an unreadable backup cannot need the later ones.

use std::fmt;
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, Cursor, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Weak;

use object_store::buffered::BufWriter;
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStoreExt, PutPayload};
use tokio_util::io::SyncIoBridge;

use tallykeep_api_types::bounds::BACKUP_CHUNK_BYTES;
use tallykeep_api_types::cluster::backup::{self, BackupManifest, Digests};
use tallykeep_archive::{Location, UPLOAD_PARTS_MAX};
use tallykeep_raft::Backup;
use tallykeep_runtime::background::{self, blocking};
use tallykeep_runtime::partial::{self, PartialFile};
use tallykeep_storage::VerifyingReader;
use tallykeep_tls::PeerTls;

use crate::file::{BackupFile, Object, REQUEST_BYTES, SHARED_DIR, hash};
use crate::name::Name;
use crate::schedule::Listing;
use crate::signature::sign;

/// Maximum number of parts of an upload. S3 allows 10,000.
const PARTS_MAX: u64 = 9000;

/// A directory or a bucket that contains backups.
#[derive(Clone)]
pub(crate) struct Store {
    pub url: String,
    location: Location,
}

impl Store {
    /// Creates the store for the directory or bucket at `url`.
    pub fn from_url(url: &str) -> Result<Self, String> {
        Ok(Self { url: url.to_owned(), location: Location::parse(url)? })
    }

    /// Returns the backup directory, or `None` for a bucket.
    pub fn dir(&self) -> Option<&Path> {
        self.location.dir.as_deref()
    }

    /// Creates the directory, accessible only to its owner. Does nothing if it exists, or for a bucket.
    pub async fn create_dir(&self) -> io::Result<()> {
        let Some(dir) = self.dir().map(|dir| dir.join(SHARED_DIR)) else { return Ok(()) };
        blocking(move || {
            let missing = dir.ancestors().take_while(|one| !one.is_dir()).count();
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(|error| with_context("cannot create the directory", &error))?;
            let mut parents = dir.ancestors().skip(1).take(missing);
            parents.try_for_each(|parent| File::open(parent)?.sync_all())
        })
        .await
    }

    /// Lists the backups whose names pass `filter`.
    pub async fn list(&self, filter: impl Fn(&Name) -> bool) -> io::Result<Listing> {
        let objects = self.location.list(&self.location.prefix).await?.files;
        let mut verified = Vec::new();
        let mut partial = Vec::new();
        for file in objects.iter().filter_map(|object| object.location.filename()) {
            match file.strip_suffix(partial::SUFFIX) {
                Some(file) => partial.extend(Name::parse(file).filter(&filter)),
                None => verified.extend(Name::parse(file).filter(&filter)),
            }
        }
        verified.sort_by_key(Name::sort_key);
        partial.sort_by_key(Name::sort_key);
        Ok(Listing { verified, partial })
    }

    /// Removes a backup, but not its shared copies. Succeeds if another node has already removed it.
    pub async fn remove(&self, name: &Name) -> io::Result<()> {
        self.delete(&self.object_key(name)).await?;
        tracing::info!(file = %name, "removed an old backup");
        Ok(())
    }

    /// Removes the marker of an unfinished backup. Succeeds if another node has already removed it.
    pub async fn remove_marker(&self, name: &Name) -> io::Result<()> {
        self.delete(&self.partial_key(name)).await?;
        tracing::info!(file = %name, "removed the marker of an unfinished backup");
        Ok(())
    }

    /// Removes a file. Succeeds if another node has already removed it.
    pub async fn delete(&self, key: &Key) -> io::Result<()> {
        match self.location.store.delete(key).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(with_context(format!("cannot remove {key}"), &error.into())),
        }
    }

    /// Lists the files in the directory of the shared copies.
    pub async fn list_copies(&self) -> io::Result<Vec<ObjectMeta>> {
        Ok(self.location.list(&self.location.prefix.clone().join(SHARED_DIR)).await?.files)
    }

    /// Reads the tar file of a backup, and verifies its checksums.
    pub async fn read(&self, name: &Name) -> io::Result<(BackupManifest, Digests)> {
        let file = self.file(name);
        blocking(move || backup::verify(file.open()?)).await
    }

    /// Writes the marker of a new backup. Returns the same node's previous backup, whose copies the new one may reuse.
    pub async fn begin(&self, name: &Name) -> io::Result<Option<Name>> {
        if let Some(path) = self.dir().map(|dir| dir.join(format!("{name}{}", partial::SUFFIX))) {
            blocking(|| File::options().write(true).create_new(true).mode(0o600).open(path))
                .await?;
        } else {
            self.location.store.put(&self.partial_key(name), PutPayload::new()).await?;
        }
        let prefix = name.copy_prefix();
        let own = self.list(|it| it.copy_prefix() == prefix && it.time_ms <= name.time_ms).await?;
        Ok(own.verified.last().cloned())
    }

    /// Writes the tar file of a backup whose copies are complete, and removes its marker. Returns the backup's id.
    pub async fn finish(
        &self,
        name: &Name,
        contents: &BackupManifest,
        tls: Option<&PeerTls>,
    ) -> io::Result<String> {
        let mut tar = Vec::new();
        let sign = |sums: &str| sign(tls, name.time_ms, &name.to_string(), sums);
        backup::write(contents, |_| Ok(io::empty()), sign, &mut tar)?;
        let id = backup::verify(&tar[..])?.1.id;
        let sha256 = hash(&tar[..], |_, _| Ok(()))?;
        // If another node has considered the backup abandoned, its copies may be gone.
        self.location.store.head(&self.partial_key(name)).await?;
        let written = write_file(self.file(name), Cursor::new(tar), contents.tar_size(), sha256);
        if let Err(error) = written.await {
            // A corrupt tar file would never be rotated out.
            let _ = self.delete(&self.object_key(name)).await;
            return Err(error);
        }
        self.delete(&self.partial_key(name)).await?;
        Ok(id)
    }

    /// Returns a handle to the backup `name` in this store.
    pub fn file(&self, name: &Name) -> BackupFile {
        let dir = self.dir().map(|dir| dir.join(name.to_string()));
        let location = Location { prefix: self.object_key(name), dir, ..self.location.clone() };
        BackupFile::at(self.url_of(name), location)
    }

    /// Treats the store's URL as the address of a single backup file, and returns a handle to that file.
    pub fn into_file(self) -> BackupFile {
        BackupFile::at(self.url, self.location)
    }

    pub fn url_of(&self, name: &Name) -> String {
        format!("{}/{name}", self.url.trim_end_matches('/'))
    }

    fn object_key(&self, name: &Name) -> Key {
        self.location.prefix.clone().join(name.to_string())
    }

    fn partial_key(&self, name: &Name) -> Key {
        self.location.prefix.clone().join(format!("{name}{}", partial::SUFFIX))
    }
}

/// The checkpoint that is being backed up. The reference is weak, so that a hanging write does not keep it alive.
pub(crate) struct Source(pub Weak<Backup>);

impl Source {
    pub fn open(&self, file: &backup::File) -> io::Result<VerifyingReader> {
        self.0.upgrade().ok_or(ErrorKind::TimedOut)?.open(file)
    }
}

/// Atomically replaces `target` with the `bytes` bytes of `reader`, and verifies them by reading them back, on a
/// low-priority thread. Returns the file's ETag if it is in a bucket.
pub(crate) async fn write_file(
    target: BackupFile,
    reader: impl Read + Send + 'static,
    bytes: u64,
    sha256: String,
) -> io::Result<Option<String>> {
    let mut reader = BufReader::with_capacity(BACKUP_CHUNK_BYTES, reader);
    let read_back = move |file: &BackupFile| {
        let read = file.read_back(bytes, &sha256, None);
        read.map_err(|error| with_context("cannot read the backup back", &error))
    };
    let write = move || match &target {
        BackupFile::Path(path) => {
            let mut partial = PartialFile::create_private(path)?;
            io::copy(&mut reader, &mut partial.file)?;
            partial.file.sync_all()?;
            read_back(&BackupFile::Path(partial.path().to_owned()))?;
            partial.finish().map(|()| None)
        }
        BackupFile::Object(Object { store, key, runtime, .. }) => {
            let part_bytes = usize::try_from(bytes / PARTS_MAX).map_err(io::Error::other)?;
            let upload =
                BufWriter::with_capacity(store.clone(), key.clone(), part_bytes.max(REQUEST_BYTES));
            let upload = upload.with_max_concurrency(UPLOAD_PARTS_MAX);
            let mut upload = SyncIoBridge::new_with_handle(upload, runtime.clone());
            let Err(error) = io::copy(&mut reader, &mut upload) else {
                return upload.shutdown().and_then(|()| read_back(&target));
            };
            if let Err(error) = runtime.block_on(upload.into_inner().abort()) {
                tracing::warn!(%error, "cannot remove the parts of an unfinished backup from the bucket");
            }
            Err(error)
        }
    };
    background::run("backup", write).await
}

/// Prefixes the message of `error` with `context`.
pub fn with_context(context: impl fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{context}: {error}"))
}
