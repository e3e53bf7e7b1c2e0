//! The snapshots of a node: complete checkpoints, made here or received.
//!
//! Incomplete ones are in `incoming/`. Once a snapshot is complete, verified and synced, it is renamed to
//! `snapshots/<n>`. A higher number is newer. Only the newest is kept, and older ones while they are being sent or
//! installed. A checkpoint for a backup stays in `incoming/` until it is removed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tallykeep_primitives::corruption::Corruption;

use super::checkpoint::{self, FileEntry, Manifest};
use super::files;
use super::folder_id;

const COMPLETE: &str = "snapshots";
const INCOMING: &str = "incoming";

/// The snapshots of one node. Clones share them.
#[derive(Clone)]
pub struct Snapshots {
    shared: Arc<Shared>,
}

struct Shared {
    complete: PathBuf,
    incoming: PathBuf,
    /// The number of the next folder in `incoming/`.
    begun: AtomicU64,
    newest: Mutex<Newest>,
}

struct Newest {
    snapshot: Option<SnapshotDir>,
    /// The number of the next snapshot.
    next: u64,
}

/// A complete snapshot. Clones share it. Its folder is removed once a newer snapshot has replaced it and the last clone
/// is dropped.
#[derive(Clone, Debug)]
pub struct SnapshotDir {
    folder: Arc<Folder>,
}

#[derive(Debug)]
struct Folder {
    number: u64,
    path: PathBuf,
    manifest: Manifest,
    superseded: AtomicBool,
}

/// A snapshot that is being received. If it is dropped before it is finished, its files are removed.
pub struct Incoming {
    snapshots: Snapshots,
    draft: Draft,
    manifest: Manifest,
    /// The file of the last write, because successive pieces are usually of the same file.
    open: Option<(String, File)>,
}

/// A temporary checkpoint, which is not a snapshot of the node. Its files are removed when it is dropped.
pub struct TempCheckpoint {
    draft: Draft,
}

/// A folder in `incoming/`. It is removed when this is dropped, unless it was renamed before.
struct Draft {
    path: PathBuf,
}

