//! The recovery file: everything besides a backup that a restore needs. See decision 0023.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use tallykeep_api_types::{Endorsement, SuccessResponse};
use tallykeep_client::{Client, Request};
use tallykeep_runtime::clock::{Clock, SystemClock};
use tallykeep_tlog::{KeyKind, SecretKey, SignedCheckpoint, VerifierKey};

use crate::terminal::to_json;
use crate::{Error, read_file};

/// The contents of a recovery file: the recovery key, and what a joining machine receives. It does not implement
/// `Debug`, because it contains secrets.
#[derive(Serialize, Deserialize)]
pub struct RecoveryFile {
    /// The seed of the Ed25519 key that endorses a restore.
    #[serde(with = "hex")]
    pub recovery_key: [u8; 32],
    /// The settings that all nodes share.
    pub settings: toml::Table,
    /// The contents of the files that the settings refer to, by file name.
    pub files: BTreeMap<String, String>,
}

impl RecoveryFile {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// If the file cannot be read, or is not a recovery file.
    pub fn read(path: &Path) -> Result<Self, Error> {
        toml::from_str(&read_file(path)?).map_err(|error| {
            let path = path.display();
            // The whole error would quote a line, which may be a secret.
            let why = error.message();
            Error::Setting(format!("{path} is not a recovery file: {why}"))
        })
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> Option<&str> {
        self.settings.get("cluster")?.as_str()
    }

    /// Returns the public key that the named cluster has for the recovery key `seed`.
    pub fn derive_public_key(seed: &[u8; 32], cluster: &str) -> VerifierKey {
        SecretKey::new(seed).verifier_key(format!("{cluster}/recovery"), KeyKind::Cosigner)
    }

    /// Cosigns the ledger's current checkpoint with the recovery key, and has the cluster record that.
    pub(super) async fn endorse(&self, client: &Client) -> Result<(), Error> {
        let failed =
            |error| Error::from_client_error(&error, "the cluster did not respond in time");
        let fetch = async |file| {
            let response = client.call(&Request::get(["ledger", "tlog", file])).await?;
            response.error_for_status()?;
            Ok(String::from_utf8_lossy(response.bytes()).into_owned())
        };
        // The trust policy is served only once the ledger has the current keys, so the checkpoint includes them.
        fetch("policy").await.map_err(failed)?;
        let mut signed = SignedCheckpoint::parse(&fetch("checkpoint").await.map_err(failed)?)
            .ok_or_else(|| Error::Cluster("the cluster sent an invalid checkpoint".to_owned()))?;
        let name =
            Self::derive_public_key(&self.recovery_key, self.cluster().unwrap_or_default()).name;
        let text = signed.checkpoint.text();
        let now_s = SystemClock::new().wall_ms() / 1000;
        signed.signatures.push(SecretKey::new(&self.recovery_key).cosign(name, &text, now_s));
        let body = to_json(&Endorsement { checkpoint: signed.to_text() });
        let response =
            client.call(&Request::post(["admin", "endorsements"], body).repeatable()).await;
        response.and_then(|it| it.json::<SuccessResponse>()).map(drop).map_err(failed)
    }
}
