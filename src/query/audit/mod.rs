//! Reads of the audit log: pages, counts, feeds, exports and Merkle trees.

pub(crate) mod archive;
pub(crate) mod count;
pub mod csv;
pub(crate) mod cursor;
pub(crate) mod details;
pub(crate) mod expiry;
pub mod feed;
pub(crate) mod filter;
pub(crate) mod gap;
pub(crate) mod index;
pub(crate) mod ledger;
#[cfg(test)]
pub(crate) mod log;
pub(crate) mod page;
pub(crate) mod reader;
mod scan;
pub(crate) mod selection;
pub(crate) mod shards;
pub(crate) mod span;
pub mod tree;
pub(crate) mod values;
pub(crate) mod walk;
