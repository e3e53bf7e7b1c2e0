//! Rate limits: the algorithms, policies, plans, terms, reservations and billing.

pub mod billing;
mod calendar;
pub mod caps;
pub(crate) mod domain;
pub(crate) mod gateway;
pub mod itemization;
pub mod limiter;
pub mod plan;
pub mod policy;
pub mod reservation;
pub mod schedule;
pub mod terms;
pub mod usage_log;
