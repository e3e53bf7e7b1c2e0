//! The audit log: search, feeds, imports, proofs, redaction and the archive.

mod alterations;
mod archive;
mod evidence;
mod feed;
mod import;
mod redaction;
mod search;
mod tenants;
mod verification;
mod witnesses;
