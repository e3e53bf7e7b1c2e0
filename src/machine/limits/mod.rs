//! Rate limits: the algorithms, policies, reservations and billing.

pub mod billing;
mod calendar;
pub(crate) mod domain;
pub(crate) mod gateway;
pub mod limiter;
pub mod policy;
pub mod reservation;
pub mod schedule;
pub mod usage_log;
