//! Audit logs: entries, counts, exports, feeds, proofs, imports, redactions and legal holds.

pub(crate) mod count;
pub(crate) mod entries;
pub(crate) mod export;
pub(crate) mod feed;
pub(crate) mod import;
pub(crate) mod legal_holds;
pub(crate) mod proof;
pub(crate) mod redactions;
