//! Finds the route and the object of a request.

pub(crate) mod target;
