//! The audit log: entries, filters and exports.

pub(crate) mod count;
pub(crate) mod entry;
pub(crate) mod export;
pub(crate) mod fields;
pub(crate) mod filter;
pub(crate) mod fit;
