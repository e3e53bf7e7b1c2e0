//! Tests the client against fake nodes that inject faults, and against real nodes. The tests share one binary to save
//! linking time.

mod billing;
mod cancellation;
mod cluster;
mod connection_strings;
mod fake;
mod fallback;
mod faults;
mod isolation;
mod itemized_bills;
mod job_runs;
mod manual;
mod mistakes;
mod nodes;
mod outages;
mod pending;
mod reservations;
#[path = "../../../../tests/support/seeded.rs"]
mod seeded;
#[cfg(feature = "rustls")]
mod tls;
mod unacknowledged;
mod unbilled;
#[path = "../../../../tests/support/vectors.rs"]
mod vectors;
mod versions;
mod wait;
mod waiting;
