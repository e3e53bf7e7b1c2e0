//! Black-box tests that run the program as real node processes with real data directories.
//!
//! All tests are in one binary, so that RocksDB is linked once. cargo-nextest runs each test in its own process.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the test runner reads the output")]

mod api;
mod audit;
mod bench;
mod bindings;
mod cli;
mod guide;
mod limits;
mod objects;
mod operations;
mod resilience;
mod support;
#[path = "../support/vectors.rs"]
mod vectors;
