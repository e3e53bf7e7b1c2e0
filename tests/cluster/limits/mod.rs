//! Policies, plans, terms, reservations, usage and idempotency keys.

mod billing;
mod idempotency;
mod policies;
mod reservations;
mod soft;
mod terms;
mod usage;
