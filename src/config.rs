//! The settings of one node: a TOML file, and the rules between its settings.
//!
//! Each setting has its default here or is required. An unknown setting is an error, so that a misspelt one is not
//! ignored. Paths in the file are relative to the file.
//!
//! Retention, archive, idempotency keys, quotas and policies belong to the cluster. The file only seeds them, and one
//! that it omits is `None`: see [`tallykeep_machine::Seed`].

mod archive;
mod auth;
mod ledger;
mod policies;
mod quotas;
mod reference;
mod telemetry;
mod tls;
mod wrangler;

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer};

use tallykeep_http::StandardHeaders;
use tallykeep_http::bindings::Bindings;
use tallykeep_machine::{FileSettings, Stated, VERSION_MAX, VERSION_MIN};
use tallykeep_peer::check_address;
use tallykeep_propose::NodeFile;
use tallykeep_raft::bounds::NODES_MAX;
use tallykeep_types::bounds::{
    CLIENT_CONNECTIONS_MAX, KEY_RETENTION_MS_MAX, KEY_RETENTION_MS_MIN, NAME_BYTES_MAX,
    REQUEST_TIMEOUT, RETENTION_MS_MAX, RETENTION_MS_MIN,
};
use tallykeep_types::duration;

use crate::bounds::{
    BLOCK_CACHE_BYTES_DEFAULT, LIMITER_CACHE_BYTES_DEFAULT, SNAPSHOT_LOG_BYTES_MIN,
    STORAGE_BYTES_MIN, WRITE_BUFFER_BYTES_DEFAULT,
};

pub use archive::ArchiveSettings;
pub use auth::AuthSettings;
pub use ledger::{LedgerSettings, WitnessSettings};
pub use policies::PolicySettings;
pub use quotas::QuotaSettings;
pub use reference::page;
pub use telemetry::TelemetrySettings;
pub use tls::{CertificateFiles, Exposed, PeerFiles, TlsSettings};

/// The settings of one node.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The cluster's name: nodes of another cluster are refused. Without a `wrangler` file it is
    /// also the script's name, from which object ids are derived.
    pub cluster: String,
    /// This node's id, one of `nodes`.
    pub id: u64,
    /// The folder of this node's data.
    pub data: PathBuf,
    /// The address to listen on for clients. By default it is this node's address in `nodes`.
    #[serde(default)]
    http: Option<String>,
    /// The address to listen on for peers. By default it is this node's address in `nodes`.
    #[serde(default)]
    peer: Option<String>,
    /// A `wrangler.toml` whose bindings are served; by default the guide's two.
    #[serde(default)]
    pub wrangler: Option<PathBuf>,
    /// The environment of the `wrangler` file whose bindings are served; by default its top level.
    #[serde(default)]
    pub environment: Option<String>,
    /// The policies of a new cluster.
    #[serde(default)]
    pub policies: Vec<PolicySettings>,
    /// Limits on the size and number of objects that differ from the defaults.
    #[serde(default)]
    pub quotas: Vec<QuotaSettings>,
    /// The retention of audit entries, in ms: older ones are deleted. In the file a duration: `retention = "30d"`.
    #[serde(default, rename = "retention", deserialize_with = "some_span_ms")]
    pub retention_ms: Option<u64>,
    /// Whether the retention can only be lengthened from now on.
    #[serde(default)]
    pub retention_locked: Option<bool>,
    /// After this many bytes of log, the node takes a snapshot and purges the log before it.
    #[serde(default = "snapshot_log_bytes_default")]
    pub snapshot_log_bytes: u64,
    /// The newest version of commands that this node supports, so that an upgrade can be reverted: as long as one node
    /// keeps it low, the log has no commands that an earlier build does not know.
    #[serde(default = "version_max_default")]
    pub version_max: u8,
    /// How long idempotency keys are kept, and how many.
    #[serde(default)]
    pub idempotency: IdempotencySettings,
    /// Heartbeats and elections.
    #[serde(default)]
    pub raft: RaftSettings,
    /// Limits of memory and disk.
    #[serde(default)]
    pub storage: StorageSettings,
    /// The certificates of the two listeners. A listener without one is not encrypted.
    #[serde(default)]
    pub tls: TlsSettings,
    /// The limit of connections from one client address. An address never gets more than half of what the others leave.
    #[serde(default)]
    pub connections_per_address_max: Option<usize>,
    /// If present, an audit entry expires only when it is archived.
    #[serde(default)]
    pub archive: Option<ArchiveSettings>,
    /// The ledger, which vouches for all audit logs.
    #[serde(default)]
    pub ledger: LedgerSettings,
    /// If present, clients need API tokens.
    #[serde(default)]
    pub auth: Option<AuthSettings>,
    /// Logs and traces of requests.
    #[serde(default)]
    pub telemetry: TelemetrySettings,
    /// Host names by which clients reach this node, besides those in `nodes`, such as a proxy's. Without `auth`,
    /// requests to other names are refused.
    #[serde(default)]
    pub allowed_hosts: Vec<String>,
    /// Further headers in the answers to checks.
    #[serde(default)]
    pub standard_headers: Option<StandardHeaders>,
    /// Allow other machines to connect without TLS or tokens.
    #[serde(default)]
    pub insecure: bool,
    /// All nodes of the cluster, this one included.
    pub nodes: Vec<Node>,
}

