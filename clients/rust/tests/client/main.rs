//! Tests the client against fake nodes that inject faults, and against real nodes. The tests share one binary to save
//! linking time.

mod attempts;
mod billing;
mod cluster;
mod fake;
mod fallback;
mod faults;
mod isolation;
mod mistakes;
mod nodes;
mod orphans;
mod outages;
mod readme;
mod reservations;
mod scenarios;
#[cfg(feature = "rustls")]
mod tls;
mod unbilled;
#[path = "../../../../tests/support/vectors.rs"]
mod vectors;
mod versions;
mod wait;
mod waiting;
