//! `[archive]`: where the audit logs are archived.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `[archive]` table of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ArchiveSettings {
    /// Where the leader [archives](../operations/archive.md) all audit logs: `file:///directory` or
    /// `s3://bucket/prefix`. The nodes must be able to list, read, write and delete there. For a bucket, environment
    /// variables provide the credentials and the region or endpoint: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_REGION`, `AWS_ENDPOINT`.
    pub url: String,
}
