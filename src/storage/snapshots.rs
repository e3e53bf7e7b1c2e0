//! A node's Raft snapshots: complete RocksDB checkpoints, built locally or received from a peer.
//!
//! Incomplete snapshots are in `incoming/`. Once a snapshot is complete, verified and synced, it is renamed to
//! `snapshots/<n>`. A higher number is newer. Only the newest snapshot is kept, plus older ones while they are being
//! sent or installed. A checkpoint for a backup stays in `incoming/` until it is removed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tallykeep_primitives::corruption::Corruption;

use super::checkpoint::{self, FileEntry, Manifest};
use super::dir_id;
use super::files;

const COMPLETE: &str = "snapshots";
pub(super) const INCOMING: &str = "incoming";

/// The on-disk store of a node's snapshots. Clones share the store.
#[derive(Clone)]
pub struct Snapshots {
    shared: Arc<Shared>,
}

struct Shared {
    complete: PathBuf,
    incoming: PathBuf,
    /// The number that names the next temporary directory in `incoming/`.
    next_draft: AtomicU64,
    /// The number of the next snapshot. The mutex is held while a snapshot is published.
    next_number: Mutex<u64>,
    /// Async tasks lock this mutex, so it is never held during a file operation.
    newest: Mutex<Option<SnapshotDir>>,
    /// Whether [`Snapshots::discard_newest`] has ever been called.
    has_discarded: AtomicBool,
}

/// A shared handle to a complete snapshot. The snapshot's directory is removed once a newer snapshot has replaced it
/// and the last handle is dropped.
#[derive(Clone, Debug)]
pub struct SnapshotDir {
    stored: Arc<StoredSnapshot>,
}

#[derive(Debug)]
struct StoredSnapshot {
    number: u64,
    path: PathBuf,
    manifest: Manifest,
    superseded: AtomicBool,
}

/// A snapshot that is being received. If it is dropped before it is finished, its files are removed.
pub struct Incoming {
    snapshots: Snapshots,
    draft: TempCheckpoint,
    manifest: Manifest,
    /// The most recently written file. It is kept open because consecutive chunks usually belong to the same file.
    open: Option<(String, File)>,
    /// The names of the files that are synced and verified.
    verified: BTreeSet<String>,
}

/// A directory in `incoming/` with a checkpoint that is not a snapshot of the node. It is removed when this is dropped,
/// unless it was renamed.
pub struct TempCheckpoint {
    path: PathBuf,
}

