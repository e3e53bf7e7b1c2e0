//! Five kinds of tests of the machine: golden scripts, an oracle based only on the documented guarantees of limits, what
//! customers expect of their bills, a model of the stored state, and invariants of the tables that are checked after
//! every batch.

mod batches;
mod expectations;
mod golden;
mod invariants;
// Also a separate crate, for the tests of other crates.
#[path = "memory/lib.rs"]
pub(crate) mod memory;
mod model;
mod oracle;
mod properties;
mod releases;
mod server;
