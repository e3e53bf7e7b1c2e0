//! The files of an archive: how they are listed, read and written. [`tallykeep_tlog::archive`] has their names.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::ops::Range;
use std::sync::Arc;
use std::{fs, io};

use async_compression::Level;
use async_compression::tokio::bufread::GzipDecoder;
use async_compression::tokio::write::GzipEncoder;
use object_store::buffered::{self, BufWriter};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::archive::{EXTENSION, ROOT_BYTES, file_name, log_dir_name};
use tallykeep_tlog::bundle::{Header, Item, LINE_BYTES_MAX, Reader};
use tallykeep_tlog::{Hash, Origin, Proof, leaf_hash};

use super::location::Location;
use super::transport::UPLOAD_PARTS_MAX;

/// Number of bytes that one request reads from a file.
const REQUEST_BYTES: usize = 8 << 20;
/// A download returns its lines in chunks of about this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// On access logs, this takes 40% less CPU time than the default level, for 4% larger files.
const GZIP_LEVEL: Level = Level::Precise(3);

/// The storage of the audit log's archive: a local directory or a bucket.
#[derive(Clone)]
pub struct Archive {
    pub(super) location: Location,
    /// Whether to create the directory if it is missing.
    creates_dir: bool,
}

/// An archive file that stores a segment of a log. The fields are parsed from the file's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    pub meta: ObjectMeta,
    /// The sequence numbers of the entries in the file.
    pub entries: Range<u64>,
    root: [u8; ROOT_BYTES],
}

impl File {
    /// Returns the path of the file in the directory `log` that stores `entries` of the tree with this root hash.
    pub fn path(log: &Path, entries: &Range<u64>, root: &Hash) -> Path {
        log.clone().join(file_name(entries, root))
    }

    pub fn parse(meta: ObjectMeta) -> Option<Self> {
        let (entries, root) = meta.location.filename()?.strip_suffix(EXTENSION)?.split_once('.')?;
        let (start, end) = entries.split_once('-')?;
        let entries = start.parse().ok()?..end.parse().ok()?;
        let root = hex::decode(root).ok()?;
        Some(Self { entries, root: root.try_into().ok()?, meta })
            .filter(|it| !it.entries.is_empty())
    }

    /// Returns true if the hash prefix in the file's name matches `root`.
    pub fn matches_root(&self, root: &Hash) -> bool {
        root.starts_with(&self.root)
    }
}

/// An error while reading an archive file.
#[derive(Debug, derive_more::From)]
pub(super) enum ReadError {
    /// The file is corrupt, for this reason.
    #[from(skip)]
    Corrupt(String),
    /// The file fails [`Archive::is_signed`], or has a receipt that is not trusted.
    #[from(skip)]
    Unsigned,
    /// The bucket has moved the file to a storage class from which it must be restored before it can be read.
    #[from(skip)]
    Cold,
    /// An I/O error, which does not imply that the file is corrupt.
    Io(io::Error),
}

impl ReadError {
    pub fn corrupt(reason: impl ToString) -> Self {
        Self::Corrupt(reason.to_string())
    }

    /// Converts this error to an I/O error whose message includes the file's path.
    pub fn into_io(self, file: &File) -> io::Error {
        let path = format_path(&file.meta.location);
        io::Error::other(match self {
            Self::Corrupt(why) => format!("{path} is corrupt: {why}"),
            Self::Unsigned => format!("{path} is not signed by this cluster"),
            Self::Cold => {
                format!("{path} is in cold storage: restore it in the bucket, but do not remove it")
            }
            Self::Io(error) => format!("{path}: {}", error.to_string().escape_debug()),
        })
    }
}

/// Formats a path for a message. It is escaped, because an attacker may have chosen it.
pub(super) fn format_path(path: &impl AsRef<str>) -> String {
    format!("/{}", path.as_ref().escape_debug())
}

