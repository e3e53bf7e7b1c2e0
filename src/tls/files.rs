//! Reads and parses PEM files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::RootCertStore;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use tallykeep_primitives::shell::shell_quote;
use tallykeep_runtime::clock::{Clock, SystemClock};

use super::authority::Authority;
use crate::bounds::PEM_BYTES_MAX;

/// The PEM files of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The CAs that may sign the other side's certificate; `None` if it needs no certificate.
    pub ca: Option<PathBuf>,
    /// The certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// If set, `certificate` and `key` belong to a CA, which the node uses to issue the listener's own certificate.
    pub issuance: Option<Issuance>,
}

/// The parameters of the certificate that a node issues to itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuance {
    /// The cluster's name.
    pub cluster: String,
    /// The node's id.
    pub id: u64,
    /// The names and addresses at which clients reach the node.
    pub hosts: Vec<String>,
    /// How long the certificate is valid, in ms.
    pub lifetime_ms: u64,
}

/// Why a file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", .path.display())]
pub struct Error {
    path: PathBuf,
    message: String,
}

impl Error {
    pub(super) fn new(path: &Path, message: impl ToString) -> Self {
        Self { path: path.to_owned(), message: message.to_string() }
    }
}

/// The contents of [`Files`], compared to detect changes. It does not implement `Debug`, because it contains a private
/// key.
#[derive(Clone, PartialEq, Eq)]
pub struct FileContents {
    ca: Option<Vec<u8>>,
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
}

/// The certificates and the private key parsed from [`FileContents`].
pub(super) struct ParsedFiles {
    pub(super) ca: Option<Ca>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) renew_ms: Option<u64>,
}

/// The CA certificates from one PEM file.
pub(super) struct Ca {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    pub(super) roots: Arc<RootCertStore>,
}

impl Files {
    /// Reads all files.
    pub(super) fn read(&self) -> Result<FileContents, Error> {
        Ok(FileContents {
            ca: self.ca.as_deref().map(read).transpose()?,
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
        })
    }

    /// Parses the files' contents. If `issuance` is set, each call generates a new key and certificate.
    pub(super) fn parse(&self, contents: &FileContents) -> Result<ParsedFiles, Error> {
        let ca = match (&self.ca, &contents.ca) {
            (Some(path), Some(bytes)) => Some(parse_authorities(path, bytes)?),
            _ => None,
        };
        let Some(Issuance { cluster, id, hosts, lifetime_ms }) = &self.issuance else {
            let (chain, key) = self.parse_key_pair(&contents.certificate, &contents.key)?;
            return Ok(ParsedFiles { ca, chain, key, renew_ms: None });
        };
        let now_ms = SystemClock::new().wall_ms();
        let authority = Authority::parse(self, contents, now_ms)?;
        let own = authority.issue((cluster, *id), hosts, now_ms + lifetime_ms);
        let own = own.map_err(|why| Error::new(&self.certificate, why))?;
        let (mut chain, key) =
            self.parse_key_pair(own.certificate.as_bytes(), own.key.as_bytes())?;
        chain.push(authority.certificate);
        // Renews early, which tolerates a clock that is behind by two thirds of the lifetime.
        Ok(ParsedFiles { ca, chain, key, renew_ms: Some(now_ms + lifetime_ms / 3) })
    }

    fn parse_key_pair(
        &self,
        certificate: &[u8],
        key: &[u8],
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), Error> {
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| {
            // PKCS #8 has this word in its label, and the older format of OpenSSL in a header.
            match String::from_utf8_lossy(key).contains("ENCRYPTED") {
                true => {
                    let path = shell_quote(&self.key.to_string_lossy());
                    let command = format!("openssl pkey -in {path} -out decrypted.key");
                    Error::new(&self.key, format!("has a passphrase: remove it with `{command}`"))
                }
                false => Error::new(&self.key, describe_pem_error(&error, "private key")),
            }
        })?;
        Ok((parse_certificates(&self.certificate, certificate)?, key))
    }

    /// Returns true if users other than the key file's owner and group can access the file.
    pub(super) fn is_key_exposed(&self) -> bool {
        use std::os::unix::fs::PermissionsExt;
        std::fs::metadata(&self.key).is_ok_and(|file| file.permissions().mode() & 0o007 != 0)
    }
}

/// Reads a file of at most [`PEM_BYTES_MAX`] bytes.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(PEM_BYTES_MAX + 1).read_to_end(&mut bytes))
        .and_then(|_| match bytes.len() as u64 > PEM_BYTES_MAX {
            true => Err(io::Error::other(format!("more than {} bytes", PEM_BYTES_MAX))),
            false => Ok(()),
        })
        .map_err(|error| Error::new(path, error))?;
    Ok(bytes)
}

pub(super) fn parse_certificates(
    path: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let read = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    match read {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(Error::new(path, describe_pem_error(&PemError::NoItemsFound, "certificate"))),
        Err(error) => Err(Error::new(path, describe_pem_error(&error, "certificate"))),
    }
}

pub(super) fn parse_authorities(path: &Path, pem: &[u8]) -> Result<Ca, Error> {
    let certificates = parse_certificates(path, pem)?;
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| Error::new(path, error))?;
    }
    Ok(Ca { certificates, roots: Arc::new(roots) })
}

pub(super) fn to_pem(certificate: &CertificateDer<'_>) -> String {
    let base64 = STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
}

/// Describes a PEM parse error without quoting the file. `expected` names the item that the file should contain.
fn describe_pem_error(error: &PemError, expected: &str) -> String {
    match error {
        PemError::NoItemsFound => format!("contains no {expected} in PEM format"),
        PemError::Base64Decode(_) => format!("contains a {expected} with invalid Base64"),
        PemError::MissingSectionEnd { .. } => format!("contains a truncated {expected}"),
        _ => "is not in PEM format".to_owned(),
    }
}
