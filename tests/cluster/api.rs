//! The HTTP API on three real processes: every endpoint, bound and error, on every node.
//!
//! The expected responses come from SPEC sections 2 and 3 and from the guide. They are written out as bytes, so a
//! change of the program cannot change them.

mod checks;
mod errors;
mod exports;
mod logs;
mod objects;
mod operators;
mod outsiders;
mod queries;
mod web_pages;
