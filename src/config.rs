//! The settings of one node, and their validation.
//!
//! Each setting is one field, with its description, default and bounds. From these, `schema` checks the bounds,
//! `reference` generates docs/reference/settings.md, and `sources` derives the environment variable. The fields' doc
//! comments are therefore written for operators, and their links are relative to that page.
//!
//! Retention, archive, idempotency keys, quotas and policies are cluster-wide settings. The file only provides their
//! initial values, and an omitted one is `None`: see [`tallykeep_machine::Seed`].

mod archive;
mod auth;
mod backups;
mod ledger;
mod memory;
mod policies;
mod quotas;
mod reference;
mod schema;
mod shared;
mod sources;
mod telemetry;
mod tls;
mod wrangler;

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_inline_default::serde_inline_default;

use tallykeep_http::StandardHeaders;
use tallykeep_http::bindings::Bindings;
use tallykeep_http::bounds::{CLIENT_IDLE_TIMEOUT, DRAIN_TIMEOUT_MIN};
use tallykeep_machine::format::{
    KEY_OUTCOMES_MAX_DEFAULT, KEY_RETENTION_MS_DEFAULT, POLICIES_MAX, RETENTION_MS_DEFAULT,
};
use tallykeep_machine::{ExplicitSettings, FileSettings, VERSION_MAX, VERSION_SERVED_MIN};
use tallykeep_peer::check_address;
use tallykeep_primitives::bounds::{
    CLIENT_CONNECTIONS_MAX, KEY_RETENTION_MS_MAX, KEY_RETENTION_MS_MIN, NAME_BYTES_MAX,
    REQUEST_TIMEOUT, RETENTION_MS_MAX, RETENTION_MS_MIN,
};
use tallykeep_propose::NodeFile;
use tallykeep_raft::bounds::NODES_MAX;

use crate::bounds::{
    BLOCK_CACHE_BYTES_DEFAULT, LIMITER_CACHE_BYTES_DEFAULT, SNAPSHOT_LOG_BYTES_DEFAULT,
    WRITE_BUFFER_BYTES_DEFAULT,
};

pub use archive::ArchiveSettings;
pub use auth::AuthSettings;
pub use backups::{BackupSettings, RECOVERY_KEY};
pub use ledger::{LedgerSettings, WitnessSettings};
pub use memory::MemoryPlan;
pub use policies::PolicySettings;
pub use quotas::QuotaSettings;
pub use reference::render_reference;
pub use schema::Millis;
pub use shared::{
    CA_CERTIFICATE, CA_KEY, OPERATOR_TOKEN, PEERS_CA_CERTIFICATE, RECOVERY_FILE, wrangler_file_name,
};
pub use sources::Overrides;
pub use telemetry::TelemetrySettings;
pub use tls::{CaFiles, CertificateFiles, ExposedListener, PeerFiles, TlsSettings};

const DRAIN_TIMEOUT_MIN_MS: u64 = DRAIN_TIMEOUT_MIN.as_millis() as u64;