impl Snapshots {
    /// Opens the snapshots in the data directory, and removes incomplete ones.
    ///
    /// # Errors
    /// If the directories cannot be read or written.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let complete = data_dir.join(COMPLETE);
        let incoming = data_dir.join(INCOMING);
        files::remove_dir(&incoming)?;
        files::create_dirs(&incoming)?;
        files::create_store_dir(&complete)?;
        let numbers = files::list_numeric_names(&complete)?;
        let next = numbers.last().map_or(1, |last| last + 1);
        let mut snapshot = None;
        for number in numbers.into_iter().rev() {
            let path = complete.join(number.to_string());
            match checkpoint::read_manifest(&path) {
                Ok(manifest) if snapshot.is_none() => {
                    snapshot = Some(SnapshotDir::new(number, path, manifest));
                    continue;
                }
                // A corrupt snapshot can be removed, because the state contains the same data.
                Err(error) if snapshot.is_none() => {
                    tracing::warn!(%error, "removing a corrupt snapshot");
                }
                // An older snapshot. It may be incomplete, if the node stopped while it removed it.
                _ => {}
            }
            files::remove_dir(&path)?;
        }
        let shared = Shared {
            complete,
            incoming,
            next_draft: AtomicU64::new(0),
            next_number: Mutex::new(next),
            newest: Mutex::new(snapshot),
            has_discarded: AtomicBool::new(false),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns true if a snapshot exists, or the snapshot directory has been assigned a data directory id.
    ///
    /// # Errors
    /// If the snapshot directory cannot be read.
    pub fn is_initialized(&self) -> io::Result<bool> {
        Ok(self.newest().is_some() || dir_id::read(&self.shared.complete)?.is_some())
    }

    /// Removes the snapshots unless they belong to the data directory whose id is `owner_id`. This is safe because the
    /// live state database does not depend on snapshots.
    ///
    /// # Errors
    /// If a directory cannot be read or written.
    pub fn remove_unless_owned_by(&self, owner_id: u128) -> io::Result<()> {
        let complete = &self.shared.complete;
        let known = match dir_id::read(complete) {
            Err(error) if Corruption::from_io(&error).is_some() => None,
            known => known?,
        };
        if known == Some(owner_id) {
            return Ok(());
        }
        let other = self.lock_newest().take();
        if let Some(other) = other {
            if known.is_some() {
                let path = other.path().display();
                tracing::warn!(%path, "removing a snapshot of another data directory");
            }
            files::remove_dir(other.path())?;
        }
        dir_id::write(complete, owner_id)
    }

    /// The newest complete snapshot, if there is any.
    pub fn newest(&self) -> Option<SnapshotDir> {
        self.lock_newest().clone()
    }

    /// Removes the newest snapshot, once it is not being sent, to free the files that compactions have replaced. On a full
    /// disk it cannot be replaced, because a new one begins with a flush. The state does not depend on it.
    pub fn discard_newest(&self) {
        self.shared.has_discarded.store(true, Ordering::Release);
        // Dropping the handle can remove its files, so the lock must be released first.
        let old = self.lock_newest().take();
        if let Some(old) = old {
            tracing::warn!("removing the snapshot, because the disk is full");
            old.stored.superseded.store(true, Ordering::Release);
        }
    }

    /// Returns true if there is no snapshot because it was [discarded](Self::discard_newest).
    pub fn is_discarded(&self) -> bool {
        self.newest().is_none() && self.shared.has_discarded.load(Ordering::Acquire)
    }

    /// Returns true if no snapshot or checkpoint other than the newest snapshot exists on disk.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn has_no_stale_dirs(&self) -> io::Result<bool> {
        let newest = self.newest().map(|newest| newest.sequence_number());
        let complete = files::list_numeric_names(&self.shared.complete)?;
        Ok(complete.iter().all(|number| Some(*number) == newest)
            && files::list_names(&self.shared.incoming)?.is_empty())
    }

    /// Builds a snapshot. `write` must create a directory at the given path with all files synced (as
    /// [`super::StateStorage::checkpoint`] does), and return the manifest's `meta`.
    ///
    /// # Errors
    /// The error of `write`, or if the snapshot cannot be completed.
    pub fn build(
        &self,
        write: impl FnOnce(&Path) -> io::Result<Vec<u8>>,
    ) -> io::Result<SnapshotDir> {
        let draft = self.new_staging_dir();
        let meta = write(&draft.path)?;
        let manifest = checkpoint::create_manifest(&draft.path, meta)?;
        self.publish(draft, manifest)
    }

    /// Creates a temporary checkpoint, which does not replace the newest snapshot. `write` must create a directory at
    /// the given path. Returns the checkpoint and the result of `write`.
    ///
    /// # Errors
    /// The error of `write`.
    pub fn build_temporary<T>(
        &self,
        write: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<(TempCheckpoint, T)> {
        let checkpoint = self.new_staging_dir();
        let written = write(&checkpoint.path)?;
        Ok((checkpoint, written))
    }

    /// Starts receiving the snapshot that `manifest` describes.
    ///
    /// # Errors
    /// `InvalidData` if the manifest is invalid, see [`Manifest::validate`]. An I/O error if the directory cannot be
    /// created.
    pub fn receive(&self, manifest: Manifest) -> io::Result<Incoming> {
        manifest.validate()?;
        let draft = self.new_staging_dir();
        files::create_dirs(&draft.path)?;
        for file in &manifest.files {
            // Creates every file now, because no chunk will arrive for an empty one.
            let path = draft.path.join(&file.name);
            File::create(&path).map_err(|error| files::with_context("create", &path, error))?;
        }
        Ok(Incoming {
            snapshots: self.clone(),
            draft,
            manifest,
            open: None,
            verified: BTreeSet::new(),
        })
    }

    fn new_staging_dir(&self) -> TempCheckpoint {
        let number = self.shared.next_draft.fetch_add(1, Ordering::Relaxed);
        TempCheckpoint { path: self.shared.incoming.join(number.to_string()) }
    }

    /// Publishes the temporary directory `draft` as the newest snapshot. The directory and its files must already be
    /// synced.
    fn publish(&self, draft: TempCheckpoint, manifest: Manifest) -> io::Result<SnapshotDir> {
        let mut number = self.shared.next_number.lock().expect("the lock is not poisoned");
        let path = self.shared.complete.join(number.to_string());
        files::rename_synced(&draft.path, &path, &self.shared.complete)?;
        let snapshot = SnapshotDir::new(*number, path, manifest);
        *number += 1;
        // Dropping the old handle can remove its files, so the lock must be released first.
        let old = self.lock_newest().replace(snapshot.clone());
        if let Some(old) = old {
            old.stored.superseded.store(true, Ordering::Release);
        }
        Ok(snapshot)
    }

    fn lock_newest(&self) -> MutexGuard<'_, Option<SnapshotDir>> {
        self.shared.newest.lock().expect("the lock is not poisoned")
    }
}

