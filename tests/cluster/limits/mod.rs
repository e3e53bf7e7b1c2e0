//! Tests rate limiting and billing on real clusters.

mod activity;
mod advice;
mod billing;
mod blocks;
mod cancellations;
mod confirmations;
mod credits;
mod decisions;
mod denials;
mod fairness;
mod idempotency;
mod input;
mod itemization;
mod mistakes;
mod months;
mod policies;
mod reservations;
mod soft;
mod terms;
mod unbilled;
mod usage;