/// The settings of one node.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The cluster's name. Nodes of clusters with other names are rejected. With `[tls.peers]`, the name must be valid
    /// as part of a DNS name. Without a `wrangler` file, it is also the script name, from which the ids of objects are
    /// derived.
    #[schemars(length(min = 1, max = NAME_BYTES_MAX))]
    pub cluster: String,
    /// The id of this node, one of `nodes`. Never start a node with the data of another node.
    pub id: u64,
    /// The directory for this node's log and state.
    #[schemars(length(min = 1))]
    pub data: PathBuf,
    /// The `host:port` to listen on for clients (HTTP/1.1 and HTTP/2). By default, it is this node's `http` in `nodes`.
    /// Set it if clients reach the node at another address, for example to `0.0.0.0:7001`.
    http_listen: Option<String>,
    /// The `host:port` to listen on for other nodes. It must differ from `http_listen`. By default, it is this node's
    /// `peer` in `nodes`.
    peer_listen: Option<String>,
    /// The path of a `wrangler.toml`, `wrangler.json` or `wrangler.jsonc`. The node serves its bindings of the classes
    /// `RateLimiter` and `AuditLogger`. Without it, the bindings are `RATE_LIMITER` and `AUDIT_LOGGER`.
    pub wrangler: Option<PathBuf>,
    /// The `[env.NAME]` of the `wrangler` file whose bindings are served. By default, the top-level bindings are
    /// served.
    pub environment: Option<String>,
    /// How long audit entries are kept. Older entries are deleted. This is a [setting of the
    /// cluster](../operations/configure.md#change-a-setting-of-the-cluster), so the value in this file is used only
    /// when the cluster is created. Later, a longer value [pauses the
    /// expiry](../operations/retention.md#if-a-file-asks-for-more).
    #[schemars(extend("default" = Millis(RETENTION_MS_DEFAULT)))]
    #[schemars(range(min = RETENTION_MS_MIN, max = RETENTION_MS_MAX))]
    pub retention: Option<Millis>,
    /// Lock the retention, so that it can only be lengthened. No command undoes this, except restoring a backup from
    /// before the lock. This value is used only when the cluster is created.
    #[schemars(extend("default" = false))]
    pub retention_locked: Option<bool>,
    /// Maximum size of the Raft log before the node creates a snapshot and deletes the older entries. Each node uses a
    /// different limit between half of this value and all of it, so that the nodes do not create snapshots at the same
    /// time. A lower value needs less disk space and makes restarts faster. With a higher value, nodes that were down
    /// need a snapshot less often. The default is lower under a [memory limit](../operations/sizing.md#memory-limits).
    #[schemars(extend("default" = SNAPSHOT_LOG_BYTES_DEFAULT))]
    #[schemars(range(min = 64 * 1024))]
    pub snapshot_log_bytes: Option<u64>,
    /// The newest version of the replicated command format that this node supports. The cluster uses only versions that
    /// all nodes support. To be able to roll back an upgrade, set this to the previous version on at least one node.
    #[serde_inline_default(VERSION_MAX)]
    #[schemars(range(min = VERSION_SERVED_MIN, max = VERSION_MAX))]
    pub version_max: u8,
    /// Maximum number of client connections from one IPv4 address, or from one IPv6 /64 network. Regardless of this
    /// setting, one address can use at most half of the connections that other addresses are not using. Connections
    /// from loopback are not limited. Behind a proxy, all connections come from the address of the proxy.
    #[schemars(range(min = 1, max = CLIENT_CONNECTIONS_MAX))]
    pub connections_per_address_max: Option<usize>,
    /// How long a stopping node keeps idle connections open, so that its close does not race with a request. The
    /// maximum is their usual idle timeout.
    #[serde_inline_default(Millis(DRAIN_TIMEOUT_MIN_MS))]
    #[schemars(range(min = DRAIN_TIMEOUT_MIN_MS, max = CLIENT_IDLE_TIMEOUT.as_millis() as u64))]
    pub drain_timeout: Millis,
    /// Additional host names, without ports, by which clients reach this node, such as the name of a proxy or a
    /// service. Without `[auth]`, requests to unknown host names are rejected
    /// ([why](../operations/security.md#web-pages)). The names in `nodes`, IP addresses, `localhost` and names without
    /// a dot are always allowed. With `[tls.ca]`, these names are included in the node's certificate. Connection
    /// strings contain them too, with this node's port. `tallykeep init --dns-name` sets this list.
    #[serde(default)]
    pub allowed_hosts: Vec<String>,
    /// With `draft-12`, responses to checks include the headers `RateLimit` and `RateLimit-Policy`, as that revision of
    /// the IETF draft defines them, besides the `X-RateLimit-` headers. In these headers, the first unnamed limit is
    /// called `default`, the second `default-2`.
    #[schemars(with = "Option<String>")]
    pub standard_headers: Option<StandardHeaders>,
    /// Allow other machines to connect without TLS or tokens, as `serve --insecure` does.
    #[serde(default)]
    pub insecure: bool,
    /// The path at which a recovery file would be beside the configuration file. This is not a setting.
    #[serde(skip)]
    pub recovery_file: Option<PathBuf>,
    /// Whether nodes with empty data directories start a new cluster once all of `nodes` respond. With `false`, which
    /// `tallykeep init` and `join` write, such a node waits for a cluster that lists it as a member, and `nodes` need
    /// not be complete.
    #[serde_inline_default(true)]
    pub bootstrap: bool,
    /// All nodes of the cluster, including this one, with the same list on each. No address may occur twice. A node
    /// takes the cluster's membership from this list only until it has a Raft log. Afterwards, `tallykeep members`
    /// shows and changes the members.
    #[schemars(length(min = 1, max = NODES_MAX))]
    pub nodes: Vec<Node>,
    /// The policies of a new cluster. A policy sets the limits of checks that do not specify any. This list is used
    /// only when the cluster is created. Afterwards, use `tallykeep policy` to show and change policies.
    #[serde(default)]
    #[schemars(length(max = POLICIES_MAX))]
    pub policies: Vec<PolicySettings>,
    /// Limits for the size and the number of a binding's objects. A day of the audit log is one object. Without a
    /// quota, it can grow until the disk is nearly full. These are [settings of the
    /// cluster](../operations/configure.md#change-a-setting-of-the-cluster), so the values in this file are used only
    /// when the cluster or the binding is created.
    #[serde(default)]
    pub quotas: Vec<QuotaSettings>,
    /// Heartbeats and elections. Use the same values on all nodes. With short election timeouts, a new leader is
    /// elected sooner after a failure. Long timeouts avoid unnecessary elections when the leader is busy or the network
    /// is slow.
    #[serde(default = "defaults::<RaftSettings>")]
    pub raft: RaftSettings,
    /// Stored responses to requests with an `Idempotency-Key`. These are [settings of the
    /// cluster](../operations/configure.md#change-a-setting-of-the-cluster), so the values in this file are used only
    /// when the cluster is created.
    #[serde(default = "defaults::<IdempotencySettings>")]
    pub idempotency: IdempotencySettings,
    /// Memory for the state, and disk space. The log uses additional memory: up to twice `snapshot_log_bytes`, but at
    /// most 128 MiB. Under a [memory limit](../operations/sizing.md#memory-limits), the three default memory sizes
    /// shrink to fit.
    #[serde(default = "defaults::<StorageSettings>")]
    pub storage: StorageSettings,
    /// The certificates of the two listeners.
    #[serde(default = "defaults::<TlsSettings>")]
    pub tls: TlsSettings,
    /// With this table, an audit entry expires only after the archive stores an intact copy. It is a [setting of the
    /// cluster](../operations/configure.md#change-a-setting-of-the-cluster), so the value in this file is used only
    /// when the cluster is created. Added later, it [pauses the expiry](../operations/retention.md#if-a-file-asks-for-more).
    /// If the archive is a directory, all nodes must share it.
    pub archive: Option<ArchiveSettings>,
    /// With this table, the node creates [scheduled backups](../operations/backup.md#scheduled-backups). Use the same
    /// table on all nodes.
    pub backups: Option<BackupSettings>,
    /// The [ledger](../guide/evidence.md#the-ledger) records the size and root hash of every audit log.
    #[serde(default = "defaults::<LedgerSettings>")]
    pub ledger: LedgerSettings,
    /// With this table, clients need API tokens, which `tallykeep tokens` creates. Use the same table on all nodes.
    /// Without it, a node listens for clients only on loopback, unless `insecure` is set.
    pub auth: Option<AuthSettings>,
    /// Logs and traces of requests; [metrics](metrics.md) are always on.
    #[serde(default = "defaults::<TelemetrySettings>")]
    pub telemetry: TelemetrySettings,
}