/// One node, with the addresses at which clients and peers reach it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its id, from 1.
    pub id: u64,
    /// `host:port` for clients.
    pub http: String,
    /// `host:port` for its peers.
    pub peer: String,
}

/// How long, and how many, answers to requests with an `Idempotency-Key` are kept.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct IdempotencySettings {
    /// How long an answer is kept, in ms. In the file a duration: `retention = "24h"`.
    #[serde(rename = "retention", deserialize_with = "some_span_ms")]
    pub retention_ms: Option<u64>,
    /// The limit of stored answers. Each item of a batch has its own. At the limit, new keys are refused.
    pub answers_max: Option<u64>,
}

/// Heartbeats and elections. All times are in ms.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSettings {
    /// How often the leader sends heartbeats.
    pub heartbeat_ms: u64,
    /// The minimum election timeout: a follower that gets no heartbeat for this long may start an election.
    pub election_min_ms: u64,
    /// The maximum election timeout. Each node chooses a random time between the two.
    pub election_max_ms: u64,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 450 }
    }
}

/// Limits of the memory for this node's state, and the reserve of its disk.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct StorageSettings {
    /// RocksDB's block cache. Memtables are charged to it too.
    pub block_cache_bytes: usize,
    /// Memtables: writes that are not yet in a table file. During a flush, up to half as much again is in use.
    pub write_buffer_bytes: usize,
    /// Limiter cells in memory.
    pub limiter_cache_bytes: usize,
    /// Bytes of disk that clients' writes leave free for the node's own writes; 0 for no reserve.
    pub disk_reserve_bytes: u64,
}

impl Default for StorageSettings {
    fn default() -> Self {
        Self {
            block_cache_bytes: BLOCK_CACHE_BYTES_DEFAULT,
            write_buffer_bytes: WRITE_BUFFER_BYTES_DEFAULT,
            limiter_cache_bytes: LIMITER_CACHE_BYTES_DEFAULT,
            disk_reserve_bytes: 1024 * 1024 * 1024,
        }
    }
}

/// Why settings cannot be used: the file and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", .path.display())]
pub struct SettingsError {
    path: PathBuf,
    message: String,
}

