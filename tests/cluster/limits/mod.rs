//! Policies, reservations, usage and idempotency keys.

mod idempotency;
mod policies;
mod reservations;
mod usage;
