//! Extends the [`LedgerState`] with tree heads and legal holds, and checks that the cluster has followed its own rules.
//!
//! An operator with all keys can append any event. An event that no correct node would have written is a finding.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use tallykeep_primitives::time::format_millis;
use tallykeep_tlog::{CLOCK_TOLERANCE_MS, Event, Head, Leaf, LedgerState, RetentionScope};

use super::times::{WitnessTimes, non_import_head};

/// The result of replaying the ledger. All times are in ms since the Unix epoch.
#[derive(Default)]
pub(super) struct Records {
    pub state: LedgerState,
    /// All logs by their numbers, including those that have expired.
    pub logs: BTreeMap<u64, Log>,
    /// The start time and the id of each incarnation of the cluster.
    pub incarnations: Vec<(u64, String)>,
    /// When the clock was set back: the event's index, and the times before and after.
    pub clock_rollbacks: Vec<(u64, u64, u64)>,
    /// When each legal hold was released, and its name.
    pub releases: Vec<(u64, String)>,
    /// Logs whose entries expired sooner after being recorded than the retention allows, by shard number. The value is
    /// the shortest such time, in ms. Such an expiry is valid only if the entries' own timestamps, which cannot be
    /// verified, are correct.
    pub early_expiries: BTreeMap<u64, u64>,
    since_ms: u64,
    /// When the trust policy's quorum cosigned the ledger.
    as_of_ms: u64,
    holds: Vec<Hold>,
}

/// The ledger's record of one log.
pub(super) struct Log {
    pub title: String,
    pub object: String,
    pub opened: EventTime,
    /// In the order of the ledger, so sizes never decrease.
    pub heads: Vec<(EventTime, Head)>,
    /// The entries before this index are archived.
    pub archived: u64,
    /// The indexes and ids of the redacted entries.
    pub redacted: BTreeSet<(u64, String)>,
    /// The index of the event that expired the whole log.
    expired: Option<u64>,
}

/// An event's index and time.
#[derive(Clone, Copy)]
pub(super) struct EventTime {
    pub event: u64,
    pub at_ms: u64,
    /// An upper bound on the real time of the event. See [`WitnessTimes::latest_event_times_ms`].
    pub latest_ms: u64,
    /// The first time at which the quorum of witnesses cosigned a ledger that included the event.
    pub witnessed_ms: Option<u64>,
    /// The last time at which the quorum of witnesses cosigned a ledger that did not yet include the event.
    absent_ms: Option<u64>,
}

struct Hold {
    name: String,
    /// The only namespace that the legal hold protects, in hex; empty for all.
    namespace: String,
    /// The time range of the entries that the legal hold protects.
    times_ms: RangeInclusive<u64>,
    /// The indexes of the events during which the legal hold is in force.
    events: Range<u64>,
}

impl Records {
    /// Replays the events, and adds a finding for each violation. `as_of_ms` is when the quorum cosigned them. The
    /// expiry of entries recorded before `since_ms` is not checked.
    pub fn replay(
        events: Vec<(u64, Event)>,
        witnessed: &WitnessTimes,
        as_of_ms: u64,
        since_ms: u64,
        findings: &mut Vec<String>,
    ) -> Self {
        let latest_times = witnessed.latest_event_times_ms(&events, as_of_ms);
        let mut records = Self { since_ms, as_of_ms, ..Self::default() };
        let mut latest_ms = 0;
        for (index, (at_ms, event)) in (0..).zip(events) {
            let now = EventTime {
                event: index,
                at_ms,
                latest_ms: latest_times[index as usize],
                witnessed_ms: witnessed.first_seen_ms(index),
                absent_ms: witnessed.last_absent_ms(index).filter(|at_ms| *at_ms >= since_ms),
            };
            if let Event::ClockMoved { from_time, to_time, .. } = event
                && to_time < from_time
            {
                records.clock_rollbacks.push((index, from_time.max(latest_ms), at_ms));
                latest_ms = 0;
            }
            let in_order = if at_ms < latest_ms {
                Err("it is dated before the last event".to_owned())
            } else {
                Ok(())
            };
            let dated =
                non_import_head(&event).map_or(Ok(()), |head| records.check_head_times(now, head));
            let broken = records.apply(now, event).and(in_order).and(dated);
            findings.extend(broken.err().map(|why| {
                format!("event {index} of the ledger, at {}: {why}", format_millis(at_ms))
            }));
            latest_ms = at_ms;
        }
        records
    }

