//! Simulates a power failure on the files of a killed node.
//!
//! `steps.c` has recorded every change and every sync in a journal. This module undoes unsynced
//! changes, newest first, by these rules:
//!
//! - Each file and directory is rolled back to its last sync. It may also be rolled back only to a
//!   random later moment, because the kernel can write data without a sync.
//! - That moment is chosen independently for each file and directory, so a change may survive
//!   although an earlier change to another file is lost.
//! - Pages can reach the disk out of order, so half of the files keep a random subset of their
//!   later pages.
//! - A file's name is durable only once its directory is synced. Until then, the file can vanish
//!   even if its contents were synced.
//! - A rename survives if either its source or its destination directory keeps the change.
//!
//! Files are identified by inode, because their names change. `steps.c` keeps a hard link to each
//! removed file, so file inodes are never reused. Directory inodes can be reused, so a generation
//! number distinguishes them.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Identifies a file or directory as `(inode, generation)`. The generation increases whenever a
/// directory with that inode is removed.
type FileId = (u64, u32);

/// A disk writes a page completely or not at all.
const PAGE_BYTES: usize = 4096;

const HEADER_FIELDS: usize = 8;
const HEADER_BYTES: usize = HEADER_FIELDS * 8;

/// A record of the journal that `steps.c` writes.
enum Change {
    /// A write replaced the bytes `old` at `offset`, in a file whose previous length was `size`.
    Data { file: FileId, offset: u64, old: Vec<u8>, size: u64 },
    /// The file or directory `owner` was synced, so its changes before journal position `covered`
    /// are durable.
    Sync { owner: FileId, covered: usize },
    /// A directory entry was created.
    Added { target: FileId, parent: FileId, name: String },
    /// A directory entry was removed. A removed file is preserved as a hard link in the undo
    /// directory, and `saved_link` is that link's numeric name.
    Removed { target: FileId, parent: FileId, name: String, saved_link: Option<u64> },
    /// A directory entry was renamed.
    Renamed { target: FileId, parent: FileId, name: String, new_parent: FileId, new_name: String },
}

/// Simulates a power failure by undoing unsynced changes in the data directory `data`. The
/// directory `undo` contains the journal of changes. If `seed` is 0, all unsynced changes are lost.
pub fn simulate_failure(data: &Path, undo: &Path, seed: u64) {
    let journal = fs::read(undo.join("journal")).expect("a journal: the shim was loaded");
    let (changes, generations) = parse_journal(&journal);
    let first_lost = find_first_lost(&changes, seed);
    let lost: Vec<&Change> = (0..changes.len())
        .filter(|position| {
            // A rename replaces an existing file atomically, so the removal and the rename must be kept or undone
            // together.
            let position = position + usize::from(is_replaced(&changes[*position..]));
            !changes[position].owners().iter().any(|owner| position < first_lost[owner])
        })
        .map(|position| &changes[position])
        .collect();
    // Undo the writes before the directory changes, while every file can still be opened by a path.
    let mut files = HashMap::new();
    walk(undo, &mut |path, inode, _| drop(files.insert(inode, path.to_owned())));
    walk(data, &mut |path, inode, _| drop(files.insert(inode, path.to_owned())));
    let path = |file: &FileId| files.get(&file.0).expect("a file, or the link that was kept");
    let mut written = BTreeMap::<&Path, Vec<u8>>::new();
    for change in lost.iter().rev() {
        if let Change::Data { file, offset, old, size } = change {
            let path = path(file);
            written.entry(path).or_insert_with(|| fs::read(path).expect("a file of the node"));
            let file = open(path);
            file.write_all_at(old, *offset).expect("the file is writable");
            file.set_len(*size).expect("the file can be resized");
        }
    }
    if seed != 0 {
        let mut random = StdRng::seed_from_u64(seed);
        written.iter().for_each(|(path, bytes)| restore_random_pages(path, bytes, &mut random));
    }
    let mut tree = DirectoryTree { data, undo, generations, recreated: HashMap::new() };
    lost.iter().rev().for_each(|change| tree.undo(change));
}

/// Returns whether `changes` starts with a rename that overwrites an existing file. The journal
/// records that as a removal of the destination, followed by the rename.
fn is_replaced(changes: &[Change]) -> bool {
    let [Change::Removed { parent, name, .. }, Change::Renamed { new_parent, new_name, .. }, ..] =
        changes
    else {
        return false;
    };
    parent == new_parent && name == new_name
}

/// Simulates out-of-order writeback by copying random pages of `written` back into the file.
/// `written` is the file's content before the power failure. Half of the calls do nothing.
fn restore_random_pages(path: &Path, written: &[u8], random: &mut StdRng) {
    if random.random_bool(0.5) {
        return;
    }
    let surviving = fs::read(path).expect("a file of the node");
    let mut offset = 0;
    for page in written.chunks(PAGE_BYTES) {
        let is_lost = surviving.get(offset..offset + page.len()) != Some(page);
        if is_lost && random.random_bool(0.5) {
            open(path).write_all_at(page, offset as u64).expect("the file is writable");
        }
        offset += page.len();
    }
}

fn open(path: &Path) -> File {
    File::options().write(true).open(path).expect("a file of the node")
}

/// Returns, for each file and directory, the journal position of the first change that the power failure undoes.
fn find_first_lost(changes: &[Change], seed: u64) -> BTreeMap<FileId, usize> {
    let mut unsynced = BTreeMap::<FileId, Vec<usize>>::new();
    for (position, change) in changes.iter().enumerate() {
        for owner in change.owners() {
            unsynced.entry(owner).or_default().push(position);
        }
        if let Change::Sync { owner, covered } = change {
            unsynced.entry(*owner).or_default().retain(|position| position >= covered);
        }
    }
    let mut random = StdRng::seed_from_u64(seed);
    let moment = |unsynced: Vec<usize>| {
        let survivors = if seed == 0 { 0 } else { random.random_range(0..=unsynced.len()) };
        unsynced.get(survivors).copied().unwrap_or(usize::MAX)
    };
    let (keys, unsynced): (Vec<_>, Vec<_>) = unsynced.into_iter().unzip();
    keys.into_iter().zip(unsynced.into_iter().map(moment)).collect()
}