/// One `[[nodes]]` table of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The node's id. Ids must be unique, and the id of a removed node cannot be reused.
    #[schemars(range(min = 1))]
    pub id: u64,
    /// The `host:port` at which clients reach the node.
    pub http: String,
    /// The `host:port` at which other nodes reach the node.
    pub peer: String,
}

/// The `[idempotency]` table of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdempotencySettings {
    /// How long a response is stored, unless the key specifies a shorter `ttl`. If this is less than six minutes, an
    /// audit entry that a client resends after an outage may be stored twice.
    #[schemars(extend("default" = Millis(KEY_RETENTION_MS_DEFAULT)))]
    #[schemars(range(min = KEY_RETENTION_MS_MIN, max = KEY_RETENTION_MS_MAX))]
    pub retention: Option<Millis>,
    /// Maximum number of stored responses. Each needs about 150 bytes of disk space, or up to 900 if a check has
    /// several limits. Ten responses of one batch count as one if its key expires within ten minutes. One client can use half of the capacity that other clients leave free; its checks and its audit
    /// entries are counted separately. Beyond that, its requests with new keys are rejected with status 507.
    #[schemars(extend("default" = KEY_OUTCOMES_MAX_DEFAULT))]
    pub responses_max: Option<u64>,
}

/// The `[raft]` table of the configuration file.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RaftSettings {
    /// How often the leader sends heartbeats. At most a third of `election_min_ms`.
    #[serde_inline_default(50)]
    #[schemars(range(min = 1))]
    pub heartbeat_ms: u64,
    /// Minimum election timeout, less than `election_max_ms`. A failed election is repeated after a random time between
    /// the two.
    #[serde_inline_default(250)]
    pub election_min_ms: u64,
    /// Maximum election timeout, less than the request timeout. A leader is replaced if a majority has not heard from it
    /// for this long.
    #[serde_inline_default(450)]
    #[schemars(range(min = 1, max = REQUEST_TIMEOUT.as_millis() as u64 - 1))]
    pub election_max_ms: u64,
}

