//! The invariants that every run must satisfy, one in each file.

pub mod archived;
pub mod billing;
pub mod clocks;
pub mod erased;
pub mod leaders;
pub mod limits;
pub mod linearizable;
pub mod liveness;
pub mod once;
pub mod replicas;
pub mod reserved;
pub mod search;
pub mod settings;
pub mod trees;
pub mod versions;
