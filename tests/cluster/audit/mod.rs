//! The audit log: search, feeds, imports, proofs, redaction and the archive.

mod alterations;
pub mod archive;
mod archive_export;
pub mod evidence;
mod feed;
mod import;
mod redaction;
mod runs;
mod search;
mod tenants;
mod verification;
pub mod witnesses;
