//! The bodies of the routes for the audit log.

pub(crate) mod entries;
pub(crate) mod feed;
pub(crate) mod filter;
pub(crate) mod legal_holds;
pub(crate) mod log;
pub(crate) mod redactions;
