//! Building blocks for all other layers: errors, bodies, JSON, query strings and budgets. Independent of any route.

pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod cancellable;
pub(crate) mod client_budget;
pub(crate) mod error;
pub(crate) mod json;
pub(crate) mod parameters;
pub(crate) mod percent;
pub(crate) mod request_id;
pub(crate) mod response;
pub(crate) mod stream;
pub(crate) mod tagged;
