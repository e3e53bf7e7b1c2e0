//! Tests of the state machine.
//!
//! - `golden` runs scripts and compares their output with the expected output.
//! - `oracle` checks random requests against the documented guarantees of limits.
//! - `expectations` checks properties that customers expect of their bills.
//! - `bounds` checks what happens to bills at the bounds on grants and reservations.
//! - `retention` checks that each namespace expires by its own retention and holds, and that denials are no evidence.
//! - `properties` compares the state machine with the reference model in `model`.
//! - `invariants` checks the consistency of the tables after every batch.

mod batches;
mod bounds;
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
mod retention;
#[path = "../../../tests/support/seeded.rs"]
pub(crate) mod seeded;
mod server;
