//! The reasons for which a TLS client rejects a server.

use std::error::Error;
use std::io;

use rustls::CertificateError::{
    BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
    NotValidYetContext, UnknownIssuer,
};

/// The reason why a TLS client rejected a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsRejection {
    /// No trusted CA has signed the certificate.
    UnknownCa,
    /// The certificate is not valid for the host name that the client connected to.
    WrongName,
    /// The certificate has expired, by the client's clock.
    Expired,
    /// The certificate is not valid yet, by the client's clock.
    NotYetValid,
    /// The server does not speak TLS.
    NoTls,
}

impl TlsRejection {
    /// Searches `error` and its sources for a TLS rejection.
    pub fn from_error(error: &(dyn Error + 'static)) -> Option<Self> {
        // `source` of an I/O error skips the error that it wraps.
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Self::from_error(error.get_ref()?);
        }
        let certificate = match error.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(certificate)) => certificate,
            Some(rustls::Error::InvalidMessage(_)) => return Some(Self::NoTls),
            _ => return Self::from_error(error.source()?),
        };
        match certificate {
            // The signature is bad if a trusted CA has the same name as the issuer, but another key.
            UnknownIssuer | BadSignature => Some(Self::UnknownCa),
            NotValidForName | NotValidForNameContext { .. } => Some(Self::WrongName),
            Expired | ExpiredContext { .. } => Some(Self::Expired),
            NotValidYet | NotValidYetContext { .. } => Some(Self::NotYetValid),
            _ => None,
        }
    }
}
