//! Why a TLS client has refused a server.

use std::error::Error;
use std::io;

use rustls::CertificateError;

/// Why a TLS client has refused a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No trusted CA has signed the certificate.
    UnknownCa,
    /// The certificate is for other names than the one that the client has connected to.
    WrongName,
    /// The certificate has expired, by the client's clock.
    Expired,
    /// The certificate is not valid yet, by the client's clock.
    NotYetValid,
    /// The server does not speak TLS.
    NoTls,
}

impl Refusal {
    /// The refusal among the causes of `error`, if there is one.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        // `source` of an I/O error skips the error that it wraps.
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Self::of(error.get_ref()?);
        }
        let certificate = match error.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(certificate)) => certificate,
            Some(rustls::Error::InvalidMessage(_)) => return Some(Self::NoTls),
            _ => return Self::of(error.source()?),
        };
        match certificate {
            // The signature is bad if a trusted CA has the same name as the issuer, but another key.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Some(Self::UnknownCa)
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Some(Self::WrongName)
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                Some(Self::Expired)
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                Some(Self::NotYetValid)
            }
            _ => None,
        }
    }
}
