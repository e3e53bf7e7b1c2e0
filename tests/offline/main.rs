//! Tests that need no cluster: single commands, the storage, and the files of the project.

mod config;
mod conformance;
mod manual;
mod monitoring;
mod tidy;
mod unit;
