//! A cluster whose nodes and clients speak TLS: it works like any other, and rejects strangers.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use tallykeep_peer::{Call, CallError, Connection, Dial, Identity, Incarnation, Link, Tcp};
use tallykeep_raft::NodeAddress;
use tallykeep_raft::calls::{APPEND, READ_INDEX, SNAPSHOT_BEGIN, STATUS, StatusRequest, VOTE};
use tallykeep_runtime::task_monitor::TaskMonitor;
use tallykeep_tls::{Certificate, node_dns_name};

use crate::support::wait_until;
use crate::support::{
    CLUSTER, Load, Ports, Setup, TestCluster, make_certificates, run, run_to_end,
};

const SECURE: Setup =
    Setup { nodes: 3, spares: 0, settings: String::new(), tls: true, tokens: false };

fn secure_with(settings: &str) -> Setup {
    Setup { settings: settings.to_owned(), ..SECURE }
}

/// The serial numbers of the certificates that a node uses, from `GET /admin/cluster`.
async fn serials(cluster: &TestCluster, id: u64) -> Result<Vec<String>, String> {
    let report = cluster.report(id).await?;
    let certificates = report["certificates"].as_array().ok_or("no certificates")?;
    let serial = |one: &serde_json::Value| one["serial"].as_str().expect("a serial").to_owned();
    Ok(certificates.iter().map(serial).collect())
}

/// A node that lost its disk gets nothing with another cluster's certificates. With its own, which it loads on SIGHUP,
/// it gets a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_gets_a_snapshot_once_it_has_its_certificate() {
    let mut cluster = TestCluster::start_as(secure_with("snapshot_log_bytes = 65536")).await;
    let wiped = cluster.a_follower().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != wiped).collect();
    let load = Load::start(cluster.api(), &others, 4);
    for id in &others {
        cluster.wait_log_cut(*id).await;
    }
    cluster.kill(wiped);
    cluster.wipe(wiped);
    let strangers = cluster.dir().join("strangers");
    make_certificates(&strangers, 3);
    let certs = cluster.dir().join("certs");
    // A separate directory of certificates, so that the other nodes' stay unchanged.
    let own = cluster.dir().join("own");
    fs::create_dir(&own).expect("a directory");
    let put = |from: &Path| {
        for name in ["ca.crt".to_owned(), format!("node{wiped}.crt"), format!("node{wiped}.key")] {
            fs::copy(from.join(&name), own.join(&name)).expect("a copy");
        }
    };
    put(&strangers);
    // It trusts both CAs: its peers must reject it, but its clients must reach it.
    let bundle = ["certs", "strangers"]
        .map(|folder| fs::read_to_string(cluster.dir().join(folder).join("ca.crt")).expect("a CA"));
    fs::write(own.join("ca.crt"), bundle.concat()).expect("a bundle");
    cluster.reconfigure(wiped, "ca = \"certs/ca.crt\"", "ca = \"own/ca.crt\"");
    let pair = |folder: &str| {
        format!("{folder}/node{wiped}.crt\"\nkey = \"{folder}/node{wiped}.key\"\n[tls.clients]")
    };
    cluster.reconfigure(wiped, &pair("certs"), &pair("own"));
    cluster.restart(wiped);

    wait_until("the others have refused the node", async || {
        let is_told = others.iter().any(|id| {
            let log = cluster.log(*id);
            log.lines()
                .any(|line| line.contains("rejected a peer") && line.contains("UnknownIssuer"))
        });
        let knows = cluster.log(wiped).contains("no connection to a peer");
        if is_told && knows { Ok(()) } else { Err(format!("told {is_told}, known {knows}")) }
    })
    .await;
    let report = cluster.report(wiped).await.expect("a report");
    let state = report["nodes"].as_array().expect("nodes").iter().find(|one| one["id"] == wiped);
    let state = state.expect("the node itself");
    assert_eq!(state["role"], "joining", "{report}");
    assert!(state["lastLog"].is_null() && state["applied"].is_null(), "{report}");

    put(&certs);
    cluster.hang_up(wiped);
    cluster.wait_ready_one(wiped).await;
    assert!(cluster.log(wiped).contains("installed a snapshot"));
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), wiped, false).await;
    assert!(record.failures.is_empty(), "the others' clients: {:?}", record.failures);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_renewed_under_load_without_a_failed_request() {
    let mut cluster = TestCluster::start_as(SECURE).await;
    let ids = cluster.ids();
    let load = Load::start(cluster.api(), &ids, 6);
    load.progress(100).await;
    let mut before = Vec::new();
    for id in &ids {
        before.push(serials(&cluster, *id).await.expect("serials"));
    }
    let certs = cluster.dir().join("certs");
    run_to_end(&["certs", "renew", certs.to_str().expect("UTF-8")]);
    // The nodes get no signal: they check the files themselves.
    for (id, before) in ids.iter().zip(&before) {
        wait_until(&format!("node {id} uses its new certificates"), async || {
            let now = serials(&cluster, *id).await?;
            let all_new = now.iter().zip(before).all(|(now, before)| now != before);
            if all_new { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await;
    }
    load.progress(100).await;
    let record = load.stop().await;
    assert!(record.failures.is_empty(), "{:?}", record.failures);
    // New connections between nodes use the new certificates.
    for id in &ids {
        cluster.kill(*id);
        cluster.restart(*id);
        cluster.wait_ready().await;
    }
    record.verify(cluster.api(), 1, false).await;
    cluster.assert_equal_state().await;
}

/// Connects to peers with or without a certificate, and accepts any certificate of theirs.
struct Stranger {
    config: Arc<ClientConfig>,
}

impl Stranger {
    fn with(identity: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>) -> Arc<dyn Dial> {
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Credulous));
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                builder.with_client_auth_cert(vec![certificate], key).expect("a certificate")
            }
        };
        Arc::new(Self { config: Arc::new(config) })
    }
}

