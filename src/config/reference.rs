//! All settings of a node's file. docs/reference/settings.md and the output of `tallykeep config check` are generated from them.
//!
//! Tests compare the names, the defaults and the bounds with what the parser accepts.

use toml::Value;

use tallykeep_types::bounds::{
    CLIENT_CONNECTIONS_MAX, KEY_RETENTION_MS_MAX, KEY_RETENTION_MS_MIN, LEDGER_INTERVAL_MS_MAX,
    NAME_BYTES_MAX, OBJECT_BYTES_MAX_MIN, RETENTION_MS_MAX, RETENTION_MS_MIN,
};

use super::Settings;
use crate::bounds::{
    LEDGER_INTERVAL_MS_MIN, SLOW_REQUEST_MS_MAX, SLOW_REQUEST_MS_MIN, SNAPSHOT_LOG_BYTES_MIN,
    STORAGE_BYTES_MIN,
};

/// A table of the file, such as `[raft]` or `[[nodes]]`. The first one has no name, and is the top of the file.
pub struct Table {
    /// Such as `raft` or `tls.peers`.
    pub name: &'static str,
    /// How many of it these settings have. Only a `[[table]]` can occur more than once.
    count: fn(&Settings) -> usize,
    /// Whether it is a `[[table]]`.
    is_list: bool,
    /// Its description.
    about: &'static str,
    /// Its settings, in the order of the page.
    pub settings: &'static [Setting],
}

/// One setting.
pub struct Setting {
    /// Its name, with the unit at the end.
    pub name: &'static str,
    kind: Kind,
    default: Default,
    bounds: Bounds,
    about: &'static str,
    /// The value in force, in the table with this index, from 0; `None` if it is not set.
    value: fn(&Settings, usize) -> Option<Value>,
}

/// How a value is written.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Texts,
    Path,
    Address,
    Number,
    Bytes,
    Milliseconds,
    Ratio,
    Span,
    Switch,
}

