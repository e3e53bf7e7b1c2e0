//! The backups in a folder or a bucket: how they are listed, written, read and removed.
//!
//! A backup `NAME` counts only while there is no `NAME.partial`. In a folder, that is the file itself, until it is
//! verified and renamed. A bucket cannot rename, so there it is an empty object that is written first and removed last.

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

use tallykeep_api_types::cluster::backup::{self, Contents};
use tallykeep_archive::Location;
use tallykeep_raft::Backup;
use tallykeep_runtime::background::{self, blocking};
use tallykeep_runtime::partial::{self, Partial};
use tallykeep_storage::disk_space;

use crate::name::Name;
use crate::schedule::Listing;

/// Bytes that one request reads from a bucket, and at least writes to it.
const REQUEST_BYTES: usize = 8 << 20;
/// Into how many parts an upload is divided at most. S3 allows 10,000.
const PARTS_MAX: u64 = 9000;
/// How many parts are in memory and being uploaded at once.
const UPLOADS_MAX: usize = 2;

/// A folder or a bucket with backups.
#[derive(Clone)]
pub(crate) struct Store {
    url: String,
    location: Location,
}

impl Store {
    /// See [`Location::at`].
    pub fn at(url: &str) -> Result<Self, String> {
        Ok(Self { url: url.to_owned(), location: Location::at(url)? })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// `None` for a bucket.
    pub fn folder(&self) -> Option<&Path> {
        self.location.folder.as_deref()
    }

    /// Creates the folder, for its owner alone, unless it exists or this is a bucket.
    pub async fn create_folder(&self) -> io::Result<()> {
        let Some(folder) = self.location.folder.clone() else { return Ok(()) };
        blocking(move || {
            let missing = folder.ancestors().take_while(|one| !one.is_dir()).count();
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
            created.map_err(|error| about("cannot create the folder", &error))?;
            let mut parents = folder.ancestors().skip(1).take(missing);
            parents.try_for_each(|parent| File::open(parent)?.sync_all())
        })
        .await
    }

    /// The backups whose names are wanted.
    pub async fn list(&self, is_wanted: impl Fn(&Name) -> bool) -> io::Result<Listing> {
        let Location { store, prefix, .. } = &self.location;
        let objects = store.list_with_delimiter(Some(prefix)).await?.objects;
        let (mut verified, mut partial) = (Vec::new(), Vec::new());
        for file in objects.iter().filter_map(|object| object.location.filename()) {
            match file.strip_suffix(partial::SUFFIX) {
                Some(file) => partial.extend(Name::parse(file).filter(&is_wanted)),
                None => verified.extend(Name::parse(file).filter(&is_wanted)),
            }
        }
        verified.retain(|name| !partial.contains(name));
        verified.sort_by_key(Name::position);
        partial.sort_by_key(Name::position);
        Ok(Listing { verified, partial })
    }

    /// Removes a backup, verified or partial. Another node may be doing the same.
    pub async fn remove(&self, name: &Name) -> io::Result<()> {
        for key in [self.key(name), self.partial_key(name)] {
            match self.location.store.delete(&key).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Writes a backup and reads it back, on a thread with a low priority. Returns the backup's id. In a folder, it
    /// leaves `free_bytes_min` free. After an error, a partial backup may be left.
    pub async fn write(
        &self,
        name: &Name,
        source: Source,
        free_bytes_min: u64,
    ) -> io::Result<String> {
        if let Some(folder) = self.location.folder.clone() {
            let path = folder.join(name.to_string());
            let write = move || write_file(&folder, &path, source, free_bytes_min);
            return background::run("backup", write).await;
        }
        let (store, contents) = (&self.location.store, source.contents.clone());
        store.put(&self.partial_key(name), PutPayload::new()).await?;
        let part_bytes = usize::try_from(contents.archive_bytes() / PARTS_MAX);
        let part_bytes = part_bytes.map_err(io::Error::other)?.max(REQUEST_BYTES);
        let upload = BufWriter::with_capacity(store.clone(), self.key(name), part_bytes);
        let upload = SyncIoBridge::new(upload.with_max_concurrency(UPLOADS_MAX));
        let runtime = Handle::current();
        background::run("backup", move || write_object(upload, source, &runtime)).await?;
        let file = self.file(name).await?;
        let id = background::run("backup", move || read_back(file.open()?.0, &contents)).await?;
        store.delete(&self.partial_key(name)).await?;
        Ok(id)
    }

    /// A backup in this place.
    pub async fn file(&self, name: &Name) -> io::Result<BackupFile> {
        Self::at(&self.url_of(name)).map_err(io::Error::other)?.into_file().await
    }

    /// The file that the URL itself names.
    pub async fn into_file(self) -> io::Result<BackupFile> {
        let Self { url, location: Location { store, prefix, folder } } = self;
        Ok(BackupFile(match folder {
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

    fn key(&self, name: &Name) -> Key {
        self.location.prefix.clone().join(name.to_string())
    }

    fn partial_key(&self, name: &Name) -> Key {
        self.location.prefix.clone().join(format!("{name}{}", partial::SUFFIX))
    }
}

/// A backup that is to be written.
pub(crate) struct Source {
    pub contents: Contents,
    /// Weak, so that a write that hangs does not keep the checkpoint.
    pub backup: Weak<Backup>,
}

impl Source {
    /// Writes the backup, and calls `before` before each of its files.
    fn write(
        &self,
        to: impl Write,
        mut before: impl FnMut(&backup::File) -> io::Result<()>,
    ) -> io::Result<()> {
        let open = |file: &backup::File| {
            before(file)?;
            self.backup.upgrade().ok_or(ErrorKind::TimedOut)?.open(file)
        };
        backup::write(&self.contents, open, to)
    }
}

fn write_file(folder: &Path, path: &Path, source: Source, free_min: u64) -> io::Result<String> {
    let mut left = source.contents.archive_bytes();
    check_space(folder, left, free_min)?;
    let partial = Partial::create_private(path)?;
    source.write(&partial.file, |next| {
        // One large fsync at the end would delay those of the Raft log, on the same disk.
        partial.file.sync_data()?;
        check_space(folder, left, free_min)?;
        left = left.saturating_sub(next.bytes);
        Ok(())
    })?;
    partial.file.sync_all()?;
    // So that the bytes are read back from the disk, and do not displace the state's from memory.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&partial.file, 0, None, rustix::fs::Advice::DontNeed);
    let id = read_back(File::open(partial.path())?, &source.contents)?;
    partial.finish()?;
    Ok(id)
}

fn check_space(folder: &Path, bytes: u64, free_min: u64) -> io::Result<()> {
    let free = disk_space(folder)?.free;
    if free >= bytes.saturating_add(free_min) {
        return Ok(());
    }
    let [bytes, free_min, free] = [bytes, free_min, free].map(|bytes| bytes.div_ceil(1 << 20));
    let message = format!(
        "not enough disk space: the backup needs {bytes} MiB and must leave {free_min} MiB, but {free} MiB are free"
    );
    Err(io::Error::new(ErrorKind::StorageFull, message))
}

fn write_object(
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

/// Verifies that `from` is the backup of `written`, and returns its id.
fn read_back(from: impl Read, written: &Contents) -> io::Result<String> {
    match backup::verify(BufReader::new(from)) {
        Ok((contents, id)) if contents == *written => Ok(id),
        Ok(_) => Err(io::Error::other("another backup was read back")),
        Err(error) => Err(about("cannot read the backup back", &error)),
    }
}

/// `error`, after what it is about.
pub(crate) fn about(what: impl fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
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
    pub(crate) fn local(path: &Path) -> Self {
        Self(Address::Path(path.to_owned()))
    }

    /// The backup's bytes, and their number. Do not read them on a thread of the runtime.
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
