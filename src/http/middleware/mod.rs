//! What happens to every request before and after its handler. [`request`] has the steps in their order.

pub(crate) mod auth;
pub(crate) mod request;
mod request_log;
pub(crate) mod tail;
pub(crate) mod traffic;