    fn apply(&mut self, now: EventTime, event: Event) -> Result<(), String> {
        self.state.apply(now.event, now.at_ms, &event)?;
        match event {
            Event::Opened { shard, log: title, object } => {
                let log = Log {
                    title,
                    object,
                    opened: now,
                    heads: Vec::new(),
                    archived: 0,
                    redacted: BTreeSet::new(),
                    expired: None,
                };
                self.logs.insert(shard, log);
            }
            Event::Head(head) | Event::Imported(head) | Event::Sealed(head) => {
                self.add_head(now, head)?
            }
            Event::Expired(head) => {
                self.log_mut(head.shard).expired = Some(now.event);
                self.add_head(now, Head { expired: head.size, ..head })?;
            }
            Event::Archived { shard, size, .. } => {
                let log = self.log_mut(shard);
                log.archived = log.archived.max(size);
            }
            Event::Redacted { shard, entries } => {
                let log = self.logs.get_mut(&shard).ok_or("its log was never opened")?;
                log.redacted.extend(entries.iter().map(|entry| (entry.index, entry.id.clone())));
                for entry in &entries {
                    self.check_entry_not_held(&self.logs[&shard], entry.index, now.event)?;
                }
            }
            Event::Held { hold: name, start_time, end_time } => {
                let (namespace, times_ms) = (String::new(), start_time..=end_time);
                self.holds.push(Hold { name, namespace, times_ms, events: now.event..u64::MAX });
            }
            Event::NamespaceHeld { namespace, hold: name, start_time, end_time } => {
                let times_ms = start_time..=end_time;
                self.holds.push(Hold { name, namespace, times_ms, events: now.event..u64::MAX });
            }
            Event::Released { hold: name } => {
                for hold in self.holds.iter_mut().filter(|hold| hold.name == name) {
                    hold.events.end = hold.events.end.min(now.event);
                }
                self.releases.push((now.at_ms, name));
            }
            Event::Cluster { incarnation } => self.incarnations.push((now.at_ms, incarnation)),
            Event::Retention { .. }
            | Event::NamespaceRetention { .. }
            | Event::Reopened { .. }
            | Event::ClockMoved { .. }
            | Event::ClockConfirmed { .. }
            | Event::NodeKey { .. }
            | Event::LogKey { .. }
            | Event::Signers(_)
            | Event::Endorsed { .. } => {}
        }
        Ok(())
    }

    /// Returns the retention in ms that applied to a log just before an event.
    fn retention_ms_before(&self, log: &Log, event: u64) -> Option<u64> {
        self.state.retention_ms_before(&RetentionScope::for_log(&log.title, &log.object), event)
    }

    fn log_mut(&mut self, shard: u64) -> &mut Log {
        self.logs.get_mut(&shard).expect("the state rejects events about logs that are not open")
    }

    /// Checks that the entries that `head` adds have no timestamp earlier than the log's previous head, or than its
    /// opening if it has no head yet.
    fn check_head_times(&self, now: EventTime, head: &Head) -> Result<(), String> {
        let Some(log) = self.logs.get(&head.shard) else { return Ok(()) };
        let (before, size) =
            log.heads.last().map_or((log.opened, 0), |(before, last)| (*before, last.size));
        let from_ms = self.earliest_ms_between(before, now);
        let is_possible = |first_ms| from_ms <= first_ms && first_ms <= head.last_time;
        if head.size > size && !head.first_time.is_some_and(is_possible) {
            return Err(format!("it has false times for new entries of the log {}", log.title));
        }
        Ok(())
    }

