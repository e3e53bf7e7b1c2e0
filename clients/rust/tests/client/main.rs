//! Tests the client against servers that fail in chosen ways, and against real nodes. They are one
//! program, so that it is linked once.

mod billing;
mod cluster;
mod fake;
mod fallback;
mod faults;
mod nodes;
mod readme;
mod reservations;
mod scenarios;
#[cfg(feature = "rustls")]
mod tls;
#[path = "../../../../tests/support/vectors.rs"]
mod vectors;
mod wait;
mod waiting;
