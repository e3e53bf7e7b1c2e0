//! Runs with chosen faults instead of random ones.

mod distant;
mod evidence;
mod health;
mod histories;
mod majority;
mod wrong_clocks;
