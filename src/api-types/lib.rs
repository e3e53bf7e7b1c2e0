//! The request and response bodies of the HTTP API, one struct each. The node, the schemas in `/openapi.json` and the
//! `tallykeep` commands all use these types.
//!
//! The doc comments of types and fields are the descriptions that the API's users read. Every time is in ms since the
//! Unix epoch.
//!
//! Audit entries are an exception. Their original bytes are preserved, so `http::json` parses them, and the structs
//! here only describe them. [`cluster::backup`] defines the format of backups, and [`cluster::secret`] the format of
//! tokens.

mod audit;
mod batch;
pub mod bounds;
pub mod cluster;
mod exact;
mod fields;
mod limits;
mod read;

pub use audit::entries::*;
pub use audit::feed::*;
pub use audit::filter::{Exclusions, RawFilter, RawReadFilter};
pub use audit::legal_holds::*;
pub use audit::log::*;
pub use audit::redactions::*;
pub use batch::*;
pub use cluster::clock::*;
pub use cluster::health::*;
pub use cluster::join::*;
pub use cluster::objects::*;
pub use cluster::settings::*;
pub use cluster::status::*;
pub use cluster::tokens::*;
pub use exact::parse_exact;
pub use limits::attached_entry::AttachedEntry;
pub use limits::domains::*;
pub use limits::limiters::*;
pub use limits::terms::*;
pub use limits::usage::*;
pub use limits::write::{FieldWriter, JsonObject};
pub use read::{json_syntax_error, parse_if_valid, parse_object, parse_strict, parse_value};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The request was successful.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = Self { success: true })]
pub struct SuccessResponse {
    /// Always `true`.
    pub success: bool,
}

/// The result of a deletion.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = Self { success: true, existed: true })]
pub struct DeleteResponse {
    /// Always `true`.
    pub success: bool,
    /// Whether the resource existed before the request.
    pub existed: bool,
}

/// The health of the node.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[schemars(example = Self { status: "ok" })]
pub struct Health {
    /// `ok` from `/healthz`, `ready` from `/readyz`.
    pub status: &'static str,
}

/// The results of a batch, in the order of its items.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Results<T> {
    /// One result for each item.
    pub results: Vec<T>,
}

/// An error, as problem details (RFC 9457).
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// Always `about:blank`.
    pub r#type: &'static str,
    /// The standard phrase of the status, such as `Not Found`.
    pub title: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// A human-readable explanation, in one sentence.
    pub detail: String,
    /// The machine-readable error code.
    pub code: &'static str,
    /// The same as `title`, for clients that read this field.
    pub error: &'static str,
    /// The request's id, as in `X-Request-Id`. Missing in the items of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// In a retried item of `/reserve/batch`: the id of the reservation that an earlier attempt has made, and that has expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired_reservation: Option<String>,
    /// If a commit is rejected with `unknown_limit`: the names in its cost of the limits that were not reserved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_limits: Vec<String>,
}
