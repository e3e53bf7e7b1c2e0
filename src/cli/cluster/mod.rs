//! Commands that inspect and administer the cluster.

pub(crate) mod backup;
pub(crate) mod clock;
pub mod join;
pub(crate) mod members;
pub(crate) mod objects;
pub mod recovery_file;
pub(crate) mod settings;
pub mod site_loss;
pub(crate) mod status;
pub(crate) mod tail;
pub(crate) mod tokens;
