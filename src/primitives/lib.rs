//! The values that all parts of tallykeep exchange: limits, costs, audit entries, errors, and their encoding.
//!
//! Pure: no clock, no randomness, no I/O.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod altered;
pub mod bounded;
pub mod bounds;
pub mod calendar;
pub mod codec;
pub mod corruption;
pub mod cost;
pub mod denial;
pub mod descriptor;
pub mod duration;
pub mod error;
pub mod integrity;
pub mod layout;
pub mod limit;
pub mod mapping;
pub mod month;
mod named_enum;
pub mod present;
pub mod scopes;
#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
pub mod shell;
pub mod spreadsheet;
pub mod terminal;
pub mod terms;
#[cfg(test)]
mod tests;
pub mod time;
pub mod usage;