impl Archive {
    /// Creates an archive at the root of `store`.
    pub fn from_store(store: Arc<dyn ObjectStore>) -> Self {
        let location = Location { store, prefix: Path::default(), dir: None, bucket: None };
        Self { location, creates_dir: false }
    }

    /// Opens the archive at `url`.
    ///
    /// # Errors
    /// As [`Location::parse`].
    pub fn open(url: &str) -> Result<Self, String> {
        Ok(Self { location: Location::parse(url)?, creates_dir: false })
    }

    /// Like [`Archive::open`], for a node whose configuration file specifies `own_url`. Only that directory is created
    /// if missing: another one may be an unmounted volume, and the files would then end up on the local disk.
    ///
    /// # Errors
    /// As [`Archive::open`].
    pub fn for_node(url: &str, own_url: Option<&str>) -> Result<Self, String> {
        Ok(Self { creates_dir: own_url == Some(url), ..Self::open(url)? })
    }

    /// Checks that the archive's directory exists on this machine or may be created. Always succeeds for a bucket.
    ///
    /// # Errors
    /// If the directory is missing.
    pub fn check_dir(&self) -> Result<(), String> {
        if self.creates_dir {
            return Ok(());
        }
        let Some(dir) = &self.location.dir else {
            return Ok(());
        };
        match run_blocking("archive", || dir.is_dir()) {
            true => Ok(()),
            false => Err(format!("the directory {} does not exist on this node", dir.display())),
        }
    }

    /// Returns the directory of the incarnation to which the log with this [`Origin`] belongs.
    pub(super) fn incarnation_dir(&self, origin: &str) -> io::Result<Path> {
        let origin = Origin::parse(origin).ok_or_else(|| io::Error::other(origin))?;
        Ok(self.location.prefix.clone().join(origin.cluster).join(origin.incarnation))
    }

    /// Returns the directory of the log with this [`Origin`].
    pub(super) fn origin_dir(&self, origin: &str) -> io::Result<Path> {
        let log = Origin::parse(origin).ok_or_else(|| io::Error::other(origin))?;
        log_dir(&self.incarnation_dir(origin)?, log.title, log.shard)
    }

    /// Lists the directories of all incarnations of a cluster, given the directory of one of them.
    pub(super) async fn list_incarnations(&self, sibling: &Path) -> io::Result<Vec<Path>> {
        Ok(self.location.list(&sibling.parent().unwrap_or_default()).await?.dirs)
    }

    /// Lists the directories of the logs of all incarnations by shard number, given the directory of one incarnation.
    pub(super) async fn list_logs(&self, home: &Path) -> io::Result<BTreeMap<u64, Vec<Path>>> {
        let mut logs = BTreeMap::<_, Vec<_>>::new();
        for incarnation in self.list_incarnations(home).await? {
            for dir in self.location.list(&incarnation).await?.dirs {
                let shard = dir.extension().and_then(|digits| digits.parse().ok());
                // A search could not advance past `u64::MAX`.
                if let Some(shard) = shard.filter(|shard: &u64| *shard < u64::MAX) {
                    logs.entry(shard).or_default().push(dir);
                }
            }
        }
        Ok(logs)
    }

    /// Returns true if a write to `dir` creates a version. Files from before versioning was enabled do not show that.
    pub(super) async fn probe_versioning(&self, dir: &Path) -> bool {
        if self.location.dir.is_some() {
            return false;
        }
        let store = &self.location.store;
        // A concurrent search must not delete this probe.
        let path = dir.clone().join(format!("{:016x}.versioning-probe", rand::random::<u64>()));
        // The leader reports a bucket that rejects writes.
        let written = store.put(&path, PutPayload::new()).await;
        // Cloudflare R2 keeps no versions. It names one in the response to a write, but not to a read.
        let has_version = written.is_ok_and(|written| written.version.is_some())
            && store.head(&path).await.map_or(true, |meta| meta.version.is_some());
        let _ = store.delete(&path).await;
        has_version
    }

