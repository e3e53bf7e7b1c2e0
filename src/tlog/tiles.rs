//! The files in which a tree is published: c2sp.org/tlog-tiles.

use std::io;
use std::iter::{once, successors};

use super::checkpoint::Checkpoint;
use super::number;
use super::tree::{Hashes, MemoryTree, leaf_hash};

/// The height of a tile, as a power of two.
pub const TILE_HEIGHT: u32 = 8;
/// The number of hashes in a full tile.
pub const TILE_WIDTH: u64 = 1 << TILE_HEIGHT;

/// A tile: up to 256 hashes that are next to each other, or the entries of up to 256 leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tile {
    /// The level of its hashes; `None` for entries.
    pub level: Option<u8>,
    /// Its number in the level.
    pub index: u64,
    /// The number of hashes or entries, from 1 to 256.
    pub width: u64,
}

impl Tile {
    /// Parses a path below `tile/`, such as `0/x001/234` or `entries/000.p/17`.
    pub fn parse(path: &str) -> Option<Self> {
        let (level, mut path) = path.split_once('/')?;
        let level = match level {
            "entries" => None,
            level => Some(number(level).filter(|level| *level < 64)?.try_into().ok()?),
        };
        let mut width = TILE_WIDTH;
        if let Some((full, partial)) = path.split_once(".p/") {
            width = number(partial).filter(|width| (1..TILE_WIDTH).contains(width))?;
            path = full;
        }
        let mut index = 0u64;
        let mut parts = path.split('/').peekable();
        while let Some(part) = parts.next() {
            let digits = if parts.peek().is_some() { part.strip_prefix('x')? } else { part };
            if digits.len() != 3 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            index = index.checked_mul(1000)?.checked_add(digits.parse().ok()?)?;
        }
        let tile = Self { level, index, width };
        // Each tile has one path.
        (tile.path() == format!("{}/{path}{}", tile.level_name(), tile.suffix())).then_some(tile)
    }

    /// All tiles of a tree with `size` leaves: those of the entries, and then the hashes from the lowest level on.
    pub fn all(size: u64) -> impl Iterator<Item = Self> {
        let above = |(level, size): &(u8, u64)| Some((level + 1, size / TILE_WIDTH));
        let hashes = successors(Some((0, size)), above).take_while(|(_, size)| *size > 0);
        let hashes = hashes.map(|(level, size)| (Some(level), size));
        once((None, size)).chain(hashes).flat_map(|(level, size)| {
            (0..size.div_ceil(TILE_WIDTH)).map(move |index| {
                let width = (size - index * TILE_WIDTH).min(TILE_WIDTH);
                Self { level, index, width }
            })
        })
    }

    /// The path below `tile/`.
    pub fn path(&self) -> String {
        let mut path = format!("{:03}", self.index % 1000);
        let mut rest = self.index / 1000;
        while rest > 0 {
            path = format!("x{:03}/{path}", rest % 1000);
            rest /= 1000;
        }
        format!("{}/{path}{}", self.level_name(), self.suffix())
    }

    fn level_name(&self) -> String {
        self.level.map_or_else(|| "entries".to_owned(), |level| level.to_string())
    }

    fn suffix(&self) -> String {
        if self.width == TILE_WIDTH { String::new() } else { format!(".p/{}", self.width) }
    }
}

/// Reads all tiles of a checkpoint's tree, and compares them with each other and with its root. `read` gets a path such as
/// `tile/0/000`.
///
/// # Errors
/// One sentence, which names the file if it can.
pub fn read_tiles(
    checkpoint: &Checkpoint,
    mut read: impl FnMut(&str) -> io::Result<Vec<u8>>,
) -> Result<MemoryTree, String> {
    let mut tree = MemoryTree::default();
    for tile in Tile::all(checkpoint.size) {
        let name = format!("tile/{}", tile.path());
        let bytes = read(&name).map_err(|error| format!("{name}: {error}"))?;
        let is_intact = match tile.level {
            None => leaves(&bytes).is_some_and(|leaves| {
                leaves.iter().for_each(|leaf| tree.push(leaf_hash(leaf)));
                leaves.len() as u64 == tile.width
            }),
            Some(level) => (&tree)
                .read(level, tile.index * TILE_WIDTH, tile.width as usize)
                .is_ok_and(|hashes| hashes.concat() == bytes),
        };
        if !is_intact {
            return Err(format!("{name}: it was changed"));
        }
    }
    if tree.root_at(checkpoint.size) != Some(checkpoint.root) {
        return Err("these are not the entries of the log, or one of them was changed".to_owned());
    }
    Ok(tree)
}

/// The leaves in a tile of entries. Each has its length in front, in 2 bytes.
fn leaves(mut tile: &[u8]) -> Option<Vec<&[u8]>> {
    let mut leaves = Vec::new();
    while let Some((length, rest)) = tile.split_first_chunk::<2>() {
        let (leaf, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        leaves.push(leaf);
        tile = rest;
    }
    tile.is_empty().then_some(leaves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tile_of_entries_has_all_its_leaves() {
        let checkpoint = Checkpoint { origin: "o".to_owned(), size: 2 * TILE_WIDTH, root: [0; 32] };
        let empty_leaves = |name: &str| if name.ends_with("000") { 0 } else { 4 * TILE_WIDTH };
        let read = read_tiles(&checkpoint, |name| Ok(vec![0; empty_leaves(name) as usize]));
        assert_eq!(read.unwrap_err(), "tile/entries/000: it was changed");
    }

    #[test]
    fn a_tree_has_tiles_for_its_entries_and_for_each_level() {
        let paths = |size| Tile::all(size).map(|tile| tile.path()).collect::<Vec<_>>();
        assert!(paths(0).is_empty());
        assert_eq!(paths(17), ["entries/000.p/17", "0/000.p/17"]);
        let expected = ["entries/000", "entries/001.p/44", "0/000", "0/001.p/44", "1/000.p/1"];
        assert_eq!(paths(300), expected);
    }

    #[test]
    fn a_tile_has_one_path() {
        for (path, level, index, width) in [
            ("0/000", Some(0), 0, 256),
            ("1/000.p/17", Some(1), 0, 17),
            ("entries/x001/x234/067", None, 1_234_067, 256),
            ("63/999.p/255", Some(63), 999, 255),
        ] {
            let tile = Tile { level, index, width };
            assert_eq!((Tile::parse(path), tile.path().as_str()), (Some(tile), path));
        }
        for path in [
            "",
            "0",
            "0/",
            "0/0",
            "00/000",
            "64/000",
            "0/x000/001",
            "0/001/002",
            "0/x001",
            "0/000.p/0",
            "0/000.p/256",
            "0/000.p/01",
            "0/+01",
            "entry/000",
            "0/000/",
            "-1/000",
        ] {
            assert_eq!(Tile::parse(path), None, "{path}");
        }
        let huge = format!("0/{}000", "x999/".repeat(9));
        assert_eq!(Tile::parse(&huge), None, "more than a number can be");
    }
}