/// The `[storage]` table of the configuration file.
#[serde_inline_default]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StorageSettings {
    /// Memory for data that was read from disk. An eighth caches terms, and a sixteenth speeds up searches and receipts. The
    /// rest is RocksDB's block cache, which includes the memory of `write_buffer_bytes`.
    #[schemars(extend("default" = BLOCK_CACHE_BYTES_DEFAULT))]
    #[schemars(range(min = 1024 * 1024))]
    pub block_cache_bytes: Option<usize>,
    /// Maximum size of RocksDB's memtables, which buffer writes in memory. Each node uses a different limit between
    /// half of this value and all of it, so that the nodes do not flush at the same time. During a flush, the memtables
    /// can exceed the limit by 50%.
    #[schemars(extend("default" = WRITE_BUFFER_BYTES_DEFAULT))]
    #[schemars(range(min = 1024 * 1024))]
    pub write_buffer_bytes: Option<usize>,
    /// Memory for the counts of limiters. An identifier takes about 200 bytes plus its own length. To keep all counts
    /// in memory, allow 2.5 times their total size.
    #[schemars(extend("default" = LIMITER_CACHE_BYTES_DEFAULT))]
    #[schemars(range(min = 1024 * 1024))]
    pub limiter_cache_bytes: Option<usize>,
    /// Disk space that is reserved for the node itself. New audit entries are rejected with status 507 unless a
    /// majority of the nodes has this much free space. Checks require half as much. 0 means no reserve.
    #[serde_inline_default(1024 * 1024 * 1024)]
    pub disk_reserve_bytes: u64,
}

/// An error in a node's settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {message}")]
pub struct SettingsError {
    /// The source of the invalid setting: a file path, or the names of environment variables or options.
    origin: String,
    message: String,
}

impl SettingsError {
    fn in_file(path: &Path, message: String) -> Self {
        Self { origin: path.display().to_string(), message }
    }
}

impl Settings {
    /// Returns the settings of a single development node, which stores its data in `data` and listens for clients at
    /// `listen`.
    pub fn for_development(data: PathBuf, listen: SocketAddr) -> Self {
        let port = listen.port();
        // The stored membership contains this port, but no peer connects to it. The node listens on a free port instead, so
        // that it needs only the one that the user has chosen.
        let peer_port = port.checked_add(100).unwrap_or_else(|| port - 100);
        let file = format!(
            r#"
            cluster = "tallykeep"
            id = 1
            data = ""
            peer_listen = "127.0.0.1:0"
            # A start writes two write-ahead logs of this size.
            snapshot_log_bytes = 1048576
            nodes = [{{ id = 1, http = "{listen}", peer = "127.0.0.1:{peer_port}" }}]
            # The guide's `RATE_LIMITS`.
            policies = [{{ type = "wix", limits = ["100/60s"] }}, {{ type = "gamma", limits = ["50/60s"] }}]
            "#
        );
        Self { data, ..toml::from_str(&file).expect("a test reads it") }
    }

