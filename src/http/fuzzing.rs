//! Decoders that are private to their crates, for the fuzz targets in `tests/bad_input/targets`, which `fuzz/` and
//! `tests/bad_input` share. Not part of the interface, and not used elsewhere.

use axum::http::Method;

use tallykeep_machine::ObjectRef;
use tallykeep_query::Filter;
use tallykeep_types::error::{Error, Result};

use crate::base::parameters;
use crate::bindings::{Bindings, Class};
use crate::routes::ROUTER;

pub use crate::base::json::{LogEntry, PastEntry, QueryBody, entry, imported, query};
pub use crate::context::idempotency::parse as idempotency_key;
pub use tallykeep_raft::fuzzing::{Stored, stored};

/// Parses the query string of `/export`. Returns the format as text, and the filter.
///
/// # Errors
/// The error that the client would get.
pub fn parameters(text: &str) -> Result<(String, Filter)> {
    let parameters::Parameters { format, filter } = parameters::parameters(text)?;
    Ok((format!("{format:?}"), filter))
}

/// The object of a path, `/do/{binding}/…`, if its binding is of `class`.
///
/// # Errors
/// The error that the client would get.
pub fn object(path: &str, bindings: &Bindings, class: Class) -> Result<ObjectRef> {
    let target = ROUTER.find(&Method::POST, path);
    let (object, binding) = target.object(bindings)?;
    let is_wanted = binding.class == class;
    is_wanted.then_some(object).ok_or_else(|| Error::not_found("an object of another class"))
}
