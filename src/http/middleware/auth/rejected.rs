//! Counts the responses with status 401 or 403, and records them in at most one entry per token, source and minute.
//!
//! A flood of them is therefore visible, but does not fill the disk. Counts that could not be written are carried over.
//! Only a known token gets entries of its own, so strangers can neither grow the counts in memory nor hide a token's.

use std::net::IpAddr;

use axum::http::StatusCode;
use indexmap::IndexMap;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::sleep;

use tallykeep_api_types::cluster::secret::OPERATOR;

use super::record::AdminLog;
use super::table::{AuthFailure, Bearer, TokenLabel};
use crate::bounds::{
    REJECTED_LOGINS_ENTRIES_MAX, REJECTED_LOGINS_INTERVAL, REJECTED_LOGINS_LINGER,
    REJECTED_LOGINS_SOURCES_MAX,
};

/// Who sent a rejected request.
#[derive(Default)]
pub(crate) struct Login {
    /// The token that the request names, if it is known.
    pub(super) token: Option<TokenLabel>,
    /// Why the request had no valid token when it arrived.
    pub(super) failure: Option<AuthFailure>,
}

impl Login {
    /// Returns the login of a request that had a valid token, or needed none.
    pub(crate) fn from_bearer(bearer: Option<&Bearer>) -> Self {
        Self { token: bearer.map(|it| (it.id.clone(), Some(it.token.name.clone()))), failure: None }
    }
}

/// The token and the source that an entry is about. Sources beyond the bounds are combined as `None`.
type Subject = (Option<TokenLabel>, Option<IpAddr>);

/// The number of rejections of one subject, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    missing: u64,
    invalid: u64,
    expired: u64,
    /// The number of responses and items of batches with status 403.
    forbidden: u64,
}