    /// Serializes the effective settings as TOML. All defaults are written out, except for cluster-wide settings, which
    /// a running cluster stores itself, and sizes that depend on the node's memory limit.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let http_listen = Some(self.http_address().to_owned());
        let peer_listen = Some(self.peer_address().to_owned());
        toml::to_string(&Self {
            http_listen,
            peer_listen,
            backups: self.resolve_backups(),
            ..self.clone()
        })
    }

    /// Allows other machines to connect without TLS or tokens, if `insecure`.
    #[must_use]
    pub fn with_insecure(self, insecure: bool) -> Self {
        Self { insecure: insecure || self.insecure, ..self }
    }

    /// Resolves all relative paths against `dir`.
    fn resolve_paths(&mut self, dir: &Path) {
        let token = self.auth.as_mut().and_then(|auth| auth.operator_token_file.as_mut());
        let paths =
            [Some(&mut self.data), self.wrangler.as_mut(), self.telemetry.ca.as_mut(), token];
        for path in paths.into_iter().flatten().chain(self.tls.paths_mut()) {
            *path = dir.join(&*path);
        }
    }

    /// Checks the bounds of each setting, and the rules that bounds cannot express. Returns the first error.
    fn validate(&self) -> Result<(), String> {
        schema::check_bounds(self)?;
        ensure(self.environment.is_none() || self.wrangler.is_some(), || {
            "environment needs a wrangler file".into()
        })?;
        policies::validate(&self.policies)?;
        quotas::validate(&self.quotas)?;
        self.raft.validate()?;
        self.tls.validate(&self.cluster)?;
        let is_name = |name: &String| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        if let Some(other) = self.allowed_hosts.iter().find(|name| !is_name(name)) {
            return Err(format!(
                "allowed_hosts: {other:?} must be a host name without a port or a wildcard, such as tally.example"
            ));
        }
        self.auth.as_ref().map_or(Ok(()), AuthSettings::validate)?;
        self.telemetry.validate()?;
        self.validate_nodes()
    }

    fn validate_nodes(&self) -> Result<(), String> {
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for node in &self.nodes {
            let id = node.id;
            ensure(ids.insert(id), || format!("two nodes have the id {id}"))?;
            for address in [&node.http, &node.peer] {
                check_address(address)?;
                ensure(addresses.insert(address), || format!("{address} appears twice"))?;
            }
        }
        ensure(ids.contains(&self.id), || format!("id {} is not listed in [[nodes]]", self.id))?;
        check_address(self.http_address())?;
        check_address(self.peer_address())?;
        ensure(self.http_address() != self.peer_address(), || {
            format!("http_listen and peer_listen must differ, but both are {}", self.http_address())
        })
    }

    /// Returns this node's entry in `nodes`.
    pub fn own_node(&self) -> &Node {
        self.nodes.iter().find(|node| node.id == self.id).expect("validated: id is among nodes")
    }

    /// Returns the `host:port` at which this node listens for clients.
    pub fn http_address(&self) -> &str {
        self.http_listen.as_deref().unwrap_or_else(|| &self.own_node().http)
    }

    /// Returns the `host:port` at which this node listens for its peers.
    pub fn peer_address(&self) -> &str {
        self.peer_listen.as_deref().unwrap_or_else(|| &self.own_node().peer)
    }

    /// Returns the host names, without ports, at which clients reach the nodes.
    pub fn client_hosts(&self) -> Vec<String> {
        let host =
            |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let addresses = self.nodes.iter().map(|node| node.http.as_str());
        addresses.chain([self.http_address()]).map(host).collect()
    }

    /// Loads the bindings to serve from the `wrangler` file. Without that file, returns `RATE_LIMITER` and
    /// `AUDIT_LOGGER`, with the cluster's name as the script name.
    ///
    /// # Errors
    /// If the `wrangler` file cannot be read or used.
    pub fn load_bindings(&self) -> Result<Bindings, SettingsError> {
        let Some(path) = &self.wrangler else {
            return Ok(Bindings::default_for(&self.cluster));
        };
        let invalid = |message| SettingsError::in_file(path, message);
        let text = fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
        wrangler::parse(&text, self.environment.as_deref()).map_err(invalid)
    }

    /// Returns the cluster-wide settings and policies that this node's configuration specifies.
    ///
    /// # Errors
    /// If a policy or a quota names an unknown binding, or two quotas apply to the same objects.
    pub fn cluster_settings(&self, bindings: &Bindings) -> Result<NodeFile, SettingsError> {
        let path = self.wrangler.as_deref().unwrap_or(Path::new("configuration"));
        let error = |message| SettingsError::in_file(path, message);
        let stated = ExplicitSettings {
            retention_ms: self.retention.map(|Millis(ms)| ms),
            retention_locked: self.retention_locked,
            archive: self.archive.as_ref().map(|archive| archive.url.clone()),
            key_retention_ms: self.idempotency.retention.map(|Millis(ms)| ms),
            responses_max: self.idempotency.responses_max,
            quotas: quotas::resolve(&self.quotas, bindings).map_err(error)?,
        };
        let policies = policies::resolve(&self.policies, bindings).map_err(error)?;
        let default_quotas = quotas::default_quotas(bindings);
        let settings =
            FileSettings { stated, default_quotas, policies, bindings: bindings.unique_keys() };
        let named = self.quotas.iter().filter_map(|quota| bindings.get(&quota.binding));
        let bindings = named.map(|one| (one.namespace.id(), one.name.clone())).collect();
        Ok(NodeFile { settings, bindings })
    }
}

