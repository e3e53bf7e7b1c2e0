//! Tests how a cluster behaves under faults, overload and invalid input.

mod abusive_clients;
mod bad_input;
mod clock;
pub mod corruption;
pub mod crash_points;
pub mod directories;
mod faults;
mod overload;
mod removals;
