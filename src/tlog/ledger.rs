//! Replays the ledger's events: which logs are open, and which retentions have applied.
//!
//! A node compares its disk with this state, and the verifier compares an auditor's files with it. It contains no heads
//! and no expired logs, so that a node can keep it in memory however long the ledger is.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{Event, Head};
use super::origin::{Origin, USAGE_TITLE};

/// The number of hexadecimal digits of a namespace, with which the location of a log begins.
const NAMESPACE_DIGITS: usize = 16;

/// The open logs and the retention settings that result from replaying the ledger's events.
#[derive(Debug, Default)]
pub struct LedgerState {
    /// The logs that were opened and have not expired, by shard number.
    pub open_logs: BTreeMap<u64, OpenLog>,
    /// Every retention that was set, in the order of the events.
    pub retentions: Vec<Retention>,
    /// The namespace and object id of each open log, in hex.
    objects: BTreeSet<String>,
    last_shard: u64,
    is_locked: bool,
    /// The highest expiry cutoff ([`Self::cutoff_ms`]) that each scope has reached in the events so far.
    past_cutoffs_ms: BTreeMap<RetentionScope, Option<u64>>,
}

/// The logs to which a retention applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetentionScope {
    /// The audit logs of clients, unless their namespace has its own retention.
    Default,
    /// The usage logs.
    Usage,
    /// The logs of one namespace, given in hex.
    Namespace(String),
}

impl RetentionScope {
    /// Returns the scope of the log with this title and location.
    pub fn for_log(title: &str, object: &str) -> Self {
        match object.get(..NAMESPACE_DIGITS) {
            _ if title.starts_with(USAGE_TITLE) => Self::Usage,
            Some(namespace) => Self::Namespace(namespace.to_owned()),
            None => Self::Default,
        }
    }
}

/// A log that has not expired.
#[derive(Debug)]
pub struct OpenLog {
    /// The log's title: its day, name or object id, percent-encoded.
    pub title: String,
    /// The log's location: its namespace and object id, in hex.
    pub object: String,
}

/// A change of a retention.
#[derive(Clone, Debug)]
pub struct Retention {
    /// The index of the event.
    pub event: u64,
    /// The time of the event, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The logs to which it applies.
    pub scope: RetentionScope,
    /// The age at which entries expire from then on, in ms; `None` if a namespace returns to the default.
    pub retention_ms: Option<u64>,
}

impl LedgerState {
    /// Applies the next event, given its index and its time in ms since the Unix epoch.
    ///
    /// # Errors
    /// If no correct node would have written the event. The state is then unchanged.
    pub fn apply(&mut self, index: u64, at_ms: u64, event: &Event) -> Result<(), String> {
        let retention =
            |scope, retention_ms| Retention { event: index, at_ms, scope, retention_ms };
        let not_open = |shard| format!("it is about the log {shard}, which is not open");
        match *event {
            Event::Opened { shard, ref log, ref object } => self.open_log(shard, log, object)?,
            Event::Expired(Head { shard, .. }) => {
                let log = self.open_logs.remove(&shard).ok_or_else(|| not_open(shard))?;
                self.objects.remove(&log.object);
            }
            Event::Head(Head { shard, .. })
            | Event::Imported(Head { shard, .. })
            | Event::Sealed(Head { shard, .. })
            | Event::Archived { shard, .. }
                if !self.open_logs.contains_key(&shard) =>
            {
                return Err(not_open(shard));
            }
            // The archive keeps the texts of a log that has expired.
            Event::Redacted { shard, .. } if !(1..=self.last_shard).contains(&shard) => {
                return Err(not_open(shard));
            }
            Event::Retention { retention_ms, usage_retention_ms, locked } => {
                let new = [
                    retention(RetentionScope::Default, Some(retention_ms)),
                    retention(RetentionScope::Usage, usage_retention_ms.or(Some(u64::MAX))),
                ];
                self.set_retentions(&new, at_ms, locked)?;
            }
            Event::NamespaceRetention { ref namespace, retention_ms } => {
                let new = retention(RetentionScope::Namespace(namespace.clone()), retention_ms);
                self.set_retentions(&[new], at_ms, self.is_locked)?;
            }
            // Entries may have expired by a later date than the clock shows from now on.
            Event::ClockMoved { confirmed_time, .. } => self.store_cutoffs(&[], confirmed_time),
            _ => {}
        }
        Ok(())
    }

