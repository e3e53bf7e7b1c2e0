//! The program as its users run it: real nodes, their processes and their disks.
//!
//! One binary, so that the database is linked once. cargo-nextest runs each test in its own process, two at a time.

mod alterations;
mod api;
mod archive;
mod backup;
mod bad_input;
mod bench;
mod bindings;
mod cli;
mod clock;
mod crash_points;
mod damage;
mod evidence;
mod faults;
mod feed;
mod folders;
mod formats;
mod greedy;
mod guide;
mod idempotency;
mod import;
mod lifecycle;
mod members;
mod metrics;
mod objects;
mod overload;
mod policies;
mod quotas;
mod redaction;
mod reservations;
mod scheduled_backups;
mod search;
mod settings;
mod setup;
mod status;
mod support;
mod tail;
mod tenants;
mod tls;
mod tokens;
mod trace;
mod upgrade;
mod usage;
#[path = "../vectors/mod.rs"]
mod vectors;
mod verification;
mod witnesses;
