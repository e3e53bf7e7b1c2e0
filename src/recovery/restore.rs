//! `tallykeep restore`: initializes new nodes with the state in a backup file.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use indicatif::HumanBytes;

use tallykeep_api_types::cluster::backup::{BackupManifest, File, Reader};
use tallykeep_backup_scheduler::{BackupFile, find, with_context};
use tallykeep_cli::{outln, transfer_progress_bar};
use tallykeep_machine::check_version;
use tallykeep_primitives::time;
use tallykeep_raft::{self, Stores};
use tallykeep_runtime::background::blocking;
use tallykeep_storage::{
    Crc32c, FileEntry, LogStorage, Manifest, RestoreGuard, StateStorage, disk_space,
};

use crate::config::Settings;
use crate::os;
use crate::server::{configured_members, open_stores_unchecked};

/// The notice that is printed for the operator after a restore.
pub(crate) const RESTORE_NOTICE: &str = "Texts that were redacted after this backup are back, tokens that were revoked \
    after it are valid again, and later legal holds are gone. Before clients return, revoke those tokens, and run \
    `tallykeep redact --from-ledger FILE` with the newest copy of the old cluster's /ledger. See docs/operations/backup.md.";

/// Verifies a whole backup and prints a summary of its contents. `source` is a file, a directory or a URL: see
/// [`find`].
///
/// # Errors
/// If the backup cannot be read; `InvalidData`, with the location, if it is incomplete or corrupt.
pub async fn verify_backup(source: &Path) -> io::Result<()> {
    let file = find(source, None).await?;
    let reader = open_backup(&file).await?;
    let (contents, from) = (reader.manifest().clone(), file.clone());
    let id = blocking(move || read_backup(&from, reader, |_, _, _| Ok(()))).await;
    let id = id.map_err(|error| with_context(&file, &error))?;
    outln!("file        {file}");
    outln!("cluster     {}", contents.cluster);
    outln!("entry       {} of term {}", contents.applied, contents.term);
    outln!("clock       {}", time::format_millis(contents.clock_ms));
    outln!("state hash  {}", contents.state_hash);
    outln!("state       {}", HumanBytes(contents.state_size()));
    outln!("created by  node {}, tallykeep {}", contents.node, contents.tallykeep);
    outln!("id          {id}");
    outln!("The backup is intact.");
    Ok(())
}

/// Restores a backup into the data directory of a new node. The new cluster consists of all nodes that the settings
/// list. `source` is a file, a directory or a URL: see [`find`].
///
/// # Errors
/// If the data directory is not empty, the backup is incomplete or corrupt, the backup is from another cluster (unless
/// `any_cluster` is set), or a write fails. The data directory is then left unchanged.
pub async fn run(settings: Settings, source: &Path, any_cluster: bool) -> io::Result<()> {
    let file = find(source, (!any_cluster).then_some(&settings.cluster)).await?;
    os::check_owner(&settings.data)?;
    let (contents, id, hash) = restore(&settings, &file, any_cluster).await?;
    let ids: Vec<String> = configured_members(&settings).keys().map(u64::to_string).collect();
    let node = settings.id;
    outln!(
        "node {node} has the state of cluster {:?} at entry {} of term {}, {}",
        contents.cluster,
        contents.applied,
        contents.term,
        time::format_millis(contents.clock_ms)
    );
    outln!("file        {file}");
    outln!("backup      {id}");
    outln!("state hash  {}", contents.state_hash);
    outln!("hash        {}", hex::encode(hash));
    outln!(
        "The nodes of the new cluster are {}. None of them takes part before all have been restored from \
         this backup and started.",
        ids.join(", ")
    );
    outln!("{RESTORE_NOTICE}");
    Ok(())
}

