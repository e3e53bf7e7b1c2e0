//! `tallykeep restore`: nodes that are new begin with the state of a backup.

use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use indicatif::HumanBytes;

use tallykeep_api_types::cluster::backup::{Contents, Reader, verify};
use tallykeep_backup_scheduler::{BackupFile, find};
use tallykeep_cli::bar;
use tallykeep_machine::check_version;
use tallykeep_primitives::time;
use tallykeep_raft::{self, Stores};
use tallykeep_runtime::background::blocking;
use tallykeep_storage::{
    Crc32c, FileEntry, LogStorage, Manifest, Restoring, StateStorage, disk_space,
};

use crate::config::Settings;
use crate::os;
use crate::server::{members, open_any_stores};

/// What an operator must know after a restore.
pub(crate) const AFTERWARDS: &str = "Texts that were redacted after this backup are back, and later legal holds are gone. \
    Before clients return, run `tallykeep redact --from-ledger FILE` with the newest copy of the old cluster's /ledger. See \
    docs/operations/backup.md.";

/// Reads all of a backup, and says what it holds. `source` is a file, a folder or a URL: see [`find`].
///
/// # Errors
/// If it cannot be read; `InvalidData`, with the place, if it is not whole and unaltered.
pub async fn check(source: &Path) -> io::Result<()> {
    let file = find(source, None).await?;
    let (contents, id) = read(&file, verify).await?;
    println!("file        {file}");
    println!("cluster     {}", contents.cluster);
    println!("entry       {} of term {}", contents.applied, contents.term);
    println!("clock       {}", time::show(contents.clock_ms));
    println!("state hash  {}", contents.state_hash);
    println!("state       {}", HumanBytes(contents.state_bytes()));
    println!("made by     node {}, tallykeep {}", contents.node, contents.tallykeep);
    println!("id          {id}");
    println!("The backup is intact.");
    Ok(())
}

/// Puts the state of a backup in the data folder of a node that is new, as one of a cluster of all the
/// nodes that the settings list. `source` is a file, a folder or a URL: see [`find`].
///
/// # Errors
/// If there is data already, the backup is not whole and unaltered or not of the cluster that the
/// settings name (unless `any_cluster`), or something cannot be written. The data folder is then as it
/// was.
pub async fn run(settings: Settings, source: &Path, any_cluster: bool) -> io::Result<()> {
    let file = find(source, (!any_cluster).then_some(&settings.cluster)).await?;
    os::check_owner(&settings.data)?;
    let (contents, id, hash) = restore(&settings, &file, any_cluster).await?;
    let ids: Vec<String> = members(&settings).keys().map(u64::to_string).collect();
    let node = settings.id;
    println!(
        "node {node} has the state of cluster {:?} at entry {} of term {}, {}",
        contents.cluster,
        contents.applied,
        contents.term,
        time::show(contents.clock_ms)
    );
    println!("file        {file}");
    println!("backup      {id}");
    println!("state hash  {}", contents.state_hash);
    println!("hash        {}", hex::encode(hash));
    println!(
        "The nodes of the new cluster are {}. None of them takes part before all have been restored from \
         this backup and started.",
        ids.join(", ")
    );
    println!("{AFTERWARDS}");
    Ok(())
}

/// Fills the data folder from `file`. Returns what the backup holds, its id, and the hash of the restored state.
pub(crate) async fn restore(
    settings: &Settings,
    file: &BackupFile,
    any_cluster: bool,
) -> io::Result<(Contents, String, [u8; 32])> {
    let reader = read(file, Reader::open).await?;
    let contents = reader.contents().clone();
    check_fit(settings, &contents, any_cluster)?;
    let restoring = Restoring::begin(&settings.data)?;
    let (free, wanted) = (disk_space(&settings.data)?.free, contents.state_bytes());
    if free < wanted {
        let message = format!(
            "not enough disk space: the state needs {}, and {} has {} free",
            HumanBytes(wanted),
            settings.data.display(),
            HumanBytes(free)
        );
        return Err(io::Error::new(ErrorKind::StorageFull, message));
    }
    let stores = open_any_stores(settings).await?;
    let unpacked = tokio::task::spawn_blocking(move || {
        let id = unpack(reader, &stores)?;
        Ok::<_, io::Error>((id, stores))
    });
    let unpacked = unpacked.await.map_err(io::Error::other)?;
    let (id, stores) = unpacked.map_err(|error| of(file, &error))?;
    let (node, nodes) = (settings.id, members(settings));
    let whose = (settings.cluster.as_str(), node);
    tallykeep_raft::initialize_restored(&stores, id.clone(), &contents, whose, nodes).await?;
    let closed = tokio::task::spawn_blocking(move || {
        let (log, state, _) = stores;
        // Every row is read, so that none is damaged.
        let (_, hash) = state.content_hash(&|| true)?;
        log.close()?;
        Ok::<_, io::Error>(hash)
    });
    let hash = closed.await.map_err(io::Error::other)??;
    restoring.finish()?;
    Ok((contents, id, hash))
}

/// The name of the cluster whose backup this is.
pub(crate) async fn cluster_of(file: &BackupFile) -> io::Result<String> {
    Ok(read(file, Reader::open).await?.contents().cluster.clone())
}

/// Whether a backup is for the cluster of these settings.
fn check_fit(settings: &Settings, contents: &Contents, any_cluster: bool) -> io::Result<()> {
    if settings.cluster != contents.cluster && !any_cluster {
        let message = format!(
            "this is a backup of cluster {:?}, but the configuration is for {:?}: use --any-cluster to \
             restore it anyway. Without a `wrangler` file, object names then refer to different objects",
            contents.cluster, settings.cluster
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    check_version(contents.version, settings.version_max)
}

/// Puts the state in the place of the empty one, and gives the backup's id.
fn unpack(reader: Reader<impl Read>, (_, state, snapshots): &Stores) -> io::Result<String> {
    let files = reader.contents().files.iter();
    let files =
        files.map(|file| FileEntry { name: file.name.clone(), bytes: file.bytes, crc32c: 0 });
    let manifest = Manifest { meta: Vec::new(), files: files.collect() };
    let mut incoming = snapshots.receive(manifest)?;
    let mut crc = Crc32c::default();
    let id = reader.read_all(|file, offset, piece| {
        incoming.write(&file.name, offset, piece)?;
        crc.update(piece);
        if offset + piece.len() as u64 == file.bytes {
            // What was read is about to be proven; this proves what was written.
            incoming.set_checksum(&file.name, std::mem::take(&mut crc).value());
        }
        Ok(())
    })?;
    let snapshot = incoming.finish()?;
    state.install(snapshot.path())?;
    Ok(id)
}

/// Opens a backup, and calls `with` where it may block. Progress goes to stderr.
async fn read<T: Send + 'static>(
    file: &BackupFile,
    with: fn(Box<dyn Read + Send>) -> io::Result<T>,
) -> io::Result<T> {
    let opened = file.clone();
    let read = blocking(move || {
        let (from, bytes) = opened.open()?;
        with(Box::new(BufReader::new(bar(bytes).wrap_read(from))))
    });
    read.await.map_err(|error| of(file, &error))
}

/// `error`, with the file that it is about.
fn of(file: &BackupFile, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{file}: {error}"))
}
