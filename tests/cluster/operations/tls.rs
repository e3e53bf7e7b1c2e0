//! Tests that a cluster with TLS works normally, and rejects peers without a valid certificate.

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
use rustls::crypto::{CryptoProvider, ring};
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

use crate::support::{
    CLUSTER, Load, Ports, Setup, TestCluster, make_certificates, run, run_to_end, run_with,
    small_log_variable, wait_until,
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
    let serial = |item: &serde_json::Value| item["serial"].as_str().expect("a serial").to_owned();
    Ok(certificates.iter().map(serial).collect())
}

/// The wiped node first presents another cluster's certificate, and must receive no data. The test
/// then installs the correct certificate and sends SIGHUP to reload it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_receives_a_snapshot_only_after_it_loads_a_certificate_from_the_cluster_ca() {
    let mut cluster = TestCluster::start_as(secure_with("snapshot_log_bytes = 65536")).await;
    let wiped = cluster.follower().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != wiped).collect();
    let load = Load::start(cluster.api(), &others, 4);
    for id in &others {
        cluster.wait_log_truncated(*id).await;
    }
    cluster.kill(wiped);
    cluster.wipe(wiped);
    let foreign_certs = cluster.dir().join("strangers");
    make_certificates(&foreign_certs, 3);
    let certs = cluster.dir().join("certs");
    // Give the node its own certificate directory, so that the other nodes' files stay unchanged.
    let own = cluster.dir().join("own");
    fs::create_dir(&own).expect("a directory");
    let install_certificates = |from: &Path| {
        for name in ["ca.crt".to_owned(), format!("node{wiped}.crt"), format!("node{wiped}.key")] {
            fs::copy(from.join(&name), own.join(&name)).expect("a copy");
        }
    };
    install_certificates(&foreign_certs);
    // Make the node trust both CAs, so that the handshake fails only because its peers reject its
    // certificate. Leave its HTTP certificate unchanged, so that the test can still query it.
    let bundle = ["certs", "strangers"].map(|directory| {
        fs::read_to_string(cluster.dir().join(directory).join("ca.crt")).expect("a CA")
    });
    fs::write(own.join("ca.crt"), bundle.concat()).expect("a bundle");
    cluster.reconfigure(wiped, "ca = \"certs/ca.crt\"", "ca = \"own/ca.crt\"");
    let pair = |directory: &str| {
        format!(
            "{directory}/node{wiped}.crt\"\nkey = \"{directory}/node{wiped}.key\"\n[tls.clients]"
        )
    };
    cluster.reconfigure(wiped, &pair("certs"), &pair("own"));
    cluster.restart(wiped);

    wait_until("a peer has rejected the node", async || {
        let is_rejected = others.iter().any(|id| {
            let log = cluster.log(*id);
            log.lines()
                .any(|line| line.contains("rejected a peer") && line.contains("UnknownIssuer"))
        });
        let is_disconnected = cluster.log(wiped).contains("no connection to a peer");
        if is_rejected && is_disconnected {
            Ok(())
        } else {
            Err(format!("rejected: {is_rejected}, disconnected: {is_disconnected}"))
        }
    })
    .await;
    let report = cluster.report(wiped).await.expect("a report");
    let state = report["nodes"].as_array().expect("nodes").iter().find(|item| item["id"] == wiped);
    let state = state.expect("the node itself");
    assert_eq!(state["role"], "joining", "{report}");
    assert!(state["lastLog"].is_null() && state["applied"].is_null(), "{report}");

    install_certificates(&certs);
    cluster.send_sighup(wiped);
    cluster.wait_ready_one(wiped).await;
    assert!(cluster.log(wiped).contains("installed a snapshot"));
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), wiped, false).await;
    assert!(
        record.failures.is_empty(),
        "requests to the other nodes failed: {:?}",
        record.failures
    );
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
    // Send no SIGHUP, because the nodes must detect the renewed certificate files by themselves.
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
    // Restart each node to force new peer connections, which must work with the renewed
    // certificates.
    for id in &ids {
        cluster.kill(*id);
        cluster.restart(*id);
        cluster.wait_ready().await;
    }
    record.verify(cluster.api(), 1, false).await;
    cluster.assert_equal_state().await;
}

