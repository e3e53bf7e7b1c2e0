//! The names of an archive's files.
//!
//! ```text
//! PREFIX/prod/5f1c…/2026-12-21.17/0-301.b05a1d22e7c09f43.ndjson.gz
//!        │    │     │          │  │ │   └ the beginning of the tree's root, so that no other history has this name
//!        │    │     │          │  └─┴ the entries 0 to 300
//!        │    │     └──────────┴ the log's title and the number of its shard
//!        └────┴ the cluster and its incarnation
//! ```

use std::ops::Range;

use super::Hash;

/// The end of every file's name.
pub const EXTENSION: &str = ".ndjson.gz";
/// So much of a root is in the name of a file.
pub const ROOT_BYTES: usize = 8;
/// So much of a title is in the name of a folder, which can have 255 bytes.
const TITLE_BYTES_MAX: usize = 200;

/// The name of the folder of a log. `title` is that of its [`Origin`](super::Origin).
pub fn folder_name(title: &str, shard: u64) -> String {
    format!("{}.{shard}", title.get(..TITLE_BYTES_MAX).unwrap_or(title))
}

/// The name of the file with these entries of a tree.
pub fn file_name(entries: &Range<u64>, root: &Hash) -> String {
    format!("{}-{}.{}{EXTENSION}", entries.start, entries.end, hex::encode(&root[..ROOT_BYTES]))
}
