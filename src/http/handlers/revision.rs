//! The revisions of policies and settings as entity tags, for conditional requests.

use axum::http::HeaderMap;
use axum::http::header::{ETAG, IF_MATCH};
use axum::response::{IntoResponse, Response};

use tallykeep_primitives::error::{Code, Error, Result};

/// Parses the revision in the `If-Match` header, such as `"7"`.
pub(crate) fn expected_revision(headers: &HeaderMap) -> Result<Option<u64>> {
    let Some(value) = headers.get(IF_MATCH) else { return Ok(None) };
    let text = value.to_str().unwrap_or_default();
    let digits = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
    let wrong = "If-Match: expected a revision in quotes, such as \"7\"";
    let revision = digits.and_then(|digits| digits.parse().ok());
    revision.map(Some).ok_or_else(|| Error::new(Code::InvalidHeader, wrong))
}

/// Sets the `ETag` header of a response to the revision.
pub(crate) fn with_revision(revision: u64, response: Response) -> Response {
    ([(ETAG, format!("\"{revision}\""))], response).into_response()
}
