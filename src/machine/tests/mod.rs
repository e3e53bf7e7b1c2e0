//! Four kinds of tests of the machine: golden scripts, an oracle based only on the documented guarantees of limits, a
//! model of the stored state, and invariants of the tables that are checked after every batch.

mod golden;
mod invariants;
// Also a separate crate, for the tests of other crates.
#[path = "memory/lib.rs"]
pub(crate) mod memory;
mod model;
mod oracle;
mod plans;
mod properties;
mod releases;
