//! Commands for rate limits, policies, plans, terms, reservations and usage.

mod entry;
pub(crate) mod envoy;
pub(crate) mod grants;
pub(crate) mod limiter;
pub(crate) mod plans;
pub(crate) mod policy;
pub(crate) mod reservation;
pub(crate) mod terms;
pub(crate) mod usage;
