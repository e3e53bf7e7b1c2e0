//! The bodies of the routes that administer the cluster, and the formats of backups and tokens.

pub mod backup;
pub(crate) mod clock;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod objects;
pub mod secret;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod tokens;
