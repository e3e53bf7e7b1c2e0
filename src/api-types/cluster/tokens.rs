//! Request and response bodies of `/admin/tokens`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Integer, Name};
use tallykeep_primitives::bounds::OBJECT_NAME_BYTES_MAX;
use tallykeep_primitives::present::{NotNull, not_empty};
use tallykeep_primitives::scopes::Scopes;

use crate::bounds::{TOKEN_REQUESTS_PER_SECOND_MAX, TOKEN_RESTRICTIONS_MAX, TOKEN_TTL_MS_MAX};

/// How long a token is valid, in ms.
pub type TtlMs = Integer<1, TOKEN_TTL_MS_MAX>;
/// How many requests per second a node accepts with a token.
pub type RequestsPerSecond = Integer<1, { TOKEN_REQUESTS_PER_SECOND_MAX as u64 }>;

/// A request to create an API token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
// In a generated Go client, `NewToken` is the constructor of `Token`.
#[schemars(rename = "TokenRequest")]
#[schemars(deny_unknown_fields, example = json!({"name": "checkout", "scopes": ["check"]}))]
pub struct NewToken {
    /// A human-readable name for the token.
    pub name: Name,
    /// The scopes of the token.
    pub scopes: Scopes,
    /// The bindings that the token is limited to. By default, it is valid for all bindings.
    #[serde(default, deserialize_with = "not_empty", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = TOKEN_RESTRICTIONS_MAX))]
    pub bindings: Vec<String>,
    /// The token is limited to objects whose names have one of these prefixes. By default, it is valid for all objects.
    #[serde(default, deserialize_with = "not_empty", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = TOKEN_RESTRICTIONS_MAX), inner(length(min = 1, max = OBJECT_NAME_BYTES_MAX)))]
    pub name_prefixes: Vec<String>,
    /// Binds the token to this tenant: it only writes and reads the audit entries of that tenant. Only for the scopes
    /// `log`, `read` and `verify`. With `verify`, it can also download the ledger.
    #[serde(default, with = "NotNull::<Name>", skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Name>,
    /// How long the token is valid, in ms. By default it never expires.
    #[serde(default, with = "NotNull::<TtlMs>", skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<TtlMs>,
    /// How many requests per second each node accepts with the token. By default there is no limit.
    #[serde(
        default,
        with = "NotNull::<RequestsPerSecond>",
        skip_serializing_if = "Option::is_none"
    )]
    pub requests_per_second: Option<RequestsPerSecond>,
}

/// An API token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"id": "0f1e2d3c4b5a6978", "name": "checkout", "scopes": ["check"],
    "bindings": ["RATE_LIMITER"], "namePrefixes": ["wix:"], "createdTime": 1_795_442_144_218_u64,
    "expiresTime": null, "lastUsedDay": "2026-11-24", "requestsPerSecond": 50}))]
pub struct Token {
    /// The token's id.
    pub id: String,
    /// A human-readable name for the token.
    pub name: String,
    /// The scopes of the token.
    pub scopes: Scopes,
    /// The bindings that the token is limited to. If empty, it is valid for all bindings.
    pub bindings: Vec<String>,
    /// The token is limited to objects whose names have one of these prefixes. If empty, it is
    /// valid for all objects.
    pub name_prefixes: Vec<String>,
    /// The tenant that the token is bound to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// When the token was created, in ms since the Unix epoch.
    pub created_time: u64,
    /// When the token expires, in ms since the Unix epoch; null if it never expires.
    pub expires_time: Option<u64>,
    /// The UTC day of the token's last use, as `YYYY-MM-DD`; null if it was never used.
    pub last_used_day: Option<String>,
    /// How many requests per second each node accepts with the token; null without a limit.
    pub requests_per_second: Option<u32>,
}

/// A new token, with its secret.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct TokenResponse {
    /// The token.
    #[serde(flatten)]
    pub view: Token,
    /// The secret, which clients send. It is shown only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The URLs at which clients reach the cluster: first its DNS names, then its members.
    pub endpoints: Vec<String>,
}

/// All API tokens, ordered by id, including expired ones.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Tokens {
    /// The tokens.
    pub tokens: Vec<Token>,
}
