//! Tests `tallykeep init` and `tallykeep join`. Each host is simulated with a directory and two
//! ports. `tests/e2e/install` tests the same commands on real hosts and under load.

use std::ffi::OsStr;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches};
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use tallykeep::setup::local_node;
use tallykeep_cli::{Endpoints, LocalNode};
use tallykeep_tlog::{KeyKind, SecretKey};
use tallykeep_tls::Trust;

use super::formats::{current_release, find_releases, pack, unpack};
use crate::support::{
    Api, Ports, Process, Response, check_body, is_free, run, run_in_shell, run_with,
    small_log_variable, wait_until,
};

/// A simulated host. Dropping it kills its node.
pub(super) struct Host {
    root: TempDir,
    ports: Ports,
}

impl Host {
    pub(super) fn new() -> Self {
        Self { root: tempfile::tempdir().unwrap(), ports: Ports::reserve(2) }
    }

    /// Runs `init` on a new host. Returns the host and the two `join` commands that `init` printed.
    async fn first() -> (Self, Vec<String>) {
        let host = Self::new();
        let printed = host.start("init").succeeds().await;
        let export = format!("export TALLYKEEP_ENDPOINT=https://{} TALLYKEEP_CA=/", host.http());
        assert!(printed.contains(&export), "{printed}");
        let commands = printed.lines().filter_map(|line| line.trim().strip_prefix("tallykeep "));
        (host, commands.map(str::to_owned).collect())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read_toml(&self, name: &str) -> toml::Table {
        fs::read_to_string(self.path(name)).unwrap().parse().unwrap()
    }

    fn http(&self) -> String {
        format!("127.0.0.1:{}", self.ports.numbers()[0])
    }

    /// Starts `tallykeep init` or `tallykeep join` with this host's ports and directories.
    pub(super) fn start(&self, command: &str) -> Process {
        self.start_with("127.0.0.1", command, &[])
    }

    pub(super) fn start_with(
        &self,
        address: &str,
        command: &str,
        environment: &[(&str, &OsStr)],
    ) -> Process {
        let (root, ports) = (self.root.path().display(), self.ports.numbers());
        let line = format!(
            "{command} --address {address} --http-port {} --peer-port {} --config {root}/etc/node.toml --data {root}/lib/data",
            ports[0], ports[1]
        );
        let mut environment = environment.to_vec();
        environment.push(small_log_variable());
        run_with(&line.split(' ').collect::<Vec<_>>(), &environment)
    }

    /// Starts a CLI command against this host's node, using the operator's token.
    pub(super) fn run_as_operator(&self, command: &str) -> Process {
        let (root, http) = (self.root.path().display(), self.http());
        let line = format!(
            "{command} --endpoint https://{http} --ca {root}/etc/ca.crt --token-file {root}/etc/operator.token"
        );
        run(&line.split(' ').collect::<Vec<_>>())
    }

    async fn join_command(&self, options: &str) -> String {
        let printed =
            self.run_as_operator(format!("members join-token {options}").trim()).succeeds().await;
        printed.trim().strip_prefix("tallykeep ").unwrap().to_owned()
    }

    /// Returns a client with the operator's token. The client knows only this host, so always pass
    /// 1 as the node id.
    pub(super) fn api(&self) -> Api {
        let trust = Trust::from_file(&self.path("etc/ca.crt")).unwrap();
        let token = fs::read_to_string(self.path("etc/operator.token")).unwrap();
        Api::trusting(&trust, vec![format!("https://{}", self.http())])
            .with_token(Some(token.trim()))
    }

    /// Waits until this node reports that the cluster's members are exactly `ids`, and that all of
    /// them are voters.
    async fn wait_for_voters(&self, ids: &[u64]) {
        wait_until("the members are as expected", async || {
            let cluster = self
                .api()
                .try_get(1, "/admin/cluster")
                .await
                .map_err(|error| error.to_string())?
                .json();
            let nodes = cluster["nodes"].as_array().cloned().unwrap_or_default();
            let actual: Value =
                nodes.iter().map(|node| json!([node["id"], node["voter"]])).collect();
            let expected: Value = ids.iter().map(|id| json!([id, true])).collect();
            if actual == expected { Ok(()) } else { Err(actual.to_string()) }
        })
        .await;
    }

    /// Saves the cluster's trust policy (the public keys that verify its audit logs), as an auditor
    /// would. Returns the file's path.
    async fn save_trust_policy(&self) -> PathBuf {
        let response = self.api().get(1, "/ledger/tlog/policy").await;
        fs::write(self.path("policy"), response.text()).unwrap();
        self.path("policy")
    }

    /// Verifies this node's ledger against `policy`. Returns the report, or the verification error.
    async fn verify_ledger(&self, policy: &Path) -> Result<String, String> {
        let response = self.api().try_get(1, "/ledger/tlog/bundle").await;
        let ledger = self.path("ledger");
        fs::write(&ledger, response.map_err(|error| error.to_string())?.text()).unwrap();
        let arguments =
            ["verify", "--trust-policy", policy.to_str().unwrap(), ledger.to_str().unwrap()];
        let (code, report, stderr) = run(&arguments).output().await;
        if code == Some(0) { Ok(report) } else { Err(stderr) }
    }

    /// Waits until `tallykeep verify` accepts the ledger and reports `count` endorsements for
    /// `nodes`. In an endorsement, keys that are already trusted sign the nodes' new keys.
    async fn wait_for_endorsements(&self, policy: &Path, nodes: &str, count: usize) {
        wait_until("the new keys are endorsed", async || {
            let report = self.verify_ledger(policy).await?;
            if report.matches(&format!("endorsed the keys of the nodes {nodes}.")).count() == count
            {
                Ok(())
            } else {
                Err(report)
            }
        })
        .await;
    }

    fn signal(&self, signal: Signal) {
        let pid = fs::read_to_string(self.path("lib/tallykeep.pid")).unwrap_or_default();
        if let Some(pid) = pid.trim().parse().ok().and_then(Pid::from_raw) {
            kill_process(pid, signal).ok();
        }
    }

    pub(super) async fn kill(&self) {
        self.signal(Signal::KILL);
        fs::remove_file(self.path("lib/tallykeep.pid")).unwrap();
        wait_until("the node has exited", async || {
            let are_free = self.ports.numbers().iter().all(|port| is_free(*port));
            are_free.then_some(()).ok_or_else(|| "a port is still in use".to_owned())
        })
        .await;
    }

    fn serve(&self) -> Process {
        let config = self.path("etc/node.toml");
        let arguments = ["serve".as_ref(), "--config".as_ref(), config.as_os_str()];
        run_with(&arguments, &[small_log_variable()])
    }

    /// Asserts that `command` fails with `reason` and creates no files.
    async fn assert_rejected(&self, command: &str, reason: &str) {
        assert_fails(self.start(command), reason).await;
        assert_eq!(fs::read_dir(self.root.path()).unwrap().count(), 0, "{reason}");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.path("lib/tallykeep.log")).unwrap_or_default());
        }
    }
}

