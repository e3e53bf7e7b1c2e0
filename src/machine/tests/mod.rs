//! Tests of the machine: golden scripts, an oracle for the documented guarantees of limits, properties that customers
//! expect of their bills, a model of the stored state, and invariants of the tables that are checked after every batch.

mod batches;
mod expectations;
mod golden;
mod invariants;
// This module is also built as a separate crate, for the tests of other crates.
#[path = "memory/lib.rs"]
pub(crate) mod memory;
mod model;
mod oracle;
mod properties;
mod releases;
#[path = "../../../tests/support/seeded.rs"]
pub(crate) mod seeded;
mod server;