impl Settings {
    /// Reads a node's file.
    ///
    /// # Errors
    /// If the file cannot be read, has a setting that is unknown, missing or out of bounds, or
    /// settings that contradict each other ([`Self::validate`]).
    pub fn load(path: &Path) -> Result<Self, SettingsError> {
        let refused = |message| SettingsError { path: path.to_owned(), message };
        let text = fs::read_to_string(path).map_err(|error| refused(error.to_string()))?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, folder).map_err(refused)
    }

    /// A single node for developers, with its data in `data`. It listens for clients at `listen`.
    pub fn dev(data: PathBuf, listen: SocketAddr) -> Self {
        let port = listen.port();
        let peer_port = port.checked_add(100).unwrap_or_else(|| port - 100);
        Self {
            cluster: "tallykeep".into(),
            id: 1,
            data,
            http: None,
            peer: None,
            wrangler: None,
            environment: None,
            policies: PolicySettings::guide(),
            quotas: Vec::new(),
            retention_ms: None,
            retention_locked: None,
            archive: None,
            ledger: LedgerSettings::default(),
            snapshot_log_bytes: snapshot_log_bytes_default(),
            version_max: VERSION_MAX,
            idempotency: IdempotencySettings::default(),
            raft: RaftSettings::default(),
            storage: StorageSettings::default(),
            tls: TlsSettings::default(),
            connections_per_address_max: None,
            auth: None,
            telemetry: TelemetrySettings::default(),
            allowed_hosts: Vec::new(),
            standard_headers: None,
            insecure: false,
            nodes: vec![Node {
                id: 1,
                http: listen.to_string(),
                // No peer connects to it, but two nodes on one machine need different ports.
                peer: SocketAddr::from((Ipv4Addr::LOCALHOST, peer_port)).to_string(),
            }],
        }
    }

    /// A single node with only the required settings.
    fn shortest() -> Self {
        let file = "cluster = \"tallykeep\"\nid = 1\ndata = \"data\"\n[[nodes]]\nid = 1\n\
                    http = \"127.0.0.1:7001\"\npeer = \"127.0.0.1:7101\"\n";
        Self::parse(file, Path::new("")).expect("a test reads it")
    }

    /// Replaces the data folder, if `data` is given.
    #[must_use]
    pub fn with_data(self, data: Option<PathBuf>) -> Self {
        Self { data: data.unwrap_or(self.data), ..self }
    }

    /// Allows other machines to connect without TLS or tokens, if `insecure`.
    #[must_use]
    pub fn with_insecure(self, insecure: bool) -> Self {
        Self { insecure: insecure || self.insecure, ..self }
    }

    /// Replaces the `wrangler` file and its environment.
    #[must_use]
    pub fn with_wrangler(self, wrangler: Option<PathBuf>, environment: Option<String>) -> Self {
        Self { wrangler, environment, ..self }
    }

    fn parse(text: &str, folder: &Path) -> Result<Self, String> {
        let mut settings: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        settings.data = folder.join(&settings.data);
        settings.wrangler = settings.wrangler.map(|path| folder.join(path));
        settings.tls.relative_to(folder);
        settings.telemetry.relative_to(folder);
        settings.validate()?;
        Ok(settings)
    }

    /// Checks the bounds of each setting, and the rules between settings.
    ///
    /// # Errors
    /// One sentence about the first error.
    pub fn validate(&self) -> Result<(), String> {
        let names = 1..=NAME_BYTES_MAX;
        check(names.contains(&self.cluster.len()), || {
            format!("cluster must have 1 to {} bytes", NAME_BYTES_MAX)
        })?;
        check(!self.data.as_os_str().is_empty(), || "data must not be empty".into())?;
        check(self.environment.is_none() || self.wrangler.is_some(), || {
            "environment needs a wrangler file".into()
        })?;
        policies::validate(&self.policies)?;
        quotas::validate(&self.quotas)?;
        let retention = RETENTION_MS_MIN..=RETENTION_MS_MAX;
        check(self.retention_ms.is_none_or(|ms| retention.contains(&ms)), || {
            "retention must be from 1s to 10years".into()
        })?;
        check(self.snapshot_log_bytes >= SNAPSHOT_LOG_BYTES_MIN, || {
            format!("snapshot_log_bytes must be at least {}", SNAPSHOT_LOG_BYTES_MIN)
        })?;
        self.idempotency.validate()?;
        self.raft.validate()?;
        self.storage.validate()?;
        self.tls.validate(&self.cluster)?;
        let most = CLIENT_CONNECTIONS_MAX;
        check(
            self.connections_per_address_max.is_none_or(|max| (1..=most).contains(&max)),
            || format!("connections_per_address_max must be 1 to {most}"),
        )?;
        let is_name = |name: &String| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        if let Some(other) = self.allowed_hosts.iter().find(|name| !is_name(name)) {
            return Err(format!(
                "allowed_hosts: {other:?} is no host name, without a port, as tally.example is"
            ));
        }
        self.auth.as_ref().map_or(Ok(()), AuthSettings::validate)?;
        self.telemetry.validate()?;
        self.ledger.validate()?;
        self.validate_nodes()
    }

    fn validate_nodes(&self) -> Result<(), String> {
        check((1..=NODES_MAX).contains(&self.nodes.len()), || {
            format!("nodes must be 1 to {}", NODES_MAX)
        })?;
        check((VERSION_MIN..=VERSION_MAX).contains(&self.version_max), || {
            format!("version_max must be {VERSION_MIN} to {VERSION_MAX}")
        })?;
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for node in &self.nodes {
            let id = node.id;
            check(id > 0, || "the id of a node must be at least 1".into())?;
            check(ids.insert(id), || format!("two nodes have the id {id}"))?;
            for address in [&node.http, &node.peer] {
                check_address(address)?;
                check(addresses.insert(address), || format!("{address} is there twice"))?;
            }
        }
        check(ids.contains(&self.id), || format!("id {} is not among nodes", self.id))?;
        check_address(self.http())?;
        check_address(self.peer())?;
        check(self.http() != self.peer(), || {
            format!("http and peer must be different addresses, not both {}", self.http())
        })
    }

    /// This node's entry in `nodes`.
    pub fn node(&self) -> &Node {
        self.nodes.iter().find(|node| node.id == self.id).expect("validated: id is among nodes")
    }

    /// `host:port` at which this node listens for clients.
    pub fn http(&self) -> &str {
        self.http.as_deref().unwrap_or_else(|| &self.node().http)
    }

    /// `host:port` at which this node listens for its peers.
    pub fn peer(&self) -> &str {
        self.peer.as_deref().unwrap_or_else(|| &self.node().peer)
    }

    /// The hosts at which clients reach the nodes, without ports.
    pub fn hosts(&self) -> Vec<String> {
        let host =
            |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        self.nodes.iter().map(|node| node.http.as_str()).chain([self.http()]).map(host).collect()
    }

    /// The bindings that are served: those of the `wrangler` file, or by default the guide's two. The default ones are
    /// for classes of a script with the cluster's name.
    ///
    /// # Errors
    /// If the `wrangler` file cannot be read or used.
    pub fn bindings(&self) -> Result<Bindings, SettingsError> {
        let Some(path) = &self.wrangler else {
            return Ok(Bindings::default_for(&self.cluster));
        };
        let refused = |message| SettingsError { path: path.clone(), message };
        let text = fs::read_to_string(path).map_err(|error| refused(error.to_string()))?;
        wrangler::parse(&text, self.environment.as_deref())
            .map_err(|error| refused(error.to_string()))
    }

    /// What this node's files say of the cluster's settings and policies.
    ///
    /// # Errors
    /// If a policy or a quota names an unknown binding, or two quotas apply to the same objects.
    pub fn for_cluster(&self, bindings: &Bindings) -> Result<NodeFile, SettingsError> {
        let error = |message| {
            let path = self.wrangler.clone().unwrap_or_else(|| "configuration".into());
            SettingsError { path, message }
        };
        let stated = Stated {
            retention_ms: self.retention_ms,
            retention_locked: self.retention_locked,
            archive: self.archive.as_ref().map(|archive| archive.url.clone()),
            key_retention_ms: self.idempotency.retention_ms,
            answers_max: self.idempotency.answers_max,
            quotas: quotas::resolve(&self.quotas, bindings).map_err(error)?,
        };
        let policies = policies::resolve(&self.policies, bindings).map_err(error)?;
        let default_quotas = quotas::defaults(bindings);
        let settings = FileSettings { stated, default_quotas, policies, bindings: bindings.keys() };
        let named = self.quotas.iter().filter_map(|quota| bindings.get(&quota.binding));
        let bindings = named.map(|one| (one.namespace.id(), one.name.clone())).collect();
        Ok(NodeFile { settings, bindings })
    }
}

