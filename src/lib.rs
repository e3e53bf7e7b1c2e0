//! tallykeep: exact rate limits and a durable audit log, replicated over three machines.
//!
//! Each folder with a `Cargo.toml` is a crate; `docs/architecture.md` lists which others it may use. A lower crate never
//! calls a higher one.
//!
//! - [`server`]: starts and stops everything
//! - [`http`]: the HTTP API, the only crate that knows axum
//! - [`propose`]: the proposal pipeline, the one way to change state
//! - [`raft`]: consensus, the only crate that knows openraft
//! - [`archive`]: writes finished days of the audit log to a folder or a bucket
//! - [`cosign`]: signs the audit log, and has outside witnesses cosign its ledger
//! - [`query`]: reading the audit log, pure
//! - [`storage`]: log, state and checkpoints on disk, the only crate that knows RocksDB
//! - [`machine`]: the replicated state machine, pure. `machine/command.rs` declares the operations, and
//!   `machine/limiter/` has a file for each limiter algorithm
//! - [`tlog`]: Merkle trees, signatures and proofs, in the formats of transparency logs
//! - [`api`]: the bodies of the HTTP API, one struct each
//! - [`peer`]: the protocol between nodes
//! - [`cli`]: the commands that talk to a cluster from outside, with the client library `clients/rust`; also `bench`,
//!   the load generator
//!
//! All of them use [`common`], and some use [`tls`] and [`trace`]. This crate combines them into the program, with the
//! [`commands`] that need no running cluster, [`config`] and [`os`].
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
pub mod commands;
pub mod config;
pub mod os;
pub mod server;

#[doc(hidden)]
pub use tallykeep_http::fuzzing;
