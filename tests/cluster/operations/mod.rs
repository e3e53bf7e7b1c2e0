//! Tests of operational tasks: installation, membership, backups, security and monitoring.

pub mod backup;
mod disasters;
mod exchanges;
mod formats;
mod lifecycle;
mod members;
mod metrics;
mod quotas;
mod retention;
mod scheduled_backups;
mod settings;
mod setup;
mod signed_backups;
mod status;
mod tail;
mod three_node_samples;
mod tls;
pub mod tokens;
mod trace;
mod upgrade;