    fn open_log(&mut self, shard: u64, title: &str, object: &str) -> Result<(), String> {
        if shard <= self.last_shard || self.objects.contains(object) {
            return Err(format!("fork: it opens the log {title} a second time"));
        }
        if !Origin::is_title(title) {
            return Err(format!("it opens a log with the malformed name {title}"));
        }
        self.last_shard = shard;
        self.objects.insert(object.to_owned());
        let log = OpenLog { title: title.to_owned(), object: object.to_owned() };
        self.open_logs.insert(shard, log);
        Ok(())
    }

    fn set_retentions(
        &mut self,
        new: &[Retention],
        at_ms: u64,
        locked: bool,
    ) -> Result<(), String> {
        let default_ms = self.retention_ms_before(&RetentionScope::Default, u64::MAX);
        let is_shorter = |new: &Retention| {
            new.retention_ms.or(default_ms) < self.retention_ms_before(&new.scope, new.event)
        };
        if self.is_locked && (new.iter().any(is_shorter) || !locked) {
            return Err("it undoes a locked retention".to_owned());
        }
        self.is_locked = locked;
        self.store_cutoffs(new, at_ms);
        self.retentions.extend_from_slice(new);
        Ok(())
    }

    /// Stores the cutoffs at `now_ms`, for all known scopes and those of `new`.
    fn store_cutoffs(&mut self, new: &[Retention], now_ms: u64) {
        let scopes = self.past_cutoffs_ms.keys().chain(new.iter().map(|new| &new.scope));
        self.past_cutoffs_ms = scopes.map(|it| (it.clone(), self.cutoff_ms(it, now_ms))).collect();
    }

    /// Returns the retention in ms that applied just before the event with this index; `None` if none was set yet.
    pub fn retention_ms_before(&self, scope: &RetentionScope, event: u64) -> Option<u64> {
        let earlier = &self.retentions[..self.retentions.partition_point(|set| set.event < event)];
        let find = |scope: &_| earlier.iter().rfind(|set| set.scope == *scope)?.retention_ms;
        find(scope).or_else(|| find(&RetentionScope::Default))
    }

    /// Returns the time of the newest entry that may have expired by `now_ms`, under the current retention or an earlier
    /// one; `None` if no entry may have. Both times are in ms since the Unix epoch.
    pub fn cutoff_ms(&self, scope: &RetentionScope, now_ms: u64) -> Option<u64> {
        let retention_ms = self.retention_ms_before(scope, u64::MAX)?;
        let past = &self.past_cutoffs_ms;
        let past_ms = past.get(scope).or(past.get(&RetentionScope::Default));
        now_ms.checked_sub(retention_ms).max(past_ms.copied().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_entries_stay_expired_after_a_retention_increase_or_clock_rollback() {
        let mut state = LedgerState::default();
        let retention = |retention_ms| Event::Retention {
            retention_ms,
            usage_retention_ms: None,
            locked: false,
        };
        state.apply(0, 100, &retention(10)).unwrap();
        assert_eq!(
            [RetentionScope::Default, RetentionScope::Usage]
                .map(|scope| state.cutoff_ms(&scope, 150)),
            [Some(140), None]
        );
        state.apply(1, 200, &retention(500)).unwrap();
        assert_eq!(state.cutoff_ms(&RetentionScope::Default, 300), Some(190));
        let set_back = Event::ClockMoved { from_time: 900, to_time: 300, confirmed_time: 800 };
        state.apply(2, 300, &set_back).unwrap();
        assert_eq!(
            [400, 1000].map(|now_ms| state.cutoff_ms(&RetentionScope::Default, now_ms)),
            [Some(300), Some(500)]
        );
    }

    #[test]
    fn the_lock_protects_the_effective_retention_of_each_namespace() {
        let bank = RetentionScope::for_log("2027-01-09", &"ab".repeat(24));
        let own =
            |retention_ms| Event::NamespaceRetention { namespace: "ab".repeat(8), retention_ms };
        let lock = |retention_ms| Event::Retention {
            retention_ms,
            usage_retention_ms: None,
            locked: true,
        };
        let mut state = LedgerState::default();
        state.apply(0, 0, &lock(30)).unwrap();
        assert!(state.apply(1, 0, &own(Some(29))).is_err());
        state.apply(1, 100, &own(Some(700))).unwrap();
        assert_eq!(
            [1, 2].map(|event| state.retention_ms_before(&bank, event)),
            [Some(30), Some(700)]
        );
        assert_eq!([200, 1000].map(|now_ms| state.cutoff_ms(&bank, now_ms)), [Some(70), Some(300)]);
        assert!(state.apply(2, 100, &own(None)).is_err());
        state.apply(2, 100, &lock(700)).unwrap();
        state.apply(3, 100, &own(None)).unwrap();
    }
}
