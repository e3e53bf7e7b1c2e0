//! Real tallykeep nodes, each a process with its own directory.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

use crate::wait::wait_for;

/// Clusters run one after the other, so that they do not slow each other down.
static ONE: Mutex<()> = Mutex::const_new(());

/// Nodes with ids from 1. Dropping the cluster kills the running ones.
pub(crate) struct Cluster {
    folder: TempDir,
    scheme: &'static str,
    http: Vec<String>,
    children: Vec<Option<Child>>,
    web: reqwest::Client,
    _one: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Starts `count` nodes and waits until all are ready.
    pub(crate) async fn start(count: usize) -> Self {
        let folder = TempDir::with_prefix("tallykeep-rust-").unwrap();
        Self::start_in(folder, count, "http", "", web()).await
    }

    /// Starts one node with TLS. Also returns the certificate of its CA, as PEM.
    #[cfg(feature = "rustls")]
    pub(crate) async fn start_with_tls() -> (Self, String) {
        let folder = TempDir::with_prefix("tallykeep-rust-").unwrap();
        let certs = folder.path().join("certs");
        let made = Command::new(binary())
            .args(["certs", "init"])
            .arg(&certs)
            .args(["--cluster", "rust", "--node", "1=127.0.0.1"])
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let ca = fs::read_to_string(certs.join("ca.crt")).unwrap();
        let root = reqwest::Certificate::from_pem(ca.as_bytes()).unwrap();
        let web = web_builder().tls_certs_only([root]).build().unwrap();
        let tls = "[tls.clients]\ncertificate = \"certs/node1.crt\"\nkey = \"certs/node1.key\"\n";
        (Self::start_in(folder, 1, "https", tls, web).await, ca)
    }

    /// Starts one node that needs tokens. Also returns the operator's token.
    pub(crate) async fn start_with_auth() -> (Self, String) {
        let folder = TempDir::with_prefix("tallykeep-rust-").unwrap();
        let file = folder.path().join("token");
        let made = Command::new(binary()).args(["tokens", "operator"]).arg(&file).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let (auth, token) = (String::from_utf8(made.stdout).unwrap(), fs::read_to_string(file));
        (Self::start_in(folder, 1, "http", &auth, web()).await, token.unwrap().trim().to_owned())
    }

    async fn start_in(
        folder: TempDir,
        count: usize,
        scheme: &'static str,
        settings: &str,
        web: reqwest::Client,
    ) -> Self {
        let one = ONE.lock().await;
        let ports = free_ports(count * 2);
        let address = |index: usize| format!("127.0.0.1:{}", ports[index]);
        let http: Vec<String> = (0..count).map(|index| address(index * 2)).collect();
        let nodes: String = (0..count)
            .map(|index| {
                let (http, peer) = (&http[index], address(index * 2 + 1));
                format!("[[nodes]]\nid = {}\nhttp = {http:?}\npeer = {peer:?}\n", index + 1)
            })
            .collect();
        let wrangler = root().join("cluster/wrangler.toml");
        for id in 1..=count {
            let head = format!(
                "cluster = \"rust\"\nid = {id}\ndata = \"data{id}\"\nwrangler = {wrangler:?}\n"
            );
            fs::write(folder.path().join(format!("node{id}.toml")), head + &nodes + settings)
                .unwrap();
        }
        let children = (0..count).map(|_| None).collect();
        let mut cluster = Self { folder, scheme, http, children, web, _one: one };
        for id in 1..=count {
            cluster.start_node(id);
        }
        for id in 1..=count {
            cluster.wait_ready(id).await;
        }
        cluster
    }

    /// The URLs of all nodes, in the order of their ids.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.http.iter().map(|http| format!("{}://{http}", self.scheme)).collect()
    }

    pub(crate) fn start_node(&mut self, id: usize) {
        let file = |extension| self.folder.path().join(format!("node{id}.{extension}"));
        let log = File::options().create(true).append(true).open(file("log")).unwrap();
        let child = Command::new(binary())
            .args(["serve", "--config"])
            .arg(file("toml"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", binary().display()));
        self.children[id - 1] = Some(child);
    }

    pub(crate) async fn wait_ready(&mut self, id: usize) {
        let url = format!("{}://{}/readyz", self.scheme, self.http[id - 1]);
        let log = self.folder.path().join(format!("node{id}.log"));
        let (web, child) = (&self.web, self.children[id - 1].as_mut().unwrap());
        wait_for(&format!("node {id} is ready"), async || {
            let ended = child.try_wait().unwrap();
            assert!(ended.is_none(), "node {id} ended: {}", fs::read_to_string(&log).unwrap());
            web.get(&url).send().await.is_ok_and(|answer| answer.status() == 200)
        })
        .await;
    }

    /// Makes a request below `/admin`, which must succeed.
    pub(crate) async fn admin(&self, method: &str, path: &str, body: serde_json::Value) {
        let url = format!("http://{}/admin/{path}", self.http[0]);
        let request = self.web.request(method.parse().unwrap(), url);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let answer = request.header("content-type", "application/json").body(body).send().await;
        let answer = answer.unwrap();
        assert!(answer.status().is_success(), "{path}: {}", answer.text().await.unwrap());
    }

    /// The id of the leader, as a running node reports it.
    pub(crate) async fn leader(&self) -> usize {
        let mut found = None;
        wait_for("a leader is known", async || {
            for (http, _) in self.http.iter().zip(&self.children).filter(|(_, one)| one.is_some()) {
                let url = format!("http://{http}/admin/cluster");
                let Ok(answer) = self.web.get(url).send().await else { continue };
                let report: serde_json::Value =
                    serde_json::from_slice(&answer.bytes().await.unwrap()).unwrap();
                let nodes = report["nodes"].as_array().unwrap();
                let leader = nodes.iter().find(|node| node["role"] == "leader");
                found = leader.map(|node| node["id"].as_u64().unwrap() as usize);
                if found.is_some_and(|id| self.children[id - 1].is_some()) {
                    return true;
                }
            }
            false
        })
        .await;
        found.unwrap()
    }

    /// Sends a signal to one node. After `KILL` or `TERM`, waits until the node has ended.
    pub(crate) async fn signal(&mut self, id: usize, signal: &str) {
        let child = self.children[id - 1].as_mut().unwrap();
        let pid = child.id().to_string();
        let status = Command::new("kill").args(["-s", signal, &pid]).status().unwrap();
        assert!(status.success());
        if matches!(signal, "KILL" | "TERM") {
            wait_for("the node ends", async || child.try_wait().unwrap().is_some()).await;
            self.children[id - 1] = None;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            // It may have ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// An HTTP client that is not the one under test.
fn web() -> reqwest::Client {
    web_builder().build().unwrap()
}

#[allow(deprecated, reason = "as in src/tls.rs")]
fn web_builder() -> reqwest::ClientBuilder {
    // reqwest needs a default crypto provider, even for `http`. An earlier test may have installed it.
    #[cfg(feature = "rustls")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder().no_proxy()
}

/// The repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The built server: cargo puts it beside the directory of the tests' own program.
fn binary() -> PathBuf {
    std::env::var_os("TALLYKEEP_BIN").map_or_else(
        || std::env::current_exe().unwrap().parent().unwrap().with_file_name("tallykeep"),
        PathBuf::from,
    )
}

/// Free ports of 127.0.0.1. All stay bound until the last is known, so that they differ.
fn free_ports(count: usize) -> Vec<u16> {
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    listeners.iter().map(|listener| listener.local_addr().unwrap().port()).collect()
}