impl SnapshotDir {
    fn new(number: u64, path: PathBuf, manifest: Manifest) -> Self {
        let superseded = AtomicBool::new(false);
        Self { stored: Arc::new(StoredSnapshot { number, path, manifest, superseded }) }
    }

    /// Returns the snapshot's sequence number on this node. Later snapshots have higher numbers.
    pub fn sequence_number(&self) -> u64 {
        self.stored.number
    }

    /// Returns the snapshot's directory.
    pub fn path(&self) -> &Path {
        &self.stored.path
    }

    /// Returns the manifest that lists the snapshot's files.
    pub fn manifest(&self) -> &Manifest {
        &self.stored.manifest
    }

    /// Returns the opaque metadata that the snapshot's creator stored with it.
    pub fn meta(&self) -> &[u8] {
        &self.stored.manifest.meta
    }

    /// Verifies the snapshot's files against its manifest.
    ///
    /// # Errors
    /// If a file cannot be read. `Corruption` if a file is missing or corrupt.
    pub fn verify(&self) -> io::Result<()> {
        checkpoint::verify(self.path(), self.manifest())
    }

    /// Returns the total size of the snapshot's files that have no other hard link. Files that are still shared with
    /// the state are not counted, so this is the amount that was copied to build the snapshot.
    ///
    /// # Errors
    /// If the metadata of a file cannot be read.
    pub fn copied_bytes(&self) -> io::Result<u64> {
        let mut copied = 0;
        for file in &self.manifest().files {
            let path = self.path().join(&file.name);
            let found =
                fs::metadata(&path).map_err(|error| files::with_context("read", &path, error))?;
            if found.nlink() == 1 {
                copied += file.bytes;
            }
        }
        Ok(copied)
    }
}

impl TempCheckpoint {
    /// Returns the checkpoint's directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the checkpoint's files, sorted by name.
    ///
    /// # Errors
    /// If the files cannot be read. `Corruption` if RocksDB's `MANIFEST` is corrupt.
    pub fn files(&self) -> io::Result<Vec<FileEntry>> {
        checkpoint::list_files(&self.path)
    }
}

impl Incoming {
    /// The manifest of the snapshot that is being received.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Sets the checksum of the file `name`, for callers that know it only after the whole file has arrived.
    pub fn set_checksum(&mut self, name: &str, crc32c: u32) {
        if let Some(file) = self.manifest.files.iter_mut().find(|file| file.name == name) {
            file.crc32c = crc32c;
        }
    }

    /// Writes a chunk of the file `name` at `offset`. Writing a chunk twice is harmless.
    ///
    /// # Errors
    /// `InvalidData` if the manifest lists no such file, or the chunk extends past its end. An I/O error if the write
    /// fails.
    pub fn write(&mut self, name: &str, offset: u64, chunk: &[u8]) -> io::Result<()> {
        let path = self.draft.path.join(name);
        let end = offset.checked_add(chunk.len() as u64);
        let fits =
            self.manifest.file(name).is_some_and(|file| end.is_some_and(|end| end <= file.bytes));
        if !fits {
            let message =
                format!("{} bytes at offset {offset} do not match the manifest", chunk.len());
            return Err(files::invalid_data(&path, message));
        }
        self.verified.remove(name);
        let failed = |error| files::with_context("write", &path, error);
        let file = match &mut self.open {
            Some((open, file)) if open == name => file,
            open => {
                let file = File::options().write(true).open(&path).map_err(failed)?;
                &mut open.insert((name.to_owned(), file)).1
            }
        };
        // Each chunk is synced. A single sync of the whole snapshot would delay the syncs of all logs on this disk.
        file.write_all_at(chunk, offset).and_then(|()| file.sync_data()).map_err(failed)
    }

