//! Runtime services that all parts of a node share: the clock, tasks, deadlines, metrics, partial files, and corruption
//! reports.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod background;
pub mod clock;
pub mod corruption;
pub mod deadline;
pub mod log_throttle;
pub mod metrics;
pub mod partial;
pub mod task_monitor;