impl RaftSettings {
    fn validate(&self) -> Result<(), String> {
        let Self { heartbeat_ms, election_min_ms, election_max_ms } = *self;
        // One lost heartbeat and one late heartbeat must not cause an election.
        ensure(election_min_ms >= heartbeat_ms.saturating_mul(3), || {
            "raft.election_min_ms must be at least three times raft.heartbeat_ms".into()
        })?;
        ensure(election_min_ms < election_max_ms, || {
            "raft.election_min_ms must be less than raft.election_max_ms".into()
        })
    }
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message()) }
}

/// Returns a table in which each setting has its default value.
fn defaults<T: DeserializeOwned>() -> T {
    toml::Table::new().try_into().expect("the table has no required setting")
}

#[cfg(test)]
mod tests {
    use tallykeep_http::bindings::Class;

    use tallykeep_primitives::limit::Limit;

    use super::*;

    const FILE: &str = r#"
        cluster = "test"
        id = 2
        data = "data"

        [[nodes]]
        id = 1
        http = "127.0.0.1:7001"
        peer = "127.0.0.1:7101"
        [[nodes]]
        id = 2
        http = "two.example:7002"
        peer = "[::1]:7102"
    "#;

    pub(super) fn parse(text: &str) -> Result<Settings, String> {
        let path = Path::new("/etc/tallykeep/node.toml");
        Settings::parse(path, text, &[]).map_err(|error| error.message)
    }

    /// Prepends the settings in `more` to the config file [`FILE`], and returns the resulting parse
    /// error.
    fn rejection(more: &str) -> String {
        parse(&format!("{more}\n{FILE}")).unwrap_err()
    }

    #[test]
    fn a_minimal_config_file_gets_the_default_settings() {
        let settings = parse(FILE).unwrap();
        assert_eq!(settings.data, Path::new("/etc/tallykeep/data"));
        assert_eq!(
            (settings.http_address(), settings.peer_address()),
            ("two.example:7002", "[::1]:7102")
        );
        assert!(settings.client_hosts().contains(&"two.example".to_owned()));
        assert_eq!(MemoryPlan::fit_to_limit(&settings, None).snapshot_log_bytes, 67_108_864);
        let raft = RaftSettings { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 450 };
        assert_eq!(settings.raft, raft);
        assert_eq!(settings.storage.block_cache_bytes, None);
        let bindings = settings.load_bindings().unwrap();
        assert_eq!(
            bindings.default_binding(Class::RateLimiter).unwrap().unique_key,
            "test-RateLimiter"
        );
        let stated = settings.cluster_settings(&bindings).unwrap().settings.stated;
        assert_eq!(
            stated,
            ExplicitSettings::default(),
            "defaults do not count as explicit settings"
        );
    }