/// Asserts that only the owner has access to `path`, and to everything below it.
fn assert_private(path: &Path) {
    // Treat a missing file as private, because the running node may have deleted it since it was
    // listed.
    let mode = path.metadata().map_or(0, |it| it.permissions().mode());
    assert_eq!(mode & 0o077, 0, "{}", path.display());
    fs::read_dir(path).into_iter().flatten().flatten().for_each(|it| assert_private(&it.path()));
}

pub(super) async fn assert_fails(mut command: Process, reason: &str) {
    let (code, _, stderr) = command.output().await;
    assert!(
        code != Some(0) && stderr.contains(reason),
        "expected {reason:?}, got {code:?}: {stderr}"
    );
}

/// Starts a cluster of three nodes that contains one audit entry.
async fn start_three_hosts() -> [Host; 3] {
    let (first, commands) = Host::first().await;
    first.api().log(1, r#"{"type":"t","action":"kept"}"#).await;
    let hosts = [first, Host::new(), Host::new()];
    assert_eq!(commands.len(), 2);
    // Join both nodes concurrently, as a configuration management tool would.
    for mut join in [hosts[1].start(&commands[0]), hosts[2].start(&commands[1])] {
        join.succeeds().await;
    }
    hosts[0].wait_for_voters(&[1, 2, 3]).await;
    hosts
}

#[tokio::test]
async fn a_machine_that_joins_as_a_standby_stays_one_and_comes_last_in_connection_strings() {
    let (first, commands) = Host::first().await;
    let [standby, second, third] = [(); 3].map(|()| Host::new());
    let status = async || first.run_as_operator("status").succeeds().await;
    assert!(status().await.contains("would lose everything"));
    let printed = standby.start(&format!("{} --standby", commands[0])).succeeds().await;
    assert!(
        printed.contains("This machine is node 2 of the cluster tallykeep, as a standby."),
        "{printed}"
    );
    second.start(&commands[1]).succeeds().await;

    let as_standby = format!("{} --standby", first.join_command("--replace 3").await);
    third.assert_rejected(&as_standby, "node 3, which is not a standby").await;
    third.assert_rejected(&first.join_command("--replace 2").await, "add --standby").await;
    third.start(&first.join_command("--replace 3").await).succeeds().await;
    let members = first.api().get_json(1, "/admin/cluster").await["nodes"].take();
    let roles =
        members.as_array().unwrap().iter().map(|it| json!([it["id"], it["voter"], it["standby"]]));
    assert_eq!(
        roles.collect::<Value>(),
        json!([[1, true, false], [2, false, true], [4, true, false]])
    );

    let url = first
        .run_as_operator("tokens create app --scope check --connection-string")
        .succeeds()
        .await;
    assert!(
        url.contains(&format!("@{},{},{}?", first.http(), third.http(), standby.http())),
        "{url}"
    );
    let check = first.api().request(Method::POST, 1, "/check").body(check_body("u", 9, 60_000));
    let response = Response::fetch(check.header("tallykeep-discover", "1")).await.unwrap();
    assert_eq!(response.header("tallykeep-standbys"), format!("https://{}", standby.http()));
    wait_until("the standby is up to date", async || {
        let status = status().await;
        let is_current = status.contains("would lose nothing: the standby, node 2, is up to date");
        if is_current && !status.contains("standby_behind") { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test]
async fn init_says_what_the_loss_of_the_machines_would_lose() {
    let host = Host::new();
    let local = host.start("init --nodes 1").succeeds().await;
    assert!(local.contains("The retention is 30days for audit entries"), "{local}");
    assert!(local.contains("Losing the voters' machines would lose everything"), "{local}");
    let credentials =
        ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, OsStr::new("none")));
    let environment =
        [&credentials[..], &[("AWS_ENDPOINT", OsStr::new("https://127.0.0.1:1"))]].concat();
    let host = Host::new();
    let remote = host
        .start_with("127.0.0.1", "init --nodes 1 --backups s3://bucket/prod", &environment)
        .succeeds()
        .await;
    assert!(
        remote.contains("would lose up to 6h: the time since the last backup in s3://bucket/prod"),
        "{remote}"
    );
}

async fn wait_for_entry(host: &Host) {
    wait_until("the node has the entry", async || {
        let response = host.api().try_post(1, "/query", r#"{"action":"kept"}"#).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(response.text());
        }
        assert_eq!(response.json()["count"], 1, "the node serves another cluster");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn init_and_join_create_a_secure_cluster_that_survives_losing_its_first_node() {
    let [first, second, third] = start_three_hosts().await;
    third.api().with_token(None).get(1, "/admin/cluster").await.problem(401, "unauthenticated");
    for secret in ["etc/ca.key", "etc/operator.token"] {
        assert_eq!(third.path(secret).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert_fails(first.start("init"), "already has a node").await;
    let [written, copied] = [&first, &third].map(|host| {
        let mut settings = host.read_toml("etc/node.toml");
        settings.retain(|name, _| !["id", "data", "nodes"].contains(&name));
        // The fixture passes this setting in the environment, so only `join` writes it to a file.
        settings.remove("snapshot_log_bytes");
        settings
    });
    assert_eq!(written, copied);
    assert!(!third.path("etc/recovery.toml").exists());
    let log = fs::read_to_string(first.path("lib/tallykeep.log")).unwrap();
    assert!(!log.contains("[[nodes]]"), "the file needs no editing: {log}");
    let policy = second.save_trust_policy().await;
    let is_endorsed = async || {
        let ledger = second.api().get(1, "/ledger").await.text();
        let mut events =
            ledger.lines().filter(|it| it.contains("signers") || it.contains("endorsed"));
        events.next_back().filter(|it| it.contains("endorsed")).map(drop).ok_or(ledger.clone())
    };
    wait_until("the keys of the three nodes are endorsed", is_endorsed).await;

    first.kill().await;
    let (command, fourth) = (third.join_command("--replace 1").await, Host::new());
    let spare = third.join_command("--replace 1").await;
    fourth.start(&command).succeeds().await;
    Host::new().assert_rejected(&spare, "node 1 is not a member").await;
    second.wait_for_voters(&[2, 3, 4]).await;
    wait_for_entry(&fourth).await;

    // A replacement host may reuse the address of the failed one.
    fourth.kill().await;
    for directory in ["etc", "lib"] {
        fs::remove_dir_all(fourth.path(directory)).unwrap();
    }
    fourth.assert_rejected(&second.join_command("").await, "--replace 4").await;
    fourth.start(&second.join_command("--replace 4").await).succeeds().await;
    second.wait_for_voters(&[2, 3, 5]).await;
    wait_for_entry(&fourth).await;

    second.wait_for_endorsements(&policy, "2, 3, 5", 1).await;

    // Wipe the node that joined first. Its configuration lists only node 1 as a peer, and node 1
    // has been removed. The wiped node must still rejoin the cluster.
    let oldest = [&second, &third].map(|host| (host.read_toml("etc/node.toml"), host));
    let (_, oldest) = oldest.iter().min_by_key(|(file, _)| file["id"].as_integer()).unwrap();
    oldest.kill().await;
    fs::remove_dir_all(oldest.path("lib/data")).unwrap();
    let _node = oldest.serve();
    wait_for_entry(oldest).await;
    // The wiped node has generated a new signing key. An auditor who has only the original keys
    // (`policy`) must still be able to verify the ledger.
    oldest.wait_for_endorsements(&policy, "2, 3, 5", 2).await;
}

#[tokio::test]
async fn init_behind_nat_listens_on_all_interfaces_and_points_local_commands_at_localhost() {
    let host = Host::new();
    // Simulate NAT with a public address that does not reach this host. 203.0.113.7 is reserved for
    // documentation.
    let (code, printed, stderr) = host.start_with("203.0.113.7", "init", &[]).output().await;
    assert!(code == Some(0) && stderr.contains("not an address of this machine"), "{stderr}");
    let (ports, file) = (host.ports.numbers(), host.read_toml("etc/node.toml"));
    assert!(printed.contains(&format!("tallykeep join 203.0.113.7:{} ", ports[0])), "{printed}");
    assert_eq!(file["peer_listen"].as_str().unwrap(), format!("0.0.0.0:{}", ports[1]));
    let LocalNode { url, .. } = local_node(&host.path("etc/node.toml")).unwrap().unwrap();
    assert_eq!(url, format!("https://localhost:{}", ports[0]));
}

#[tokio::test]
async fn a_joined_machine_backs_up_beside_its_own_data_unless_the_cluster_names_a_location() {
    for is_named in [false, true] {
        let [first, second] = [(); 2].map(|()| Host::new());
        // Release 0.5 wrote this location to the configuration, as the option does.
        let option = format!(" --backups file://{}", first.path("lib/backups").display());
        first.start(&format!("init{}", if is_named { &option } else { "" })).succeeds().await;
        let (code, _, stderr) = second.start(&first.join_command("").await).output().await;
        let dir = if is_named { &first } else { &second }.path("lib/backups");
        let url = format!("file://{}", dir.display());
        assert!(code == Some(0) && stderr.contains(&url), "{stderr}");
        wait_until("the second node has a backup", async || {
            let status = second.api().get_json(1, "/admin/cluster").await["backups"].take();
            assert_eq!(status["url"], url);
            status["newestTime"].as_u64().ok_or_else(|| status.to_string())
        })
        .await;
        assert!(dir.exists());
    }
}

#[tokio::test]
async fn commands_that_init_prints_work_with_any_path() {
    let host = Host::new();
    let (root, ports) = (host.root.path().display(), host.ports.numbers());
    let script = format!(
        "tallykeep init --nodes 1 --address 127.0.0.1 --http-port {} --peer-port {} --data {root}/lib/data \
         --config \"{root}/it's \\$HOME/node.toml\"",
        ports[0], ports[1]
    );
    let (_, stdout, stderr) = run_in_shell(&script, &[small_log_variable()]).output().await;
    let export = stdout.lines().find(|line| line.contains("export TALLYKEEP")).expect(&stderr);
    run_in_shell(&format!("{export} && tallykeep tokens list"), &[]).succeeds().await;

    host.kill().await;
    let serve = stderr.lines().find_map(|line| line.split_once("manager run: ")).expect(&stderr).1;
    let _node = run_in_shell(&format!("exec {serve}"), &[small_log_variable()]);
    run_in_shell(&format!("{export} && tallykeep status --wait-ready 60s"), &[]).succeeds().await;
}

#[tokio::test]
async fn join_asks_for_a_host_name_and_addresses_that_the_certificate_lacks_are_not_announced() {
    let hosts = [(); 3].map(|()| Host::new());
    let [first, second, standby] = &hosts;
    let printed = first.start_with("localhost", "init --nodes 2", &[]).succeeds().await;
    let join = printed.lines().find_map(|line| line.trim().strip_prefix("tallykeep ")).unwrap();
    assert!(join.ends_with(" --address HOST_NAME"), "{join}");
    assert_fails(second.start_with("HOST_NAME", join, &[]), "replace HOST_NAME").await;
    second.start(join).succeeds().await;
    let to_first = format!("https://localhost:{}", first.ports.numbers()[0]);
    let join = second.join_command("").await;
    assert!(join.ends_with(" --address HOST_NAME"), "{join}");
    standby.start_with("127.0.0.3", &format!("{join} --standby"), &[]).succeeds().await;
    let to_standby = format!("https://127.0.0.3:{}", standby.ports.numbers()[0]);

    let mut nodes = Vec::new();
    for (names, standbys) in
        [(&["localhost"][..], None), (&["localhost", "127.0.0.3"][..], Some(&to_standby))]
    {
        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        let company = rcgen::generate_simple_self_signed(names).unwrap();
        fs::write(first.path("company.crt"), company.cert.pem()).unwrap();
        fs::write(first.path("company.key"), company.signing_key.serialize_pem()).unwrap();
        let [config, pid, certificate, key] =
            ["etc/node.toml", "lib/tallykeep.pid", "company.crt", "company.key"]
                .map(|name| first.path(name));
        first.kill().await;
        let environment = [
            ("TALLYKEEP__TLS__CLIENTS__CERTIFICATE", certificate.as_os_str()),
            ("TALLYKEEP__TLS__CLIENTS__KEY", key.as_os_str()),
            ("PID_FILE", pid.as_os_str()),
            small_log_variable(),
        ];
        let serve =
            format!("echo $$ >$PID_FILE && exec tallykeep serve --config {}", config.display());
        nodes.push(run_in_shell(&serve, &environment));
        let trust = Trust::from_file(&first.path("etc/ca.crt")).unwrap();
        let api = Api::trusting(&trust, vec![to_first.clone()]).with_token(first.api().token());
        api.wait_status(1, "/readyz", 200).await;

        let expected = Vec::from_iter([&to_first].into_iter().chain(standbys).cloned());
        let token = json!({"name": format!("shop-{}", nodes.len()), "scopes": ["check"]});
        let created = api.post(1, "/admin/tokens", token.to_string()).await.json();
        assert_eq!(created["endpoints"], json!(expected));
        let check = api.request(Method::POST, 1, "/check").header("tallykeep-discover", "true");
        let discovery = Response::fetch(check.body(check_body("a", 5, 1000))).await.unwrap();
        assert_eq!(discovery.header("tallykeep-members"), expected.join(","));
        let announced =
            discovery.headers.get("tallykeep-standbys").map(|urls| urls.to_str().unwrap());
        assert_eq!(announced, standbys.map(String::as_str));
    }
}

#[tokio::test]
async fn a_node_that_the_cluster_cannot_reach_does_not_join() {
    let (first, commands) = Host::first().await;
    for (port, option) in ["--http-listen", "--peer-listen"].into_iter().enumerate() {
        let host = Host::new();
        let number = host.ports.numbers()[port];
        let command = format!("{} {option} 127.0.0.9:{number} --timeout 0s", commands[port]);
        assert_fails(host.start(&command), &format!("cannot reach 127.0.0.1:{number}")).await;
    }
    first.wait_for_voters(&[1]).await;
}

#[test]
fn commands_without_an_endpoint_read_it_from_the_local_node_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    assert!(local_node(&path).is_none());
    let file =
        "cluster = 'c'\nid = 1\ndata = 'd'\nnodes = [{ id = 1, http = 'a:1', peer = 'a:2' }]\n";
    fs::write(&path, file).unwrap();
    assert_eq!(local_node(&path).unwrap().unwrap().url, "http://a:1");

    fs::write(&path, format!("{file}keeep = 3")).unwrap();
    LocalNode::set_default(local_node(&path).unwrap());
    let resolve = |line: &str| {
        let command = Endpoints::augment_args(clap::Command::new("status"));
        let command = command.mut_args(|argument| argument.env(None));
        Endpoints::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap().resolve()
    };
    let error = resolve("status").err().unwrap().to_string();
    assert!(error.contains("node.toml") && error.contains("keeep"), "{error}");
    assert_eq!(resolve("status --endpoint http://b:1").unwrap().endpoints, ["http://b:1/"]);
}

/// The first node has no peers in its configuration file. After losing its disk, the node must
/// rejoin the existing cluster instead of creating a new one.
#[tokio::test]
async fn the_first_node_starts_no_new_cluster_after_it_has_lost_its_disk() {
    let [first, _second, _third] = &start_three_hosts().await;
    first.kill().await;
    fs::remove_dir_all(first.path("lib/data")).unwrap();
    let _node = first.serve();
    wait_for_entry(first).await;
}

#[tokio::test]
async fn joining_requires_a_valid_token() {
    let ((first, commands), (_other, foreign)) = (Host::first().await, Host::first().await);
    let (second, unauthorized, api) = (Host::new(), Host::new(), first.api());
    let token = |command: &str| command.rsplit_once(' ').unwrap().1.to_owned();
    let (valid, foreign) = (token(&commands[0]), token(&foreign[0]));
    let ((secret, pin), (foreign_secret, _)) =
        (valid.split_once('.').unwrap(), foreign.split_once('.').unwrap());
    let admin = first.run_as_operator("tokens create admin --scope admin").succeeds().await;
    let admin = admin.split_whitespace().find(|word| word.starts_with("tk_")).unwrap();
    let operator = fs::read_to_string(first.path("etc/operator.token")).unwrap();
    let expired = token(&first.join_command("--expires-in 1ms").await);
    // Send the expired token first, because the test later looks for this rejection in the admin
    // audit log. A node records its first rejection immediately, but delays later ones by up to a
    // minute.
    let expired_secret = expired.split_once('.').unwrap().0.to_owned();
    let rejected = api.with_token(Some(&expired_secret)).post(1, "/admin/join", "{}").await;
    rejected.problem(401, "unauthenticated");
    for (token, reason) in [
        (secret.to_owned(), "not a whole join token"),
        (foreign.clone(), "the token is for another cluster"),
        (format!("{foreign_secret}.{pin}"), "is wrong, has expired"),
        (expired, "is wrong, has expired"),
        (format!("{admin}.{pin}"), "scope_missing"),
        (format!("{}.{pin}", operator.trim()), "only a join token"),
    ] {
        unauthorized.assert_rejected(&format!("join {} {token}", first.http()), reason).await;
    }
    unauthorized
        .assert_rejected(&format!("join {} {valid}", unauthorized.http()), "cannot connect")
        .await;

    let as_admin = api.with_token(Some(admin));
    as_admin.post(1, "/admin/join-tokens", "{}").await.problem(403, "operator_required");
    let own_scope = r#"{"name":"n","scopes":["join"]}"#;
    as_admin.post(1, "/admin/tokens", own_scope).await.problem(400, "invalid_field");
    api.with_token(Some(secret)).get(1, "/admin/cluster").await.problem(403, "scope_missing");
    first.wait_for_voters(&[1]).await;
    let logins = json!({"type": "login", "userId": expired_secret.split('_').nth(1)});
    wait_until("the expired join token is counted under its id", async || {
        let entries = api.admin_log(1, &logins).await;
        let is_counted = entries.iter().any(|it| it["details"]["expired"].as_u64() > Some(0));
        is_counted.then_some(()).ok_or(format!("{entries:?}"))
    })
    .await;

    second.start(&commands[0]).succeeds().await;
    unauthorized.assert_rejected(&commands[0], "already been used").await;
    let peer = format!("127.0.0.1:{}", second.ports.numbers()[1]);
    let impostor = json!({"secret": "x".repeat(32), "http": second.http(), "peer": peer});
    for path in ["/admin/join", "/admin/join/promote"] {
        let response = api.with_token(Some(secret)).post(1, path, impostor.to_string()).await;
        response.problem(409, "token_used");
    }
    first.wait_for_voters(&[1, 2]).await;

    // The id of a removed node is never reused, even if the same host joins again.
    first.run_as_operator("members remove 2").succeeds().await;
    let admit = async |command: &str, body: &Value| {
        let token = token(command);
        let api = first.api().with_token(token.split('.').next());
        api.post(1, "/admin/join", body.to_string()).await
    };
    let mut assignment = admit(&commands[1], &impostor).await.json()["assignment"].take();
    assert_eq!(std::mem::replace(&mut assignment["id"], 2.into()), 3);
    let (mut returning, unused) = (impostor.clone(), first.join_command("").await);
    returning["assignment"] = assignment;
    admit(&unused, &returning).await.problem(409, "node_removed");

    // Replacing the CA's key file immediately invalidates all existing join tokens, used or not.
    let new = first.path("new").display().to_string();
    run(&["certs", "init", &new, "--cluster", "tallykeep"]).succeeds().await;
    let both = ["etc/ca.crt", "new/ca.crt"].map(|it| fs::read_to_string(first.path(it)).unwrap());
    fs::write(first.path("etc/ca.crt"), both.concat()).unwrap();
    assert_eq!(admit(&commands[1], &impostor).await.status, 200);
    fs::copy(first.path("new/ca.key"), first.path("etc/ca.key")).unwrap();
    for command in [&commands[1], &unused] {
        admit(command, &impostor).await.problem(409, "token_used");
    }
    assert_eq!(admit(&first.join_command("").await, &impostor).await.status, 200);
}

#[tokio::test]
async fn interrupted_join_can_be_retried() {
    let (first, commands) = Host::first().await;
    let mut voters = vec![1];
    let mut hosts = Vec::new();
    // Each host needs three attempts to join. The first fails, because a directory is in the way of
    // the file `obstacle`. The second is killed once the node is running. The third must succeed.
    //
    // The two obstacles cover a failure before and after `join` writes the configuration.
    for (obstacle, needs_new_token) in [("etc/ca.crt", false), ("lib/tallykeep.log", true)] {
        let (host, mut command) = (Host::new(), commands[hosts.len()].clone());
        fs::create_dir_all(host.path(obstacle)).unwrap();
        assert_fails(host.start(&command), obstacle).await;
        first.wait_for_voters(&voters).await;
        Host::new().assert_rejected(&command, "already been used").await;

        fs::remove_dir(host.path(obstacle)).unwrap();
        if needs_new_token {
            let (_other, foreign) = Host::first().await;
            assert_fails(host.start(&foreign[0]), "for another cluster").await;
            command = first.join_command("").await;
        }
        let interrupted = host.start(&command);
        wait_until("the node runs", async || {
            TcpStream::connect(host.http()).map(drop).map_err(|error| error.to_string())
        })
        .await;
        drop(interrupted);
        // Accept the error "already has a node", because the previous attempt may have finished
        // before it was killed.
        let (code, _, stderr) = host.start(&command).output().await;
        assert!(code == Some(0) || stderr.contains("already has a node"), "{stderr}");
        voters.push(voters.len() as u64 + 1);
        first.wait_for_voters(&voters).await;
        hosts.push(host);
    }
}

#[tokio::test]
async fn refreshing_a_recovery_file_never_replaces_its_recovery_key() {
    let (host, _) = Host::first().await;
    let (path, written) = (host.path("etc/recovery.toml"), host.read_toml("etc/recovery.toml"));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let public_key = |file: &toml::Table| {
        let seed = hex::FromHex::from_hex(file["recovery_key"].as_str().unwrap()).unwrap();
        SecretKey::new(&seed).verifier_key("tallykeep/recovery".into(), KeyKind::Cosigner).to_text()
    };
    let configured = host.read_toml("etc/node.toml")["ledger"]["recovery_key"].clone();
    assert_eq!(configured.as_str().unwrap(), public_key(&written));
    let command = format!("init --recovery-file {}", path.display());
    Host::new().assert_rejected(&command, "already exists").await;

    assert!(host.run_as_operator("status").succeeds().await.contains("recovery_file_on_node"));
    fs::rename(&path, host.path("away.toml")).unwrap();
    assert!(!host.api().has_finding(1, "recovery_file_on_node").await);
    fs::rename(host.path("away.toml"), &path).unwrap();
    assert_private(&host.path("lib/data"));

    let refresh = |name: &str, options: &[&str]| {
        let [file, config] = [name, "etc/node.toml"].map(|it| host.path(it).display().to_string());
        run(&[&["config", "recovery-file", &file, "--config", &config], options].concat())
    };
    fs::write(host.path("etc/operator.token"), "changed").unwrap();
    refresh("etc/recovery.toml", &[]).succeeds().await;
    let mut expected = written;
    expected["files"]["operator.token"] = "changed".into();
    assert_eq!(host.read_toml("etc/recovery.toml"), expected);

    // `--new-key` must fail if the file exists. If it silently kept the old key, an operator could
    // believe that a stolen key had been replaced.
    assert_fails(refresh("etc/recovery.toml", &["--new-key"]), "already exists").await;
    assert_fails(refresh("new.toml", &[]), "--new-key").await;
    let printed: toml::Table =
        refresh("new.toml", &["--new-key"]).succeeds().await.parse().unwrap();
    let created = public_key(&host.read_toml("new.toml"));
    assert_eq!(printed["ledger"]["recovery_key"].as_str().unwrap(), created);
    assert_fails(refresh("new.toml", &[]), "another cluster").await;
}

#[tokio::test]
async fn init_restore_keeps_application_credentials_but_invalidates_join_tokens() {
    let old = Host::new();
    old.start("init --dns-name tally.invalid").succeeds().await;
    let join = old.join_command("").await;
    old.api().log(1, r#"{"type":"t","action":"kept"}"#).await;
    let url = old
        .run_as_operator("tokens create shop --scope check --connection-string")
        .succeeds()
        .await;
    let (backup, new) = (old.path("backup.tar").display().to_string(), Host::new());
    let recovery_file = old.path("etc/recovery.toml");
    let init = format!("init --restore {backup} --successor");
    let restore = format!("{init} --recovery-file {}", recovery_file.display());
    let drill = restore.replace("--successor", "--drill");
    new.assert_rejected(&restore, "backup.tar").await;
    old.run_as_operator(&format!("backup {backup}")).succeeds().await;
    let policy = old.save_trust_policy().await;
    old.kill().await;
    new.assert_rejected(&init, "--new-keys").await;
    new.assert_rejected(&format!("{restore} --cluster other"), "does not belong").await;

    let obstacle = new.path("lib/tallykeep.log");
    fs::create_dir_all(&obstacle).unwrap();
    assert_fails(new.start(&restore), "tallykeep.log").await;
    fs::remove_dir(obstacle).unwrap();
    assert_fails(new.start("init"), "was started with the backup").await;
    assert_fails(new.start(&drill), "and --successor").await;
    assert!(new.start(&restore).succeeds().await.contains("members endorse"));
    wait_for_entry(&new).await;
    let url = url.trim().replace(&old.http(), &new.http());
    run(&["check", "alice", "--limit", "5/1m", "--url", &url]).succeeds().await;
    for name in ["allowed_hosts", "auth", "backups", "ledger"] {
        assert_eq!(new.read_toml("etc/node.toml")[name], old.read_toml("etc/node.toml")[name]);
    }
    assert!(!new.path("etc/recovery.toml").exists());
    // A join token that was issued before the restore must be rejected, even though the cluster's
    // CA is unchanged.
    Host::new()
        .assert_rejected(&join.replace(&old.http(), &new.http()), "predates a restore")
        .await;

    let other = Host::new();
    let stdout = other.start(&format!("{init} --new-keys")).succeeds().await;
    let changed = stdout.lines().filter_map(|line| line.strip_prefix("changed")?.split(':').next());
    let changed = Vec::from_iter(changed.map(str::trim));
    assert_eq!(
        changed,
        ["auth.operator_sha256", "backups", "ledger.recovery_key", "tls.ca"],
        "{stdout}"
    );
    assert!(
        stdout.contains("not the CA that") && stdout.contains("not the operator's token"),
        "{stdout}"
    );
    assert!(!stdout.contains("outdated"), "{stdout}");
    let drill_with_new_keys = init.replace("--successor", "--drill --new-keys --nodes 1");
    let stdout = Host::new().start(&drill_with_new_keys).succeeds().await;
    assert!(!stdout.contains("that the backup records"), "{stdout}");
    wait_for_entry(&other).await;
    assert_ne!(other.read_toml("etc/recovery.toml"), old.read_toml("etc/recovery.toml"));

    // The recovery file of another cluster with the same name is accepted only with `--any-recovery-key`.
    let (spare, mut file) = (Host::new(), other.read_toml("etc/recovery.toml"));
    let shared: toml::Table = "archive.url = 's3://a'\nallowed_hosts = ['tally.invalid']\n\
        ledger.witnesses = [{ url = 'u', key = 'k' }]"
        .parse()
        .unwrap();
    file["settings"].as_table_mut().unwrap().extend(shared);
    fs::write(other.path("foreign.toml"), file.to_string()).unwrap();
    let foreign = drill
        .replace(recovery_file.to_str().unwrap(), other.path("foreign.toml").to_str().unwrap());
    spare.assert_rejected(&foreign, "--any-recovery-key").await;
    let foreign = format!("{foreign} --any-recovery-key --accept-unverified");

    // A restore rehearsal (`--drill`) must not write to production services. The command must fail
    // if the environment sets a backup URL, and must ignore such services in the recovery file.
    let variable = [("TALLYKEEP__BACKUPS__URL", "s3://b".as_ref())];
    assert_fails(spare.start_with("127.0.0.1", &foreign, &variable), "for a drill, remove").await;
    assert!(!spare.path("lib/tallykeep.pid").exists(), "no node may have started");
    let stdout = spare.start(&foreign).succeeds().await;
    assert!(stdout.contains("This is a drill") && !stdout.contains("endorse"), "{stdout}");
    wait_for_entry(&spare).await;
    let settings = spare.read_toml("etc/node.toml");
    for name in ["allowed_hosts", "archive", "backups", "ledger"] {
        assert!(!settings.contains_key(name), "{settings}");
    }

    // The restored cluster has new signing keys, so its ledger fails verification against the
    // auditor's old trust policy. It passes once the new keys are endorsed (signed) with the
    // original recovery key.
    let endorse = |owner: &Host, option: &str| {
        let file = owner.path("etc/recovery.toml");
        new.run_as_operator(
            format!("members endorse --recovery-file {} {option}", file.display()).trim(),
        )
    };
    let has_finding =
        async || new.api().get(1, "/admin/cluster").await.text().contains("keys_not_endorsed");
    let wait_for_finding = async |expected: bool| {
        let probe = async || (has_finding().await == expected).then_some(()).ok_or(String::new());
        wait_until("the finding is as expected", probe).await;
    };
    wait_for_finding(true).await;
    assert_fails(endorse(&old, ""), "join the others first").await;
    assert_fails(endorse(&other, "--single-node"), "ledger.recovery_key").await;
    assert!(new.verify_ledger(&policy).await.unwrap_err().contains("was restored"));
    endorse(&old, "--single-node").succeeds().await;
    assert!(new.verify_ledger(&policy).await.unwrap().contains("was restored"));
    wait_for_finding(false).await;
}

#[tokio::test]
async fn init_restores_a_cluster_from_the_sample_backup_of_each_release() {
    let this_build = tempfile::tempdir().unwrap();
    write_samples_to(this_build.path()).await;
    for release in find_releases("recovery.tar.gz").into_iter().chain([this_build.path().into()]) {
        let host = Host::new();
        unpack(&release.join("recovery.tar.gz"), host.root.path());
        let dir = host.path("recovery").display().to_string();
        let key = format!("--recovery-file {dir}/recovery.toml");
        let mut init = format!("init --restore {dir}/backup.tar --successor {key}");
        // Release 0.3 does not sign its backups.
        if release.ends_with("0.3.0") {
            assert_fails(host.start(&init), "--accept-unverified").await;
            init += " --accept-unverified";
        }
        host.start(&init).succeeds().await;
        let token = fs::read_to_string(host.path("recovery/token")).unwrap();
        let application = host.api().with_token(Some(&token));
        application.check(1, "alice", 5, 60_000).await.assert_allowed(5, 4);
        host.run_as_operator(&format!("members endorse {key} --single-node")).succeeds().await;
        host.verify_ledger(&host.path("recovery/policy")).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "writes tests/data/formats"]
async fn write_samples_of_backup_and_recovery_file_for_this_release() {
    write_samples_to(&current_release()).await;
}

async fn write_samples_to(release: &Path) {
    let (host, _) = Host::first().await;
    let (api, dir) = (host.api(), host.path("recovery"));
    fs::create_dir(&dir).unwrap();
    let token = api.post(1, "/admin/tokens", r#"{"name":"shop","scopes":["check"]}"#).await.json();
    fs::write(dir.join("token"), token["token"].as_str().unwrap()).unwrap();
    api.wait_status(1, "/ledger/tlog/policy", 200).await;
    fs::copy(host.save_trust_policy().await, dir.join("policy")).unwrap();
    host.run_as_operator(&format!("backup {}/backup.tar", dir.display())).succeeds().await;
    fs::copy(host.path("etc/recovery.toml"), dir.join("recovery.toml")).unwrap();
    pack(release, host.root.path(), "recovery");
}

#[tokio::test]
async fn a_node_gets_a_certificate_for_its_new_address_and_renews_it() {
    let (host, _) = Host::first().await;
    host.kill().await;
    let config = fs::read_to_string(host.path("etc/node.toml")).unwrap();
    let config = config
        .replace("127.0.0.1", "127.0.0.9")
        .replace("[tls.ca]", "[tls.ca]\nlifetime = \"30s\"");
    fs::write(host.path("etc/node.toml"), config).unwrap();
    let _node = host.serve();
    let token = fs::read_to_string(host.path("etc/operator.token")).unwrap();
    let url = format!("https://127.0.0.9:{}", host.ports.numbers()[0]);
    let trust = Trust::from_file(&host.path("etc/ca.crt")).unwrap();
    let expiry_ms = async || {
        let api = Api::trusting(&trust, vec![url.clone()]).with_token(Some(token.trim()));
        let cluster =
            api.try_get(1, "/admin/cluster").await.map_err(|error| error.to_string())?.json();
        let certificates = cluster["certificates"].as_array().unwrap();
        assert!(certificates.len() == 2 && certificates.iter().all(|one| one["renews"] == true));
        Ok(certificates.iter().map(|one| one["notAfter"].as_u64().unwrap()).min().unwrap())
    };
    let first_ms = wait_until("the node responds at its new address", expiry_ms).await;
    wait_until("both certificates are renewed", async || {
        if expiry_ms().await? > first_ms + 5000 { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_string_contains_the_dns_name_the_node_addresses_the_ca_and_the_token() {
    let (first, second) = (Host::new(), Host::new());
    first.start("init --dns-name tally.invalid").succeeds().await;
    second.start(&first.join_command("").await).succeeds().await;
    second.api().wait_status(1, "/readyz", 200).await;
    let trust = Trust::from_file(&first.path("etc/ca.crt")).unwrap();
    for (name, is_valid) in [("tally.invalid", true), ("tallykeep.internal", true), ("a.b", false)]
    {
        let stream = tokio::net::TcpStream::connect(second.http()).await.unwrap();
        assert_eq!(trust.connect(name, stream).await.is_ok(), is_valid, "{name}");
    }

    assert!(!first.api().has_finding(1, "token_expires").await, "join tokens are exempt");
    let create = "tokens create shop --scope check --expires-in 1h --connection-string";
    let url = first.run_as_operator(create).succeeds().await;
    let (url, port) = (url.trim(), first.ports.numbers()[0]);
    let hosts = format!("@tally.invalid:{port},{},{}?ca=", first.http(), second.http());
    assert!(url.starts_with("tallykeep+https://tk_") && url.contains(&hosts), "{url}");
    run(&["check", "alice", "--limit", "5/1m", "--url", url]).succeeds().await;
    assert_fails(run(&["query", "--url", url]), "does not have the scope").await;
    assert_fails(first.run_as_operator(&format!("status --url {url}")), "cannot be combined").await;
    assert!(first.api().has_finding(1, "token_expires").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_rejects_requests_from_a_worker_of_another_wrangler_environment() {
    let host = Host::new();
    let wrangler = r#"
        name = "shop"
        migrations = [{ tag = "v1", new_classes = ["RateLimiter"] }]
        env.prod.durable_objects.bindings = [{ name = "L", class_name = "RateLimiter", script_name = "shop-prod" }]
    "#;
    let file = host.path("wrangler.toml");
    fs::write(&file, wrangler).unwrap();
    host.start(&format!("init --wrangler {} --env prod", file.display())).succeeds().await;
    let check = async |api: Api, path, name, value| {
        let request = api.request(Method::POST, 1, path).header::<&str, &str>(name, value);
        Response::fetch(request.body(check_body("a", 5, 600_000))).await.unwrap()
    };
    for path in ["/check", "/do/L/name/a/check"] {
        let rejected = check(host.api(), path, "tallykeep-script", "shop-staging").await;
        assert!(rejected.problem(403, "script_not_allowed").contains("shop-prod"));
    }
    let allowed = check(host.api(), "/check", "tallykeep-script", "shop%2Dprod").await;
    allowed.assert_allowed(5, 4);

    let discovery = check(host.api(), "/check", "tallykeep-discover", "true").await;
    assert_eq!(discovery.header("tallykeep-members"), format!("https://{}", host.http()));
    let anonymous =
        check(host.api().with_token(None), "/check", "tallykeep-discover", "true").await;
    assert!(
        [allowed, anonymous]
            .iter()
            .all(|response| !response.headers.contains_key("tallykeep-members"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_accepts_a_wrangler_file_with_only_ratelimit_bindings() {
    let host = Host::new();
    let wrangler = r#"{
        "name": "shop", // Its only binding is Cloudflare's own.
        "ratelimits": [{ "name": "API", "namespace_id": "1", "simple": { "limit": 5, "period": 60 } }],
    }"#;
    let file = host.path("wrangler.jsonc");
    fs::write(&file, wrangler).unwrap();
    host.start(&format!("init --wrangler {}", file.display())).succeeds().await;
    let api = host.api();
    let request = api.request(Method::POST, 1, "/do/RATE_LIMITER/name/a/check");
    let request = request.header("tallykeep-script", "shop").body(check_body("a", 5, 600_000));
    Response::fetch(request).await.unwrap().assert_allowed(5, 4);
    api.log(1, r#"{"type":"t","action":"a"}"#).await;
}
