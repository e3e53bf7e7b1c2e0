//! What the parts of a running node share: the clock, tasks, deadlines, metrics, partial files, and the report of damage.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod background;
pub mod clock;
pub mod damage;
pub mod deadline;
pub mod essential;
pub mod log_throttle;
pub mod metrics;
pub mod partial;
