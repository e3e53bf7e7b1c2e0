//! Exact rate limits and an audit log, kept by a tallykeep cluster.
//!
//! [`Client`] provides the calls, and batches concurrent ones. If a node does not respond, the client tries the next
//! one with the same `Idempotency-Key`, so that the cluster counts the request once. If no node responds, the
//! [`Fallback`] decides checks, and logs a warning through the `log` crate. The manual's page on Rust has examples.

#![warn(missing_docs, clippy::print_stdout, clippy::print_stderr)]

mod api;
mod audit;
mod builder;
mod client;
mod connection_string;
mod error;
mod limits;
mod local_log;
mod outside;
mod transport;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use audit::count::{CountQuery, Counts, GroupCount};
pub use audit::entry::{Entry, FeedItem, FeedPage, NewEntry, Page};
pub use audit::export::{Export, Format};
pub use audit::filter::{Exclusions, Filter, Order, Query};
pub use builder::Builder;
pub use client::Client;
pub use connection_string::ConnectionString;
pub use error::{Error, ErrorKind, Result};
pub use limits::check::{Check, OnExpiry};
pub use limits::confirmation::ReservationError;
pub use limits::fallback::Fallback;
pub use limits::limiter::{
    Algorithm, Cost, Decision, Limit, LimitDecision, Payment, Period, Reason, Refund,
};
pub use limits::reservation::{Reservation, Reserved};
pub use transport::request::Request;
pub use transport::response::Response;
pub use transport::stream::Stream;

/// Ignores poisoning: a panic in one call must not make all later ones panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// These tests need the repository's `tests/data/vectors.json`, just as the other tests in that directory need its server.
#[cfg(test)]
#[path = "../tests/unit/mod.rs"]
mod tests;
