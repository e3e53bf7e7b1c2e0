//! Rate limits: the algorithms, policies, reservations and metering.

pub(crate) mod domain;
pub(crate) mod gateway;
pub mod limiter;
pub mod policy;
pub mod reservation;
pub mod sweep;
pub mod usage_log;
