//! Lists, writes, reads and removes the backups in a directory or a bucket.
//!
//! A backup `NAME` is valid only while there is no `NAME.partial`. In a directory, `NAME.partial` is the file itself,
//! until it is verified and renamed. A bucket cannot rename objects, so there it is an empty marker object that is
//! written first and removed last.

use std::fmt;
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use object_store::buffered::{self, BufWriter};
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::runtime::Handle;
use tokio_util::io::SyncIoBridge;

use tallykeep_api_types::cluster::backup::{self, BackupManifest};
use tallykeep_archive::Location;
use tallykeep_raft::Backup;
use tallykeep_runtime::background::{self, blocking};
use tallykeep_runtime::partial::{self, PartialFile};
use tallykeep_storage::disk_space;

use crate::name::Name;
use crate::schedule::Listing;

/// Size of one read request to a bucket, and minimum size of one upload part.
const REQUEST_BYTES: usize = 8 << 20;
/// Maximum number of parts of an upload. S3 allows 10,000.
const PARTS_MAX: u64 = 9000;
/// Maximum number of parts that are buffered and uploaded concurrently.
const UPLOADS_MAX: usize = 2;

/// A directory or a bucket that contains backups.
#[derive(Clone)]
pub(crate) struct Store {
    url: String,
    location: Location,
}

