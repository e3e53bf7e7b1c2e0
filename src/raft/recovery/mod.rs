//! Detection of lost, corrupt or diverged data, and recovery from it.

pub(crate) mod backup;
pub(crate) mod corruption;
pub(crate) mod history;
mod probe;
pub(crate) mod reconcile;
pub(crate) mod restore;
pub(crate) mod salvage;
pub(crate) mod scrub;
pub(crate) mod survivor;