    /// Checks that no legal hold protected entry `index` at the time of `event`, using the time range of the entry's
    /// head.
    fn check_entry_not_held(&self, log: &Log, index: u64, event: u64) -> Result<(), String> {
        let Some(head) = log.head_covering(index.saturating_add(1)) else { return Ok(()) };
        let times_ms = [head.first_time.unwrap_or(0), head.last_time];
        self.reject_if_held(log, index, event, |held_ms| {
            times_ms.iter().all(|ms| held_ms.contains(ms))
        })
    }

    /// Adds a head to its log. If the head reports newly expired entries, checks that they were allowed to expire,
    /// using the time ranges in the log's heads.
    fn add_head(&mut self, now: EventTime, head: Head) -> Result<(), String> {
        let log = self.log_mut(head.shard);
        let before = log.last_head().map_or(0, |last| last.expired);
        log.push_head(now, head)?;
        let log = &self.logs[&head.shard];
        let first = log.heads.partition_point(|(_, known)| known.size <= before);
        let mut start = first.checked_sub(1).map_or(0, |last| log.heads[last].1.size);
        if head.expired > before {
            // Exclude the new head: its entries may have been appended after the others expired.
            let kept = log.heads.get(first..log.heads.len() - 1).unwrap_or_default();
            self.check_log_not_held(log, kept, start < before, (before, now.event))
                .map_err(|why| format!("in the log {}, {why}", log.title))?;
        }
        for (added, Head { size, first_time, last_time, .. }) in &log.heads[first..] {
            // The head has added the entries `start..size`.
            let first_ms = if start >= before { *first_time } else { None };
            let gone = match first_ms {
                _ if start >= head.expired => break,
                _ if start == *size => None,
                _ if *size <= head.expired => {
                    Some((size - 1, first_ms.unwrap_or(*last_time).min(*last_time)..=*last_time))
                }
                first_ms => first_ms.map(|first_ms| (start, first_ms..=first_ms)),
            };
            if let Some((index, times_ms)) = gone {
                self.check_expiry(log, index, times_ms)
                    .map_err(|why| format!("in the log {}, {why}", log.title))?;
                let stay_ms = now.latest_ms.saturating_sub(added.latest_ms);
                let retention_ms = self.retention_ms_before(log, now.event).unwrap_or(0);
                if now.at_ms >= self.since_ms
                    && stay_ms.saturating_add(CLOCK_TOLERANCE_MS) < retention_ms
                {
                    let shortest_ms = self.early_expiries.entry(head.shard).or_insert(stay_ms);
                    *shortest_ms = stay_ms.min(*shortest_ms);
                }
            }
            start = *size;
        }
        Ok(())
    }

    /// Checks that no legal hold overlapped any part of a log when ledger event `event` removed entry `index`, because
    /// a hold protects the whole log. `heads` describe the entries that the log then contained. `is_trimmed` means that
    /// some entries of the first head had already expired.
    fn check_log_not_held(
        &self,
        log: &Log,
        heads: &[(EventTime, Head)],
        mut is_trimmed: bool,
        (index, event): (u64, u64),
    ) -> Result<(), String> {
        // A log consists of runs that are sorted by time, and no head spans two of them.
        let is_sorted = |(_, head): &(_, Head), (_, next): &(_, Head)| {
            next.first_time.is_none_or(|first_ms| head.last_time <= first_ms)
        };
        for run in heads.chunk_by(is_sorted) {
            let (Some((_, first)), Some((_, last))) = (run.first(), run.last()) else { continue };
            let is_cut = std::mem::take(&mut is_trimmed);
            let first_ms = match first.first_time {
                Some(first_ms) if !is_cut => first_ms,
                _ => first.last_time,
            };
            if last.last_time >= self.since_ms {
                self.check_holds(log, index, first_ms..=last.last_time, event)?;
            }
        }
        Ok(())
    }