impl Store {
    /// Creates the store for the directory or bucket at `url`.
    pub fn from_url(url: &str) -> Result<Self, String> {
        Ok(Self { url: url.to_owned(), location: Location::parse(url)? })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the backup directory, or `None` for a bucket.
    pub fn dir(&self) -> Option<&Path> {
        self.location.dir.as_deref()
    }

    /// Creates the directory, accessible only to its owner. Does nothing if it exists, or for a bucket.
    pub async fn create_dir(&self) -> io::Result<()> {
        let Some(dir) = self.location.dir.clone() else { return Ok(()) };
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
        let Location { store, prefix, .. } = &self.location;
        let objects = store.list_with_delimiter(Some(prefix)).await?.objects;
        let (mut verified, mut partial) = (Vec::new(), Vec::new());
        for file in objects.iter().filter_map(|object| object.location.filename()) {
            match file.strip_suffix(partial::SUFFIX) {
                Some(file) => partial.extend(Name::parse(file).filter(&filter)),
                None => verified.extend(Name::parse(file).filter(&filter)),
            }
        }
        verified.retain(|name| !partial.contains(name));
        verified.sort_by_key(Name::sort_key);
        partial.sort_by_key(Name::sort_key);
        Ok(Listing { verified, partial })
    }

    /// Removes a verified or partial backup. Succeeds if another node has already removed it.
    pub async fn remove(&self, name: &Name) -> io::Result<()> {
        for key in [self.object_key(name), self.partial_key(name)] {
            match self.location.store.delete(&key).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Writes a backup and verifies it by reading it back, on a low-priority thread. Returns the backup's id. In a
    /// directory, fails unless `min_free` bytes remain free. An error may leave a partial backup behind.
    pub async fn write(&self, name: &Name, source: Source, min_free: u64) -> io::Result<String> {
        if let Some(dir) = self.location.dir.clone() {
            let path = dir.join(name.to_string());
            let write = move || write_backup_file(&dir, &path, source, min_free);
            return background::run("backup", write).await;
        }
        let (store, contents) = (&self.location.store, source.contents.clone());
        store.put(&self.partial_key(name), PutPayload::new()).await?;
        let part_bytes = usize::try_from(contents.tar_size() / PARTS_MAX);
        let part_bytes = part_bytes.map_err(io::Error::other)?.max(REQUEST_BYTES);
        let upload = BufWriter::with_capacity(store.clone(), self.object_key(name), part_bytes);
        let upload = SyncIoBridge::new(upload.with_max_concurrency(UPLOADS_MAX));
        let runtime = Handle::current();
        background::run("backup", move || upload_backup(upload, source, &runtime)).await?;
        let file = self.file(name).await?;
        let id =
            background::run("backup", move || verify_written(file.open()?.0, &contents)).await?;
        store.delete(&self.partial_key(name)).await?;
        Ok(id)
    }

    /// Returns a handle to the backup `name` in this store.
    pub async fn file(&self, name: &Name) -> io::Result<BackupFile> {
        Self::from_url(&self.url_of(name)).map_err(io::Error::other)?.into_file().await
    }

    /// Treats the store's URL as the address of a single backup file, and returns a handle to that file.
    pub async fn into_file(self) -> io::Result<BackupFile> {
        let Self { url, location: Location { store, prefix, dir } } = self;
        Ok(BackupFile(match dir {
            Some(path) => Address::Path(path),
            None => {
                let meta = store.head(&prefix).await?;
                Address::Object { url, store, meta, runtime: Handle::current() }
            }
        }))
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

/// A backup that is to be written.
pub(crate) struct Source {
    pub contents: BackupManifest,
    /// A weak reference, so that a hanging write does not keep the checkpoint alive.
    pub backup: Weak<Backup>,
}

impl Source {
    /// Writes the backup as a tar file, and calls `before_file` before each file in it.
    fn write(
        &self,
        writer: impl Write,
        mut before_file: impl FnMut(&backup::File) -> io::Result<()>,
    ) -> io::Result<()> {
        let open = |file: &backup::File| {
            before_file(file)?;
            self.backup.upgrade().ok_or(ErrorKind::TimedOut)?.open(file)
        };
        backup::write(&self.contents, open, writer)
    }
}

fn write_backup_file(dir: &Path, path: &Path, source: Source, min_free: u64) -> io::Result<String> {
    let mut left = source.contents.tar_size();
    check_disk_space(dir, left, min_free)?;
    let partial = PartialFile::create_private(path)?;
    source.write(&partial.file, |next| {
        // One large fsync at the end would delay those of the Raft log, on the same disk.
        partial.file.sync_data()?;
        check_disk_space(dir, left, min_free)?;
        left = left.saturating_sub(next.bytes);
        Ok(())
    })?;
    partial.file.sync_all()?;
    // Drops the cached pages, so that the bytes are read back from the disk and do not displace the state's pages.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&partial.file, 0, None, rustix::fs::Advice::DontNeed);
    let id = verify_written(File::open(partial.path())?, &source.contents)?;
    partial.finish()?;
    Ok(id)
}

fn check_disk_space(dir: &Path, bytes: u64, free_min: u64) -> io::Result<()> {
    let free = disk_space(dir)?.free;
    if free >= bytes.saturating_add(free_min) {
        return Ok(());
    }
    let [bytes, free_min, free] = [bytes, free_min, free].map(|bytes| bytes.div_ceil(1 << 20));
    let message = format!(
        "not enough disk space: the backup needs {bytes} MiB and must leave {free_min} MiB, but {free} MiB are free"
    );
    Err(io::Error::new(ErrorKind::StorageFull, message))
}

fn upload_backup(
    mut upload: SyncIoBridge<BufWriter>,
    source: Source,
    runtime: &Handle,
) -> io::Result<()> {
    let Err(error) = source.write(&mut upload, |_| Ok(())) else { return upload.shutdown() };
    if let Err(error) = runtime.block_on(upload.into_inner().abort()) {
        tracing::warn!(%error, "cannot remove the parts of an unfinished backup from the bucket");
    }
    Err(error)
}

/// Verifies that `reader` yields a backup whose manifest equals `expected`, and returns the backup's id.
fn verify_written(reader: impl Read, expected: &BackupManifest) -> io::Result<String> {
    match backup::verify(BufReader::new(reader)) {
        Ok((contents, id)) if contents == *expected => Ok(id),
        Ok(_) => Err(io::Error::other("another backup was read back")),
        Err(error) => Err(with_context("cannot read the backup back", &error)),
    }
}

/// Prefixes the message of `error` with `context`.
pub(crate) fn with_context(context: impl fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{context}: {error}"))
}

/// A backup on this machine or in a bucket. It is displayed as its path or its URL.
#[derive(Clone)]
pub struct BackupFile(Address);

#[derive(Clone)]
enum Address {
    Path(PathBuf),
    Object { url: String, store: Arc<dyn ObjectStore>, meta: ObjectMeta, runtime: Handle },
}

impl BackupFile {
    pub(crate) fn from_path(path: &Path) -> Self {
        Self(Address::Path(path.to_owned()))
    }

    /// Opens the backup, and returns a blocking reader and the size in bytes. Do not use the reader on a thread of the
    /// async runtime.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(&self) -> io::Result<(Box<dyn Read + Send>, u64)> {
        match &self.0 {
            Address::Path(path) => {
                let file = File::open(path)?;
                let bytes = file.metadata()?.len();
                Ok((Box::new(file), bytes))
            }
            Address::Object { store, meta, runtime, .. } => {
                let bytes = buffered::BufReader::with_capacity(store.clone(), meta, REQUEST_BYTES);
                Ok((Box::new(SyncIoBridge::new_with_handle(bytes, runtime.clone())), meta.size))
            }
        }
    }
}

impl fmt::Display for BackupFile {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Address::Path(path) => path.display().fmt(to),
            Address::Object { url, .. } => url.fmt(to),
        }
    }
}
