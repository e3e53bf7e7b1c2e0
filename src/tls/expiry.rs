//! Certificate expiry times, and the urgency of renewal.

use tallykeep_primitives::duration::DAY_MS;

use super::certificate::Certificate;
use super::files::{Error, Files, ParsedFiles};

/// A warning is logged when fewer than this many days of validity are left.
const WARN_DAYS: u64 = 30;
/// An error is logged when fewer than this many days of validity are left.
const ERROR_DAYS: u64 = 7;

/// When the certificates in use expire, in ms since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Expiry of the node's certificate, or of an intermediate certificate if that is earlier.
    pub certificate_ms: u64,
    /// Expiry of the CA that issues the node's certificates, or otherwise of the trusted CA that expires last.
    pub ca_ms: Option<u64>,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// When the node renews the certificate. Present only if the node has issued it to itself.
    pub renew_ms: Option<u64>,
}

/// How urgent a renewal is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// There is enough time.
    None,
    /// Less than 30 days are left.
    Warn,
    /// Less than 7 days are left.
    Error,
}

impl Expiry {
    pub(super) fn from_files(parsed: &ParsedFiles, files: &Files) -> Result<Self, Error> {
        let invalid = |why| Error::new(&files.certificate, why);
        let chain = parsed.chain.iter().map(Certificate::from_der).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(invalid)?;
        let certificate_ms = chain.iter().map(|one| one.not_after_ms).min().unwrap_or(0);
        let issuer_ms = parsed.renew_ms.and(chain.last()).map(|issuer| issuer.not_after_ms);
        let serial = chain.into_iter().next().map_or_else(String::new, |own| own.serial);
        let mut ca_ms = None;
        if let (Some(ca), Some(path)) = (&parsed.ca, &files.ca) {
            for der in &ca.certificates {
                let one = Certificate::from_der(der).map_err(|why| Error::new(path, why))?;
                ca_ms = ca_ms.max(Some(one.not_after_ms));
            }
        }
        let ca_ms = issuer_ms.or(ca_ms);
        Ok(Self { certificate_ms, ca_ms, serial, renew_ms: parsed.renew_ms })
    }

    /// Returns how urgent a renewal is at `now_ms`, and a message that describes the expiry.
    pub fn urgency_at(&self, now_ms: u64) -> (Urgency, String) {
        // A certificate that the node issues to itself needs an operator only if its renewal has failed.
        let renews = self.renew_ms.is_some() && now_ms <= self.certificate_ms;
        let ca = self.ca_ms.filter(|ca_ms| *ca_ms < self.certificate_ms || renews);
        let (what, end_ms) = match ca {
            Some(ca_ms) => ("the CA", ca_ms),
            None => ("the certificate", self.certificate_ms),
        };
        let Some(left_ms) = end_ms.checked_sub(now_ms) else {
            return (Urgency::Error, format!("{what} has expired"));
        };
        let days = left_ms / DAY_MS;
        let urgency = match days {
            0..ERROR_DAYS => Urgency::Error,
            ERROR_DAYS..WARN_DAYS => Urgency::Warn,
            _ => Urgency::None,
        };
        (urgency, format!("{what} expires in {days} days"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_warnings_use_the_earlier_of_the_certificate_and_ca_expiry_dates() {
        let now_ms = 1_000 * DAY_MS;
        let urgency = |certificate_days: u64, ca_days: Option<u64>| {
            let expiry = Expiry {
                certificate_ms: now_ms + certificate_days * DAY_MS,
                ca_ms: ca_days.map(|days| now_ms + days * DAY_MS),
                serial: String::new(),
                renew_ms: None,
            };
            expiry.urgency_at(now_ms)
        };
        assert_eq!(urgency(30, None).0, Urgency::None);
        assert_eq!(urgency(29, None), (Urgency::Warn, "the certificate expires in 29 days".into()));
        assert_eq!(urgency(7, Some(365)).0, Urgency::Warn);
        assert_eq!(urgency(6, Some(365)).0, Urgency::Error);
        assert_eq!(urgency(365, Some(6)), (Urgency::Error, "the CA expires in 6 days".into()));
        let expired = Expiry {
            certificate_ms: now_ms - 1,
            ca_ms: None,
            serial: String::new(),
            renew_ms: None,
        };
        assert_eq!(
            expired.urgency_at(now_ms),
            (Urgency::Error, "the certificate has expired".into())
        );
    }
}