impl IdempotencySettings {
    fn validate(&self) -> Result<(), String> {
        let retention = KEY_RETENTION_MS_MIN..=KEY_RETENTION_MS_MAX;
        check(self.retention_ms.is_none_or(|ms| retention.contains(&ms)), || {
            "idempotency.retention must be from 1s to 30d".into()
        })
    }
}

impl RaftSettings {
    fn validate(&self) -> Result<(), String> {
        let Self { heartbeat_ms, election_min_ms, election_max_ms } = *self;
        check(heartbeat_ms > 0, || "raft.heartbeat_ms must be at least 1".into())?;
        // One lost heartbeat and one late heartbeat must not cause an election.
        check(election_min_ms >= heartbeat_ms.saturating_mul(3), || {
            "raft.election_min_ms must be at least three times raft.heartbeat_ms".into()
        })?;
        check(election_min_ms < election_max_ms, || {
            "raft.election_min_ms must be less than raft.election_max_ms".into()
        })?;
        check(u128::from(election_max_ms) < REQUEST_TIMEOUT.as_millis(), || {
            format!("raft.election_max_ms must be less than {:?}", REQUEST_TIMEOUT)
        })
    }
}

impl StorageSettings {
    fn validate(&self) -> Result<(), String> {
        let least = STORAGE_BYTES_MIN;
        for (name, bytes) in [
            ("block_cache_bytes", self.block_cache_bytes),
            ("write_buffer_bytes", self.write_buffer_bytes),
            ("limiter_cache_bytes", self.limiter_cache_bytes),
        ] {
            check(bytes >= least, || format!("storage.{name} must be at least {least}"))?;
        }
        Ok(())
    }
}

