//! Parses X.509 certificates for CLI output and expiry warnings.

use std::net::IpAddr;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};
use x509_cert::time::Time;

use super::files::{Error, parse_certificates, read};

/// The fields of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject, as a distinguished name.
    pub subject: String,
    /// The subject's common name, if it has one.
    pub common_name: Option<String>,
    /// The subject's organization, if it has one.
    pub organization: Option<String>,
    /// The issuer, as a distinguished name.
    pub issuer: String,
    /// The serial number, in hexadecimal.
    pub serial: String,
    /// The DNS names and IP addresses among the certificate's subject alternative names.
    pub names: Vec<String>,
    /// Whether it is a CA certificate.
    pub is_ca: bool,
    /// The raw bytes of the subject's public key.
    pub public_key: Vec<u8>,
    /// The start of the validity period, in ms since the Unix epoch.
    pub not_before_ms: u64,
    /// The end of the validity period (inclusive), in ms since the Unix epoch.
    pub not_after_ms: u64,
}

impl Certificate {
    /// Reads all certificates in a PEM file, in order. Fails if there are none.
    ///
    /// # Errors
    /// If the file cannot be read, or something in it is not a certificate.
    pub fn load(path: &Path) -> Result<Vec<Self>, Error> {
        let read = parse_certificates(path, &read(path)?)?;
        read.iter().map(|der| Self::from_der(der).map_err(|why| Error::new(path, why))).collect()
    }

    pub(super) fn from_der(der: &CertificateDer<'_>) -> Result<Self, String> {
        let broken = |error| format!("invalid certificate: {error}");
        let certificate = x509_cert::Certificate::from_der(der).map_err(broken)?;
        let certificate = certificate.tbs_certificate();
        let names = certificate.get_extension::<SubjectAltName>().map_err(broken)?;
        let constraints = certificate.get_extension::<BasicConstraints>().map_err(broken)?;
        let common_name = certificate.subject().common_name().map_err(broken)?;
        let organization = certificate.subject().organization().map_err(broken)?;
        let key = &certificate.subject_public_key_info().subject_public_key;
        Ok(Self {
            subject: certificate.subject().to_string(),
            common_name: common_name.map(|name| name.value().into_owned()),
            organization: organization.map(|name| name.value().into_owned()),
            issuer: certificate.issuer().to_string(),
            serial: hex::encode(certificate.serial_number().as_bytes()),
            names: names.iter().flat_map(|(_, names)| &names.0).filter_map(format_name).collect(),
            is_ca: constraints.is_some_and(|(_, constraints)| constraints.ca),
            public_key: key.raw_bytes().to_vec(),
            not_before_ms: to_unix_ms(certificate.validity().not_before),
            not_after_ms: to_unix_ms(certificate.validity().not_after),
        })
    }
}

/// Formats a DNS name or an IP address. Returns `None` for other kinds of names.
fn format_name(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.as_str().to_owned()),
        GeneralName::IpAddress(address) => {
            let bytes = address.as_bytes();
            let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

fn to_unix_ms(time: Time) -> u64 {
    u64::try_from(time.to_unix_duration().as_millis()).unwrap_or(u64::MAX)
}
