//! A cluster's own CA, and the certificates that it issues. Keys are ECDSA on P-256, which every TLS library supports.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::CertificateDer;

use tallykeep_primitives::duration::DAY_MS;

use super::certificate::Certificate;
use super::files::{Error, FileContents, Files, parse_certificates};
use super::name::node_dns_name;
use super::pin::{Fingerprint, fingerprint};
use crate::bounds::CA_DAYS;

/// The prefix of a CA's common name. A random number follows the prefix, so that the name is unique. A client that
/// trusts another CA then reports an unknown issuer instead of a bad signature.
pub(super) const NAME: &str = "tallykeep CA ";
/// A name in the certificate of every node, for proxies such as nginx, which verify all servers of a group against one
/// name. It is never resolved.
pub(super) const SHARED_DNS_NAME: &str = "tallykeep.internal";
/// How far a new CA's validity is backdated, for machines whose clocks are behind.
const BACKDATED_MS: u64 = 60 * 60 * 1000;

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub struct PemPair {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(super) certificate: CertificateDer<'static>,
    cluster: String,
    not_before_ms: u64,
    not_after_ms: u64,
}

impl Authority {
    /// Creates a CA for the nodes of `cluster`. Also returns its certificate and key as PEM.
    ///
    /// # Errors
    /// If no key can be generated.
    pub fn create(cluster: &str, now_ms: u64) -> Result<(Self, PemPair), String> {
        let key = KeyPair::generate().map_err(creation_error)?;
        let name = format!("{NAME}{:08x}", rand::random::<u32>());
        let not_before_ms = now_ms.saturating_sub(BACKDATED_MS);
        let not_after_ms = now_ms + u64::from(CA_DAYS) * DAY_MS;
        let mut params = certificate_params(&name, cluster, not_before_ms, not_after_ms);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let signed = params.self_signed(&key).map_err(creation_error)?;
        let pair = PemPair { certificate: signed.pem(), key: key.serialize_pem() };
        let issuer = Issuer::new(params, key);
        let cluster = cluster.to_owned();
        let certificate = signed.into();
        Ok((Self { issuer, certificate, cluster, not_before_ms, not_after_ms }, pair))
    }

    /// Loads a CA that [`Self::create`] generated. The certificate file may contain other CAs too.
    ///
    /// # Errors
    /// If the files cannot be read, do not belong together, or the CA has expired at `now_ms`.
    pub fn load(files: &Files, now_ms: u64) -> Result<Self, Error> {
        Self::parse(files, &files.read()?, now_ms)
    }

    pub(super) fn parse(
        files: &Files,
        contents: &FileContents,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let invalid = |why: &str| Error::new(&files.certificate, why);
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&contents.key))
            .map_err(|_| Error::new(&files.key, "contains no private key of a CA in PEM format"))?;
        let all = parse_certificates(&files.certificate, &contents.certificate)?.into_iter();
        let mut all = all.filter_map(|der| Some((Certificate::from_der(&der).ok()?, der)));
        let (found, certificate) = all
            .find(|(one, _)| one.public_key == key.public_key_raw())
            .ok_or_else(|| invalid("does not match the private key"))?;
        let Certificate { common_name, organization, is_ca, not_before_ms, not_after_ms, .. } =
            found;
        let name = common_name.filter(|name| is_ca && name.starts_with(NAME));
        let (Some(name), Some(cluster)) = (name, organization) else {
            return Err(invalid(
                "is not a CA created by `tallykeep init` or by `tallykeep certs init`",
            ));
        };
        if not_after_ms <= now_ms {
            return Err(invalid("has expired"));
        }
        // Only the CA's name is copied into the certificates that it signs.
        let issuer =
            Issuer::new(certificate_params(&name, &cluster, not_before_ms, not_after_ms), key);
        Ok(Self { issuer, certificate, cluster, not_before_ms, not_after_ms })
    }

    /// The name of the cluster for which the CA was created.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the fingerprint of the CA's certificate.
    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.certificate)
    }

    /// Issues a new key and certificate to node `id` of `cluster`, for both server and client authentication. `hosts`
    /// are the names at which clients reach the node. The certificate expires at `not_after_ms`, in ms since the Unix
    /// epoch, or with the CA if that is earlier.
    ///
    /// The certificate is valid from the same time as the CA, so it is accepted even if the issuer's clock is ahead.
    ///
    /// # Errors
    /// If a host is not ASCII, or no key can be generated.
    pub fn issue(
        &self,
        (cluster, id): (&str, u64),
        hosts: &[String],
        not_after_ms: u64,
    ) -> Result<PemPair, String> {
        let key = KeyPair::generate().map_err(creation_error)?;
        let name = node_dns_name(cluster, id);
        let not_after_ms = not_after_ms.min(self.not_after_ms);
        let mut params = certificate_params(&name, cluster, self.not_before_ms, not_after_ms);
        let is_extra = |host: &&String| **host != name && *host != SHARED_DNS_NAME;
        let names = [&name].into_iter().chain(hosts.iter().filter(is_extra));
        let names = names.cloned().chain([SHARED_DNS_NAME.to_owned()]);
        let names = CertificateParams::new(names.collect::<Vec<_>>());
        params.subject_alt_names = names.map_err(creation_error)?.subject_alt_names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(creation_error)?;
        Ok(PemPair { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

fn certificate_params(subject: &str, cluster: &str, from_ms: u64, to_ms: u64) -> CertificateParams {
    let at = |ms: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(ms / 1000);
    let mut params = CertificateParams::default();
    params.not_before = at(from_ms);
    params.not_after = at(to_ms);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, subject);
    params
}

fn creation_error(error: rcgen::Error) -> String {
    format!("cannot create a certificate: {error}")
}
