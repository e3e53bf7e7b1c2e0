//! Clusters of real processes for the black-box tests.
//!
//! A [`TestCluster`] runs the built binary as one process per node, each with its own data directory, two ports and a
//! log file. Dropping the cluster kills all processes. Tests send requests through [`Api`], as clients do, and can
//! start, stop, pause and kill the processes. Nodes are identified by their ids, starting at 1.
//!
//! Every wait polls a condition, has a generous deadline, and reports the condition on timeout. When a test fails, the
//! end of each node's log is printed. A test also fails if a node has logged an error.

mod api;
mod load;
mod node;
mod ports;
mod seed;
mod shim;
mod wait;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use tallykeep::bounds::SNAPSHOT_LOG_BYTES_DEFAULT;
use tallykeep_api_types::cluster::secret::{OPERATOR, Secret};
use tallykeep_tls::Trust;

pub use api::{Api, Response, check_body, iso, now_ms};
pub use load::{Cause, Failure, Load, Record};
pub use node::{
    Process, run, run_from, run_in_shell, run_to_end, run_with, run_with_closed_output,
};
pub use ports::{Ports, is_free};
pub use seed::test_seed;
pub use shim::Shim;
pub use wait::wait_until;

use node::Node;

/// The name that all test clusters share. Object ids are derived from this name.
pub const CLUSTER: &str = "black-box";

/// Test nodes use a small `snapshot_log_bytes` to save disk space. At each start, a node
/// preallocates about twice this size for its write-ahead logs. With the production default, it
/// would preallocate 145 MiB.
const SNAPSHOT_LOG_BYTES: &str = "1048576";

/// Returns the environment variable that sets [`SNAPSHOT_LOG_BYTES`], for nodes outside a [`TestCluster`].
pub fn small_log_variable() -> (&'static str, &'static OsStr) {
    ("TALLYKEEP__SNAPSHOT_LOG_BYTES", OsStr::new(SNAPSHOT_LOG_BYTES))
}

/// Options of a test cluster. The default is three nodes without TLS or tokens.
pub struct Setup {
    /// Number of initial members.
    pub nodes: u64,
    /// Number of spare nodes. A spare has a configuration, but is not a member until a test adds it. Spares get the
    /// highest ids.
    pub spares: u64,
    /// Additional lines at the top of each node's configuration. They may override [`SNAPSHOT_LOG_BYTES`].
    pub settings: String,
    /// Whether nodes use TLS, with certificates in the directory `certs`. Spares get certificates too.
    pub tls: bool,
    /// Whether clients need tokens. If so, [`TestCluster::api`] has an operator's token.
    pub tokens: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self { nodes: 3, spares: 0, settings: String::new(), tls: false, tokens: false }
    }
}

impl Setup {
    /// One node with these lines at the top of its configuration.
    pub fn single(settings: &str) -> Self {
        Self { nodes: 1, ..Self::with(settings) }
    }

    /// Three nodes with these lines at the top of their configuration.
    pub fn with(settings: &str) -> Self {
        Self { settings: settings.to_owned(), ..Self::default() }
    }

    /// Three nodes with the production default of `snapshot_log_bytes`.
    pub fn with_production_log_size() -> Self {
        Self::with(&format!("snapshot_log_bytes = {SNAPSHOT_LOG_BYTES_DEFAULT}"))
    }
}

/// The TLS settings in a node's configuration.
fn tls_settings(id: u64) -> String {
    let pair = format!("certificate = \"certs/node{id}.crt\"\nkey = \"certs/node{id}.key\"\n");
    format!("[tls.peers]\nca = \"certs/ca.crt\"\n{pair}[tls.clients]\n{pair}")
}

/// Runs `tallykeep certs init` to create a CA and a certificate for each node in `1..=nodes`.
/// Writes the files to `directory`.
pub fn make_certificates(directory: &Path, nodes: u64) {
    let directory = directory.to_str().expect("a UTF-8 path");
    let mut arguments: Vec<String> =
        ["certs", "init", directory, "--cluster", CLUSTER].map(String::from).to_vec();
    for id in 1..=nodes {
        arguments.extend(["--node".to_owned(), format!("{id}=127.0.0.1")]);
    }
    run_to_end(&arguments);
}

