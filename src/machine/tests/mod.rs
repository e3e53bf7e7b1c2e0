//! Four kinds of tests of the machine: scripts that read like scenarios, an oracle that knows only what limits promise, a
//! model of what is stored, and invariants of the tables after every batch.

mod golden;
mod invariants;
// Also a separate crate, for the tests of other crates.
#[path = "memory/lib.rs"]
pub(crate) mod memory;
mod model;
mod oracle;
mod plans;
mod properties;
