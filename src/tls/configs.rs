//! The configurations of rustls. The provider is `ring`, with its default ciphers.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DEFAULT_VERSIONS, RootCertStore, ServerConfig};

use super::files::{Ca, ParsedFiles};

/// Protocols of the listener for clients, in order of preference.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

#[expect(
    deprecated,
    reason = "rustls prefers aws-lc, which is large, and signatures need ring anyway"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Installs `ring` as the default crypto provider, for libraries that open their own connections. Repeated calls have
/// no effect.
pub fn install_provider() {
    // An error means that there is one already.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// TLS between peers: version 1.3, with a certificate on both sides. Sessions are not resumed, because a resumed
/// session would skip the check of the certificate, even after its CA was removed.
pub struct PeerConfigs {
    pub(super) cluster: String,
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) identity: CertifiedKey,
    pub(super) roots: Arc<RootCertStore>,
}

impl PeerConfigs {
    /// Builds both configurations. First verifies this node's own certificate, for `name`, as its peers will do.
    ///
    /// # Errors
    /// If peers would reject the certificate, or the key does not match it.
    pub(super) fn new(
        parsed: ParsedFiles,
        cluster: &str,
        name: &ServerName<'_>,
    ) -> Result<Self, String> {
        let ParsedFiles { ca, chain, key, .. } = parsed;
        let Ca { roots, .. } = ca.ok_or("peers need a CA")?;
        let provider = provider();
        let text = |error: rustls::Error| error.to_string();

        let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| error.to_string())?;
        let called = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| error.to_string())?;
        let (own, between) = chain.split_first().ok_or("no certificate")?;
        let now = UnixTime::now();
        let own_side = |error: rustls::Error| format!("peers would reject this node: {error}");
        called.verify_server_cert(own, between, name, &[], now).map_err(own_side)?;
        callers.verify_client_cert(own, between, now).map_err(own_side)?;

        let identity =
            CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider).map_err(text)?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(text)?
            .with_client_cert_verifier(callers)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(text)?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(text)?
            .with_webpki_verifier(called)
            .with_client_auth_cert(chain, key)
            .map_err(text)?;
        client.resumption = Resumption::disabled();
        Ok(Self {
            cluster: cluster.to_owned(),
            server: Arc::new(server),
            client: Arc::new(client),
            identity,
            roots,
        })
    }
}

/// Builds the configuration of the client listener: TLS 1.2 or 1.3, without client certificates.
pub(super) fn client_listener_config(parsed: ParsedFiles) -> Result<ServerConfig, String> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(DEFAULT_VERSIONS)
        .and_then(|builder| {
            builder.with_no_client_auth().with_single_cert(parsed.chain, parsed.key)
        })
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = ALPN.map(<[u8]>::to_vec).to_vec();
    Ok(config)
}

/// The CAs that the operating system trusts.
pub(super) fn system_roots() -> Result<RootCertStore, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(found.certs);
    if added > 0 {
        return Ok(roots);
    }
    let why = found.errors.first().map_or_else(String::new, |error| format!(": {error}"));
    Err(format!("this system has no CA certificates{why}"))
}

/// Checks that a certificate is valid for `name`.
pub(super) fn check_name(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), String> {
    rustls::server::ParsedCertificate::try_from(certificate)
        .and_then(|parsed| rustls::client::verify_server_name(&parsed, name))
        .map_err(|error| error.to_string())
}
