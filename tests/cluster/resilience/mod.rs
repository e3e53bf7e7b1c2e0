//! Crashes, corruption, wrong clocks, overload and invalid input.

mod abusive_clients;
mod bad_input;
mod clock;
mod corruption;
mod crash_points;
mod faults;
mod folders;
mod overload;
