//! tallykeep: exact rate limits and a durable audit log, replicated over three machines.
//!
//! This crate is the program: its [`config`], the [`server`] that starts and stops a node, and the [`commands`] that need
//! no running cluster. All else is in the crates below `src`, which `docs/architecture.md` lists.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
pub mod commands;
pub mod config;
pub mod os;
pub mod server;

#[doc(hidden)]
pub use tallykeep_http::fuzzing;