/// A cluster of node processes; see the module's documentation.
pub struct TestCluster {
    nodes: Vec<Node>,
    spares: u64,
    /// The client address and the peer address of each node.
    addresses: Vec<(String, String)>,
    api: Api,
    operator: Secret,
    /// Substrings of the errors that the nodes are allowed to log.
    expected_errors: Vec<&'static str>,
    dir: TempDir,
    /// Keeps the nodes' ports reserved, so that no other test takes the port of a stopped node.
    _ports: Ports,
}

impl TestCluster {
    /// Starts three nodes and waits until they are ready.
    pub async fn start() -> Self {
        Self::start_as(Setup::default()).await
    }

    /// Starts one node and waits until it is ready, for tests that do not depend on replication.
    pub async fn start_single() -> Self {
        Self::start_as(Setup::single("")).await
    }

    /// Starts the nodes of `setup` and waits until all are ready.
    pub async fn start_as(setup: Setup) -> Self {
        let mut cluster = Self::prepare(setup);
        cluster.start_all().await;
        cluster.wait_version().await;
        cluster.wait_signers().await;
        cluster
    }

    /// Waits until the nodes have published their signing keys. Startup writes nothing to the Raft log after this step.
    async fn wait_signers(&self) {
        // Poll, because the signing keys become available shortly after the nodes are ready.
        self.api.wait_status(1, "/ledger/tlog/policy", 200).await;
    }

    /// Waits until the cluster has upgraded its data format to the newest version that all nodes
    /// support.
    async fn wait_version(&self) {
        for id in self.active() {
            wait_until(&format!("node {id} is at the newest version"), async || {
                let report = self.report(id).await?;
                let nodes = report["nodes"].as_array().expect("nodes");
                let supported =
                    nodes.iter().map(|node| node["versionMax"].as_u64()).min().flatten();
                if report["version"].as_u64() == supported {
                    Ok(())
                } else {
                    Err(report.to_string())
                }
            })
            .await;
        }
    }

    /// Writes the nodes' configurations and reserves their ports, without starting the nodes.
    pub fn prepare(setup: Setup) -> Self {
        let dir = tempfile::tempdir().expect("a directory for temporary files");
        let count = usize::try_from(setup.nodes + setup.spares).expect("a few nodes");
        let ports = Ports::reserve(count * 2);
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let (http, peer) = ports.numbers().split_at(count);
        let addresses: Vec<(String, String)> =
            http.iter().map(address).zip(peer.iter().map(address)).collect();
        let members: Vec<(u64, String)> = (1..)
            .zip(&addresses)
            .map(|(id, (http, peer))| {
                (id, format!("[[nodes]]\nid = {id}\nhttp = \"{http}\"\npeer = \"{peer}\"\n"))
            })
            .collect();
        let operator = Secret::generate(OPERATOR).expect("randomness");
        let nodes = (1..=setup.nodes + setup.spares)
            .map(|id| {
                let settings = &setup.settings;
                let mut text = format!(
                    "cluster = \"{CLUSTER}\"\nid = {id}\ndata = \"data{id}\"\n{settings}\n"
                );
                if !settings.contains("snapshot_log_bytes") {
                    text.insert_str(0, &format!("snapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n"));
                }
                // The configuration of a spare lists the initial members and the spare itself.
                let listed =
                    members.iter().filter(|(other, _)| *other <= setup.nodes || *other == id);
                text.extend(listed.map(|(_, lines)| lines.as_str()));
                if setup.tls {
                    text.push_str(&tls_settings(id));
                }
                if setup.tokens {
                    let hash = hex::encode(operator.sha256());
                    text.push_str(&format!("[auth]\noperator_sha256 = [\"{hash}\"]\n"));
                }
                Node::new(id, dir.path(), &text)
            })
            .collect();
        let scheme = if setup.tls { "https" } else { "http" };
        let urls = addresses.iter().map(|(http, _)| format!("{scheme}://{http}")).collect();
        let trust = if setup.tls {
            let certificates = dir.path().join("certs");
            make_certificates(&certificates, setup.nodes + setup.spares);
            Trust::from_file(&certificates.join("ca.crt")).expect("a CA")
        } else {
            Trust::empty()
        };
        let api = Api::trusting(&trust, urls);
        let api = api.with_token(setup.tokens.then(|| operator.text()));
        Self {
            nodes,
            spares: setup.spares,
            addresses,
            api,
            operator,
            expected_errors: Vec::new(),
            dir,
            _ports: ports,
        }
    }