    /// Checks that no legal hold protected the entry with this index and timestamp when ledger event `event` redacted
    /// it. If the first head that includes the entry was recorded later, the holds in force at that head are checked
    /// too.
    pub fn check_redaction(
        &self,
        log: &Log,
        index: u64,
        at_ms: u64,
        event: u64,
    ) -> Result<(), String> {
        let added =
            log.find_first_head(|head| head.size > index).1.map_or(u64::MAX - 1, |head| head.event);
        [event, event.max(added)]
            .into_iter()
            .try_for_each(|event| self.check_holds(log, index, at_ms..=at_ms, event))
    }

    /// Returns the earliest time to which the clock was set back during `events`, if it was set back.
    fn rollback_target_ms(&self, events: RangeInclusive<u64>) -> Option<u64> {
        self.clock_rollbacks
            .iter()
            .filter(|(event, ..)| events.contains(event))
            .map(|(.., to_ms)| *to_ms)
            .min()
    }

    /// Returns the earliest time that the clock showed between two events.
    fn earliest_ms_between(&self, first: EventTime, last: EventTime) -> u64 {
        self.rollback_target_ms(first.event..=last.event).unwrap_or(u64::MAX).min(first.at_ms)
    }

    /// Checks that the leaf's time lies between the last head without entry `index` and the first head that includes
    /// it. Returns when the latter was recorded, if it exists.
    pub fn check_entry_time(
        &self,
        log: &Log,
        index: u64,
        leaf: &Leaf,
    ) -> Result<Option<EventTime>, String> {
        let (before, Some(first)) = log.find_first_head(|head| head.size > index) else {
            return Ok(None);
        };
        // Periods are selected by these times.
        let is_covered =
            |head: &Head| (head.first_time.unwrap_or(0)..=head.last_time).contains(&leaf.at_ms);
        if !log.head_covering(index + 1).is_some_and(is_covered) {
            return Err(format!(
                "event {} of the ledger has false times for entry {}",
                first.event,
                index + 1
            ));
        }
        let added_ms = leaf.added_ms();
        if let Some(lacked_ms) =
            first.absent_ms.filter(|at_ms| added_ms.saturating_add(CLOCK_TOLERANCE_MS) < *at_ms)
        {
            let [dated, signed] = [added_ms, lacked_ms].map(format_millis);
            return Err(format!(
                "entry {} is backdated to {dated}: the witnesses have signed the ledger without it at {signed}",
                index + 1
            ));
        }
        let from_ms = self.earliest_ms_between(before, first);
        if (from_ms..=first.at_ms).contains(&added_ms) {
            return Ok(Some(first));
        }
        let [dated, from, to] = [added_ms, from_ms, first.at_ms].map(format_millis);
        Err(format!(
            "entry {} is dated {dated}, and by the ledger it was added from {from} to {to}",
            index + 1
        ))
    }

    /// If the ledger records entry `index` as expired, checks that entries with these timestamps were allowed to
    /// expire.
    pub fn check_expiry(
        &self,
        log: &Log,
        index: u64,
        times_ms: RangeInclusive<u64>,
    ) -> Result<(), String> {
        let (_, Some(expired)) = log.find_first_head(|head| head.expired > index) else {
            return Ok(());
        };
        let added = log.find_first_head(|head| head.size > index).1.unwrap_or(expired);
        if added.at_ms.max(*times_ms.end()) < self.since_ms {
            return Ok(());
        }
        self.check_holds(log, index, times_ms.clone(), expired.event)?;
        let retention = self.retention_ms_before(log, expired.event);
        // An entry from before the clock was set back is not younger than the ones after it, whatever its time.
        let at_ms = self
            .rollback_target_ms(added.event..=expired.event)
            .unwrap_or(u64::MAX)
            .min(*times_ms.end());
        // But an operator can set the clock back arbitrarily. Only a witness can show that the entry's timestamp was
        // too late.
        let witnessed_ms = added.witnessed_ms.map(|witnessed_ms| witnessed_ms.min(*times_ms.end()));
        match retention.is_some_and(|retention_ms| {
            let is_due = |at_ms: u64, now_ms| at_ms.saturating_add(retention_ms) <= now_ms;
            is_due(at_ms, expired.latest_ms)
                && witnessed_ms.is_none_or(|at_ms| {
                    is_due(at_ms, self.as_of_ms.saturating_add(CLOCK_TOLERANCE_MS))
                })
        }) {
            true => Ok(()),
            false => {
                Err(format!("entry {} was removed before it had reached the retention", index + 1))
            }
        }
    }

