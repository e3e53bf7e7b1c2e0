//! Rate limits: checks and reservations.

mod addresses;
pub(crate) mod cancel;
pub(crate) mod check;
mod confirmation;
pub(crate) mod denials;
pub(crate) mod domains;
pub(crate) mod envoy;
pub(crate) mod fallback;
pub(crate) mod grants;
pub(crate) mod holds;
pub(crate) mod limiters;
mod listing;
mod months;
pub(crate) mod policies;
pub(crate) mod rejections;
pub(crate) mod reserve;
pub(crate) mod restarts;
pub(crate) mod terms;
pub(crate) mod usage;
