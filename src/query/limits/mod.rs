//! Reads of metered usage.

pub mod usage;
