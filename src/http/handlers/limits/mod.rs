//! Rate limits: checks and reservations.

pub(crate) mod check;
pub(crate) mod reserve;
pub(crate) mod usage;