    /// Reads a file's metadata again, including the version, which listings omit. Returns true if it has changed.
    pub(super) async fn refresh(&self, file: &mut File) -> io::Result<bool> {
        let meta = self.location.store.head(&file.meta.location).await?;
        Ok(std::mem::replace(&mut file.meta, meta) != file.meta)
    }

    /// Returns true if reading a file again would fail again. A file that was replaced since it was listed only seems
    /// corrupt.
    pub(super) async fn is_permanent(&self, error: &ReadError, file: &File) -> bool {
        if matches!(error, ReadError::Io(_) | ReadError::Cold) {
            return false;
        }
        // Some servers omit the quotes in listings.
        let to_tag = |meta: &ObjectMeta| meta.e_tag.as_ref().map(|tag| tag.replace('"', ""));
        let current = self.location.store.head(&file.meta.location).await;
        current.is_ok_and(|meta| to_tag(&meta) == to_tag(&file.meta))
    }

    /// Lists the files in a log's directory, sorted by first entry, and then longest first.
    pub(super) async fn list_files(&self, log: &Path) -> io::Result<Vec<File>> {
        let listed = self.location.list(log).await?.files;
        let mut files: Vec<_> = listed.into_iter().filter_map(File::parse).collect();
        files.sort_by_key(|file| (file.entries.start, u64::MAX - file.entries.end, file.root));
        Ok(files)
    }

    /// Removes the partial uploads that a crashed node left in a log's directory. Listings omit them, so erasure would
    /// miss them.
    pub(super) fn remove_unfinished(&self, log: &Path) -> io::Result<()> {
        if self.location.dir.is_none() {
            return Ok(());
        }
        let dir = LocalFileSystem::new().path_to_filesystem(log)?;
        run_blocking("archive", || {
            let files = match fs::read_dir(dir) {
                Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(()),
                files => files?,
            };
            for file in files {
                let file = file?;
                if file.file_name().to_string_lossy().contains(&format!("{EXTENSION}#"))
                    && !file.file_type()?.is_dir()
                {
                    fs::remove_file(file.path())?;
                }
            }
            Ok(())
        })
    }

    pub(super) async fn remove(&self, file: &File) -> io::Result<()> {
        Ok(self.location.store.delete(&file.meta.location).await?)
    }

    /// Opens a file, and checks that its header matches its name.
    pub(super) async fn download(&self, file: &File) -> Result<Download, ReadError> {
        let bytes = buffered::BufReader::with_capacity(
            self.location.store.clone(),
            &file.meta,
            REQUEST_BYTES,
        );
        let mut text = GzipDecoder::new(bytes);
        // Otherwise bytes after the end would go unnoticed.
        text.multiple_members(true);
        let mut text = BufReader::new(text);
        let header = read_line(&mut text).await?;
        let reader = Reader::new(VecDeque::from(header)).map_err(ReadError::corrupt)?;
        let Header { from, signed, .. } = reader.header();
        let entries = *from..signed.checkpoint.size;
        if entries != file.entries || !file.matches_root(&signed.checkpoint.root) {
            return Err(ReadError::corrupt("its entries do not match its name"));
        }
        Ok(Download { text, reader, is_at_end: false })
    }

    pub(super) fn start_upload(&self, path: Path) -> Upload {
        let parts = BufWriter::new(self.location.store.clone(), path);
        Upload(GzipEncoder::with_quality(parts.with_max_concurrency(UPLOAD_PARTS_MAX), GZIP_LEVEL))
    }
}

/// Returns a log's directory within an incarnation's directory. `title` comes from
/// [`tallykeep_machine::ObjectRef::title`].
pub(super) fn log_dir(incarnation: &Path, title: &str, shard: u64) -> io::Result<Path> {
    Path::parse(format!("{incarnation}/{}", log_dir_name(title, shard))).map_err(io::Error::other)
}

