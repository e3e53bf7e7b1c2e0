//! The files of an archive: how they are listed, read and written. [`tallykeep_tlog::archive`] has their names.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use async_compression::tokio::bufread::GzipDecoder;
use async_compression::tokio::write::GzipEncoder;
use object_store::buffered::{self, BufWriter};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use tallykeep_runtime::background::run_blocking;
use tallykeep_tlog::archive::{EXTENSION, ROOT_BYTES, file_name, folder_name};
use tallykeep_tlog::bundle::{Header, Item, LINE_BYTES_MAX, Reader};
use tallykeep_tlog::{Hash, Origin, Proof};

use super::location::Location;

/// Bytes that one request reads of a file.
const REQUEST_BYTES: usize = 8 << 20;
/// A download returns its lines in chunks of about this many bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// Where the files are.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// `None` for a bucket.
    folder: Option<PathBuf>,
    /// Whether the folder is made if it is missing.
    makes_folder: bool,
}

/// A file with a segment of a log, as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    pub meta: ObjectMeta,
    /// The sequence numbers of its entries.
    pub entries: Range<u64>,
    root: [u8; ROOT_BYTES],
}

impl File {
    /// The path of the file with these entries of a tree.
    pub fn path(log: &Path, entries: &Range<u64>, root: &Hash) -> Path {
        log.clone().join(file_name(entries, root))
    }

    fn parse(meta: ObjectMeta) -> Option<Self> {
        let (entries, root) = meta.location.filename()?.strip_suffix(EXTENSION)?.split_once('.')?;
        let (start, end) = entries.split_once('-')?;
        let (entries, root) = (start.parse().ok()?..end.parse().ok()?, hex::decode(root).ok()?);
        Some(Self { entries, root: root.try_into().ok()?, meta })
            .filter(|it| !it.entries.is_empty())
    }

    /// Whether its name is that of a tree with this root.
    pub fn is_named_for(&self, root: &Hash) -> bool {
        root.starts_with(&self.root)
    }
}

/// Why a file was not read to its end.
#[derive(Debug)]
pub(super) enum Unread {
    /// It is not as a node has written it; why.
    Damaged(String),
    /// That says nothing about the file.
    Failed(io::Error),
}

impl Unread {
    pub fn damaged(why: impl ToString) -> Self {
        Self::Damaged(why.to_string())
    }

    /// An error that names the file.
    pub fn of(self, file: &File) -> io::Error {
        match self {
            Self::Damaged(why) => {
                io::Error::other(format!("{} is damaged: {why}", file.meta.location))
            }
            Self::Failed(error) => error,
        }
    }
}

impl From<io::Error> for Unread {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl Archive {
    /// An archive that is all of `store`.
    pub fn in_store(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, prefix: Path::default(), folder: None, makes_folder: false }
    }

    /// The archive at `url`.
    ///
    /// # Errors
    /// As [`Location::at`].
    pub fn at(url: &str) -> Result<Self, String> {
        let Location { store, prefix, folder } = Location::at(url)?;
        Ok(Self { store, prefix, folder, makes_folder: false })
    }

    /// As [`Archive::at`], for a node whose own file names `own_url`. Only that folder is made if it is missing. Another one
    /// may not be mounted here, and the files would go to this machine's disk.
    ///
    /// # Errors
    /// As [`Archive::at`].
    pub fn for_node(url: &str, own_url: Option<&str>) -> Result<Self, String> {
        Ok(Self { makes_folder: own_url == Some(url), ..Self::at(url)? })
    }

    /// Checks that the archive's folder, if it is one, exists on this machine or may be made.
    ///
    /// # Errors
    /// One sentence, if not.
    pub fn check_folder(&self) -> Result<(), String> {
        let Some(folder) = self.folder.as_ref().filter(|_| !self.makes_folder) else {
            return Ok(());
        };
        match run_blocking("archive", || folder.is_dir()) {
            true => Ok(()),
            false => Err(format!("the folder {} does not exist on this node", folder.display())),
        }
    }

    /// The folder of the incarnation to which a log belongs.
    pub(super) fn incarnation(&self, origin: &Origin<'_>) -> Path {
        self.prefix.clone().join(origin.cluster).join(origin.incarnation)
    }

    /// The folders of all incarnations of the cluster to which this one belongs.
    pub(super) async fn incarnations(&self, one: &Path) -> io::Result<Vec<Path>> {
        Ok(self.store.list_with_delimiter(one.parent().as_ref()).await?.common_prefixes)
    }

    /// The files in the folder of a log, by their first entries, and then the longest first.
    pub(super) async fn files(&self, log: &Path) -> io::Result<Vec<File>> {
        let listed = self.store.list_with_delimiter(Some(log)).await?.objects;
        let mut files: Vec<_> = listed.into_iter().filter_map(File::parse).collect();
        files.sort_by_key(|file| (file.entries.start, u64::MAX - file.entries.end, file.root));
        Ok(files)
    }