impl Snapshots {
    /// Opens the snapshots in the data folder `data`, and removes incomplete ones.
    ///
    /// # Errors
    /// If the folders cannot be read or written.
    pub fn open(data: &Path) -> io::Result<Self> {
        let (complete, incoming) = (data.join(COMPLETE), data.join(INCOMING));
        files::create_dirs(&complete)?;
        files::remove_dir(&incoming)?;
        files::create_dirs(&incoming)?;
        files::sync_dir(data)?;
        let numbers = files::numbers(&complete)?;
        let next = numbers.last().map_or(1, |last| last + 1);
        let mut snapshot = None;
        for number in numbers.into_iter().rev() {
            let path = complete.join(number.to_string());
            match checkpoint::read_manifest(&path) {
                Ok(manifest) if snapshot.is_none() => {
                    snapshot = Some(SnapshotDir::new(number, path, manifest));
                    continue;
                }
                // A damaged snapshot is not needed, because the state has its data.
                Err(error) if snapshot.is_none() => {
                    tracing::warn!(%error, "removing a damaged snapshot");
                }
                // An older snapshot. It may be incomplete, if the node stopped while it removed it.
                _ => {}
            }
            files::remove_dir(&path)?;
        }
        let newest = Mutex::new(Newest { snapshot, next });
        let shared = Shared { complete, incoming, begun: AtomicU64::new(0), newest };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Whether they have belonged to a data folder, even if there is no snapshot yet.
    ///
    /// # Errors
    /// If their folder cannot be read.
    pub fn were_used(&self) -> io::Result<bool> {
        Ok(self.newest().is_some() || folder_id::read(&self.shared.complete)?.is_some())
    }

    /// Removes the snapshots if they belong to another data folder than `id`. The state does not need them.
    ///
    /// # Errors
    /// If a folder cannot be read or written.
    pub fn remove_foreign(&self, id: u128) -> io::Result<()> {
        let folder = &self.shared.complete;
        let known = match folder_id::read(folder) {
            Err(error) if Corruption::of(&error).is_some() => None,
            known => known?,
        };
        if known == Some(id) {
            return Ok(());
        }
        if let Some(other) = self.newest_lock().snapshot.take() {
            if known.is_some() {
                let path = other.path().display();
                tracing::warn!(%path, "removing a snapshot of another data folder");
            }
            files::remove_dir(other.path())?;
        }
        folder_id::write(folder, id)
    }

    /// The newest complete snapshot, if there is any.
    pub fn newest(&self) -> Option<SnapshotDir> {
        self.newest_lock().snapshot.clone()
    }

    /// Whether there is no other snapshot or checkpoint beside the newest snapshot.
    ///
    /// # Errors
    /// If a folder cannot be read.
    pub fn is_only_newest(&self) -> io::Result<bool> {
        let newest = self.newest().map(|newest| newest.number());
        let complete = files::numbers(&self.shared.complete)?;
        Ok(complete.iter().all(|number| Some(*number) == newest)
            && files::names(&self.shared.incoming)?.is_empty())
    }

    /// Makes a snapshot. `write` creates the folder at the path that it gets, with all files synced (as
    /// [`super::StateStorage::checkpoint`] does), and returns the manifest's `meta`.
    ///
    /// # Errors
    /// The error of `write`, or if the snapshot cannot be completed.
    pub fn build(
        &self,
        write: impl FnOnce(&Path) -> io::Result<Vec<u8>>,
    ) -> io::Result<SnapshotDir> {
        let draft = self.draft();
        let meta = write(&draft.path)?;
        let manifest = checkpoint::write_manifest(&draft.path, meta)?;
        self.complete(draft, manifest)
    }

    /// Makes a temporary checkpoint beside the newest snapshot. `write` creates the folder at the path that it gets.
    /// Its result is returned too.
    ///
    /// # Errors
    /// The error of `write`.
    pub fn temporary<T>(
        &self,
        write: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<(TempCheckpoint, T)> {
        let checkpoint = TempCheckpoint { draft: self.draft() };
        let written = write(&checkpoint.draft.path)?;
        Ok((checkpoint, written))
    }

    /// Begins to receive the snapshot that `manifest` describes.
    ///
    /// # Errors
    /// `InvalidData` if the manifest is invalid, see [`Manifest::check`]. Also if the folder cannot be created.
    pub fn receive(&self, manifest: Manifest) -> io::Result<Incoming> {
        manifest.check()?;
        let draft = self.draft();
        files::create_dirs(&draft.path)?;
        for file in &manifest.files {
            // Empty files too, because no piece of them will arrive.
            let path = draft.path.join(&file.name);
            File::create(&path).map_err(|error| files::fault("create", &path, error))?;
        }
        Ok(Incoming { snapshots: self.clone(), draft, manifest, open: None })
    }

    fn draft(&self) -> Draft {
        let number = self.shared.begun.fetch_add(1, Ordering::Relaxed);
        Draft { path: self.shared.incoming.join(number.to_string()) }
    }

    /// Makes a draft the newest snapshot. Its files and their names must be synced.
    fn complete(&self, draft: Draft, manifest: Manifest) -> io::Result<SnapshotDir> {
        let mut newest = self.newest_lock();
        let path = self.shared.complete.join(newest.next.to_string());
        files::rename_synced(&draft.path, &path, &self.shared.complete)?;
        let snapshot = SnapshotDir::new(newest.next, path, manifest);
        newest.next += 1;
        if let Some(old) = newest.snapshot.replace(snapshot.clone()) {
            old.folder.superseded.store(true, Ordering::Release);
        }
        Ok(snapshot)
    }

    fn newest_lock(&self) -> MutexGuard<'_, Newest> {
        self.shared.newest.lock().expect("the lock is not poisoned")
    }
}

impl SnapshotDir {
    fn new(number: u64, path: PathBuf, manifest: Manifest) -> Self {
        let superseded = AtomicBool::new(false);
        Self { folder: Arc::new(Folder { number, path, manifest, superseded }) }
    }

    /// Its number on this node. A later snapshot has a higher one.
    pub fn number(&self) -> u64 {
        self.folder.number
    }

    /// Its folder.
    pub fn path(&self) -> &Path {
        &self.folder.path
    }

    /// The manifest of its files.
    pub fn manifest(&self) -> &Manifest {
        &self.folder.manifest
    }

    /// Its maker's data about it.
    pub fn meta(&self) -> &[u8] {
        &self.folder.manifest.meta
    }

