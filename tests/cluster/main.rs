//! The program as its users run it: real nodes, their processes and their disks.
//!
//! One binary, so that the database is linked once. cargo-nextest runs each test in its own process, two at a time.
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
