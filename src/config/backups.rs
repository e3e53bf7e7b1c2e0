//! `[backups]`: where and how often the cluster is backed up.

use std::path::{Path, absolute};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;

use tallykeep_backup_scheduler::{Backups, Schedule};
use tallykeep_primitives::duration::HOUR_MS;

use super::{Millis, Settings, check};

/// `[backups]`
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    /// Where the backups go: `file:///folder` or `s3://bucket/prefix`, with the same credentials as `archive.url`. A
    /// folder can be on each node's own disk, or shared. It must not be inside `data`.
    pub url: String,
    /// The time between two backups.
    #[serde_inline_default(Millis(6 * HOUR_MS))]
    #[schemars(range(min = 1000, max = 30 * 24 * HOUR_MS))]
    pub interval: Millis,
    /// How many backups are kept. Each is as large as the state. The oldest is removed once a new one is verified.
    #[serde_inline_default(8)]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: usize,
}

impl Settings {
    /// The node's scheduled backups, if it has any. Does not access their place.
    ///
    /// # Errors
    /// One sentence, if the URL cannot be used.
    pub fn backups(&self) -> Result<Option<Backups>, String> {
        let Some(BackupSettings { url, interval, keep }) = &self.backups else { return Ok(None) };
        let schedule = Schedule { interval_ms: interval.0, keep: *keep };
        let backups = Backups::new(url, schedule, self.storage.disk_reserve_bytes)?;
        let is_in_data =
            |folder: &Path| absolute(&self.data).is_ok_and(|it| folder.starts_with(it));
        check(!backups.folder().is_some_and(is_in_data), || {
            "the folder must not be inside the data folder, which repairs and restores empty".into()
        })?;
        Ok(Some(backups))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::parse;

    #[test]
    fn a_place_that_would_not_keep_backups_is_refused() {
        let refusal = |url: &str| {
            let file = format!(
                r#"
                cluster = "test"
                id = 1
                data = "/srv/data"
                nodes = [{{ id = 1, http = "one:1", peer = "one:2" }}]
                backups.url = "{url}"
                "#
            );
            parse(&file).unwrap().backups().err()
        };
        assert_eq!(refusal("file:///srv/data-backups"), None);
        assert!(refusal("file:///srv/data/backups").unwrap().contains("inside the data folder"));
        assert!(refusal("memory:///").unwrap().contains("expected file:///folder"));
    }
}
