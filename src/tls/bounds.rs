//! This crate's limits. Limits that several crates share are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

/// Maximum size of a PEM file.
pub const PEM_BYTES_MAX: u64 = 1024 * 1024;
/// How often a node checks whether its certificate files have changed.
pub const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node warns that a certificate expires soon: every day.
pub const CERTIFICATE_WARN_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// The lifetime of a new CA, in days.
pub const CA_DAYS: u32 = 3652;
