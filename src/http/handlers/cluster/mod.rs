//! Routes for operators and their probes.

pub(crate) mod backup;
pub(crate) mod clock;
pub(crate) mod health;
pub(crate) mod inspect;
pub(crate) mod join;
pub(crate) mod metrics;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod tail;
pub(crate) mod tokens;
