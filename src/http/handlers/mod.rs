//! The handlers of the routes, by subject.

pub(crate) mod audit;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod limits;
pub(crate) mod revision;
pub(crate) mod ui;