impl Counts {
    /// Builds the audit entry for these counts.
    fn to_entry(self, (token, source): &Subject) -> Value {
        let Self { missing, invalid, expired, forbidden } = self;
        let count = missing + invalid + expired + forbidden;
        let mut details = json!({"count": count, "missing": missing, "invalid": invalid,
            "expired": expired, "forbidden": forbidden});
        let mut entry = json!({"type": "login", "action": "refused"});
        if let Some((id, name)) = token {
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

/// Aggregates the requests that a node rejected with 401 or 403, for the admin audit log.
#[derive(Default)]
pub(crate) struct RejectedLogins {
    /// The rejections that have not been recorded yet, oldest subject first.
    pending: Mutex<IndexMap<Subject, Counts>>,
    added: Notify,
}

impl RejectedLogins {
    fn add(&self, mut subject: Subject, new: Counts) {
        // Anyone can guess the operator's id. The name is set only if the secret was right.
        let is_known = matches!(&subject.0, Some((id, name)) if id != OPERATOR || name.is_some());
        let max = if is_known { REJECTED_LOGINS_ENTRIES_MAX } else { REJECTED_LOGINS_SOURCES_MAX };
        let mut pending = self.pending.lock();
        if pending.len() >= max && !pending.contains_key(&subject) {
            subject.1 = None;
        }
        let counts = pending.entry(subject).or_default();
        counts.missing += new.missing;
        counts.invalid += new.invalid;
        counts.expired += new.expired;
        counts.forbidden += new.forbidden;
    }

    /// Removes the counts for one minute's entries. Those that have waited longest come first, so that none starves.
    fn take(&self) -> Vec<(Subject, Counts)> {
        let mut pending = self.pending.lock();
        let count = pending.len().min(REJECTED_LOGINS_ENTRIES_MAX);
        pending.drain(..count).collect()
    }

    /// Counts a response if its status is 401 or 403, or if it has `forbidden_items`. Only then is `login` called.
    pub(crate) fn count(
        &self,
        source: IpAddr,
        status: StatusCode,
        forbidden_items: u64,
        login: impl FnOnce() -> Login,
    ) {
        let forbidden = forbidden_items + u64::from(status == StatusCode::FORBIDDEN);
        if forbidden == 0 && status != StatusCode::UNAUTHORIZED {
            return;
        }
        let Login { token, failure } = login();
        let mut counts = Counts::default();
        match failure {
            _ if forbidden > 0 => counts.forbidden = forbidden,
            Some(AuthFailure::Missing) => counts.missing = 1,
            Some(AuthFailure::Expired) => counts.expired = 1,
            // A token can also end while its request waits.
            Some(AuthFailure::Invalid) | None => counts.invalid = 1,
        }
        self.add((token, Some(source)), counts);
        self.added.notify_one();
    }

    /// Periodically writes the counts to the admin audit log. Never returns.
    pub(super) async fn run(&self, record: &AdminLog) {
        loop {
            // A notification may be for counts that are already written.
            while self.pending.lock().is_empty() {
                self.added.notified().await;
            }
            sleep(REJECTED_LOGINS_LINGER).await;
            self.write(record).await;
            sleep(REJECTED_LOGINS_INTERVAL).await;
        }
    }

    /// Writes one minute's entries to the admin audit log.
    pub(super) async fn write(&self, record: &AdminLog) {
        let writes = self.take().into_iter().map(|(subject, counts)| async move {
            if let Err(error) = record.write(&counts.to_entry(&subject)).await {
                tracing::warn!(%error, "cannot write rejected logins to the audit log yet");
                self.add(subject, counts);
            }
        });
        futures_util::future::join_all(writes).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(number: usize) -> IpAddr {
        IpAddr::from(u32::try_from(number).unwrap().to_be_bytes())
    }

    fn label(number: usize) -> Option<TokenLabel> {
        Some((number.to_string(), None))
    }

    fn reject(logins: &RejectedLogins, source: usize, token: Option<TokenLabel>) {
        let login = || Login { token, failure: Some(AuthFailure::Invalid) };
        logins.count(ip(source), StatusCode::UNAUTHORIZED, 0, login);
    }

    #[test]
    fn a_failed_login_of_a_known_token_gets_its_own_audit_entry_during_an_anonymous_flood() {
        let logins = RejectedLogins::default();
        (0..1000).for_each(|source| reject(&logins, source, None));
        reject(&logins, 2000, label(1));
        let entries = logins.take();
        assert_eq!(entries.len(), REJECTED_LOGINS_SOURCES_MAX + 2);
        assert_eq!(entries.iter().map(|(_, counts)| counts.invalid).sum::<u64>(), 1001);
        let once = Counts { invalid: 1, ..Counts::default() };
        assert!(entries.contains(&((label(1), Some(ip(2000))), once)));
        assert!(logins.take().is_empty());
    }

    #[test]
    fn operator_token_guesses_from_too_many_addresses_are_merged_into_one_audit_entry() {
        let logins = RejectedLogins::default();
        (0..1000).for_each(|source| reject(&logins, source, Some((OPERATOR.to_owned(), None))));
        let operator = Some((OPERATOR.to_owned(), Some("operator-00".to_owned())));
        reject(&logins, 2000, label(1));
        reject(&logins, 2000, operator.clone());
        let entries = Vec::from_iter(logins.take().into_iter().map(|(subject, _)| subject));
        let last = [Some((OPERATOR.to_owned(), None)), label(1), operator];
        let last = Vec::from_iter(last.into_iter().zip([None, Some(ip(2000)), Some(ip(2000))]));
        assert_eq!(entries[REJECTED_LOGINS_SOURCES_MAX..], last[..]);
    }

    #[test]
    fn rejected_logins_of_many_tokens_are_all_logged_eventually() {
        let logins = RejectedLogins::default();
        let tokens = 3 * REJECTED_LOGINS_ENTRIES_MAX;
        let mut written = vec![0; tokens];
        let mut write = || {
            let entries = logins.take();
            assert!(entries.len() <= REJECTED_LOGINS_ENTRIES_MAX);
            for ((token, _), counts) in entries {
                written[token.unwrap().0.parse::<usize>().unwrap()] += counts.invalid;
            }
            written.clone()
        };
        for round in 1..=4 {
            for number in 0..10 * tokens {
                reject(&logins, number, label(number % tokens));
            }
            assert!(logins.pending.lock().len() <= REJECTED_LOGINS_ENTRIES_MAX + tokens);
            let written = write();
            assert!(round < 4 || !written.contains(&0), "{written:?}");
        }
        assert_eq!((0..4).map(|_| write()).last().unwrap(), vec![40; tokens]);
    }

    #[test]
    fn the_audit_entry_for_rejected_logins_has_the_token_id_the_ip_and_a_count_per_reason() {
        let logins = RejectedLogins::default();
        let token = Some(("00ff".to_owned(), Some("ci".to_owned())));
        for (status, items, failure) in [
            (200, 0, None),
            (429, 0, Some(AuthFailure::Invalid)),
            (200, 2, None),
            (403, 0, None),
            (401, 0, None),
            (401, 0, Some(AuthFailure::Expired)),
        ] {
            let login = || Login { token: token.clone(), failure };
            logins.count(ip(7), StatusCode::from_u16(status).unwrap(), items, login);
        }
        let [(subject, counts)] = &logins.take()[..] else { panic!("one entry") };
        let expected = json!({"type": "login", "action": "refused", "userId": "00ff",
            "ip": "0.0.0.7", "details": {"count": 5, "missing": 0, "invalid": 1, "expired": 1,
            "forbidden": 3, "tokenName": "ci"}});
        assert_eq!(counts.to_entry(subject), expected);
        let entry = counts.to_entry(&(None, None));
        assert!(entry.get("ip").is_none() && entry.get("userId").is_none(), "{entry}");
    }
}
