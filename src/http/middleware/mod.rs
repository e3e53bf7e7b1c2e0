//! The steps that run before and after every handler. [`request`] lists them in order.

pub(crate) mod auth;
pub(crate) mod request;
mod request_log;
pub(crate) mod tail;
pub(crate) mod traffic;
