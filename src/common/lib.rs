//! Shared by all other crates: bounds, errors, the codec, the clock and the metrics.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod altered;
pub mod archive;
pub mod background;
pub mod bounded;
pub mod calendar;
pub mod clock;
pub mod codec;
pub mod cost;
pub mod damage;
pub mod deadline;
pub mod descriptor;
pub mod error;
pub mod essential;
pub mod limit;
pub mod limits;
pub mod log_throttle;
pub mod metrics;
pub mod scopes;
pub mod secret;
pub mod span;
pub mod spreadsheet;
