//! `[ledger]`: how often the ledger records the heads of the audit logs, and which outside witnesses cosign it.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;

use tallykeep_custody::{HttpWitness, Witness};
use tallykeep_primitives::bounds::{LEDGER_INTERVAL_MS_MAX, NAME_BYTES_MAX};
use tallykeep_tlog::{KeyKind, Origin, VerifierKey};

use super::{Millis, ensure};
use crate::bounds::WITNESSES_MAX;

/// The `[ledger]` table of the configuration file.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LedgerSettings {
    /// The delay between a new entry in a log and the ledger's record of the log's new size and root hash. Each record
    /// adds about 250 bytes to the ledger, which never expires. Only the value on the current leader is used.
    #[serde_inline_default(Millis(60_000))]
    #[schemars(range(min = 1000, max = LEDGER_INTERVAL_MS_MAX))]
    pub interval: Millis,
    /// The [outside witnesses](../guide/evidence.md#add-an-outside-witness) that cosign the ledger. Use the same list on all
    /// nodes: a node's `/ledger/tlog/policy` requires a majority of the witnesses in that node's file.
    #[serde(default)]
    #[schemars(length(max = WITNESSES_MAX))]
    pub witnesses: Vec<WitnessSettings>,
    /// The public half of the key in the recovery file, as `NAME+ID+KEY`. It is included in the trust policy, so that
    /// auditors accept the [keys that it endorses](../guide/evidence.md#when-keys-change) after a restore. `tallykeep
    /// init` sets it.
    pub recovery_key: Option<String>,
}

/// One of `[[ledger.witnesses]]`: a witness that follows c2sp.org/tlog-witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WitnessSettings {
    /// The witness's URL, `http://…` or `https://…`, without a password. Checkpoints are sent to `/add-checkpoint`
    /// below it. The system's CAs are trusted.
    pub url: String,
    /// The witness's public key, as its operator publishes it: a vkey for Ed25519 cosignatures, `NAME+ID+KEY`. No name
    /// and no key may occur twice.
    pub key: String,
}

impl LedgerSettings {
    /// Parses the public recovery key, if there is one.
    ///
    /// # Errors
    /// If the key is invalid.
    pub fn parse_recovery_key(&self) -> Result<Option<VerifierKey>, String> {
        let parse = |text| parse_cosigner_key(text).map_err(|why| format!("recovery_key: {why}"));
        self.recovery_key.as_deref().map(parse).transpose()
    }

    /// Builds a client for each witness of the named cluster. Does not connect to the witnesses.
    ///
    /// # Errors
    /// If a witness is listed twice, or a key or URL is invalid.
    pub fn build_witnesses(&self, cluster: &str) -> Result<Vec<Witness>, String> {
        let mut names = BTreeSet::new();
        let mut keys = BTreeSet::new();
        let witness = |WitnessSettings { url, key }: &WitnessSettings| {
            let key = parse_cosigner_key(key).map_err(|why| format!("key: {why}"))?;
            // Verifiers distinguish nodes from outside witnesses by name.
            let ledger = Origin { cluster, incarnation: "", title: "", shard: 0 };
            ensure(!ledger.is_node(&key.name), || format!("{} is the name of a node", key.name))?;
            // A duplicate would count twice towards the quorum.
            ensure(names.insert(key.name.clone()) && keys.insert(key.public), || {
                format!("the name or the key of {} appears twice", key.name)
            })?;
            Ok(Witness::new(key, HttpWitness::new(url).map_err(|why| format!("url: {why}"))?))
        };
        self.witnesses.iter().map(witness).collect()
    }
}

fn parse_cosigner_key(text: &str) -> Result<VerifierKey, String> {
    let parsed = VerifierKey::parse(text).filter(|key| {
        key.kind == KeyKind::Cosigner
            && (1..=NAME_BYTES_MAX).contains(&key.name.len())
            && key.name.bytes().all(|byte| byte.is_ascii_graphic())
    });
    parsed.ok_or_else(|| format!("expected NAME+ID+KEY of the type cosignature/v1, not {text:?}"))
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::SecretKey;

    use super::*;

    fn key(name: &str, seed: u8, kind: KeyKind) -> String {
        SecretKey::new(&[seed; 32]).verifier_key(name.to_owned(), kind).to_text()
    }

    #[test]
    fn an_invalid_witness_setting_is_rejected() {
        let witness = |url: &str, key: String| WitnessSettings { url: url.to_owned(), key };
        let good =
            |name: &str, seed| witness("http://w/prefix/", key(name, seed, KeyKind::Cosigner));
        let with_url = |url| vec![WitnessSettings { url: String::from(url), ..good("w", 1) }];
        let count = |witnesses| {
            LedgerSettings { witnesses, ..crate::config::defaults() }
                .build_witnesses("prod")
                .map(|all| all.len())
        };
        assert_eq!(count(vec![good("a", 1), good("b", 2)]), Ok(2));
        for (witnesses, expected) in [
            (vec![good("a", 1), good("a", 2)], "twice"),
            (vec![good("a", 1), good("b", 1)], "twice"),
            (vec![good("prod/node1", 1)], "name of a node"),
            (vec![good("a b", 1)], "key"),
            (vec![witness("http://w", key("w", 1, KeyKind::Log))], "key"),
            (with_url("w.example"), "url"),
            (with_url("file:///w"), "url"),
            (with_url("http://user:secret@w"), "url"),
        ] {
            let error = count(witnesses).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
