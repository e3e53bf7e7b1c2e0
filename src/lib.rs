//! tallykeep: exact rate limits and a durable audit log, replicated over three machines.
//!
//! This crate is the program: its [`config`], the [`server`] that starts and stops a node, and the commands that work
//! on local files, in [`setup`] and [`recovery`]. All else is in the crates below `src`, which `docs/architecture.md` lists.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
pub mod config;
pub mod manual;
pub mod os;
pub mod recovery;
pub mod server;
pub mod setup;

#[doc(hidden)]
pub use tallykeep_http::fuzzing;
