//! Commands for rate limits, policies, reservations and usage.

pub(crate) mod envoy;
pub(crate) mod grants;
pub(crate) mod limiter;
pub(crate) mod policy;
pub(crate) mod reservation;
pub(crate) mod usage;
