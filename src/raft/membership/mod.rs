//! Which nodes form the cluster: bootstrap, joining, membership changes, addresses and the status of peers.

pub(crate) mod addresses;
pub(crate) mod change;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod metadata;
pub(crate) mod peers;
pub(crate) mod removed;