/// Connects to a node's peer port over TLS, with an optional client certificate. It does not verify
/// the node's certificate.
struct TestDialer {
    config: Arc<ClientConfig>,
}

#[expect(deprecated, reason = "the nodes use this provider")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

impl TestDialer {
    fn with(identity: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>) -> Arc<dyn Dial> {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate));
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                builder.with_client_auth_cert(vec![certificate], key).expect("a certificate")
            }
        };
        Arc::new(Self { config: Arc::new(config) })
    }
}

impl Dial for TestDialer {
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
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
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
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Issues a certificate for both server and client authentication, signed by the CA in `directory`.
fn issue(
    directory: &Path,
    names: &[String],
    change: impl FnOnce(&mut CertificateParams),
) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let key = fs::read_to_string(directory.join("ca.key")).expect("the CA's key");
    let ca = KeyPair::from_pem(&key).expect("a key");
    // Rebuild the issuer from the CA's name and key. Signing needs no other field of the CA's
    // certificate.
    let mut authority = CertificateParams::default();
    authority.distinguished_name = DistinguishedName::new();
    authority.distinguished_name.push(DnType::OrganizationName, CLUSTER);
    let own = Certificate::load(&directory.join("ca.crt")).expect("a CA").remove(0);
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

/// Impersonates node 1, and sends a status request and four kinds of Raft requests to node 2.
/// Returns the responses.
async fn send_peer_requests(
    dial: Arc<dyn Dial>,
    address: &str,
    incarnation: Option<Incarnation>,
) -> Vec<Result<String, CallError>> {
    let mut responses = Vec::new();
    for kind in
        [STATUS.kind(), VOTE.kind(), APPEND.kind(), READ_INDEX.kind(), SNAPSHOT_BEGIN.kind()]
    {
        let (identity, address) = (Identity::new(CLUSTER, 1, incarnation), address.to_owned());
        let addresses = Arc::new(move || vec![address.clone()]);
        let (silence_timeout, monitor) = (Duration::from_secs(2), TaskMonitor::default());
        let link = Link::new(dial.clone(), identity, 2, addresses, silence_timeout, &monitor);
        // Send an empty sender address. Node 2 would store any other value as the new address of
        // the real node 1.
        let request = StatusRequest::new(NodeAddress::default());
        responses.push(link.call(Call::new("ANY", kind), &request).await);
    }
    responses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_connections_require_a_valid_node_certificate() {
    let cluster = TestCluster::start_as(SECURE).await;
    cluster.api().check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
    let address = cluster.peer_address(2).to_owned();
    let (certs, foreign_certs) = (cluster.dir().join("certs"), cluster.dir().join("strangers"));
    make_certificates(&foreign_certs, 3);
    let own = [node_dns_name(CLUSTER, 1)];
    let unmodified = |_: &mut CertificateParams| {};

    // As a control, the status request succeeds with a valid node certificate.
    let good = issue(&certs, &own, unmodified);
    let responses = send_peer_requests(TestDialer::with(Some(good)), &address, None).await;
    assert!(responses[0].is_ok(), "{responses:?}");

    let before = cluster.report(2).await.expect("a report");
    let expired = issue(&certs, &own, |params| params.not_after = date_time_ymd(2020, 1, 1));
    let not_yet_valid = issue(&certs, &own, |params| params.not_before = date_time_ymd(2100, 1, 1));
    let servers_only = issue(&certs, &own, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let client_only = issue(&certs, &["app.example".to_owned()], |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    for (case, dial) in [
        ("a peer without TLS", Arc::new(Tcp) as Arc<dyn Dial>),
        ("a peer without a certificate", TestDialer::with(None)),
        ("a node of another CA", TestDialer::with(Some(issue(&foreign_certs, &own, unmodified)))),
        ("a client of this CA", TestDialer::with(Some(client_only))),
        (
            "another node",
            TestDialer::with(Some(issue(&certs, &[node_dns_name(CLUSTER, 3)], unmodified))),
        ),
        (
            "a node of another cluster of this CA",
            TestDialer::with(Some(issue(&certs, &[node_dns_name("other", 1)], unmodified))),
        ),
        ("an expired certificate", TestDialer::with(Some(expired))),
        ("a certificate that is not valid yet", TestDialer::with(Some(not_yet_valid))),
        ("a server-only certificate", TestDialer::with(Some(servers_only))),
    ] {
        let outdated =
            send_peer_requests(dial.clone(), &address, Some(Incarnation::random())).await;
        for response in send_peer_requests(dial, &address, None).await.into_iter().chain(outdated) {
            let error = response.expect_err(case);
            // `Unreachable` means that the connection was rejected, so the node never processed the
            // request.
            assert!(matches!(error, CallError::Unreachable(_)), "{case}: {error}");
        }
    }
    assert!(cluster.log(2).contains("rejected a peer"));
    // A peer that sends a wrong incarnation id (the id changes with each restore) triggers the
    // `outdated_node` warning, but only if the peer has a valid certificate.
    assert!(!cluster.api().has_finding(2, "outdated_node").await);
    let node = TestDialer::with(Some(issue(&certs, &own, unmodified)));
    assert!(
        send_peer_requests(node, &address, Some(Incarnation::random()))
            .await
            .iter()
            .all(Result::is_err)
    );
    assert!(cluster.api().has_finding(2, "outdated_node").await);
    let after = cluster.report(2).await.expect("a report");
    for unchanged in ["/term", "/leader", "/stateHash/hash"] {
        assert_eq!(before.pointer(unchanged), after.pointer(unchanged), "{unchanged}: {after}");
    }
    cluster.api().check(2, "u", 3, 600_000).await.assert_allowed(3, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_warns_about_a_certificate_that_expires_soon() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..SECURE });
    let certs = cluster.dir().join("certs");
    let certs = certs.to_str().expect("UTF-8");
    run_to_end(&["certs", "renew", certs, "--days", "20"]);
    let stdout = run_to_end(&["certs", "show", certs]);
    assert!(stdout.contains("node1.crt\n") && stdout.contains("19 days left"), "{stdout}");
    cluster.restart(1);
    cluster.wait_ready_one(1).await;
    let warnings = |log: String| {
        log.lines().filter(|line| line.contains("the certificate expires in 19 days")).count()
    };
    wait_until("the node warns about both certificates", async || {
        let log = cluster.log(1);
        if warnings(log.clone()) == 2 { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listening_publicly_without_tls_requires_the_insecure_option() {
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
    for (top, audience) in [
        (format!("http_listen = \"0.0.0.0:{http}\""), "clients"),
        (format!("peer_listen = \"0.0.0.0:{peer}\""), "peers"),
    ] {
        config(&top, "");
        let (code, _, stderr) = run(&["serve", "--config", path]).output().await;
        assert_eq!(code, Some(1), "{stderr}");
        let message = format!("refusing to listen for {audience} at 0.0.0.0:");
        assert!(stderr.contains(&message) && stderr.contains("--insecure"), "{stderr}");
        assert!(!dir.path().join("data").exists(), "no data directory was created");
    }
    let open = format!("http_listen = \"0.0.0.0:{http}\"");
    for (top, arguments) in [
        (open.clone(), &["serve", "--insecure", "--config", path][..]),
        (format!("{open}\ninsecure = true"), &["serve", "--config", path][..]),
    ] {
        config(&top, "");
        let node = run_with(arguments, &[small_log_variable()]);
        wait_until("the node serves, and warns", async || {
            let log = node.stderr();
            let serves = log.contains("serving") && log.contains("WARN");
            if serves && log.contains("insecure: clients") { Ok(()) } else { Err(log) }
        })
        .await;
    }

    // If a certificate file is missing, the node does not start, and its error names the file.
    let peers = "[tls.peers]\nca = \"ca.crt\"\ncertificate = \"a.crt\"\nkey = \"a.key\"\n";
    config("", peers);
    run(&["serve", "--config", path]).fails(1, "ca.crt: No such file").await;
    // Another node's certificate is rejected too.
    let certs = dir.path().join("certs");
    make_certificates(&certs, 2);
    let prefix = "certs/";
    config(
        "",
        &format!(
            "[tls.peers]\nca = \"{prefix}ca.crt\"\ncertificate = \"{prefix}node2.crt\"\n\
             key = \"{prefix}node2.key\"\n"
        ),
    );
    let (code, _, stderr) = run(&["serve", "--config", path]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&node_dns_name(CLUSTER, 1)), "{stderr}");
}