impl Change {
    /// Returns the files or directories that this change modifies. Syncing any one of them makes
    /// the change durable.
    fn owners(&self) -> Vec<FileId> {
        match self {
            Change::Data { file, .. } => vec![*file],
            Change::Sync { .. } => Vec::new(),
            Change::Added { parent, .. } | Change::Removed { parent, .. } => vec![*parent],
            Change::Renamed { parent, new_parent, .. } => vec![*parent, *new_parent],
        }
    }
}

/// Reads the journal. Also returns the generation of each reused inode.
fn parse_journal(mut journal: &[u8]) -> (Vec<Change>, HashMap<u64, u32>) {
    let mut generations = HashMap::new();
    let mut changes = Vec::new();
    while !journal.is_empty() {
        let (header, rest) = journal.split_at(HEADER_BYTES);
        let numbers: Vec<u64> =
            header.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect();
        let [kind, inode, parent, other, offset, size, name_bytes, data_bytes] = numbers[..] else {
            unreachable!("a header has {HEADER_FIELDS} fields");
        };
        let (names, rest) = rest.split_at(usize::try_from(name_bytes).expect("a short name"));
        let (old, rest) = rest.split_at(usize::try_from(data_bytes).expect("bytes of a write"));
        journal = rest;
        let name = String::from_utf8(names.to_vec()).expect("UTF-8 names");
        let key = |inode: u64| (inode, generations.get(&inode).copied().unwrap_or(0));
        let (target, parent) = (key(inode), key(parent));
        changes.push(match kind {
            1 => Change::Data { file: target, offset, old: old.to_vec(), size },
            2 => Change::Sync { owner: target, covered: usize::try_from(offset).expect("a count") },
            3 => Change::Added { target, parent, name },
            4 => Change::Removed { target, parent, name, saved_link: (other == 0).then_some(size) },
            5 => {
                let (name, new_name) = name.split_once('/').expect("two names");
                let (name, new_name) = (name.to_owned(), new_name.to_owned());
                Change::Renamed { target, parent, name, new_parent: key(other), new_name }
            }
            kind => panic!("unknown record kind {kind}"),
        });
        if kind == 4 && other == 1 {
            *generations.entry(inode).or_default() += 1;
        }
    }
    (changes, generations)
}

/// Calls `visit(path, inode, is_dir)` for every file and directory below `dir`.
fn walk(dir: &Path, visit: &mut impl FnMut(&Path, u64, bool)) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let found = path.symlink_metadata().expect("the file exists");
        visit(&path, found.ino(), found.is_dir());
        if found.is_dir() {
            walk(&path, visit);
        }
    }
}

/// Undoes the creation, removal and renaming of entries in a node's data directory.
struct DirectoryTree<'a> {
    data: &'a Path,
    undo: &'a Path,
    generations: HashMap<u64, u32>,
    /// The new inode of each directory that was recreated to undo its removal.
    recreated: HashMap<FileId, u64>,
}

impl DirectoryTree<'_> {
    fn undo(&mut self, change: &Change) {
        match change {
            Change::Data { .. } | Change::Sync { .. } => {}
            Change::Added { target, parent, name } => {
                // Undo the creation only if the entry is still at this path. It may have been
                // renamed, or removed with its directory.
                if let Some(path) = self.path(*parent, name)
                    && self.is_at(*target, &path)
                {
                    let removed = match path.is_dir() {
                        true => fs::remove_dir_all(&path),
                        false => fs::remove_file(&path),
                    };
                    removed.expect("the path can be removed");
                }
            }
            Change::Removed { target, parent, name, saved_link } => {
                let Some(path) = self.path(*parent, name).filter(|path| !exists(path)) else {
                    return;
                };
                if let Some(saved_link) = saved_link {
                    fs::hard_link(self.undo.join(saved_link.to_string()), path)
                        .expect("a new link");
                } else {
                    fs::create_dir(&path).expect("a new directory");
                    let inode = path.symlink_metadata().expect("a new directory").ino();
                    self.recreated.insert(*target, inode);
                }
            }
            Change::Renamed { target, parent, name, new_parent, new_name } => {
                if let Some(path) =
                    self.path(*new_parent, new_name).filter(|path| self.is_at(*target, path))
                    && let Some(old_path) = self.path(*parent, name).filter(|path| !exists(path))
                {
                    fs::rename(path, old_path).expect("the rename can be undone");
                }
            }
        }
    }

    fn is_at(&self, target: FileId, path: &Path) -> bool {
        let found = path.symlink_metadata();
        found.is_ok_and(|found| Some(found.ino()) == self.inode(target))
    }

    fn inode(&self, key: FileId) -> Option<u64> {
        let is_newest = self.generations.get(&key.0).copied().unwrap_or(0) == key.1;
        self.recreated.get(&key).copied().or(is_newest.then_some(key.0))
    }

    /// The path of `name` in a directory, if that directory exists.
    fn path(&self, parent: FileId, name: &str) -> Option<PathBuf> {
        let wanted = self.inode(parent)?;
        if self.data.symlink_metadata().expect("the data directory").ino() == wanted {
            return Some(self.data.join(name));
        }
        let mut found = None;
        walk(self.data, &mut |path, inode, is_dir| {
            if is_dir && inode == wanted {
                found = Some(path.join(name));
            }
        });
        found
    }
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