    #[test]
    fn explicit_settings_are_read_from_the_config_file() {
        let head = r#"
            http_listen = "0.0.0.0:80"
            peer_listen = "0.0.0.0:81"
            wrangler = "../wrangler.toml"
            environment = "production"
            retention = "1h 30m 5ms"
            snapshot_log_bytes = 1000000
            raft = { heartbeat_ms = 100, election_min_ms = 300, election_max_ms = 301 }
            storage = { block_cache_bytes = 2000000 }
            idempotency = { retention = "48h", responses_max = 7 }
            policies = [
                { type = "wix", limits = ["100/60s", "day=1000/24h"] },
                { type = "wix", limits = ["5/1h 5ms"], binding = "OTHER" },
            ]
        "#;
        let settings = parse(&format!("{head}{FILE}")).unwrap();
        assert_eq!(
            (settings.http_address(), settings.peer_address()),
            ("0.0.0.0:80", "0.0.0.0:81")
        );
        assert_eq!(settings.own_node().http, "two.example:7002");
        assert_eq!(
            settings.wrangler.as_deref().unwrap(),
            Path::new("/etc/tallykeep/../wrangler.toml")
        );
        assert_eq!(settings.environment.as_deref(), Some("production"));
        assert_eq!(settings.retention, Some(Millis(5_400_005)));
        assert_eq!(settings.snapshot_log_bytes, Some(1_000_000));
        assert_eq!(settings.raft.heartbeat_ms, 100);
        let IdempotencySettings { retention, responses_max } = settings.idempotency;
        assert_eq!((retention, responses_max), (Some(Millis(172_800_000)), Some(7)));
        assert_eq!(settings.storage.block_cache_bytes, Some(2_000_000));
        assert_eq!(settings.policies[0].limits.to_string(), "100/1m day=1000/1day");
        let PolicySettings { binding, r#type, limits } = &settings.policies[1];
        assert_eq!((binding.as_deref(), r#type.as_str()), (Some("OTHER"), "wix"));
        assert_eq!(*limits, Limit::new(5, 3_600_005).into());
        let bindings = Bindings::default_for("test");
        let rejection = settings.cluster_settings(&bindings).unwrap_err().to_string();
        assert!(rejection.contains("wrangler.toml: [[policies]] \"wix\""), "{rejection}");
        assert!(rejection.contains("no binding OTHER"), "{rejection}");
        assert_eq!(settings.storage.write_buffer_bytes, None);
    }

    #[test]
    fn the_development_settings_are_valid() {
        let dev =
            |listen: &str| Settings::for_development(".tallykeep".into(), listen.parse().unwrap());
        assert_eq!(dev("127.0.0.1:65535").own_node().peer, "127.0.0.1:65435");
        let settings = dev("127.0.0.1:7001");
        assert_eq!(
            (settings.http_address(), settings.peer_address()),
            ("127.0.0.1:7001", "127.0.0.1:0")
        );
        // A file may not name the port 0.
        Settings { peer_listen: None, ..settings.clone() }.validate().unwrap();
        // A development node has two example policies.
        let bindings = settings.load_bindings().unwrap();
        let policies = settings.cluster_settings(&bindings).unwrap().settings.policies.into_iter();
        let policies: Vec<_> = policies.map(|set| (set.type_, set.limits.unwrap())).collect();
        let policy = |requests| Limit::new(requests, 60_000).into();
        assert_eq!(policies, [("wix".to_owned(), policy(100)), ("gamma".to_owned(), policy(50))]);
    }

    #[test]
    fn an_invalid_setting_is_named_in_the_error() {
        for (more, expected) in [
            ("retenion = \"30d\"", "retenion"),
            ("retention = \"999ms\"", "retention"),
            ("retention = \"11years\"", "retention"),
            ("retention = \"1s 5us\"", "milliseconds"),
            ("retention = \"soon\"", "soon"),
            ("retention = 30", "retention"),
            ("environment = \"production\"", "environment"),
            ("snapshot_log_bytes = 1", "snapshot_log_bytes"),
            ("policies = [{ type = \"\", limits = [\"1/1s\"] }]", "type"),
            ("policies = [{ type = \"a\", limits = [\"1/0s\"] }]", "window"),
            ("policies = [{ type = \"a\", limits = [\"-1/1s\"] }]", "requests"),
            ("policies = [{ type = \"a\", limits = [] }]", "1 to 8 limits"),
            ("policies = [{ type = \"a\", limits = [\"1/1s,burst=2\"] }]", "burst"),
            ("policies = [{ type = \"a\" }]", "limits"),
            ("quotas = [{ object_max_bytes = 65536 }]", "binding"),
            ("quotas = [{ binding = \"A\", object_max_bytes = 65535 }]", "object_max_bytes"),
            ("quotas = [{ binding = \"A\", objects_max = 0 }]", "objects_max"),
            ("quotas = [{ binding = \"A\" }, { binding = \"A\" }]", "twice"),
            ("quotas = [{ binding = \"A\", bytes = 1 }]", "bytes"),
            ("http_listen = \"127.0.0.1\"", "host:port"),
            ("http_listen = \"127.0.0.1:0\"", "host:port"),
            ("http_listen = \":80\"", "host:port"),
            ("http_listen = \"[::1]:7102\"", "[::1]:7102"),
            ("raft = true", "expected an object"),
            ("version_max = '3'", "expected an integer from 0 to 255"),
            ("version_max = 3", "version_max must be from"),
            ("raft = { heartbeat_ms = 0 }", "heartbeat_ms"),
            ("raft = { heartbeat_ms = 101 }", "election_min_ms"),
            ("raft = { election_min_ms = 600 }", "election_min_ms"),
            ("raft = { election_max_ms = 5000 }", "election_max_ms"),
            ("raft = { hearbeat_ms = 50 }", "hearbeat_ms"),
            ("idempotency = { retention = \"999ms\" }", "idempotency.retention"),
            ("idempotency = { retention = \"31d\" }", "idempotency.retention"),
            ("idempotency = { keys_max = 1 }", "keys_max"),
            ("storage = { write_buffer_bytes = 1 }", "write_buffer_bytes"),
            ("storage = { limiter_cache_bytes = 1 }", "limiter_cache_bytes"),
            ("storage = { block_cache_bytes = 1 }", "block_cache_bytes"),
            ("tls = { clients = { certificate = \"a\" } }", "key"),
            ("auth = {}", "operator_sha256"),
            ("auth = { operator_sha256 = [] }", "1 to 8"),
            ("auth = { operator_sha256 = [\"tk_operator_00\"] }", "64 hexadecimal digits"),
            ("auth = { required = true }", "required"),
            ("allowed_hosts = [\"tally.example:80\"]", "allowed_hosts"),
            ("allowed_hosts = [\"*.example\"]", "allowed_hosts"),
            ("telemetry = { endpoint = \"collector:4318\" }", "telemetry.endpoint"),
            ("telemetry = { endpoint = \"https://u:p@collector\" }", "password"),
            ("telemetry = { endpoint = \"http://collector/?a=b\" }", "must not have a query"),
            ("telemetry = { sampling_ratio = 1.1 }", "sampling_ratio"),
            ("telemetry = { sampling_ratio = nan }", "sampling_ratio"),
            ("telemetry = { slow_request = \"0s\" }", "slow_request"),
            ("ledger = { interval = \"0s\" }", "ledger.interval"),
            ("telemetry = { sampling = 1 }", "sampling"),
            ("tls = { peers = { certificate = \"a\", key = \"b\" } }", "ca"),
            ("tls = { clients = { certificate = \"a\", key = \"b\", ca = \"c\" } }", "ca"),
        ] {
            let message = rejection(more);
            assert!(message.contains(expected), "{more}: {message}");
        }
        let witnesses = r#"{ url = "u", key = "k" },"#.repeat(9);
        let message = rejection(&format!("ledger.witnesses = [{witnesses}]"));
        assert_eq!(message, "ledger.witnesses must have at most 8 items");
    }

    #[test]
    fn conflicting_node_entries_in_the_config_are_rejected() {
        for (from, to, expected) in [
            ("id = 2\n        data", "id = 3\n        data", "id 3 is not listed in [[nodes]]"),
            ("id = 1", "id = 2", "two nodes have the id 2"),
            ("id = 1", "id = 0", "at least 1"),
            ("127.0.0.1:7101", "two.example:7002", "two.example:7002 appears twice"),
            ("cluster = \"test\"", "cluster = \"\"", "cluster"),
            ("data = \"data\"", "", "data"),
        ] {
            let text = FILE.replace(from, to);
            assert_ne!(text, FILE);
            let message = parse(&text).unwrap_err();
            assert!(message.contains(expected), "{to}: {message}");
        }
        let many = (3..=8)
            .map(|id| format!("[[nodes]]\nid = {id}\nhttp = \"a:{id}\"\npeer = \"b:{id}\"\n"));
        let text = format!("{FILE}\n{}", many.collect::<String>());
        assert!(parse(&text).unwrap_err().contains("nodes must have from 1 to 7 items"));
    }

    #[test]
    fn a_config_error_names_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        let missing = Settings::load(&path, Overrides::default()).unwrap_err().to_string();
        assert!(missing.contains("node.toml"), "{missing}");
        fs::write(&path, format!("wrangler = \"none.toml\"\n{FILE}")).unwrap();
        let settings = Settings::load(&path, Overrides::default()).unwrap();
        let missing = settings.load_bindings().unwrap_err().to_string();
        assert!(missing.contains("none.toml"), "{missing}");
    }
}