/// Returns the parts of `range` that none of `covered` contains, in order.
pub(super) fn find_gaps(mut range: Range<u64>, mut covered: Vec<Range<u64>>) -> Vec<Range<u64>> {
    covered.sort_by_key(|part| part.start);
    let mut gaps = Vec::new();
    for part in covered {
        gaps.push(range.start..part.start.min(range.end));
        range.start = range.start.max(part.end);
    }
    gaps.push(range);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

type Text = BufReader<GzipDecoder<buffered::BufReader>>;

/// A file that is being read, and compared with its checkpoint.
pub(super) struct Download {
    text: Text,
    /// Parses the downloaded lines. Its buffer receives only whole lines, and is never read while empty.
    reader: Reader<VecDeque<u8>>,
    is_at_end: bool,
}

/// Consecutive lines of a file.
#[derive(Default)]
pub(super) struct Chunk {
    pub items: Vec<Item>,
    pub receipts: Vec<Proof>,
    /// A hash of the lines.
    pub digest: Hash,
}

impl Download {
    pub fn header(&self) -> &Header {
        self.reader.header()
    }

    /// Reads the next chunk of lines. The entries are known to match the checkpoint only once this has returned `None`.
    pub async fn next(&mut self) -> Result<Option<Chunk>, ReadError> {
        if self.is_at_end {
            return Ok(None);
        }
        while !self.is_at_end && self.reader.get_mut().len() < CHUNK_BYTES {
            let line = read_line(&mut self.text).await?;
            self.is_at_end = line.is_empty();
            self.reader.get_mut().extend(line);
        }
        run_blocking("archive", || self.parse()).map(Some).map_err(ReadError::corrupt)
    }

    fn parse(&mut self) -> io::Result<Chunk> {
        let digest = leaf_hash(self.reader.get_mut().make_contiguous());
        let mut chunk = Chunk { digest, ..Chunk::default() };
        while self.is_at_end || !self.reader.get_mut().is_empty() {
            if let Some(item) = self.reader.next_entry()? {
                chunk.items.push(item);
            } else if let Some(receipt) = self.reader.next_event()? {
                chunk.receipts.push(receipt);
            } else {
                break;
            }
        }
        Ok(chunk)
    }
}

/// Reads the next line, including its newline unless it is too long or truncated. The result is empty at the end of the
/// file.
async fn read_line(text: &mut Text) -> Result<Vec<u8>, ReadError> {
    let mut line = Vec::new();
    let Err(error) = text.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await else {
        return Ok(line);
    };
    Err(match error.get_ref().and_then(|why| why.downcast_ref::<object_store::Error>()) {
        Some(why) if is_cold(why) => ReadError::Cold,
        Some(_) => ReadError::Io(error),
        None => ReadError::corrupt(error),
    })
}

/// Returns true if a read has failed because the file is in cold storage. `object_store` has S3's code only as text.
fn is_cold(error: &object_store::Error) -> bool {
    error.source().is_some_and(|it| it.to_string().contains("<Code>InvalidObjectState</Code>"))
}

/// An archive file that is being uploaded. The file becomes visible only when the upload finishes, and replaces any
/// file with the same name.
pub(super) struct Upload(GzipEncoder<BufWriter>);

impl Upload {
    pub async fn write(&mut self, lines: &[impl AsRef<[u8]> + Sync]) -> io::Result<()> {
        for line in lines {
            self.0.write_all(line.as_ref()).await?;
            self.0.write_all(b"\n").await?;
        }
        // Compression may never block, so yield to let other tasks run.
        tokio::task::yield_now().await;
        Ok(())
    }

    pub async fn finish(mut self) -> io::Result<()> {
        self.0.shutdown().await
    }

    /// Aborts the upload, and removes the parts uploaded so far.
    pub async fn abort(mut self) {
        if let Err(error) = self.0.get_mut().abort().await {
            tracing::warn!(%error, "cannot remove the parts of an unfinished file from the archive");
        }
    }
}
