//! Counts rejected logins, and records them in at most one entry per source and minute.
//!
//! A flood of them is therefore visible, but does not fill the disk. Counts that could not be written are carried over
//! to the next entry.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::record::AdminLog;
use super::table::{AuthFailure, Bearer};
use crate::bounds::{
    REJECTED_LOGINS_INTERVAL, REJECTED_LOGINS_LINGER, REJECTED_LOGINS_SOURCES_MAX,
};

/// The number of rejected requests from one source, by reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Counts {
    missing: u64,
    invalid: u64,
    expired: u64,
    /// Number of requests whose token is valid, but lacks the required permission.
    forbidden: u64,
    /// The id and the name of the token of the last forbidden request.
    bearer: Option<(String, String)>,
}

impl Counts {
    fn add(&mut self, other: Self) {
        self.missing += other.missing;
        self.invalid += other.invalid;
        self.expired += other.expired;
        self.forbidden += other.forbidden;
        self.bearer = other.bearer.or(self.bearer.take());
    }

    /// Builds the audit entry for these counts.
    fn to_entry(&self, source: Option<IpAddr>) -> Value {
        let Self { missing, invalid, expired, forbidden, bearer } = self;
        let count = missing + invalid + expired + forbidden;
        let mut details = json!({"count": count, "missing": missing, "invalid": invalid,
            "expired": expired, "forbidden": forbidden});
        let mut entry = json!({"type": "login", "action": "refused"});
        if let Some((id, name)) = bearer {
            entry["userId"] = json!(id);
            details["tokenName"] = json!(name);
        }
        match source {
            Some(ip) => entry["ip"] = json!(ip),
            None => details["sources"] = json!("further ones"),
        }
        entry["details"] = details;
        entry
    }
}

/// The rejected requests that have not been recorded yet.
#[derive(Default)]
struct PendingCounts {
    sources: HashMap<IpAddr, Counts>,
    /// The combined counts of all sources beyond [`REJECTED_LOGINS_SOURCES_MAX`].
    others: Counts,
}

impl PendingCounts {
    fn add(&mut self, source: Option<IpAddr>, counts: Counts) {
        let is_room = self.sources.len() < REJECTED_LOGINS_SOURCES_MAX;
        match source.filter(|ip| is_room || self.sources.contains_key(ip)) {
            Some(ip) => self.sources.entry(ip).or_default().add(counts),
            None => self.others.add(counts),
        }
    }

    fn take(&mut self) -> Vec<(Option<IpAddr>, Counts)> {
        let Self { sources, others } = std::mem::take(self);
        let others = Some((None, others)).filter(|(_, counts)| *counts != Counts::default());
        sources.into_iter().map(|(ip, counts)| (Some(ip), counts)).chain(others).collect()
    }
}

/// Aggregates the requests that a node rejected because of their token, for the admin audit log.
#[derive(Default)]
pub(super) struct RejectedLogins {
    pending: Mutex<PendingCounts>,
    added: Notify,
}

impl RejectedLogins {
    /// Counts a request without a valid token.
    pub(super) fn count_unauthenticated(&self, source: IpAddr, reason: AuthFailure) {
        let mut counts = Counts::default();
        match reason {
            AuthFailure::Missing => counts.missing = 1,
            AuthFailure::Invalid => counts.invalid = 1,
            AuthFailure::Expired => counts.expired = 1,
        }
        self.add_counts(Some(source), counts);
    }

    /// Counts a request whose token is valid, but lacks the required permission.
    pub(super) fn count_forbidden(&self, source: IpAddr, bearer: &Bearer) {
        let bearer = Some((bearer.id.clone(), bearer.token.name.clone()));
        self.add_counts(Some(source), Counts { forbidden: 1, bearer, ..Counts::default() });
    }

    fn add_counts(&self, source: Option<IpAddr>, counts: Counts) {
        self.pending.lock().add(source, counts);
        self.added.notify_one();
    }

    /// Periodically writes the counts to the admin audit log. Never returns.
    pub(super) async fn run(&self, record: &AdminLog) {
        loop {
            self.added.notified().await;
            sleep(REJECTED_LOGINS_LINGER).await;
            let seen = self.pending.lock().take();
            for (source, counts) in seen {
                let written = record.write(&counts.to_entry(source)).await;
                if let Err(error) = written {
                    tracing::warn!(%error, "cannot write rejected logins to the audit log yet");
                    self.add_counts(source, counts);
                }
            }
            sleep(REJECTED_LOGINS_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: usize) -> IpAddr {
        IpAddr::from([10, 0, 0, u8::try_from(last).unwrap()])
    }

    #[test]
    fn a_flood_comes_to_few_entries_and_nothing_is_lost() {
        let logins = RejectedLogins::default();
        for number in 0..1000 {
            logins.count_unauthenticated(ip(number % 100), AuthFailure::Invalid);
            logins.count_unauthenticated(ip(0), AuthFailure::Missing);
        }
        let seen = logins.pending.lock().take();
        assert_eq!(seen.len(), REJECTED_LOGINS_SOURCES_MAX + 1);
        let sum = |of: fn(&Counts) -> u64| seen.iter().map(|(_, counts)| of(counts)).sum::<u64>();
        assert_eq!((sum(|one| one.missing), sum(|one| one.invalid)), (1000, 1000));
        let first = seen.iter().find(|(source, _)| *source == Some(ip(0))).unwrap();
        assert_eq!((first.1.missing, first.1.invalid), (1000, 10));
        assert!(logins.pending.lock().take().is_empty());
        // Counts that are put back are added to the new ones.
        logins.count_unauthenticated(ip(0), AuthFailure::Expired);
        for (source, counts) in seen {
            logins.add_counts(source, counts);
        }
        let again = logins.pending.lock().take();
        let first = again.iter().find(|(source, _)| *source == Some(ip(0))).unwrap();
        assert_eq!((first.1.missing, first.1.expired), (1000, 1));
    }

    #[test]
    fn an_entry_says_how_many_and_from_where() {
        let bearer = Some(("00ff".to_owned(), "ci".to_owned()));
        let counts = Counts { invalid: 2, forbidden: 1, bearer, ..Counts::default() };
        let expected = json!({"type": "login", "action": "refused", "userId": "00ff",
            "ip": "10.0.0.7", "details": {"count": 3, "missing": 0, "invalid": 2, "expired": 0,
            "forbidden": 1, "tokenName": "ci"}});
        assert_eq!(counts.to_entry(Some(ip(7))), expected);
        let entry = Counts { missing: 1, ..Counts::default() }.to_entry(None);
        assert!(entry.get("ip").is_none() && entry.get("userId").is_none(), "{entry}");
    }
}
