//! `[ledger]`: how soon the ledger has the heads of the audit logs, and who outside of the cluster cosigns it.

use std::collections::BTreeSet;

use serde::Deserialize;

use tallykeep_cosign::{HttpWitness, Witness};
use tallykeep_tlog::{KeyKind, Origin, VerifierKey};
use tallykeep_types::bounds::{LEDGER_INTERVAL_MS_MAX, NAME_BYTES_MAX};

use super::{check, span_ms};
use crate::bounds::{LEDGER_INTERVAL_MS_DEFAULT, LEDGER_INTERVAL_MS_MIN, WITNESSES_MAX};

/// The ledger, which vouches for all audit logs.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct LedgerSettings {
    /// The time from a change of a log until the ledger gets its head, in ms. In the file a duration.
    #[serde(rename = "interval", deserialize_with = "span_ms")]
    pub interval_ms: u64,
    /// The outside witnesses.
    pub witnesses: Vec<WitnessSettings>,
}

/// A witness that follows c2sp.org/tlog-witness.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct WitnessSettings {
    /// Its URL, without `/add-checkpoint`.
    pub url: String,
    /// Its public key, as `name+id+key`.
    pub key: String,
}

impl Default for LedgerSettings {
    fn default() -> Self {
        Self { interval_ms: LEDGER_INTERVAL_MS_DEFAULT, witnesses: Vec::new() }
    }
}

impl LedgerSettings {
    pub(super) fn validate(&self) -> Result<(), String> {
        let intervals = LEDGER_INTERVAL_MS_MIN..=LEDGER_INTERVAL_MS_MAX;
        check(intervals.contains(&self.interval_ms), || {
            "ledger.interval must be from 1s to 5m".into()
        })
    }

    /// The witnesses of the cluster with this name, ready to be asked. Does not connect to them.
    ///
    /// # Errors
    /// One sentence, if there are too many, if one is there twice, or if a key or a URL cannot be used.
    pub fn witnesses(&self, cluster: &str) -> Result<Vec<Witness>, String> {
        let most = WITNESSES_MAX;
        check(self.witnesses.len() <= most, || format!("there may be at most {most}"))?;
        let (mut names, mut keys) = (BTreeSet::new(), BTreeSet::new());
        let witness = |WitnessSettings { url, key }: &WitnessSettings| {
            let parsed = VerifierKey::parse(key).filter(|key| {
                key.kind == KeyKind::Cosigner
                    && (1..=NAME_BYTES_MAX).contains(&key.name.len())
                    && key.name.bytes().all(|byte| byte.is_ascii_graphic())
            });
            let key = parsed.ok_or_else(|| {
                format!("key: expected NAME+ID+KEY of the type cosignature/v1, not {key:?}")
            })?;
            // Verifiers tell nodes from outside witnesses by their names.
            let ledger = Origin { cluster, incarnation: "", title: "", shard: 0 };
            check(!ledger.is_node(&key.name), || format!("{} is the name of a node", key.name))?;
            // It would count twice towards the quorum.
            check(names.insert(key.name.clone()) && keys.insert(key.public), || {
                format!("the name or the key of {} is there twice", key.name)
            })?;
            Ok(Witness::new(key, HttpWitness::at(url).map_err(|why| format!("url: {why}"))?))
        };
        self.witnesses.iter().map(witness).collect()
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::SecretKey;

    use super::*;

    fn key(name: &str, seed: u8, kind: KeyKind) -> String {
        SecretKey::new(&[seed; 32]).verifier(name.to_owned(), kind).to_text()
    }

    #[test]
    fn a_witness_that_cannot_be_used_is_refused() {
        let one = |url: &str, key: String| WitnessSettings { url: url.to_owned(), key };
        let good = |name: &str, seed| one("http://w/prefix/", key(name, seed, KeyKind::Cosigner));
        let at = |url| vec![WitnessSettings { url: String::from(url), ..good("w", 1) }];
        let count = |witnesses| {
            LedgerSettings { witnesses, ..LedgerSettings::default() }
                .witnesses("prod")
                .map(|all| all.len())
        };
        assert_eq!(count(vec![good("a", 1), good("b", 2)]), Ok(2));
        for (witnesses, named) in [
            (vec![good("a", 1), good("a", 2)], "twice"),
            (vec![good("a", 1), good("b", 1)], "twice"),
            (vec![good("prod/node1", 1)], "name of a node"),
            (vec![good("a b", 1)], "key"),
            (vec![one("http://w", key("w", 1, KeyKind::Log))], "key"),
            (at("w.example"), "url"),
            (at("file:///w"), "url"),
            (at("http://user:secret@w"), "url"),
            ((0..9).map(|seed| good(&format!("w{seed}"), seed)).collect(), "at most 8"),
        ] {
            let said = count(witnesses).unwrap_err();
            assert!(said.contains(named), "{said}");
        }
    }
}
