//! Responses that are constant while the node runs, with entity tags for caches.

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use sha2::{Digest, Sha256};

/// A constant response body with its precomputed entity tag.
#[derive(Clone)]
pub(crate) struct StaticBody {
    body: Bytes,
    content_type: &'static str,
    etag: HeaderValue,
}

impl StaticBody {
    pub(crate) fn new(body: impl Into<Bytes>, content_type: &'static str) -> Self {
        let body = body.into();
        let hash = hex::encode(&Sha256::digest(&body)[..16]);
        let etag = HeaderValue::try_from(format!("\"{hash}\"")).expect("letters and digits");
        Self { body, content_type, etag }
    }

    /// Returns the body, or 304 if the client has cached it. Clients must revalidate their copy on each use.
    pub(crate) fn respond(&self, headers: &HeaderMap) -> Response {
        let caching =
            [(ETAG, self.etag.clone()), (CACHE_CONTROL, HeaderValue::from_static("no-cache"))];
        if headers.get_all(IF_NONE_MATCH).iter().any(|value| self.matches_etag(value)) {
            return (StatusCode::NOT_MODIFIED, caching).into_response();
        }
        ([(CONTENT_TYPE, self.content_type)], caching, self.body.clone()).into_response()
    }

    /// Returns true if an `If-None-Match` value matches this body's tag (RFC 9110, section 13.1.2). The tag contains no
    /// comma.
    fn matches_etag(&self, value: &HeaderValue) -> bool {
        let tags = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        tags.map(|tag| tag.strip_prefix(b"W/").unwrap_or(tag))
            .any(|tag| tag == b"*" || tag == self.etag.as_bytes())
    }
}
