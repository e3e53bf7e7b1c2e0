//! Bodies of `/admin/join-tokens` and `/admin/join`, with which `tallykeep join` adds a machine to the cluster.

use std::collections::BTreeMap;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::present::NotNull;

use crate::Member;
use crate::bounds::{JOIN_SECRET_BYTES_MIN, JOIN_TOKEN_TTL_MS_MAX};
use crate::cluster::secret;

/// How long a join token is valid, in ms.
pub type JoinTtlMs = Integer<1, JOIN_TOKEN_TTL_MS_MAX>;

/// A request to create a join token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "JoinTokenRequest", deny_unknown_fields, example = json!({"ttlMs": 600_000}))]
pub struct NewJoinToken {
    /// The id of the node that the new one replaces.
    #[serde(default, with = "NotNull::<u64>", skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// How long the token is valid, in ms. By default, one hour.
    #[serde(default, with = "NotNull::<JoinTtlMs>", skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<JoinTtlMs>,
}

/// A new join token, with the other arguments of `tallykeep join`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenResponse {
    /// The client address of a node: `host:port`.
    pub address: String,
    /// The join token, which is shown only once. Its format is an API token with the scope `join`, then a dot, then the
    /// SHA-256 of the CA's certificate.
    pub token: String,
    /// When the token expires, in ms since the Unix epoch.
    pub expires_time: u64,
}

/// An endorsement of the nodes' current signing keys, as `tallykeep members endorse` creates it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"checkpoint": "prod/…/ledger\n7\n…\n\n— prod/recovery …\n"}))]
pub struct Endorsement {
    /// The response of `/ledger/tlog/checkpoint`, with a cosignature by the recovery key appended.
    pub checkpoint: String,
}

/// A machine's request to join the cluster.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"secret": "5d1f0c8e6b7a49d2a3c4e5f60718293a",
    "http": "10.0.0.2:7001", "peer": "10.0.0.2:7101"}))]
pub struct JoinRequest {
    /// A random string that only this machine knows. A join token works only with the first secret that it is used
    /// with.
    #[schemars(length(min = JOIN_SECRET_BYTES_MIN))]
    pub secret: String,
    /// The node id and cluster that an earlier attempt to join assigned to the machine. That attempt may have used
    /// another join token.
    pub assignment: Option<NodeAssignment>,
    /// The machine's address for clients: `host:port`.
    pub http: String,
    /// The machine's address for other nodes: `host:port`.
    pub peer: String,
    /// Whether the machine joins as a standby, which never votes.
    #[serde(default)]
    pub standby: bool,
}

/// The node id and the cluster that are assigned to a joining machine.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeAssignment {
    /// The node's id.
    pub id: u64,
    /// The cluster's incarnation, in hexadecimal.
    pub incarnation: String,
}

/// The response to a join request: the id, peers, settings and files that a machine needs to start as a node.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct JoinResponse {
    /// The id of the new node, and its cluster.
    pub assignment: NodeAssignment,
    /// The other nodes.
    pub members: Vec<Member>,
    /// The settings that all nodes share, in TOML.
    pub settings: String,
    /// The contents of the files that the settings refer to, such as the CA's key, by file name.
    pub files: BTreeMap<String, String>,
}

/// A parsed join token. It does not implement `Debug`, because it is a secret.
#[derive(Clone, PartialEq, Eq, derive_more::Display)]
#[display("{secret}.{}", hex::encode(ca_sha256))]
pub struct JoinToken {
    /// An API token with the scope `join`.
    pub secret: String,
    /// The SHA-256 of the certificate of the cluster's CA, in DER.
    pub ca_sha256: [u8; 32],
}

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = "this is not a whole join token: copy all of the line that `tallykeep members join-token` prints";
        let (secret, pin) = text.trim().split_once('.').ok_or(malformed)?;
        let mut ca_sha256 = [0; 32];
        hex::decode_to_slice(pin, &mut ca_sha256).map_err(|_| malformed)?;
        secret::parse_token_id(secret).ok_or(malformed)?;
        Ok(Self { secret: secret.to_owned(), ca_sha256 })
    }
}
