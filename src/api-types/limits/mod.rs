//! The bodies of the routes for rate limits, policies and usage.

pub(crate) mod attached_entry;
pub(crate) mod domains;
pub(crate) mod limiters;
pub(crate) mod terms;
pub(crate) mod usage;
pub(crate) mod write;
