//! `[archive]`: where the audit logs are archived.

use serde::Deserialize;

/// A folder or a bucket for the audit logs.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct ArchiveSettings {
    /// `file:///folder` or `s3://bucket/prefix`.
    pub url: String,
}
