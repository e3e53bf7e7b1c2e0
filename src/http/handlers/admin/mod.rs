//! Routes for operators and their probes.

pub(crate) mod backup;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod domains;
pub(crate) mod health;
pub(crate) mod inspect;
pub(crate) mod join;
pub(crate) mod limiters;
pub(crate) mod metrics;
pub(crate) mod policies;
mod restarts;
pub(crate) mod revision;
pub(crate) mod settings;
pub(crate) mod tail;
pub(crate) mod tokens;