    /// Checks its files against its manifest.
    ///
    /// # Errors
    /// If a file cannot be read. `Corruption` if one is missing or damaged.
    pub fn verify(&self) -> io::Result<()> {
        checkpoint::verify(self.path(), self.manifest())
    }

    /// The size of the files that no other folder has, in bytes: what was copied to make the snapshot. The others are
    /// hard links to the state's files, as long as the state uses these.
    ///
    /// # Errors
    /// If the metadata of a file cannot be read.
    pub fn copied_bytes(&self) -> io::Result<u64> {
        let mut copied = 0;
        for file in &self.manifest().files {
            let path = self.path().join(&file.name);
            let found = fs::metadata(&path).map_err(|error| files::fault("read", &path, error))?;
            if found.nlink() == 1 {
                copied += file.bytes;
            }
        }
        Ok(copied)
    }
}

impl TempCheckpoint {
    /// Its folder.
    pub fn path(&self) -> &Path {
        &self.draft.path
    }

    /// Its files, in the order of their names.
    ///
    /// # Errors
    /// If they cannot be read. `Corruption` if RocksDB's list of them is damaged.
    pub fn files(&self) -> io::Result<Vec<FileEntry>> {
        checkpoint::describe(&self.draft.path)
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

    /// Writes a piece of the file `name` at `offset`. A piece may be written twice.
    ///
    /// # Errors
    /// `InvalidData` if the manifest lists no such file, or a shorter one. Also if the piece cannot be written.
    pub fn write(&mut self, name: &str, offset: u64, piece: &[u8]) -> io::Result<()> {
        let path = self.draft.path.join(name);
        let end = offset.checked_add(piece.len() as u64);
        let fits =
            self.manifest.file(name).is_some_and(|file| end.is_some_and(|end| end <= file.bytes));
        if !fits {
            let message =
                format!("{} bytes at offset {offset} do not match the manifest", piece.len());
            return Err(files::invalid(&path, message));
        }
        let failed = |error| files::fault("write", &path, error);
        let file = match &mut self.open {
            Some((open, file)) if open == name => file,
            open => {
                let file = File::options().write(true).open(&path).map_err(failed)?;
                &mut open.insert((name.to_owned(), file)).1
            }
        };
        // Each piece is synced. A single sync of the whole snapshot would delay the syncs of all logs on this disk.
        file.write_all_at(piece, offset).and_then(|()| file.sync_data()).map_err(failed)
    }

    /// Verifies the received files, makes them durable, and makes them the newest snapshot.
    ///
    /// # Errors
    /// If a file does not match the manifest, or the disk fails. This is never a [`Corruption`], because the files are not
    /// this node's data yet.
    pub fn finish(self) -> io::Result<SnapshotDir> {
        for file in &self.manifest.files {
            files::sync_file(&self.draft.path.join(&file.name))?;
        }
        checkpoint::verify(&self.draft.path, &self.manifest)
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        checkpoint::store_manifest(&self.draft.path, &self.manifest)?;
        self.snapshots.complete(self.draft, self.manifest)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if let Err(error) = files::remove_dir(&self.path) {
            tracing::warn!(%error, "cannot remove an incomplete snapshot: it stays until the next start");
        }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if *self.superseded.get_mut()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            let path = self.path.display();
            tracing::warn!(%error, %path, "cannot remove an old snapshot: it stays until the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::Verified;

    fn open(snapshot: &SnapshotDir, name: &str) -> Verified {
        let file = snapshot.manifest().file(name).unwrap();
        Verified::open(snapshot.path(), file, &Default::default()).unwrap()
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
    fn the_newest_stays_and_older_ones_go_with_their_last_handle() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        assert!(snapshots.newest().is_none());
        let first = build(&snapshots, "first");
        let sending = first.clone();
        let second = build(&snapshots, "second");
        assert!(second.number() > first.number());
        drop(first);
        assert_eq!(open(&sending, "text").piece(100).unwrap(), b"first");
        let path = sending.path().to_owned();
        drop(sending);
        assert!(!path.exists());
        drop((second, snapshots));

        let snapshots = Snapshots::open(data.path()).unwrap();
        let newest = snapshots.newest().unwrap();
        assert_eq!(newest.meta(), b"second");
        assert_eq!(newest.number(), 2);
        checkpoint::verify(newest.path(), newest.manifest()).unwrap();
    }

    #[test]
    fn a_temporary_checkpoint_leaves_the_newest_snapshot_and_nothing_of_itself() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let newest = build(&snapshots, "first");
        let write = |path: &Path| {
            files::create_dirs(path)?;
            files::write_synced(&path.join("text"), b"123456789")?;
            Ok(path.to_owned())
        };
        let (checkpoint, path) = snapshots.temporary(write).unwrap();
        // The well-known check value of CRC-32C.
        let text = FileEntry { name: "text".to_owned(), bytes: 9, crc32c: 0xe306_9283 };
        assert_eq!(checkpoint.files().unwrap(), [text]);
        drop(checkpoint);
        assert!(!path.exists());
        assert_eq!(snapshots.newest().unwrap().path(), newest.path());
        let failed = snapshots.temporary(|path| {
            files::create_dirs(path)?;
            Err::<(), _>(io::Error::other("disk"))
        });
        assert_eq!(failed.err().unwrap().to_string(), "disk");
        assert_eq!(files::names(&data.path().join(INCOMING)).unwrap(), [""; 0]);
    }

    #[test]
    fn a_file_that_the_state_has_too_is_not_copied() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let snapshot = build(&snapshots, "first");
        assert_eq!(snapshot.copied_bytes().unwrap(), 5);
        fs::hard_link(snapshot.path().join("text"), data.path().join("text")).unwrap();
        assert_eq!(snapshot.copied_bytes().unwrap(), 0);
    }

    #[test]
    fn a_start_removes_what_is_incomplete_damaged_or_old() {
        let data = TempDir::new().unwrap();
        let snapshots = Snapshots::open(data.path()).unwrap();
        let held = build(&snapshots, "first");
        build(&snapshots, "second");
        let damaged = build(&snapshots, "third");
        // As after a kill while one snapshot was being received and others were still in use.
        let incoming = snapshots.receive(damaged.manifest().clone()).unwrap();
        fs::write(damaged.path().join("CHECKPOINT"), b"nonsense").unwrap();
        std::mem::forget((held, snapshots, incoming));
        fs::create_dir(data.path().join(COMPLETE).join("2")).unwrap();
        let second = data.path().join(COMPLETE).join("2");
        files::write_synced(&second.join("text"), b"second").unwrap();
        checkpoint::write_manifest(&second, b"second".to_vec()).unwrap();

        let snapshots = Snapshots::open(data.path()).unwrap();
        assert_eq!(snapshots.newest().unwrap().meta(), b"second");
        assert_eq!(files::names(&data.path().join(COMPLETE)).unwrap(), ["2"]);
        assert_eq!(files::names(&data.path().join(INCOMING)).unwrap(), [""; 0]);
        assert_eq!(build(&snapshots, "fourth").number(), 4);
    }

    #[test]
    fn a_snapshot_received_in_pieces_is_the_one_that_was_sent() {
        let (there, here) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let sent = build(&Snapshots::open(there.path()).unwrap(), "some words to send");
        let snapshots = Snapshots::open(here.path()).unwrap();
        let mut incoming = snapshots.receive(sent.manifest().clone()).unwrap();
        for file in &sent.manifest().files {
            let (mut offset, mut from) = (0, open(&sent, &file.name));
            loop {
                let piece = from.piece(5).unwrap();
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
    fn pieces_outside_the_manifest_and_wrong_bytes_are_refused() {
        let (there, here) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let sent = build(&Snapshots::open(there.path()).unwrap(), "words");
        let snapshots = Snapshots::open(here.path()).unwrap();
        let mut incoming = snapshots.receive(sent.manifest().clone()).unwrap();
        for (name, offset) in [("../text", 0), ("other", 0), ("text", 1), ("text", u64::MAX)] {
            let error = incoming.write(name, offset, b"words").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{name} {offset}");
        }
        incoming.write("text", 0, b"swords".split_at(1).1).unwrap();
        incoming.write("text", 0, b"W").unwrap();
        let error = incoming.finish().unwrap_err();
        assert!(error.to_string().contains("text: checksum mismatch"), "{error}");
        assert_eq!(Corruption::of(&error), None);
        assert!(snapshots.newest().is_none());
        assert_eq!(files::names(&here.path().join(INCOMING)).unwrap(), [""; 0]);
    }
}
