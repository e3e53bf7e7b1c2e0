//! Tests that inject specific faults instead of random ones.

mod distant;
mod evidence;
pub mod health;
mod histories;
mod majority;
mod standby;
mod wrong_clocks;