    /// Removes what a node has left in the folder of a log when it crashed while writing. These files are not listed, so
    /// no erasure would find them.
    pub(super) fn remove_unfinished(&self, log: &Path) -> io::Result<()> {
        if self.folder.is_none() {
            return Ok(());
        }
        let folder = LocalFileSystem::new().path_to_filesystem(log)?;
        run_blocking("archive", || {
            let files = match fs::read_dir(folder) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                files => files?,
            };
            for file in files {
                let file = file?;
                if file.file_name().to_string_lossy().contains(&format!("{EXTENSION}#")) {
                    fs::remove_file(file.path())?;
                }
            }
            Ok(())
        })
    }

    pub(super) async fn remove(&self, file: &File) -> io::Result<()> {
        Ok(self.store.delete(&file.meta.location).await?)
    }

    /// Reads the first line of a file.
    pub(super) async fn read(&self, file: &File) -> Result<Download, Unread> {
        let bytes =
            buffered::BufReader::with_capacity(self.store.clone(), &file.meta, REQUEST_BYTES);
        let mut text = GzipDecoder::new(bytes);
        // Otherwise bytes after the end would go unnoticed.
        text.multiple_members(true);
        let mut text = BufReader::new(text);
        let header = line(&mut text).await?;
        let reader = Reader::new(VecDeque::from(header)).map_err(Unread::damaged)?;
        let Header { from, signed, .. } = reader.header();
        let entries = *from..signed.checkpoint.size;
        if entries != file.entries || !file.is_named_for(&signed.checkpoint.root) {
            return Err(Unread::damaged("its entries do not match its name"));
        }
        Ok(Download { text, reader, is_at_end: false })
    }

    pub(super) fn create(&self, path: Path) -> Upload {
        Upload(GzipEncoder::new(BufWriter::new(self.store.clone(), path)))
    }
}

/// The folder of a log in that of an incarnation. `title` is as [`tallykeep_machine::ObjectRef::title`] writes it.
pub(super) fn log_folder(incarnation: &Path, title: &str, shard: u64) -> io::Result<Path> {
    Path::parse(format!("{incarnation}/{}", folder_name(title, shard))).map_err(io::Error::other)
}

type Text = BufReader<GzipDecoder<buffered::BufReader>>;

/// A file that is being read, and compared with its checkpoint.
pub(super) struct Download {
    text: Text,
    /// It gets whole lines, and is asked only for those.
    reader: Reader<VecDeque<u8>>,
    is_at_end: bool,
}

/// Consecutive lines of a file.
#[derive(Default)]
pub(super) struct Chunk {
    pub items: Vec<Item>,
    pub receipts: Vec<Proof>,
}

impl Download {
    pub fn header(&self) -> &Header {
        self.reader.header()
    }

    /// The next lines. Only `None` says that the entries were those of the checkpoint.
    pub async fn next(&mut self) -> Result<Option<Chunk>, Unread> {
        if self.is_at_end {
            return Ok(None);
        }
        while !self.is_at_end && self.reader.get_mut().len() < CHUNK_BYTES {
            let line = line(&mut self.text).await?;
            self.is_at_end = line.is_empty();
            self.reader.get_mut().extend(line);
        }
        run_blocking("archive", || self.parse()).map(Some).map_err(Unread::damaged)
    }

    fn parse(&mut self) -> io::Result<Chunk> {
        let mut chunk = Chunk::default();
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

/// The next line with its end, unless it is too long or the file is cut. Empty at the end of the file.
async fn line(text: &mut Text) -> Result<Vec<u8>, Unread> {
    let mut line = Vec::new();
    match text.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
        Ok(_) => Ok(line),
        Err(error) if error.get_ref().is_some_and(|why| why.is::<object_store::Error>()) => {
            Err(Unread::Failed(error))
        }
        Err(error) => Err(Unread::damaged(error)),
    }
}

/// A file that is being written. It appears, or replaces the one with its name, when it is finished.
pub(super) struct Upload(GzipEncoder<BufWriter>);

impl Upload {
    pub async fn write(&mut self, lines: &[impl AsRef<[u8]> + Sync]) -> io::Result<()> {
        for line in lines {
            self.0.write_all(line.as_ref()).await?;
            self.0.write_all(b"\n").await?;
        }
        // Compression need not wait for anything, and other tasks want the thread.
        tokio::task::yield_now().await;
        Ok(())
    }

    pub async fn finish(mut self) -> io::Result<()> {
        self.0.shutdown().await
    }

    /// Removes the parts that a bucket has got so far.
    pub async fn abort(mut self) {
        if let Err(error) = self.0.get_mut().abort().await {
            tracing::warn!(%error, "cannot remove the parts of an unfinished file from the archive");
        }
    }
}
