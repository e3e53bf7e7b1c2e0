//! The settings that a joining machine copies from the node that admits it, and that the recovery file keeps.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use tallykeep_http::SharedFiles;

use super::{Settings, TlsSettings};

/// The settings that are specific to one machine, and are never shared.
const LOCAL_SETTINGS: [&str; 8] =
    ["id", "data", "http_listen", "peer_listen", "nodes", "storage", "insecure", "version_max"];

impl Settings {
    /// Returns the settings and files that joining nodes receive from this node. Settings at their default value are
    /// omitted, so that upgrades can change the defaults.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn shared_files(&self) -> Result<SharedFiles, toml::ser::Error> {
        let tls = TlsSettings { ca: self.tls.ca.clone(), peers: None, clients: None };
        let mut shared = Self { tls, bootstrap: false, ..self.clone() };
        let mut paths = BTreeMap::new();
        let mut rename = |path: &mut PathBuf, name: &str| {
            paths.insert(name.to_owned(), std::mem::replace(path, name.into()));
        };
        if let Some(ca) = &mut shared.tls.ca {
            rename(&mut ca.certificate, CA_CERTIFICATE);
            rename(&mut ca.key, CA_KEY);
        }
        if let Some(path) = shared.auth.as_mut().and_then(|auth| auth.operator_token_file.as_mut())
        {
            rename(path, OPERATOR_TOKEN);
        }
        if let Some(path) = &mut shared.wrangler {
            let name = wrangler_file_name(path);
            rename(path, &name);
        }
        if let Some(path) = &mut shared.telemetry.ca {
            rename(path, "telemetry-ca.crt");
        }
        // The optional tables are present, because their settings have defaults too.
        let defaults = "cluster = ''\nid = 0\ndata = ''\nnodes = []\n\
            tls.ca = { certificate = '', key = '' }\nauth.operator_sha256 = []\nbackups = {}";
        let defaults: Self = toml::from_str(defaults).expect("it has the required settings");
        let mut table = Table::try_from(shared)?;
        table.retain(|name, _| !LOCAL_SETTINGS.contains(&name));
        remove_defaults(&mut table, &Table::try_from(defaults)?);
        // Even an empty table turns backups on.
        if self.backups.is_some() {
            table.entry("backups").or_insert(Table::new().into());
        }
        Ok(SharedFiles { settings: toml::to_string(&table)?, paths })
    }
}

/// File name of the CA's certificate, in the directory of the configuration that `init` or `join` writes.
pub const CA_CERTIFICATE: &str = "ca.crt";
/// File name of the CA's private key, in the configuration directory.
pub const CA_KEY: &str = "ca.key";
/// The name under which a recovery file keeps the certificate of the CA in `[tls.peers]`.
pub const PEERS_CA_CERTIFICATE: &str = "peers-ca.crt";
/// File name of the operator's token, in the configuration directory.
pub const OPERATOR_TOKEN: &str = "operator.token";
/// File name of the recovery file that `init` writes to the configuration directory.
pub const RECOVERY_FILE: &str = "recovery.toml";

/// Returns the file name for a copy of this wrangler file in the configuration directory.
pub fn wrangler_file_name(path: &Path) -> String {
    format!("wrangler.{}", path.extension().unwrap_or_default().display())
}

fn remove_defaults(table: &mut Table, defaults: &Table) {
    table.retain(|name, value| match (value, defaults.get(name)) {
        (Value::Table(inner), Some(Value::Table(defaults))) => {
            remove_defaults(inner, defaults);
            !inner.is_empty()
        }
        (value, default) => Some(&*value) != default,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_shared_with_a_new_node_omit_defaults_and_local_values() {
        let own = r#"
            cluster = "prod"
            id = 1
            data = "/data"
            version_max = 5
            http_listen = "0.0.0.0:1"
            nodes = [{ id = 1, http = "a:1", peer = "a:2" }]
            wrangler = "../app/bindings.jsonc"
            storage.block_cache_bytes = 2000000
            raft.heartbeat_ms = 60
            tls.ca = { certificate = "certs/both.crt", key = "/keys/ca.pem" }
            backups = { url = "s3://b", keep = 3 }
            tls.peers = { ca = "a", certificate = "b", key = "c" }
        "#;
        let SharedFiles { settings, paths } =
            crate::config::tests::parse(own).unwrap().shared_files().unwrap();
        let expected = r#"
            cluster = "prod"
            bootstrap = false
            wrangler = "wrangler.jsonc"
            raft.heartbeat_ms = 60
            tls.ca = { certificate = "ca.crt", key = "ca.key" }
            backups = { url = "s3://b", keep = 3 }
        "#;
        assert_eq!(settings.parse::<Table>().unwrap(), expected.parse::<Table>().unwrap());
        let paths: Vec<_> = paths.values().map(|path| path.to_str().unwrap()).collect();
        let wrangler = "/etc/tallykeep/../app/bindings.jsonc";
        assert_eq!(paths, ["/etc/tallykeep/certs/both.crt", "/keys/ca.pem", wrangler]);
    }
}
