//! Tests that inject specific faults instead of random ones.

mod distant;
mod evidence;
pub mod health;
mod histories;
mod majority;
mod slow_disks;
mod standby;
mod wrong_clocks;