/// The value of a setting that is not in the file.
#[derive(Clone, Copy)]
enum Default {
    /// None: the setting is required.
    Required,
    /// The value that the parser uses.
    InForce,
    /// Described in words.
    Said(&'static str),
}

/// The accepted values. All bounds are inclusive.
#[derive(Clone, Copy)]
enum Bounds {
    Any,
    /// The length of a text, in bytes.
    Length(u64, u64),
    From(u64),
    Between(u64, u64),
    /// Durations, in ms.
    Spans(u64, u64),
    /// Described in words, if one setting bounds another.
    Said(&'static str),
}

/// Makes a setting from its five columns and the function that reads its value, so that the list below reads as a
/// table.
const fn setting(
    name: &'static str,
    kind: Kind,
    default: Default,
    bounds: Bounds,
    about: &'static str,
    value: fn(&Settings, usize) -> Option<Value>,
) -> Setting {
    Setting { name, kind, default, bounds, about, value }
}

const NAME: Bounds = Bounds::Length(1, NAME_BYTES_MAX as u64);
const STORAGE: Bounds = Bounds::From(STORAGE_BYTES_MIN as u64);
const KEYS: Bounds = Bounds::Spans(KEY_RETENTION_MS_MIN, KEY_RETENTION_MS_MAX);
const ONCE: Bounds = Bounds::Said("each address once");

/// All settings.
#[rustfmt::skip]
pub const TABLES: &[Table] = &[
    Table { name: "", is_list: false, count: |_| 1, about: "Node, addresses and general settings.", settings: &[
        setting("cluster", Kind::Text, Default::Required, NAME,
            "The cluster's name. Nodes of clusters with other names are refused. With `[tls.peers]`, the name must be \
             valid as part of a DNS name. Without a `wrangler` file, it is also the script name, from which the ids of \
             objects are derived.",
            |of, _| text(&of.cluster)),
        setting("id", Kind::Number, Default::Required, Bounds::Said("one of `nodes`"),
            "The id of this node. Never start a node with the data of another node.",
            |of, _| number(of.id)),
        setting("data", Kind::Path, Default::Required, Bounds::Any,
            "The folder for this node's log and state. `serve --data` overrides it.",
            |of, _| text(&of.data.to_string_lossy())),
        setting("http", Kind::Address, Default::Said("this node's `http` in `nodes`"), Bounds::Any,
            "The address to listen on for clients (HTTP/1.1 and HTTP/2). Set it if clients reach the node at another \
             address, for example to `0.0.0.0:7001`.",
            |of, _| text(of.http())),
        setting("peer", Kind::Address, Default::Said("this node's `peer` in `nodes`"), Bounds::Said("not `http`"),
            "The address to listen on for other nodes.",
            |of, _| text(of.peer())),
        setting("wrangler", Kind::Path, Default::Said("`RATE_LIMITER` and `AUDIT_LOGGER`"), Bounds::Any,
            "A `wrangler.toml`, `wrangler.json` or `wrangler.jsonc` file. The node serves its bindings of the classes `RateLimiter` and `AuditLogger`.",
            |of, _| of.wrangler.as_ref().and_then(|path| text(&path.to_string_lossy()))),
        setting("environment", Kind::Text, Default::Said("the top level of the `wrangler` file"),
            Bounds::Said("an `[env.NAME]` of the `wrangler` file"),
            "The environment of the `wrangler` file whose bindings are served.",
            |of, _| of.environment.as_deref().and_then(text)),
        setting("retention", Kind::Span, Default::Said("`\"30d\"`"), Bounds::Spans(RETENTION_MS_MIN, RETENTION_MS_MAX),
            "How long audit entries are kept. Older entries are deleted. A [setting of the \
             cluster](../operations/configure.md#change-a-setting-of-the-cluster): only a new cluster takes it from the files.",
            |of, _| text(&span(of.retention_ms?))),
        setting("retention_locked", Kind::Switch, Default::Said("`false`"), Bounds::Any,
            "The retention can only be lengthened from now on. No command undoes this, but a restore of a backup \
             from before the lock does. A setting of the cluster, like `retention`.",
            |of, _| of.retention_locked.map(Value::Boolean)),
        setting("snapshot_log_bytes", Kind::Bytes, Default::InForce, Bounds::From(SNAPSHOT_LOG_BYTES_MIN),
            "After at most this many bytes of log, the node creates a snapshot, and deletes the log before it. Each node \
             has its own limit, at least half of this, so that not all create snapshots at the same time. A lower value \
             needs less disk space and makes restarts faster. With a higher value, nodes that were down need a \
             snapshot less often.",
            |of, _| number(of.snapshot_log_bytes)),
        setting("version_max", Kind::Number, Default::Said("the newest version that this build supports"),
            Bounds::Said("the versions that this build supports"),
            "The newest version of commands that this node supports. The cluster uses only versions that all nodes \
             support. So if one node keeps the version from before an upgrade, you can still go back to the old build.",
            |of, _| number(of.version_max.into())),
        setting("connections_per_address_max", Kind::Number,
            Default::Said("half of the connections that other addresses leave free"),
            Bounds::Between(1, CLIENT_CONNECTIONS_MAX as u64),
            "Maximum number of client connections from one IPv4 address, or from one IPv6 /64 network. An address \
             never gets more than the default. Connections from loopback are not limited. Behind a proxy, all \
             connections come from the address of the proxy.",
            |of, _| of.connections_per_address_max.and_then(|most| number(most as u64))),
        setting("allowed_hosts", Kind::Texts, Default::InForce, Bounds::Said("host names, without ports"),
            "More host names by which clients reach this node, such as the name of a proxy or a service. Without \
             `[auth]`, requests to unknown host names are refused ([why](../operations/security.md#web-pages)). The names in \
             `nodes`, IP addresses, `localhost` and names without a dot are always allowed.",
            |of, _| Some(Value::Array(of.allowed_hosts.iter().cloned().map(Value::String).collect()))),
        setting("standard_headers", Kind::Text, Default::Said("only the `X-RateLimit-` headers"),
            Bounds::Said("`draft-12`"),
            "Answers to checks also have the headers `RateLimit` and `RateLimit-Policy`, as this revision of the IETF's \
             draft defines them. In them, a limit without a name is called `default`, a second one `default-2`.",
            |of, _| text(of.standard_headers?.name())),
        setting("insecure", Kind::Switch, Default::InForce, Bounds::Any,
            "Allow other machines to connect without TLS or tokens, as `serve --insecure` does.",
            |of, _| Some(Value::Boolean(of.insecure))),
    ] },
    Table { name: "nodes", is_list: true, count: |of| of.nodes.len(), settings: &[
        setting("id", Kind::Number, Default::Required, Bounds::Said("from 1, each once"),
            "The node's id. No other node of the cluster may ever have had it.",
            |of, at| number(of.nodes.get(at)?.id)),
        setting("http", Kind::Address, Default::Required, ONCE,
            "The address at which clients reach the node.",
            |of, at| text(&of.nodes.get(at)?.http)),
        setting("peer", Kind::Address, Default::Required, ONCE,
            "The address at which other nodes reach the node.",
            |of, at| text(&of.nodes.get(at)?.peer)),
    ], about: "All nodes of the cluster, including this one: from 1 to 7 nodes, with the same list on each. The list \
        decides which nodes belong to the cluster only while a node has no log yet. Afterwards, `tallykeep members` \
        shows and changes the members." },
    Table { name: "policies", is_list: true, count: |of| of.policies.len(), settings: &[
        setting("binding", Kind::Text, Default::Said("the binding that `/check` uses"),
            Bounds::Said("a binding of the class `RateLimiter`"),
            "The binding whose limiters the policy applies to.",
            |of, at| of.policies.get(at)?.binding.as_deref().and_then(text)),
        setting("type", Kind::Text, Default::Required, NAME,
            "The `type` of the checks that the policy applies to. A binding can have one policy for each type.",
            |of, at| text(&of.policies.get(at)?.r#type)),
        setting("limits", Kind::Texts, Default::Required, Bounds::Said("1 to 8 limits with different names"),
            "The limits, such as `[\"100/60s\", \"day=1000/24h\"]`. A limit is \
             `[NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]`. A check is counted in all of them, or in none.",
            |of, at| Some(Value::Array(of.policies.get(at)?.limits.iter().map(|limit| limit.to_string().into()).collect()))),
    ], about: "The policies of a new cluster. A policy is the limit of checks that do not specify one. The policies \
        are stored in the cluster once. Afterwards, `tallykeep policy` shows and changes them." },
    Table { name: "quotas", is_list: true, count: |of| of.quotas.len(), settings: &[
        setting("binding", Kind::Text, Default::Required, Bounds::Said("a binding, each once"),
            "The binding whose objects the quota applies to.",
            |of, at| text(&of.quotas.get(at)?.binding)),
        setting("object_bytes_max", Kind::Bytes,
            Default::Said("`134217728` (128 MiB) for limiters, no limit for audit logs"),
            Bounds::From(OBJECT_BYTES_MAX_MIN),
            "Maximum size of an object. Each key counts as 64 bytes, plus the bytes of its identifier or audit entry. \
             Writes that would exceed the quota are refused with status 507.",
            |of, at| number(of.quotas.get(at)?.object_bytes_max?)),
        setting("objects_max", Kind::Number, Default::Said("no limit"), Bounds::From(1),
            "Maximum number of objects. Writes that would create more are refused with status 507.",
            |of, at| number(of.quotas.get(at)?.objects_max?)),
    ], about: "Limits for the size and the number of a binding's objects. A day of the audit log is one object. \
        Without a quota, it can grow until the disk is nearly full. These are [settings of the \
        cluster](../operations/configure.md#change-a-setting-of-the-cluster): only a new cluster or a new binding takes them from the \
        files." },
    Table { name: "raft", is_list: false, count: |_| 1, settings: &[
        setting("heartbeat_ms", Kind::Milliseconds, Default::InForce, Bounds::Said("from 1; at most a third of `election_min_ms`"),
            "How often the leader sends heartbeats.",
            |of, _| number(of.raft.heartbeat_ms)),
        setting("election_min_ms", Kind::Milliseconds, Default::InForce, Bounds::Said("less than `election_max_ms`"),
            "Minimum election timeout. A follower starts an election if it gets no heartbeat for a random time between \
             `election_min_ms` and `election_max_ms`.",
            |of, _| number(of.raft.election_min_ms)),
        setting("election_max_ms", Kind::Milliseconds, Default::InForce, Bounds::Said("less than 5000"),
            "Maximum election timeout.",
            |of, _| number(of.raft.election_max_ms)),
    ], about: "Heartbeats and elections. Use the same values on all nodes. With short election timeouts, a new leader \
        is elected sooner after a failure. With long ones, a leader on a busy or distant machine is not replaced \
        without need." },
    Table { name: "idempotency", is_list: false, count: |_| 1, settings: &[
        setting("retention", Kind::Span, Default::Said("`\"1d\"`"), KEYS,
            "How long an answer is kept, unless the key has its own `ttl`.",
            |of, _| text(&span(of.idempotency.retention_ms?))),
        setting("answers_max", Kind::Number, Default::Said("`20000000`"), Bounds::From(0),
            "Maximum number of stored answers. Each needs about 150 bytes of disk space, or up to 900 if a check has \
             several limits. One client can use half of what the other clients leave free, once for its checks and once for its entries. Beyond that, its requests with new keys are refused with status 507.",
            |of, _| number(of.idempotency.answers_max?)),
    ], about: "Stored answers to requests with an `Idempotency-Key`. These are [settings of the \
        cluster](../operations/configure.md#change-a-setting-of-the-cluster): only a new cluster takes them from the files." },
    Table { name: "storage", is_list: false, count: |_| 1, settings: &[
        setting("block_cache_bytes", Kind::Bytes, Default::InForce, STORAGE,
            "Size of RocksDB's block cache, for data that was read from disk. The memory of `write_buffer_bytes` is \
             part of it.",
            |of, _| number(of.storage.block_cache_bytes as u64)),
        setting("write_buffer_bytes", Kind::Bytes, Default::InForce, STORAGE,
            "Maximum size of RocksDB's memtables, for writes that are not in a file yet. Each node has its own limit, at \
             least half of this, so that not all flush at the same time. During a flush, they can use half as much again.",
            |of, _| number(of.storage.write_buffer_bytes as u64)),
        setting("limiter_cache_bytes", Kind::Bytes, Default::InForce, STORAGE,
            "Memory for the counts of limiters. An identifier takes about 200 bytes, and its own length. If all have room \
             in half of this memory, no check has to read a file.",
            |of, _| number(of.storage.limiter_cache_bytes as u64)),
        setting("disk_reserve_bytes", Kind::Bytes, Default::InForce, Bounds::From(0),
            "Disk space that is reserved for the node itself. While no majority of the nodes has this much free space, \
             clients' writes are refused with status 507. 0 means no reserve.",
            |of, _| number(of.storage.disk_reserve_bytes)),
    ], about: "Memory for the state, and disk space. The log uses additional memory: up to twice `snapshot_log_bytes`, \
        but at most 128 MiB." },
    Table { name: "tls.peers", is_list: false, count: |of| of.tls.peers.iter().len(), settings: &[
        setting("ca", Kind::Path, Default::Required, Bounds::Any,
            "The certificate of the cluster's CA, or of several CAs.",
            |of, _| text(&of.tls.peers.as_ref()?.ca.to_string_lossy())),
        setting("certificate", Kind::Path, Default::Required, Bounds::Any,
            "This node's certificate, for the name `node-<id>.<cluster>.tallykeep.internal`.",
            |of, _| text(&of.tls.peers.as_ref()?.certificate.to_string_lossy())),
        setting("key", Kind::Path, Default::Required, Bounds::Any,
            "The certificate's private key.",
            |of, _| text(&of.tls.peers.as_ref()?.key.to_string_lossy())),
    ], about: "PEM files for TLS between nodes. With them, each node proves to the others which node it is. You can \
        replace the files while the node runs. Without this table, a node listens for other nodes only on loopback, \
        unless `insecure` is set." },
    Table { name: "tls.clients", is_list: false, count: |of| of.tls.clients.iter().len(), settings: &[
        setting("certificate", Kind::Path, Default::Required, Bounds::Any,
            "The certificate, followed by any intermediate certificates.",
            |of, _| text(&of.tls.clients.as_ref()?.certificate.to_string_lossy())),
        setting("key", Kind::Path, Default::Required, Bounds::Any,
            "The certificate's private key.",
            |of, _| text(&of.tls.clients.as_ref()?.key.to_string_lossy())),
    ], about: "PEM files for TLS with clients, which then connect to `https://`. You can replace the files while the \
        node runs. Without this table, a node listens for clients only on loopback, unless `insecure` is set." },
    Table { name: "archive", is_list: false, count: |of| of.archive.iter().len(), settings: &[
        setting("url", Kind::Text, Default::Required, Bounds::Said("`file:///folder` or `s3://bucket/prefix`"),
            "Where the leader [archives](../operations/archive.md) all audit logs. The nodes must be able to list, read, \
             write and delete there. \
             For a bucket, the environment has the credentials and the region, or the endpoint: `AWS_ACCESS_KEY_ID`, \
             `AWS_SECRET_ACCESS_KEY`, `AWS_REGION`, `AWS_ENDPOINT`.",
            |of, _| text(&of.archive.as_ref()?.url)),
    ], about: "With this table, an audit entry expires only when the archive has it, intact. It is a [setting of the \
        cluster](../operations/configure.md#change-a-setting-of-the-cluster): only a new cluster takes it from the files. A folder must be one that all nodes share." },
    Table { name: "ledger", is_list: false, count: |_| 1, settings: &[
        setting("interval", Kind::Span, Default::InForce, Bounds::Spans(LEDGER_INTERVAL_MS_MIN, LEDGER_INTERVAL_MS_MAX),
            "The time from a log's first new entry until the ledger gets its size and root. Each time, the ledger grows \
             by about 250 bytes, and it never expires. The leader's value counts.",
            |of, _| text(&span(of.ledger.interval_ms))),
    ], about: "The [ledger](../guide/evidence.md#the-ledger) vouches for all audit logs." },
    Table { name: "ledger.witnesses", is_list: true, count: |of| of.ledger.witnesses.len(), settings: &[
        setting("url", Kind::Text, Default::Required, Bounds::Said("`http://…` or `https://…`, without a password"),
            "The witness's URL. Checkpoints are sent to `/add-checkpoint` below it. The system's CAs are trusted.",
            |of, at| text(&of.ledger.witnesses.get(at)?.url)),
        setting("key", Kind::Text, Default::Required, Bounds::Said("`NAME+ID+KEY`, each name and key once"),
            "The witness's public key, as its operator publishes it: a vkey for Ed25519 cosignatures.",
            |of, at| text(&of.ledger.witnesses.get(at)?.key)),
    ], about: "Up to 8 [outside witnesses](../guide/evidence.md#outside-witnesses) that cosign the ledger. Use the same list on \
        all nodes: a node's `/ledger/tlog/policy` demands a majority of those in its own file." },
    Table { name: "auth", is_list: false, count: |of| of.auth.iter().len(), settings: &[
        setting("operator_sha256", Kind::Texts, Default::Required,
            Bounds::Said("1 to 8 different hashes of 64 hexadecimal digits"),
            "The SHA-256 hashes of operators' tokens, as printed by `tallykeep tokens operator`. An operator's token \
             allows everything. It works before any other token exists, and without a leader.",
            |of, _| Some(Value::Array(of.auth.as_ref()?.operator_sha256.iter().map(|hash| Value::String(hex::encode(hash))).collect()))),
        setting("record_reads", Kind::Switch, Default::InForce, Bounds::Any,
            "Write to the [admin audit log](../operations/tokens.md#who-did-what) who has read entries of audit logs, and which. \
             Each read then costs two entries.",
            |of, _| Some(Value::Boolean(of.auth.as_ref()?.record_reads))),
    ], about: "With this table, clients need API tokens, which `tallykeep tokens` creates. Use the same table on all \
        nodes. Without it, a node listens for clients only on loopback, unless `insecure` is set." },
    Table { name: "telemetry", is_list: false, count: |_| 1, settings: &[
        setting("endpoint", Kind::Text, Default::Said("spans are not exported"), Bounds::Said("`http://…` or `https://…`, without a password"),
            "The base URL of an OpenTelemetry collector, such as `http://127.0.0.1:4318`. Spans of requests are sent \
             to `/v1/traces` below this URL, as OTLP over HTTP in JSON.",
            |of, _| of.telemetry.endpoint.as_deref().and_then(text)),
        setting("ca", Kind::Path, Default::Said("the system's CAs"), Bounds::Any,
            "The CAs to trust for a collector at `https://…`.",
            |of, _| of.telemetry.ca.as_ref().and_then(|path| text(&path.to_string_lossy()))),
        setting("sampling_ratio", Kind::Ratio, Default::InForce, Bounds::Said("0 to 1"),
            "The fraction of requests that have a span. If a request has a `traceparent` header, the client's sampling \
             decision applies instead.",
            |of, _| Some(Value::Float(of.telemetry.sampling_ratio))),
        setting("slow_request", Kind::Span, Default::InForce, Bounds::Spans(SLOW_REQUEST_MS_MIN, SLOW_REQUEST_MS_MAX),
            "Requests that take at least this long are written to the node's log.",
            |of, _| text(&span(of.telemetry.slow_request_ms))),
    ], about: "Logs and traces of requests; [metrics](metrics.md) are always on." },
];

impl Settings {
    /// A file that is equivalent to these settings. It leaves nothing to defaults, except for the cluster's settings: a
    /// running cluster has its own.
    pub fn in_force(&self) -> String {
        let mut file = String::new();
        for table in TABLES {
            for at in 0..(table.count)(self) {
                if !table.name.is_empty() {
                    file += &format!("\n{}\n", table.head());
                }
                for setting in table.settings {
                    if let Some(value) = (setting.value)(self, at) {
                        file += &format!("{} = {value}\n", setting.name);
                    }
                }
            }
        }
        file
    }
}

/// All settings in Markdown: a heading and a table for each table of the file.
pub fn page() -> String {
    let settings = Settings::shortest();
    let mut page = String::new();
    for table in TABLES {
        let head =
            if table.name.is_empty() { "At the top".into() } else { format!("`{}`", table.head()) };
        page += &format!("## {head}\n\n{}\n\n", table.about);
        page += "| setting | type | default | bounds | meaning |\n|---|---|---|---|---|\n";
        for Setting { name, kind, default, bounds, about, value } in table.settings {
            let default = match default {
                Default::Required => "required".to_owned(),
                Default::Said(words) => (*words).to_owned(),
                Default::InForce => {
                    value(&settings, 0).map_or_else(String::new, |value| kind.show(&value))
                }
            };
            let (kind, bounds) = (kind.name(), bounds.show(*kind));
            page += &format!("| `{name}` | {kind} | {default} | {bounds} | {about} |\n");
        }
        page.push('\n');
    }
    page.truncate(page.trim_end().len());
    page.push('\n');
    page
}

impl Table {
    /// Its header in the file.
    fn head(&self) -> String {
        if self.is_list { format!("[[{}]]", self.name) } else { format!("[{}]", self.name) }
    }
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Text => "string",
            Kind::Texts => "list of strings",
            Kind::Path => "path, relative to the file",
            Kind::Address => "`\"host:port\"`",
            Kind::Number => "number",
            Kind::Bytes => "number, bytes",
            Kind::Milliseconds => "number, ms",
            Kind::Ratio => "number, such as `0.01`",
            Kind::Span => "duration, such as `\"90m\"`",
            Kind::Switch => "`true` or `false`",
        }
    }

    fn show(self, value: &Value) -> String {
        match (self, value) {
            (Kind::Bytes, Value::Integer(bytes)) => bytes_in_words(bytes.unsigned_abs()),
            _ => format!("`{value}`"),
        }
    }
}

impl Bounds {
    fn show(self, kind: Kind) -> String {
        let number = |number| match kind {
            Kind::Bytes => bytes_in_words(number),
            _ => number.to_string(),
        };
        match self {
            Bounds::Any => String::new(),
            Bounds::Length(least, most) => format!("{least} to {most} bytes"),
            Bounds::From(0) => String::new(),
            Bounds::From(least) => format!("from {}", number(least)),
            Bounds::Between(least, most) => format!("{} to {}", number(least), number(most)),
            Bounds::Spans(least, most) => format!("{} to {}", span(least), span(most)),
            Bounds::Said(words) => words.to_owned(),
        }
    }
}

fn text(text: &str) -> Option<Value> {
    Some(Value::String(text.to_owned()))
}

/// TOML integers end at 2^63 - 1, and all settings come from TOML.
fn number(number: u64) -> Option<Value> {
    Some(Value::Integer(i64::try_from(number).unwrap_or(i64::MAX)))
}

/// A duration as the file has it, in the largest unit that divides it.
fn span(ms: u64) -> String {
    const UNITS: [(u64, &str); 6] = [
        (31_557_600_000, "years"),
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
        (1, "ms"),
    ];
    let whole = |(unit_ms, _): &&(u64, &str)| ms > 0 && ms.is_multiple_of(*unit_ms);
    let (unit_ms, unit) = UNITS.iter().find(whole).unwrap_or(&(1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}

/// A number of bytes, and in brackets a readable one: `67108864` (64 MiB).
fn bytes_in_words(bytes: u64) -> String {
    const UNITS: [(u64, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match UNITS.iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("`{bytes}` ({} {name})", bytes / unit),
        None => format!("`{bytes}`"),
    }
}

#[cfg(test)]
mod tests;
