//! Finds the route and the object of a request.

pub(crate) mod route;
pub(crate) mod target;
