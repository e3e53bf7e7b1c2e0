//! What operators do: installation, membership, backups, security and monitoring.

mod backup;
mod formats;
mod lifecycle;
mod members;
mod metrics;
mod quotas;
mod scheduled_backups;
mod settings;
mod setup;
mod status;
mod tail;
mod tls;
mod tokens;
mod trace;
mod upgrade;
