//! Tests that need no running cluster. They cover the `config` command, the Raft storage, the
//! documentation, the deployment files and the source layout.

mod config;
mod conformance;
mod manual;
mod monitoring;
mod tidy;
mod unit;
