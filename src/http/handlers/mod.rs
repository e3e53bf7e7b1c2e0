//! The handlers of the routes, by subject.

pub(crate) mod admin;
pub(crate) mod audit;
pub(crate) mod batch;
pub(crate) mod envoy;
pub(crate) mod limits;
pub(crate) mod ui;
