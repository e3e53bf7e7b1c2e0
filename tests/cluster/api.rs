//! The HTTP API on three real processes: every endpoint, bound and error, on every node.
//!
//! The expected responses are those that the manual documents. They are written as literals, so a change to the program
//! cannot change them.

mod checks;
mod errors;
mod exports;
mod logs;
mod objects;
mod operators;
mod queries;
mod untrusted_text;
mod web_pages;