fn check(holds: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message()) }
}

fn version_max_default() -> u8 {
    VERSION_MAX
}

fn snapshot_log_bytes_default() -> u64 {
    64 * 1024 * 1024
}

/// Parses a duration like `30d` or `1h 30m`, as whole milliseconds.
fn span_ms<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    duration::parse_ms(&text).map_err(serde::de::Error::custom)
}

fn some_span_ms<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    span_ms(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use tallykeep_types::limit::Limit;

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

    fn parse(text: &str) -> Result<Settings, String> {
        Settings::parse(text, Path::new("/etc/tallykeep"))
    }

    /// The error for [`FILE`] with `more` before it.
    fn refusal(more: &str) -> String {
        parse(&format!("{more}\n{FILE}")).unwrap_err()
    }

    #[test]
    fn a_short_file_gets_the_defaults() {
        let settings = parse(FILE).unwrap();
        assert_eq!(settings.data, Path::new("/etc/tallykeep/data"));
        assert_eq!((settings.http(), settings.peer()), ("two.example:7002", "[::1]:7102"));
        assert!(settings.hosts().contains(&"two.example".to_owned()));
        assert_eq!(settings.snapshot_log_bytes, 67_108_864);
        let raft = RaftSettings { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 450 };
        assert_eq!(settings.raft, raft);
        assert_eq!(settings.storage, StorageSettings::default());
        let bindings = settings.bindings().unwrap();
        assert_eq!(bindings.limiter().unwrap().unique_key, "test-RateLimiter");
        let stated = settings.for_cluster(&bindings).unwrap().settings.stated;
        assert_eq!(stated, Stated::default(), "a default is not stated");
    }

    #[test]
    fn a_full_file_is_read_whole() {
        let head = r#"
            http = "0.0.0.0:80"
            peer = "0.0.0.0:81"
            wrangler = "../wrangler.toml"
            environment = "production"
            retention = "1h 30m 5ms"
            snapshot_log_bytes = 1000000
            raft = { heartbeat_ms = 100, election_min_ms = 300, election_max_ms = 301 }
            storage = { block_cache_bytes = 2000000 }
            idempotency = { retention = "48h", answers_max = 7 }
            policies = [
                { type = "wix", limits = ["100/60s", "day=1000/24h"] },
                { type = "wix", limits = ["5/1h 5ms"], binding = "OTHER" },
            ]
        "#;
        let settings = parse(&format!("{head}{FILE}")).unwrap();
        assert_eq!((settings.http(), settings.peer()), ("0.0.0.0:80", "0.0.0.0:81"));
        assert_eq!(settings.node().http, "two.example:7002");
        assert_eq!(
            settings.wrangler.as_deref().unwrap(),
            Path::new("/etc/tallykeep/../wrangler.toml")
        );
        assert_eq!(settings.environment.as_deref(), Some("production"));
        assert_eq!(settings.retention_ms, Some(5_400_005));
        assert_eq!(settings.snapshot_log_bytes, 1_000_000);
        assert_eq!(settings.raft.heartbeat_ms, 100);
        let IdempotencySettings { retention_ms, answers_max } = settings.idempotency;
        assert_eq!((retention_ms, answers_max), (Some(172_800_000), Some(7)));
        assert_eq!(settings.storage.block_cache_bytes, 2_000_000);
        assert_eq!(settings.policies[0].limits.to_string(), "100/1m day=1000/1day");
        let PolicySettings { binding, r#type, limits } = &settings.policies[1];
        assert_eq!((binding.as_deref(), r#type.as_str()), (Some("OTHER"), "wix"));
        assert_eq!(*limits, Limit::new(5, 3_600_005).into());
        let bindings = Bindings::default_for("test");
        let refusal = settings.for_cluster(&bindings).unwrap_err().to_string();
        assert!(refusal.contains("wrangler.toml: [[policies]] \"wix\""), "{refusal}");
        assert!(refusal.contains("no binding OTHER"), "{refusal}");
        let default = StorageSettings::default().write_buffer_bytes;
        assert_eq!(settings.storage.write_buffer_bytes, default);
    }

    #[test]
    fn an_argument_moves_the_data() {
        let moved = parse(FILE).unwrap().with_data(Some("here".into()));
        assert_eq!(moved.data, Path::new("here"));
    }

    #[test]
    fn a_developers_node_is_valid() {
        let dev = |listen: &str| Settings::dev(".tallykeep".into(), listen.parse().unwrap());
        let last = dev("127.0.0.1:65535");
        assert_eq!((last.http(), last.peer()), ("127.0.0.1:65535", "127.0.0.1:65435"));
        assert_eq!(dev("127.0.0.1:80").peer(), "127.0.0.1:180");
        let settings = dev("127.0.0.1:7001");
        settings.validate().unwrap();
        assert_eq!((settings.http(), settings.peer()), ("127.0.0.1:7001", "127.0.0.1:7101"));
        // Guide, `RATE_LIMITS`.
        let bindings = settings.bindings().unwrap();
        let policies = settings.for_cluster(&bindings).unwrap().settings.policies.into_iter();
        let policies: Vec<_> =
            policies.map(|set| (set.type_, set.policy.unwrap().limits)).collect();
        let policy = |requests| Limit::new(requests, 60_000).into();
        assert_eq!(policies, [("wix".to_owned(), policy(100)), ("gamma".to_owned(), policy(50))]);
    }

    #[test]
    fn what_is_out_of_bounds_is_named() {
        for (more, named) in [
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
            ("quotas = [{ object_bytes_max = 65536 }]", "binding"),
            ("quotas = [{ binding = \"A\", object_bytes_max = 65535 }]", "object_bytes_max"),
            ("quotas = [{ binding = \"A\", objects_max = 0 }]", "objects_max"),
            ("quotas = [{ binding = \"A\" }, { binding = \"A\" }]", "twice"),
            ("quotas = [{ binding = \"A\", bytes = 1 }]", "bytes"),
            ("http = \"127.0.0.1\"", "host:port"),
            ("http = \"127.0.0.1:0\"", "host:port"),
            ("http = \":80\"", "host:port"),
            ("http = \"[::1]:7102\"", "[::1]:7102"),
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
            ("telemetry = { endpoint = \"http://collector/?a=b\" }", "end with its path"),
            ("telemetry = { sampling_ratio = 1.1 }", "sampling_ratio"),
            ("telemetry = { sampling_ratio = nan }", "sampling_ratio"),
            ("telemetry = { slow_request = \"0s\" }", "slow_request"),
            ("ledger = { interval = \"0s\" }", "ledger.interval"),
            ("telemetry = { sampling = 1 }", "sampling"),
            ("tls = { peers = { certificate = \"a\", key = \"b\" } }", "ca"),
            ("tls = { clients = { certificate = \"a\", key = \"b\", ca = \"c\" } }", "ca"),
        ] {
            let said = refusal(more);
            assert!(said.contains(named), "{more}: {said}");
        }
    }

    #[test]
    fn nodes_that_contradict_each_other_are_refused() {
        for (from, to, named) in [
            ("id = 2\n        data", "id = 3\n        data", "id 3 is not among nodes"),
            ("id = 1", "id = 2", "two nodes have the id 2"),
            ("id = 1", "id = 0", "at least 1"),
            ("127.0.0.1:7101", "two.example:7002", "two.example:7002 is there twice"),
            ("cluster = \"test\"", "cluster = \"\"", "cluster"),
            ("data = \"data\"", "", "data"),
        ] {
            let text = FILE.replace(from, to);
            assert_ne!(text, FILE);
            let said = parse(&text).unwrap_err();
            assert!(said.contains(named), "{to}: {said}");
        }
        let many = (3..=8)
            .map(|id| format!("[[nodes]]\nid = {id}\nhttp = \"a:{id}\"\npeer = \"b:{id}\"\n"));
        let text = format!("{FILE}\n{}", many.collect::<String>());
        assert!(parse(&text).unwrap_err().contains("nodes must be 1 to 7"));
    }

    #[test]
    fn an_error_names_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        let missing = Settings::load(&path).unwrap_err().to_string();
        assert!(missing.contains("node.toml"), "{missing}");
        fs::write(&path, format!("wrangler = \"none.toml\"\n{FILE}")).unwrap();
        let settings = Settings::load(&path).unwrap();
        let missing = settings.bindings().unwrap_err().to_string();
        assert!(missing.contains("none.toml"), "{missing}");
    }
}