/// Restores `file` into the data directory. Returns the backup's contents, its id, and the hash of the restored state.
pub(crate) async fn restore(
    settings: &Settings,
    file: &BackupFile,
    any_cluster: bool,
) -> io::Result<(BackupManifest, String, [u8; 32])> {
    let reader = open_backup(file).await?;
    let contents = reader.manifest().clone();
    check_compatible(settings, &contents, any_cluster)?;
    let restoring = RestoreGuard::begin(&settings.data)?;
    let (free, needed) = (disk_space(&settings.data)?.free, contents.state_size());
    if free < needed {
        let message = format!(
            "not enough disk space: the state needs {}, and {} has {} free",
            HumanBytes(needed),
            settings.data.display(),
            HumanBytes(free)
        );
        return Err(io::Error::new(ErrorKind::StorageFull, message));
    }
    let stores = open_stores_unchecked(settings).await?;
    let from = file.clone();
    let unpacked = tokio::task::spawn_blocking(move || {
        let id = unpack(&from, reader, &stores)?;
        Ok::<_, io::Error>((id, stores))
    });
    let unpacked = unpacked.await.map_err(io::Error::other)?;
    let (id, stores) = unpacked.map_err(|error| with_context(file, &error))?;
    let (node, nodes) = (settings.id, configured_members(settings));
    let whose = (settings.cluster.as_str(), node);
    tallykeep_raft::initialize_restored(&stores, id.clone(), &contents, whose, nodes).await?;
    let closed = tokio::task::spawn_blocking(move || {
        let (log, state, _) = stores;
        // Hashing reads every row, and so detects corruption.
        let (_, hash) = state.content_hash(&|| true)?;
        log.close()?;
        Ok::<_, io::Error>(hash)
    });
    let hash = closed.await.map_err(io::Error::other)??;
    restoring.finish()?;
    Ok((contents, id, hash))
}

/// Returns the name of the cluster that created a backup file.
pub(crate) async fn read_cluster_name(file: &BackupFile) -> io::Result<String> {
    Ok(open_backup(file).await?.manifest().cluster.clone())
}

/// Checks that a backup's cluster name and version are compatible with the settings.
fn check_compatible(
    settings: &Settings,
    contents: &BackupManifest,
    any_cluster: bool,
) -> io::Result<()> {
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

/// Loads the backup into the empty state store of a new node, and returns the backup's id.
fn unpack(
    from: &BackupFile,
    reader: Reader<impl Read>,
    (_, state, snapshots): &Stores,
) -> io::Result<String> {
    let files = reader.manifest().files.iter();
    let files =
        files.map(|file| FileEntry { name: file.name.clone(), bytes: file.bytes, crc32c: 0 });
    let manifest = Manifest { meta: Vec::new(), files: files.collect() };
    let mut incoming = snapshots.receive(manifest)?;
    let mut crc = Crc32c::default();
    let id = read_backup(from, reader, |file, offset, piece| {
        incoming.write(&file.name, offset, piece)?;
        crc.update(piece);
        if offset + piece.len() as u64 == file.bytes {
            // The reader verifies the bytes that were read. This checksum verifies the bytes that were written.
            incoming.set_checksum(&file.name, std::mem::take(&mut crc).value());
        }
        Ok(())
    })?;
    let snapshot = incoming.finish()?;
    state.install(snapshot.path())?;
    Ok(id)
}

/// Opens a backup file, and reads its manifest.
async fn open_backup(file: &BackupFile) -> io::Result<Reader<Box<dyn Read + Send>>> {
    let opened = file.clone();
    let read = blocking(move || Reader::open(opened.open()?));
    read.await.map_err(|error| with_context(file, &error))
}

/// Like [`BackupFile::read_all`]. Progress goes to stderr.
fn read_backup(
    from: &BackupFile,
    reader: Reader<impl Read>,
    mut on_chunk: impl FnMut(&File, u64, &[u8]) -> io::Result<()>,
) -> io::Result<String> {
    let bar = transfer_progress_bar(reader.manifest().state_size());
    from.read_all(reader, |file, offset, chunk| {
        bar.inc(chunk.len() as u64);
        on_chunk(file, offset, chunk)
    })
}
