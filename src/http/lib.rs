//! The HTTP API: turns requests into commands and reads, and their results into responses.
//!
//! This is the only crate that uses axum. Every node serves every route; [`tallykeep_propose`] sends commands to the
//! leader. [`bounds`] defines the limits on requests.
//!
//! The modules are layers, and each uses only those below it: `serve`, `routes`, `openapi`, `handlers`, `context`,
//! `connection`, `middleware`, `routing`, `base`. docs/architecture.md says what each one does.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod base;
pub mod bindings;
pub mod bounds;
mod connection;
mod context;
#[doc(hidden)]
pub mod fuzzing;
mod handlers;
mod middleware;
mod openapi;
mod routes;
mod routing;
#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
mod serve;
#[cfg(test)]
mod tests;

pub use connection::ConnectionLimits;
pub use context::api::{Api, Budgets, Monitored};
pub use context::calls;
pub use context::denial_record::DenialWriter;
pub use context::standard_headers::StandardHeaders;
pub use middleware::auth::{Auth, Guard, HostNames, SharedFiles};
pub use middleware::traffic::Telemetry;
pub use serve::{OutOfService, serve, serve_degraded};
