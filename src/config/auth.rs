//! `[auth]`: requires API tokens from clients, and lists the operators' tokens, which a node accepts without consulting
//! the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ensure;

/// The `[auth]` table of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthSettings {
    /// The SHA-256 hashes of operators' tokens, each 64 hexadecimal digits, as printed by `tallykeep tokens operator`.
    /// An operator's token allows everything. It works before any other token exists, and without a leader.
    #[serde(serialize_with = "serialize_hashes", deserialize_with = "deserialize_hashes")]
    #[schemars(with = "Vec<String>", length(min = 1, max = 8))]
    pub operator_sha256: Vec<[u8; 32]>,
    /// The path of a file that contains an operator's token. `tallykeep join` copies it to new machines, and commands
    /// on this machine use it. The node accepts the token only if `operator_sha256` lists its hash.
    pub operator_token_file: Option<PathBuf>,
    /// Record in the [admin audit log](../operations/tokens.md#who-did-what) who has read which entries of audit logs.
    /// Each read then adds two entries.
    #[serde(default)]
    pub record_reads: bool,
}

impl AuthSettings {
    pub(super) fn validate(&self) -> Result<(), String> {
        let hashes = &self.operator_sha256;
        let distinct = BTreeSet::from_iter(hashes);
        ensure(distinct.len() == hashes.len(), || {
            "auth.operator_sha256: a hash appears twice".into()
        })
    }
}

fn serialize_hashes<S: Serializer>(hashes: &[[u8; 32]], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(hashes.iter().map(hex::encode))
}

fn deserialize_hashes<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<[u8; 32]>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let hashes: Result<_, _> = texts.iter().map(hex::FromHex::from_hex).collect();
    let expected = "expected a hash of 64 hexadecimal digits, not the token itself";
    hashes.map_err(|_| serde::de::Error::custom(expected))
}
