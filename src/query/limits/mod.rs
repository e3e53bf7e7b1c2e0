//! Reads of metered usage and of prepaid credits.

pub mod accounts;
pub mod grants;
pub mod usage;
