//! Compares the timestamps that the nodes claim for ledger events with the timestamps of the witnesses' cosignatures.

use tallykeep_primitives::time::format_millis;
use tallykeep_tlog::{Cosignature, Event, Head, Origin};

use super::Period;

/// Maximum tolerated skew between two clocks, in ms.
pub(super) const CLOCK_TOLERANCE_MS: u64 = 60 * 60 * 1000;
/// An archive normally has a cosignature for each day. A gap longer than this, in ms, is noted in the report.
const UNWITNESSED_MS_USUAL: u64 = 26 * 60 * 60 * 1000;

/// Returns the head that the event records, unless the head may add imported entries. That applies to `Imported`
/// events, and to `Sealed` events because an import can seal a log.
pub(super) fn non_import_head(event: &Event) -> Option<&Head> {
    match event {
        Event::Head(head) | Event::Expired(head) => Some(head),
        _ => None,
    }
}

/// The times at which external witnesses cosigned the ledger, according to the files, in ms since the Unix epoch.
pub(super) struct WitnessTimes {
    /// The ledger size and the timestamp of each cosignature, sorted by size.
    marks: Vec<(u64, u64)>,
    /// For each index in `marks`, the minimum timestamp from that index to the end.
    earliest_ms: Vec<u64>,
    /// For each index in `marks`, the maximum timestamp from the start up to that index.
    latest_ms: Vec<u64>,
}

impl WitnessTimes {
    /// Collects the external witnesses' times from `signed`: tree sizes of the ledger `origin`, each with its
    /// cosignatures.
    pub fn new(origin: Origin<'_>, signed: &[(u64, Vec<Cosignature>)]) -> Self {
        let mut marks = Vec::new();
        for (size, cosigned) in signed {
            let outside = cosigned.iter().filter(|one| !origin.is_node(&one.name));
            marks.extend(outside.map(|one| (*size, one.at_s.saturating_mul(1000))));
        }
        marks.sort_unstable();
        let mut earliest_ms: Vec<_> = marks.iter().map(|(_, at_ms)| *at_ms).collect();
        for at in (1..earliest_ms.len()).rev() {
            earliest_ms[at - 1] = earliest_ms[at - 1].min(earliest_ms[at]);
        }
        let latest = |latest_ms: &mut u64, (_, at_ms): &(u64, u64)| {
            *latest_ms = *at_ms.max(latest_ms);
            Some(*latest_ms)
        };
        let latest_ms = marks.iter().scan(0, latest).collect();
        Self { marks, earliest_ms, latest_ms }
    }

    /// Returns the last time at which a witness cosigned a ledger that did not yet include `event`.
    pub fn last_absent_ms(&self, event: u64) -> Option<u64> {
        let lacking = self.marks.partition_point(|(size, _)| *size <= event);
        self.latest_ms[..lacking].last().copied()
    }

    /// Returns the first time at which a witness cosigned a ledger that included `event`.
    pub fn first_seen_ms(&self, event: u64) -> Option<u64> {
        self.earliest_ms.get(self.marks.partition_point(|(size, _)| *size <= event)).copied()
    }

    /// Returns an upper bound on the real time of each event. This is its timestamp, unless the clock was later set
    /// back below it or the event was cosigned earlier. `as_of_ms` is when the quorum cosigned all events.
    pub fn latest_event_times_ms(&self, events: &[(u64, Event)], as_of_ms: u64) -> Vec<u64> {
        let mut times = vec![0; events.len()];
        let mut later_ms = as_of_ms;
        for (index, (at_ms, _)) in events.iter().enumerate().rev() {
            later_ms =
                later_ms.min(*at_ms).min(self.first_seen_ms(index as u64).unwrap_or(u64::MAX));
            times[index] = later_ms.saturating_add(CLOCK_TOLERANCE_MS).min(*at_ms);
        }
        times
    }

    /// Adds a finding for each backdated event. An event is backdated if a witness cosigned the ledger without it long
    /// after the timestamp of the event or its entries. Cosignatures before the period, and timestamps after it, are
    /// ignored. Also adds a finding if the last event's timestamp is well after `as_of_ms`, unless a witness shows that the
    /// event happened after the period.
    pub fn report_false_times(
        &self,
        events: &[(u64, Event)],
        as_of_ms: u64,
        period: Period,
        findings: &mut Vec<String>,
    ) {
        let since_ms = period.since_ms.unwrap_or(0);
        let until_ms = period.until_ms.unwrap_or(u64::MAX);
        // The nodes record all heads before they contact a witness. So an event that a cosignature does not cover
        // happened later.
        let mut further = events.iter().enumerate().rev().peekable();
        let mut earliest = None;
        for (size, signed_ms) in
            self.marks.iter().rev().filter(|(_, signed_ms)| *signed_ms >= since_ms)
        {
            while let Some((index, (at_ms, event))) =
                further.next_if(|(index, _)| *index as u64 >= *size)
            {
                let first_ms = non_import_head(event).and_then(|head| head.first_time);
                let at_ms = first_ms.unwrap_or(u64::MAX).min(*at_ms);
                earliest = earliest.into_iter().chain([(at_ms, index)]).min();
            }
            let Some((at_ms, index)) = earliest else { continue };
            if at_ms <= until_ms && at_ms.saturating_add(CLOCK_TOLERANCE_MS) < *signed_ms {
                let dated = format_millis(at_ms);
                let signed = format_millis(*signed_ms);
                earliest = None;
                findings.push(format!(
                    "event {index} of the ledger is backdated to {dated}: a witness has signed the ledger without it at {signed}"
                ));
            }
        }
        if let Some((at_ms, _)) = events.last()
            && *at_ms > as_of_ms.saturating_add(CLOCK_TOLERANCE_MS)
            && self.last_absent_ms(events.len() as u64 - 1).is_none_or(|ms| ms <= until_ms)
        {
            let dated = format_millis(*at_ms);
            let signed = format_millis(as_of_ms);
            findings.push(format!(
                "the ledger's last event is dated {dated}, and was signed at {signed}"
            ));
        }
    }

    /// Returns the timestamp of the event that waited longest for a witness, and the time of that cosignature, if the
    /// wait was unusually long. Ignores waits that ended before `since_ms`.
    pub fn longest_wait(&self, events: &[(u64, Event)], since_ms: u64) -> Option<(u64, u64)> {
        let waits = (0..)
            .zip(events)
            .filter_map(|(index, (at_ms, _))| Some((*at_ms, self.first_seen_ms(index)?)));
        let waits = waits.filter(|(at_ms, signed_ms)| {
            *signed_ms >= since_ms && signed_ms.saturating_sub(*at_ms) > UNWITNESSED_MS_USUAL
        });
        waits.max_by_key(|(at_ms, signed_ms)| signed_ms - at_ms)
    }
}