impl Dial for Stranger {
    fn dial(&self, _: u64, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (connector, address) = (TlsConnector::from(self.config.clone()), address.to_owned());
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            let name = ServerName::try_from("anybody").expect("a name");
            Ok(Box::new(connector.connect(name, stream).await?) as Box<dyn Connection>)
        })
    }
}

#[derive(Debug)]
struct Credulous;

impl ServerCertVerifier for Credulous {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ring::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Issues a certificate by the CA in `folder`, for both sides of a connection.
fn issue(
    folder: &Path,
    names: &[String],
    change: impl FnOnce(&mut CertificateParams),
) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let key = fs::read_to_string(folder.join("ca.key")).expect("the CA's key");
    let ca = KeyPair::from_pem(&key).expect("a key");
    // The CA's name and key are enough: nothing else of its certificate is in those that it signs.
    let mut authority = CertificateParams::default();
    authority.distinguished_name = DistinguishedName::new();
    authority.distinguished_name.push(DnType::OrganizationName, CLUSTER);
    let own = Certificate::load(&folder.join("ca.crt")).expect("a CA").remove(0);
    let name = own.common_name.expect("a name");
    authority.distinguished_name.push(DnType::CommonName, name);
    let issuer = Issuer::new(authority, ca);
    let mut params = CertificateParams::new(names).expect("names");
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    change(&mut params);
    let key = KeyPair::generate().expect("a key");
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).expect("a key");
    (certificate.der().clone(), key)
}