    /// Verifies the file `name` if `written_bytes` is its full size, so that [`Self::finish`] need not read it.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn verify_if_complete(&mut self, name: &str, written_bytes: u64) -> io::Result<()> {
        if let Some(file) = self.manifest.file(name).filter(|file| file.bytes == written_bytes) {
            self.sync_and_verify(file)?;
            self.verified.insert(name.to_owned());
        }
        Ok(())
    }

    fn sync_and_verify(&self, file: &FileEntry) -> io::Result<()> {
        files::sync_file(&self.draft.path.join(&file.name))?;
        checkpoint::verify_file(&self.draft.path, file).map_err(to_ordinary_error)
    }

    /// Syncs and verifies the remaining files, and publishes all files as the newest snapshot.
    ///
    /// # Errors
    /// If a file does not match the manifest, or the disk fails. This is never a [`Corruption`], because the files are not
    /// this node's data yet.
    pub fn finish(self) -> io::Result<SnapshotDir> {
        for file in self.manifest.files.iter().filter(|file| !self.verified.contains(&file.name)) {
            self.sync_and_verify(file)?;
        }
        checkpoint::verify_listing(&self.draft.path, &self.manifest).map_err(to_ordinary_error)?;
        checkpoint::store_manifest(&self.draft.path, &self.manifest)?;
        self.snapshots.publish(self.draft, self.manifest)
    }
}

