//! `[backups]`: where and how often the cluster is backed up.

use std::collections::BTreeMap;
use std::path::{Path, absolute};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;
use serde_json::json;
use url::Url;

use tallykeep_backup_scheduler::{Backups, Schedule};
use tallykeep_primitives::duration::HOUR_MS;
use tallykeep_tls::Authority;

use super::{Millis, Settings, ensure};

/// The name of the public recovery key among [`Settings::list_safeguards`].
pub const RECOVERY_KEY: &str = "ledger.recovery_key";

/// The `[backups]` table of the configuration file.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    /// Where backups are stored: `file:///directory` or `s3://bucket/prefix`, with the same credentials as
    /// `archive.url`. A directory can be on each node's own disk, or shared. It must not be inside `data`. By default,
    /// it is the directory `backups` beside this node's `data`.
    pub url: Option<String>,
    /// The time between two backups.
    #[serde_inline_default(Millis(6 * HOUR_MS))]
    #[schemars(range(min = 1000, max = 30 * 24 * HOUR_MS))]
    pub interval: Millis,
    /// Number of backups to keep. A file that several backups contain is stored only once. The oldest backup is removed
    /// once a new one is verified, or when the disk is short of space.
    #[serde_inline_default(8)]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: usize,
}

impl Settings {
    /// Returns `[backups]` with this node's default location filled in. The settings themselves lack it, so that
    /// joining machines do not inherit it.
    pub(super) fn resolve_backups(&self) -> Option<BackupSettings> {
        let beside_data = || {
            let dir = absolute(&self.data).ok()?.with_file_name("backups");
            Url::from_file_path(dir).ok().map(String::from)
        };
        let backups = self.backups.clone()?;
        Some(BackupSettings { url: backups.url.or_else(beside_data), ..backups })
    }

    /// Builds the backup scheduler, if backups are configured. Does not access the backup location.
    ///
    /// # Errors
    /// If the URL is invalid, or points inside the data directory.
    pub fn backup_scheduler(&self) -> Result<Option<Backups>, String> {
        let Some(BackupSettings { url, interval, keep }) = self.resolve_backups() else {
            return Ok(None);
        };
        let url = url.ok_or("`data` has no absolute path, so `url` is required")?;
        let schedule = Schedule { interval_ms: interval.0, keep };
        let backups =
            Backups::new(&url, schedule, self.data.clone(), self.storage.disk_reserve_bytes)?;
        let is_in_data = |path: &Path| absolute(&self.data).is_ok_and(|it| path.starts_with(it));
        ensure(!backups.dir().is_some_and(is_in_data), || {
            "the directory must not be inside the data directory, which repairs and restores empty"
                .into()
        })?;
        Ok(Some(backups))
    }

    /// Returns the settings that protect data and that a restore takes from the configuration, by name. A backup
    /// records them, so that a restore can report each change. They contain no secret.
    pub fn list_safeguards(&self) -> BTreeMap<String, serde_json::Value> {
        let auth = self.auth.as_ref();
        let ledger = &self.ledger;
        let operators = auth.map(|it| Vec::from_iter(it.operator_sha256.iter().map(hex::encode)));
        let ca = self.ca_files().and_then(|files| Authority::load(&files, 0).ok());
        let all = [
            ("auth.operator_sha256", json!(operators)),
            ("auth.record_reads", json!(auth.is_some_and(|auth| auth.record_reads))),
            ("backups", json!(self.resolve_backups())),
            ("bindings", json!(self.load_bindings().ok().map(|all| all.unique_keys()))),
            ("ledger.interval", json!(ledger.interval)),
            (RECOVERY_KEY, json!(ledger.recovery_key)),
            ("ledger.witnesses", json!(ledger.witnesses)),
            ("storage.disk_reserve_bytes", json!(self.storage.disk_reserve_bytes)),
            ("tls.ca", json!(ca.map(|ca| hex::encode(ca.fingerprint())))),
            ("TLS for clients", json!(self.client_files().is_some())),
            ("TLS for peers", json!(self.peer_files().is_some())),
        ];
        all.map(|(name, value)| (name.to_owned(), value)).into()
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::parse;

    #[test]
    fn a_backup_location_in_memory_or_inside_the_data_directory_is_rejected() {
        let rejection = |url: &str| {
            let file = format!(
                r#"
                cluster = "test"
                id = 1
                data = "/srv/data"
                nodes = [{{ id = 1, http = "one:1", peer = "one:2" }}]
                backups.url = "{url}"
                "#
            );
            parse(&file).unwrap().backup_scheduler().err()
        };
        assert_eq!(rejection("file:///srv/data-backups"), None);
        assert!(
            rejection("file:///srv/data/backups").unwrap().contains("inside the data directory")
        );
        assert!(rejection("memory:///").unwrap().contains("expected file:///directory"));
    }
}
