//! Reads of metered usage, prepaid credits and reservations.

pub mod accounts;
pub mod grants;
pub mod months;
pub mod reservations;
pub mod usage;
