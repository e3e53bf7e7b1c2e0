//! Policies, reservations, usage and idempotency keys.

mod billing;
mod idempotency;
mod policies;
mod reservations;
mod usage;