    /// Checks that no legal hold overlapped `times_ms` at the time of `event`. `index` identifies the entry in the
    /// error.
    fn check_holds(
        &self,
        log: &Log,
        index: u64,
        times_ms: RangeInclusive<u64>,
        event: u64,
    ) -> Result<(), String> {
        self.reject_if_held(log, index, event, |held_ms| {
            held_ms.start() <= times_ms.end() && times_ms.start() <= held_ms.end()
        })
    }

    /// Fails if a legal hold was in force at `event` and `covers` accepts its time range. `index` identifies the entry
    /// in the error.
    fn reject_if_held(
        &self,
        log: &Log,
        index: u64,
        event: u64,
        covers: impl Fn(&RangeInclusive<u64>) -> bool,
    ) -> Result<(), String> {
        let keeps = |hold: &&Hold| {
            hold.events.contains(&event)
                && log.object.starts_with(&hold.namespace)
                && covers(&hold.times_ms)
        };
        match self.holds.iter().find(keeps) {
            Some(hold) => {
                Err(format!("entry {} was removed during the legal hold {}", index + 1, hold.name))
            }
            None => Ok(()),
        }
    }
}

impl Log {
    fn push_head(&mut self, now: EventTime, head: Head) -> Result<(), String> {
        let continues = self.last_head().is_none_or(|last| {
            (last.size < head.size
                || (last.size, last.root, last.last_time) == (head.size, head.root, head.last_time))
                && last.expired <= head.expired
        });
        if !continues || head.expired > head.size {
            return Err(format!("fork: it has a different history of the log {}", self.title));
        }
        self.heads.push((now, head));
        Ok(())
    }

    /// Returns true if this log could be mistaken for `other`: it has the same title, has not expired, and was opened
    /// before `other` expired.
    pub fn is_confusable_with(&self, other: &Self) -> bool {
        self.title == other.title
            && self.expired.is_none()
            && other.expired.is_none_or(|event| self.opened.event < event)
    }

    /// Returns the size of the largest head that both logs have. Up to that size, they have the same entries.
    pub fn common_size(&self, other: &Self) -> u64 {
        let is_common =
            |head: &&Head| other.head_covering(head.size).is_some_and(|it| it.root == head.root);
        self.heads.iter().map(|(_, head)| head).rfind(is_common).map_or(0, |head| head.size)
    }

    pub fn last_head(&self) -> Option<&Head> {
        self.heads.last().map(|(_, head)| head)
    }

    /// Returns the first head with at least `size` entries.
    pub fn head_covering(&self, size: u64) -> Option<&Head> {
        let first = self.heads.partition_point(|(_, head)| head.size < size);
        self.heads.get(first).map(|(_, head)| head)
    }

    /// Finds the first head that satisfies `predicate`, which all later heads must satisfy too. Returns when the
    /// previous head (or the log's opening) was recorded, and when the found head was recorded.
    fn find_first_head(&self, predicate: impl Fn(&Head) -> bool) -> (EventTime, Option<EventTime>) {
        let first = self.heads.partition_point(|(_, head)| !predicate(head));
        let before = first.checked_sub(1).map_or(self.opened, |before| self.heads[before].0);
        (before, self.heads.get(first).map(|(moment, _)| *moment))
    }
}