/// Sends the requests of a peer to node 2, as node 1, and returns the responses.
async fn ask_all(
    dial: Arc<dyn Dial>,
    address: &str,
    incarnation: Option<Incarnation>,
) -> Vec<Result<String, CallError>> {
    let mut responses = Vec::new();
    for kind in
        [STATUS.kind(), VOTE.kind(), APPEND.kind(), READ_INDEX.kind(), SNAPSHOT_BEGIN.kind()]
    {
        let (identity, address) = (Identity::new(CLUSTER, 1, incarnation), address.to_owned());
        let there = Arc::new(move || vec![address.clone()]);
        let (silence, essential) = (Duration::from_secs(2), TaskMonitor::default());
        let link = Link::new(dial.clone(), identity, 2, there, silence, &essential);
        // An empty address: node 1 keeps its known one.
        let request = StatusRequest::new(NodeAddress::default());
        responses.push(link.call(Call::new("ANY", kind), &request).await);
    }
    responses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_are_accepted_as_peers() {
    let cluster = TestCluster::start_as(SECURE).await;
    cluster.api().check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
    let address = cluster.peer_address(2).to_owned();
    let (certs, strangers) = (cluster.dir().join("certs"), cluster.dir().join("strangers"));
    make_certificates(&strangers, 3);
    let own = [node_dns_name(CLUSTER, 1)];
    let as_it_is = |_: &mut CertificateParams| {};

    // The requests are correct: a node gets a response.
    let good = issue(&certs, &own, as_it_is);
    let responses = ask_all(Stranger::with(Some(good)), &address, None).await;
    assert!(responses[0].is_ok(), "{responses:?}");

    let before = cluster.report(2).await.expect("a report");
    let expired = issue(&certs, &own, |params| params.not_after = date_time_ymd(2020, 1, 1));
    let early = issue(&certs, &own, |params| params.not_before = date_time_ymd(2100, 1, 1));
    let servers_only = issue(&certs, &own, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let client_only = issue(&certs, &["app.example".to_owned()], |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    for (whom, dial) in [
        ("who speaks no TLS", Arc::new(Tcp) as Arc<dyn Dial>),
        ("who shows no certificate", Stranger::with(None)),
        ("a node of another CA", Stranger::with(Some(issue(&strangers, &own, as_it_is)))),
        ("a client of this CA", Stranger::with(Some(client_only))),
        (
            "another node",
            Stranger::with(Some(issue(&certs, &[node_dns_name(CLUSTER, 3)], as_it_is))),
        ),
        (
            "a node of another cluster of this CA",
            Stranger::with(Some(issue(&certs, &[node_dns_name("other", 1)], as_it_is))),
        ),
        ("an expired node", Stranger::with(Some(expired))),
        ("a node that is not valid yet", Stranger::with(Some(early))),
        ("a certificate for servers alone", Stranger::with(Some(servers_only))),
    ] {
        let outdated = ask_all(dial.clone(), &address, Some(Incarnation::random())).await;
        for response in ask_all(dial, &address, None).await.into_iter().chain(outdated) {
            let error = response.expect_err(whom);
            // This error shows that the request was not accepted.
            assert!(matches!(error, CallError::Unreachable(_)), "{whom}: {error}");
        }
    }
    assert!(cluster.log(2).contains("rejected a peer"));
    // Only a node can raise the warning about another incarnation.
    assert!(!cluster.api().has_finding(2, "outdated_node").await);
    let node = Stranger::with(Some(issue(&certs, &own, as_it_is)));
    assert!(ask_all(node, &address, Some(Incarnation::random())).await.iter().all(Result::is_err));
    assert!(cluster.api().has_finding(2, "outdated_node").await);
    let after = cluster.report(2).await.expect("a report");
    for unchanged in ["/term", "/leader", "/stateHash/hash"] {
        assert_eq!(before.pointer(unchanged), after.pointer(unchanged), "{unchanged}: {after}");
    }
    cluster.api().check(2, "u", 3, 600_000).await.assert_allowed(3, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_ends_soon_is_warned_of() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..SECURE });
    let certs = cluster.dir().join("certs");
    let certs = certs.to_str().expect("UTF-8");
    run_to_end(&["certs", "renew", certs, "--days", "20"]);
    let shown = run_to_end(&["certs", "show", certs]);
    assert!(shown.contains("node1.crt\n") && shown.contains("19 days left"), "{shown}");
    cluster.restart(1);
    cluster.wait_ready_one(1).await;
    let warnings = |log: String| {
        log.lines().filter(|line| line.contains("the certificate expires in 19 days")).count()
    };
    wait_until("both listeners' certificates are warned of", async || {
        let log = cluster.log(1);
        if warnings(log.clone()) == 2 { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_not_open_to_other_machines_unless_configured() {
    let ports = Ports::reserve(2);
    let [http, peer] = ports.numbers() else { panic!("two ports") };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("node.toml");
    let config = |top: &str, end: &str| {
        let text = format!(
            "cluster = \"{CLUSTER}\"\nid = 1\ndata = \"data\"\n{top}\n[[nodes]]\nid = 1\n\
             http = \"127.0.0.1:{http}\"\npeer = \"127.0.0.1:{peer}\"\n{end}"
        );
        fs::write(&file, text).expect("a file in a temporary directory");
    };
    let path = file.to_str().expect("UTF-8");
    for (top, whom) in [
        (format!("http_listen = \"0.0.0.0:{http}\""), "clients"),
        (format!("peer_listen = \"0.0.0.0:{peer}\""), "peers"),
    ] {
        config(&top, "");
        let (code, _, stderr) = run(&["serve", "--config", path]).output().await;
        assert_eq!(code, Some(1), "{stderr}");
        let told = format!("refusing to listen for {whom} at 0.0.0.0:");
        assert!(stderr.contains(&told) && stderr.contains("--insecure"), "{stderr}");
        assert!(!dir.path().join("data").exists(), "nothing was opened");
    }
    let open = format!("http_listen = \"0.0.0.0:{http}\"");
    for (top, arguments) in [
        (open.clone(), &["serve", "--insecure", "--config", path][..]),
        (format!("{open}\ninsecure = true"), &["serve", "--config", path][..]),
    ] {
        config(&top, "");
        let node = run(arguments);
        wait_until("the node serves, and warns", async || {
            let log = node.stderr();
            let serves = log.contains("serving") && log.contains("WARN");
            if serves && log.contains("insecure: clients") { Ok(()) } else { Err(log) }
        })
        .await;
    }

    // With a bad certificate, the node does not start, and names the file.
    let peers = "[tls.peers]\nca = \"ca.crt\"\ncertificate = \"a.crt\"\nkey = \"a.key\"\n";
    config("", peers);
    run(&["serve", "--config", path]).fails(1, "ca.crt: No such file").await;
    // Another node's certificate is rejected too.
    let certs = dir.path().join("certs");
    make_certificates(&certs, 2);
    let folder = "certs/";
    config(
        "",
        &format!(
            "[tls.peers]\nca = \"{folder}ca.crt\"\ncertificate = \"{folder}node2.crt\"\n\
             key = \"{folder}node2.key\"\n"
        ),
    );
    let (code, _, stderr) = run(&["serve", "--config", path]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&node_dns_name(CLUSTER, 1)), "{stderr}");
}
