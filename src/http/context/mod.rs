//! The context of a handler: the node ([`api::Api`]), and the objects and the idempotency key of a request.

pub(crate) mod api;
pub(crate) mod batch;
pub mod calls;
pub(crate) mod denial_record;
pub(crate) mod endpoints;
pub(crate) mod idempotency;
pub(crate) mod scope;
pub(crate) mod standard_headers;
pub(crate) mod trees;