/// Returns an error with the same kind and message, which is not a [`Corruption`].
fn to_ordinary_error(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

impl Drop for TempCheckpoint {
    fn drop(&mut self) {
        if let Err(error) = files::remove_dir(&self.path) {
            tracing::warn!(%error, "cannot remove an incomplete snapshot: it stays until the next start");
        }
    }
}

impl Drop for StoredSnapshot {
    fn drop(&mut self) {
        if *self.superseded.get_mut()
            && let Err(error) = files::remove_dir(&self.path)
        {
            tracing::warn!(%error, "cannot remove an old snapshot: it stays until the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::VerifyingReader;

    fn open(snapshot: &SnapshotDir, name: &str) -> VerifyingReader {
        let file = snapshot.manifest().file(name).unwrap();
        VerifyingReader::open(snapshot.path(), file, &Default::default()).unwrap()
    }

    fn build(snapshots: &Snapshots, text: &str) -> SnapshotDir {
        let write = |path: &Path| {
            files::create_dirs(path)?;
            files::write_synced(&path.join("empty"), b"")?;
            files::write_synced(&path.join("text"), text.as_bytes())?;
            Ok(text.as_bytes().to_vec())
        };
        snapshots.build(write).unwrap()
    }

    #[test]
    fn an_old_snapshot_is_deleted_when_its_last_handle_is_dropped() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        assert!(snapshots.newest().is_none());
        let first = build(&snapshots, "first");
        let sending = first.clone();
        let second = build(&snapshots, "second");
        assert!(second.sequence_number() > first.sequence_number());
        drop(first);
        assert_eq!(open(&sending, "text").read_chunk(100).unwrap(), b"first");
        let path = sending.path().to_owned();
        drop(sending);
        assert!(!path.exists());
        drop((second, snapshots));

        let snapshots = Snapshots::open(data.path()).unwrap();
        let newest = snapshots.newest().unwrap();
        assert_eq!(newest.meta(), b"second");
        assert_eq!(newest.sequence_number(), 2);
        checkpoint::verify(newest.path(), newest.manifest()).unwrap();
    }

    #[test]
    fn a_temporary_checkpoint_is_deleted_without_affecting_the_newest_snapshot() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let newest = build(&snapshots, "first");
        let write = |path: &Path| {
            files::create_dirs(path)?;
            files::write_synced(&path.join("text"), b"123456789")?;
            Ok(path.to_owned())
        };
        let (checkpoint, path) = snapshots.build_temporary(write).unwrap();
        // This is the standard CRC-32C check value for "123456789".
        let text = FileEntry { name: "text".to_owned(), bytes: 9, crc32c: 0xe306_9283 };
        assert_eq!(checkpoint.files().unwrap(), [text]);
        drop(checkpoint);
        assert!(!path.exists());
        assert_eq!(snapshots.newest().unwrap().path(), newest.path());
        let failed = snapshots.build_temporary(|path| {
            files::create_dirs(path)?;
            Err::<(), _>(io::Error::other("disk"))
        });
        assert_eq!(failed.err().unwrap().to_string(), "disk");
        assert_eq!(files::list_names(&data.path().join(INCOMING)).unwrap(), [""; 0]);
    }

    #[test]
    fn hard_linked_snapshot_files_do_not_count_as_copied_bytes() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let snapshot = build(&snapshots, "first");
        assert_eq!(snapshot.copied_bytes().unwrap(), 5);
        fs::hard_link(snapshot.path().join("text"), data.path().join("text")).unwrap();
        assert_eq!(snapshot.copied_bytes().unwrap(), 0);
    }

    #[test]
    fn opening_the_snapshot_store_removes_incomplete_corrupt_and_old_snapshots() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let held = build(&snapshots, "first");
        build(&snapshots, "second");
        let corrupt = build(&snapshots, "third");
        // Simulate a crash while one snapshot was being received and others were still in use.
        let incoming = snapshots.receive(corrupt.manifest().clone()).unwrap();
        fs::write(corrupt.path().join("CHECKPOINT"), b"nonsense").unwrap();
        std::mem::forget((held, snapshots, incoming));
        fs::create_dir(data.path().join(COMPLETE).join("2")).unwrap();
        let second = data.path().join(COMPLETE).join("2");
        files::write_synced(&second.join("text"), b"second").unwrap();
        checkpoint::create_manifest(&second, b"second".to_vec()).unwrap();

        let snapshots = Snapshots::open(data.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap().meta(), b"second");
        assert_eq!(files::list_names(&data.path().join(COMPLETE)).unwrap(), ["2"]);
        assert_eq!(files::list_names(&data.path().join(INCOMING)).unwrap(), [""; 0]);
        assert_eq!(build(&snapshots, "fourth").sequence_number(), 4);
    }

    #[test]
    fn a_snapshot_received_in_chunks_equals_the_original() {
        let sender_dir = TempDir::new().unwrap();
        let receiver_dir = TempDir::new().unwrap();
        let sent = build(&Snapshots::open(sender_dir.path()).unwrap(), "some words to send");
        let snapshots = Snapshots::open(receiver_dir.path()).unwrap();
        let mut incoming = snapshots.receive(sent.manifest().clone()).unwrap();
        for file in &sent.manifest().files {
            let mut offset = 0;
            let mut from = open(&sent, &file.name);
            loop {
                let piece = from.read_chunk(5).unwrap();
                if piece.is_empty() {
                    break;
                }
                incoming.write(&file.name, offset, &piece).unwrap();
                offset += piece.len() as u64;
            }
        }
        assert!(snapshots.newest().is_none());
        let received = incoming.finish().unwrap();
        assert_eq!(received.manifest(), sent.manifest());
        assert_eq!(snapshots.newest().unwrap().path(), received.path());
    }

    #[test]
    fn snapshot_chunks_outside_the_manifest_or_with_wrong_bytes_are_rejected() {
        let sender_dir = TempDir::new().unwrap();
        let receiver_dir = TempDir::new().unwrap();
        let sent = build(&Snapshots::open(sender_dir.path()).unwrap(), "words");
        let snapshots = Snapshots::open(receiver_dir.path()).unwrap();
        let mut incoming = snapshots.receive(sent.manifest().clone()).unwrap();
        for (name, offset) in [("../text", 0), ("other", 0), ("text", 1), ("text", u64::MAX)] {
            let error = incoming.write(name, offset, b"words").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{name} {offset}");
        }
        incoming.write("text", 0, b"swords".split_at(1).1).unwrap();
        incoming.write("text", 0, b"W").unwrap();
        let error = incoming.finish().unwrap_err();
        assert!(error.to_string().contains("text: checksum mismatch"), "{error}");
        assert_eq!(Corruption::from_io(&error), None);
        assert!(snapshots.newest().is_none());
        assert_eq!(files::list_names(&receiver_dir.path().join(INCOMING)).unwrap(), [""; 0]);
    }
}