    /// Allows the nodes to log errors that contain this text.
    pub fn expect(&mut self, error: &'static str) {
        self.expected_errors.push(error);
    }

    /// Returns the HTTP client with which tests send requests to the nodes.
    pub fn api(&self) -> &Api {
        &self.api
    }

    /// The operator's token. The nodes are configured with it only if [`Setup::tokens`] is set.
    pub fn operator(&self) -> &str {
        self.operator.text()
    }

    /// The ids of all nodes but the spares.
    pub fn ids(&self) -> Vec<u64> {
        (1..=self.nodes.len() as u64 - self.spares).collect()
    }

    /// A node's id and addresses, as arguments of `tallykeep members`.
    pub fn new_node(&self, id: u64) -> [String; 6] {
        let (http, peer) = self.addresses[Self::index(id)].clone();
        ["--id".into(), id.to_string(), "--http".into(), http, "--peer".into(), peer]
    }

    /// The ids of the nodes that run and are not paused.
    pub fn active(&self) -> Vec<u64> {
        self.nodes.iter().filter(|node| node.is_active()).map(|node| node.id).collect()
    }

    /// The directory of the configurations, the data and the logs.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A node's configuration file.
    pub fn config(&mut self, id: u64) -> &Path {
        &self.node(id).config
    }

    /// The process id of a running node.
    pub fn process(&self, id: u64) -> u32 {
        self.nodes[Self::index(id)].process()
    }

    /// Returns everything that a node has logged, including its earlier runs.
    pub fn log(&self, id: u64) -> String {
        self.nodes[Self::index(id)].log()
    }

    /// The resident memory of a running node.
    pub fn memory_bytes(&self, id: u64) -> u64 {
        self.nodes[Self::index(id)].memory_bytes()
    }

    /// How many threads a running node has.
    pub fn threads(&self, id: u64) -> u64 {
        self.nodes[Self::index(id)].threads()
    }

    /// Starts a stopped node, with its existing data.
    pub fn restart(&mut self, id: u64) {
        self.restart_with(id, &[]);
    }

    /// Starts a stopped node with its existing data and additional environment variables.
    pub fn restart_with(&mut self, id: u64, environment: &[(&str, &OsStr)]) {
        self.node(id).start(environment);
    }

    /// Starts all nodes except the spares, and waits until they are ready. Panics if one of them is
    /// already running.
    pub async fn start_all(&mut self) {
        for id in self.ids() {
            self.restart(id);
        }
        self.wait_ready().await;
    }

    /// Starts a stopped node, and waits until every active node is ready.
    pub async fn start_node(&mut self, id: u64) {
        self.restart(id);
        self.wait_ready().await;
    }

    /// Sends SIGKILL to all nodes except the spares.
    pub fn kill_all(&mut self) {
        for id in self.ids() {
            self.kill(id);
        }
    }

    /// Runs `tallykeep <line>` against node 1, and returns the exit code, standard output and
    /// standard error. Splits `line` at spaces. Passes the operator's token if the cluster requires
    /// tokens.
    pub async fn command(&self, line: &str) -> (Option<i32>, String, String) {
        let arguments: Vec<_> = line.split(' ').chain(["--endpoint", self.api.url(1)]).collect();
        let token = self.api.token().map(|token| ("TALLYKEEP_TOKEN", OsStr::new(token)));
        run_with(&arguments, token.as_slice()).output().await
    }

    /// Runs a [`Self::command`] that must succeed, and returns its standard output.
    pub async fn command_ok(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.command(line).await;
        assert_eq!(code, Some(0), "{line}: {stdout}{stderr}");
        stdout
    }

