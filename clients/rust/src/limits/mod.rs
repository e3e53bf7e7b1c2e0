//! Limits: checks, reservations, and the fallback that decides during an outage.

pub(crate) mod attached_entry;
pub(crate) mod backlog;
pub(crate) mod blocks;
pub(crate) mod cancellation;
pub(crate) mod check;
pub(crate) mod confirmation;
pub(crate) mod counts;
pub(crate) mod fallback;
pub(crate) mod limiter;
pub(crate) mod outage;
pub(crate) mod renewal;
pub(crate) mod report;
pub(crate) mod reservation;
pub(crate) mod settlement;
pub(crate) mod unacknowledged;
pub(crate) mod verdict;
pub(crate) mod waiting;
