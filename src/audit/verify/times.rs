//! Compares the dates of the ledger's events, which are the nodes' word, with the times at which witnesses have signed.

use tallykeep_primitives::time::show;
use tallykeep_tlog::{Cosigned, Event, Head, Origin};

/// How far two clocks may differ, in ms.
pub(super) const DIFFERENCE_MS_MAX: u64 = 60 * 60 * 1000;
/// An archive has a witness's signature of each day. A longer time without one, in ms, is worth a remark.
const UNWITNESSED_MS_USUAL: u64 = 26 * 60 * 60 * 1000;

/// The head of an event whose new entries cannot be imported ones. An import can also seal a day.
pub(super) fn live_head(event: &Event) -> Option<&Head> {
    match event {
        Event::Head(head) | Event::Expired(head) => Some(head),
        _ => None,
    }
}

/// When outside witnesses have signed the ledger, as far as the files show it. Times are in ms since the Unix epoch.
pub(super) struct Witnessed {
    /// The size and the time of each cosignature, by size.
    marks: Vec<(u64, u64)>,
    /// For each of them, the earliest time of that one and all larger ones.
    earliest_ms: Vec<u64>,
    /// For each of them, the latest time of that one and all smaller ones.
    latest_ms: Vec<u64>,
}

impl Witnessed {
    /// `signed` has sizes of the ledger `origin`, and who has cosigned each.
    pub fn new(origin: Origin<'_>, signed: &[(u64, Vec<Cosigned>)]) -> Self {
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

    /// When a witness has last signed the ledger without the event with this index.
    pub fn lacked_at_ms(&self, event: u64) -> Option<u64> {
        let lacking = self.marks.partition_point(|(size, _)| *size <= event);
        self.latest_ms[..lacking].last().copied()
    }

    /// When a witness had the event with this index, at the latest.
    pub fn at_ms(&self, event: u64) -> Option<u64> {
        self.earliest_ms.get(self.marks.partition_point(|(size, _)| *size <= event)).copied()
    }

    /// For each event, a time that had not passed yet when it happened. That is its date, unless the clock was set back
    /// further afterwards, or it was signed earlier. `as_of_ms` is when all of them were signed.
    pub fn latest_times(&self, events: &[(u64, Event)], as_of_ms: u64) -> Vec<u64> {
        let (mut times, mut later_ms) = (vec![0; events.len()], as_of_ms);
        for (index, (at_ms, _)) in events.iter().enumerate().rev() {
            later_ms = later_ms.min(*at_ms).min(self.at_ms(index as u64).unwrap_or(u64::MAX));
            times[index] = later_ms.saturating_add(DIFFERENCE_MS_MAX).min(*at_ms);
        }
        times
    }

    /// Reports events that are dated, or add entries that are, long before a witness has signed the ledger without them, if that was at `since_ms`
    /// or later, and a ledger that ends with a date in the future.
    pub fn check(
        &self,
        events: &[(u64, Event)],
        as_of_ms: u64,
        since_ms: u64,
        findings: &mut Vec<String>,
    ) {
        // The nodes record all heads, and send a witness the whole ledger. So what a cosignature lacks happened after it.
        let (mut further, mut earliest) = (events.iter().enumerate().rev().peekable(), None);
        for (size, signed_ms) in
            self.marks.iter().rev().filter(|(_, signed_ms)| *signed_ms >= since_ms)
        {
            while let Some((index, (at_ms, event))) =
                further.next_if(|(index, _)| *index as u64 >= *size)
            {
                let first_ms = live_head(event).and_then(|head| head.first_time);
                let at_ms = first_ms.unwrap_or(u64::MAX).min(*at_ms);
                earliest = earliest.into_iter().chain([(at_ms, index)]).min();
            }
            let Some((at_ms, index)) = earliest else { continue };
            if at_ms.saturating_add(DIFFERENCE_MS_MAX) < *signed_ms {
                let (dated, signed) = (show(at_ms), show(*signed_ms));
                earliest = None;
                findings.push(format!(
                    "event {index} of the ledger is backdated to {dated}: a witness has signed the ledger without it at {signed}"
                ));
            }
        }
        if let Some((at_ms, _)) =
            events.last().filter(|(at_ms, _)| *at_ms > as_of_ms.saturating_add(DIFFERENCE_MS_MAX))
        {
            let (dated, signed) = (show(*at_ms), show(as_of_ms));
            findings.push(format!(
                "the ledger's last event is dated {dated}, and was signed at {signed}"
            ));
        }
    }

    /// The date of the event that has waited longest for a witness, and the witness's time, if that is unusually long. Only
    /// waits that end at `since_ms` or later count.
    pub fn longest_wait(&self, events: &[(u64, Event)], since_ms: u64) -> Option<(u64, u64)> {
        let waits =
            (0..).zip(events).filter_map(|(index, (at_ms, _))| Some((*at_ms, self.at_ms(index)?)));
        let waits = waits.filter(|(at_ms, signed_ms)| {
            *signed_ms >= since_ms && signed_ms.saturating_sub(*at_ms) > UNWITNESSED_MS_USUAL
        });
        waits.max_by_key(|(at_ms, signed_ms)| signed_ms - at_ms)
    }
}