    /// Tries to start a stopped node, and asserts that it prints `message` and exits with code 1.
    pub async fn assert_start_fails(&self, id: u64, message: &str) {
        let config = self.nodes[Self::index(id)].config.as_os_str();
        run(&[OsStr::new("serve"), OsStr::new("--config"), config]).fails(1, message).await;
    }

    /// Adds the running node `id` to the cluster, by running `tallykeep members add` against node `at`.
    pub async fn add_member(&self, id: u64, at: u64) {
        let command = ["members", "add", "--endpoint", self.api.url(at)].map(String::from);
        run(&[&command[..], &self.new_node(id)[..]].concat()).succeeds().await;
    }

    /// Waits until a node's log contains `text`.
    pub async fn wait_logged(&self, id: u64, text: &str) {
        wait_until(&format!("node {id} logs {text:?}"), async || {
            let log = self.log(id);
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Sends SIGHUP, which makes the node check its certificate files immediately.
    pub fn send_sighup(&self, id: u64) {
        self.nodes[Self::index(id)].signal("HUP");
    }

    /// The address at which a node listens for its peers.
    pub fn peer_address(&self, id: u64) -> &str {
        &self.addresses[Self::index(id)].1
    }

    /// Returns the exit status of a node's process, if it has exited. Before restarting the node,
    /// call [`Self::kill`] to clear the old process handle.
    pub fn exit_status(&mut self, id: u64) -> Option<ExitStatus> {
        self.node(id).exit_status()
    }

    /// Sends SIGKILL to a node and waits for it to exit.
    pub fn kill(&mut self, id: u64) {
        self.node(id).kill();
    }

    /// Sends SIGTERM to a node. Returns the exit status, and how long the node took to exit.
    pub async fn terminate(&mut self, id: u64) -> (ExitStatus, Duration) {
        self.node(id).terminate().await
    }

    /// Sends SIGTERM to all nodes at once, and waits for them to exit.
    pub async fn terminate_all(&mut self) {
        futures_util::future::join_all(self.nodes.iter_mut().map(|node| node.terminate())).await;
    }

    /// Suspends a node's process with SIGSTOP, and waits until it has stopped.
    pub fn pause(&mut self, id: u64) {
        self.node(id).pause();
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&mut self, id: u64) {
        self.node(id).resume();
    }

    /// Removes the data of a stopped node.
    pub fn wipe(&mut self, id: u64) {
        self.node(id).wipe();
    }

    /// The data directory of a node.
    pub fn data(&self, id: u64) -> PathBuf {
        self.dir().join(format!("data{id}"))
    }

    /// Replaces the text `from` with `to` in the configuration file of a stopped node.
    pub fn reconfigure(&mut self, id: u64, from: &str, to: &str) {
        self.node(id).reconfigure(from, to);
    }

    /// Waits until every active node is ready.
    pub async fn wait_ready(&mut self) {
        for id in self.active() {
            self.wait_ready_one(id).await;
        }
    }

    /// Waits until node `id` is ready. Panics if it exits first.
    pub async fn wait_ready_one(&mut self, id: u64) {
        if let Some(status) = self.wait_ready_or_exited(id).await {
            panic!("node {id} exited with {status} instead of becoming ready");
        }
    }

    /// Like [`Self::wait_ready_one`], for tests that move node `id` to another node's address. Polls the HTTP address
    /// that was reserved for node `address_id`.
    pub async fn wait_ready_at(&mut self, id: u64, address_id: u64) {
        if let Some(status) = self.wait_ready_or_exited_at(id, address_id).await {
            panic!("node {id} exited with {status} instead of becoming ready");
        }
    }

    /// Waits until node `id` is ready, and returns `None`. If the node exits first, returns its
    /// exit status.
    pub async fn wait_ready_or_exited(&mut self, id: u64) -> Option<ExitStatus> {
        self.wait_ready_or_exited_at(id, id).await
    }

    async fn wait_ready_or_exited_at(&mut self, id: u64, address_id: u64) -> Option<ExitStatus> {
        let api = self.api.clone();
        let node = self.node(id);
        wait_until(&format!("node {id} is ready"), async || {
            if let Some(status) = node.exit_status() {
                return Ok(Some(status));
            }
            let response =
                api.try_get(address_id, "/readyz").await.map_err(|error| error.to_string())?;
            if response.status == 200 { Ok(None) } else { Err(response.text()) }
        })
        .await
    }

    /// Waits until a node has truncated its Raft log. A node keeps only the last 512 entries when it takes a snapshot,
    /// so a snapshot past index 1,000 implies a truncation.
    pub async fn wait_log_truncated(&self, id: u64) {
        let condition = format!("node {id} has built a snapshot and truncated its log");
        wait_until(&condition, async || {
            let log = self.log(id);
            let line = log.lines().rfind(|line| line.contains("built a snapshot"));
            let applied = line
                .and_then(|line| line.rsplit_once("applied=")?.1.split(' ').next()?.parse().ok());
            if applied > Some(1000u64) { Ok(()) } else { Err(format!("applied {applied:?}")) }
        })
        .await;
    }

    /// Waits until all running, unpaused nodes agree that one of them is the leader. Returns the leader's id.
    pub async fn leader(&self) -> u64 {
        let active = self.active();
        wait_until(&format!("the nodes {active:?} agree on a leader among them"), async || {
            let mut leaders = Vec::new();
            for id in &active {
                let report = self.report(*id).await?;
                leaders.push(report["leader"].as_u64());
            }
            match leaders[0] {
                Some(leader)
                    if active.contains(&leader)
                        && leaders.iter().all(|other| *other == leaders[0]) =>
                {
                    Ok(leader)
                }
                _ => Err(format!("they report the leaders {leaders:?}")),
            }
        })
        .await
    }

    /// Returns the id of an active node that is not the leader.
    pub async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.active().iter().find(|id| **id != leader).expect("a follower")
    }

    /// Returns a node's response to `GET /admin/cluster`.
    pub async fn report(&self, id: u64) -> Result<Value, String> {
        let response = self.api.try_get(id, "/admin/cluster").await;
        Ok(response.map_err(|error| error.to_string())?.json())
    }

    /// Waits until all active nodes have applied the Raft log up to the same index, and asserts
    /// that their state hashes are equal.
    ///
    /// Fails immediately if two nodes have different hashes at the same index, because they have
    /// diverged.
    pub async fn assert_equal_state(&self) {
        self.wait_equal("/admin/cluster", "/stateHash").await;
        self.wait_equal("/admin/hash", "").await;
    }

    /// Polls `GET path` until all active nodes return the same applied index and hash. `pointer` is
    /// the JSON pointer to the object that holds those two fields.
    async fn wait_equal(&self, path: &str, pointer: &str) {
        let active = self.active();
        wait_until(&format!("the nodes {active:?} are equal in {path}"), async || {
            let mut states = Vec::new();
            for id in &active {
                let response =
                    self.api.try_get(*id, path).await.map_err(|error| error.to_string())?;
                let report = response.json();
                let state = report.pointer(pointer).unwrap_or(&Value::Null);
                let applied = state["applied"].as_u64().ok_or_else(|| response.text())?;
                let hash = state["hash"].as_str().expect("a hash").to_owned();
                assert_eq!(hash.len(), 64, "{report}");
                states.push((applied, hash));
            }
            for (applied, hash) in &states {
                let other = states.iter().find(|other| other.0 == *applied && other.1 != *hash);
                assert!(other.is_none(), "replicas differ in {path}: {states:?}");
            }
            if states.iter().all(|state| *state == states[0]) {
                Ok(())
            } else {
                Err(format!("{states:?}"))
            }
        })
        .await;
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[Self::index(id)]
    }

    fn index(id: u64) -> usize {
        usize::try_from(id).expect("a small id") - 1
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
        }
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!("--- the end of node {}'s log ---\n{}", node.id, node.log_tail());
            }
            return;
        }
        for node in &self.nodes {
            let log = node.log();
            let is_expected =
                |line: &&str| self.expected_errors.iter().any(|text| line.contains(text));
            let mut lines = log.lines().filter(|line| !is_expected(line));
            let error = lines.find(|line| line.contains(" ERROR ") || line.contains("panicked"));
            assert!(error.is_none(), "node {} logged an error: {error:?}", node.id);
        }
    }
}
