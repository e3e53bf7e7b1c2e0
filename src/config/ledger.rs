//! `[ledger]`: how soon the ledger has the heads of the audit logs.

use serde::Deserialize;

use common::limits;

use super::{check, span_ms};

/// The ledger, which vouches for all audit logs.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct LedgerSettings {
    /// The time from a change of a log until the ledger gets its head, in ms. In the file a duration.
    #[serde(rename = "interval", deserialize_with = "span_ms")]
    pub interval_ms: u64,
}

impl Default for LedgerSettings {
    fn default() -> Self {
        Self { interval_ms: limits::LEDGER_INTERVAL_MS_DEFAULT }
    }
}

impl LedgerSettings {
    pub(super) fn validate(&self) -> Result<(), String> {
        let intervals = limits::LEDGER_INTERVAL_MS_MIN..=limits::LEDGER_INTERVAL_MS_MAX;
        check(intervals.contains(&self.interval_ms), || {
            "ledger.interval must be from 1s to 5m".into()
        })
    }
}
