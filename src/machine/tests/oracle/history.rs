//! Records all requests that one limit has admitted, and computes the limit's expected count from them as specified in
//! `docs/guide/limits.md`.
//!
//! There are no running totals: each count is recomputed from all records. Settling a reservation rewrites its record,
//! as if the actual cost had been known from the start.

use tallykeep_primitives::limit::{Algorithm, Limit};

use super::terms::find_period;

/// The inclusive bounds of a number whose exact value is unspecified.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Bounds {
    pub(super) min: i64,
    pub(super) max: i64,
}

impl From<u64> for Bounds {
    fn from(exact: u64) -> Self {
        Self { min: exact.cast_signed(), max: exact.cast_signed() }
    }
}

#[derive(Clone, Debug)]
struct Record {
    at_ms: u64,
    /// The end of the window in which the request counts, if the limit has windows.
    window_ends_ms: u64,
    /// The cost of the request. A refund is negative.
    requests: Bounds,
    /// Identifies the request's reservation while that reservation is unsettled.
    reservation: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct History {
    limit: Limit,
    /// The lowest and the highest refill rate that this limit has had.
    rates: Bounds,
    /// The token bucket's refill rates up to the last counted request, as pairs of start time and rate. `None` if the
    /// documented rules do not determine them.
    timeline: Option<Vec<(u64, i64)>>,
    /// The refill rate for the request that is being decided, as a pair of start time and rate.
    current: Option<(u64, i64)>,
    has_config: bool,
    records: Vec<Record>,
}

impl History {
    /// Returns the key that identifies the count of `limit`. A plan change must keep the count, so the key omits the
    /// fields that a plan can set, such as `requests`, and an unmetered limit's time zone (rules 1 and 8 of `counting.md`).
    pub(super) fn count_key(limit: &Limit) -> String {
        let (requests, burst, soft, alert_percents, alert_remaining) = Default::default();
        Limit {
            requests,
            burst,
            soft,
            alert_percents,
            alert_remaining,
            overage: None,
            time_zone: limit.time_zone.clone().filter(|_| limit.metered),
            ..limit.clone()
        }
        .to_string()
    }

    pub(super) fn new(limit: &Limit) -> Self {
        Self {
            limit: limit.clone(),
            rates: limit.requests.max(1).into(),
            timeline: Some(Vec::new()),
            current: None,
            has_config: false,
            records: Vec::new(),
        }
    }

    pub(super) fn limit(&self) -> &Limit {
        &self.limit
    }

    /// Adopts the time zone of `limit`, unless a window is open (rule 8 of `counting.md`).
    pub(super) fn select_zone(&mut self, now_ms: u64, limit: &Limit) {
        if self.records.iter().all(|record| record.window_ends_ms <= now_ms) {
            self.limit.time_zone.clone_from(&limit.time_zone);
        }
    }

    pub(super) fn record_rate(&mut self, limit: &Limit) {
        let rate = limit.requests.max(1).cast_signed();
        self.rates = Bounds { min: self.rates.min.min(rate), max: self.rates.max.max(rate) };
    }

    pub(super) fn has_several_rates(&self) -> bool {
        self.rates.min < self.rates.max
    }

    /// Determines the refill rate for a request (rule 10 of `counting.md`). `changed_ms` is when the customer's limits
    /// last changed, or `None` if the request specifies its own limits.
    pub(super) fn select_rate(&mut self, now_ms: u64, limit: &Limit, changed_ms: Option<u64>) {
        let last_ms = self
            .records
            .iter()
            .rfind(|record| record.requests.max >= 0)
            .map_or(0, |record| record.at_ms);
        self.current =
            Some((changed_ms.unwrap_or(0).max(last_ms), limit.requests.max(1).cast_signed()));
        self.has_config |= changed_ms.is_none();
        if self.has_config && last_ms + limit.window_ms <= now_ms && !self.records.is_empty() {
            // The state machine may have discarded the idle token bucket, so the exact refill rates are no longer
            // known.
            self.discard_timeline();
        }
    }

    /// Discards `timeline` if the refill rate has ever changed. Without `timeline`, the oracle predicts a range for the
    /// count instead of an exact value.
    pub(super) fn discard_timeline(&mut self) {
        if self.has_several_rates() {
            self.timeline = None;
        }
    }

    /// Returns how much a token bucket refills between two times. Uses `rate` if the exact refill rates are unknown.
    fn refill(&self, from_ms: u64, to_ms: u64, rate: i64) -> i64 {
        let Some(timeline) = &self.timeline else { return rate * (to_ms - from_ms).cast_signed() };
        let timeline = Vec::from_iter(timeline.iter().copied().chain(self.current));
        let ends = timeline.iter().skip(1).map(|(at_ms, _)| *at_ms).chain([to_ms]);
        let parts = timeline.iter().zip(ends).map(|((start_ms, rate), end_ms)| {
            rate * end_ms.min(to_ms).saturating_sub(from_ms.max(*start_ms)).cast_signed()
        });
        parts.sum()
    }

    /// Returns the count at `now_ms`, rounded up to whole requests.
    pub(super) fn count(&self, now_ms: u64) -> Bounds {
        let window_ms = self.limit.window_ms.cast_signed();
        let round_up = |units: i64| (units + window_ms - 1) / window_ms;
        let exact = match self.limit.algorithm {
            Algorithm::TokenBucket => {
                let min = self.level(now_ms, self.rates.max, |requests| requests.min);
                let max = self.level(now_ms, self.rates.min, |requests| requests.max);
                return Bounds { min: round_up(min), max: round_up(max) };
            }
            Algorithm::Concurrency => self.records.iter().map(|record| record.requests.max).sum(),
            Algorithm::FixedWindow => self.sum(self.window_ends_ms(now_ms)),
            Algorithm::SlidingWindow => {
                let ends_ms = self.window_ends_ms(now_ms);
                let before = self.sum(ends_ms - self.limit.window_ms);
                self.sum(ends_ms) + round_up(before * (ends_ms - now_ms).cast_signed())
            }
        };
        Bounds { min: exact, max: exact }
    }

    /// Returns the number of tokens missing from a token bucket, multiplied by `window_ms` to avoid fractions.
    fn level(&self, now_ms: u64, rate: i64, bound: fn(Bounds) -> i64) -> i64 {
        let records = self.records.iter().map(|record| (record.at_ms, bound(record.requests)));
        let mut level = 0;
        let mut last_ms = 0;
        for (at_ms, requests) in records.chain([(now_ms, 0)]) {
            level = (level - self.refill(last_ms, at_ms, rate)).max(0);
            level = (level + requests * self.limit.window_ms.cast_signed()).max(0);
            last_ms = at_ms;
        }
        level
    }

    fn sum(&self, window_ends_ms: u64) -> i64 {
        let records = self.records.iter().filter(|record| record.window_ends_ms == window_ends_ms);
        records.fold(0, |sum, record| (sum + record.requests.max).max(0))
    }

    /// The end of the window in which a request at `now_ms` counts.
    pub(super) fn window_ends_ms(&self, now_ms: u64) -> u64 {
        let window_ms = self.limit.window_ms;
        let last_ms = self.records.iter().map(|record| record.window_ends_ms).max().unwrap_or(0);
        if self.limit.algorithm == Algorithm::SlidingWindow {
            let counts = |ends_ms: u64| now_ms < ends_ms + window_ms && self.sum(ends_ms) > 0;
            return match counts(last_ms) || counts(last_ms.saturating_sub(window_ms)) {
                true if now_ms < last_ms => last_ms,
                true => last_ms + window_ms,
                false => now_ms + window_ms,
            };
        }
        if now_ms < last_ms { last_ms } else { find_period(&self.limit, now_ms).end }
    }

    pub(super) fn add(&mut self, now_ms: u64, requests: Bounds, reservation: Option<usize>) {
        if requests.max == 0 {
            return;
        }
        if self.limit.algorithm == Algorithm::SlidingWindow && self.count(now_ms).max == 0 {
            self.records.clear();
        }
        // A token bucket stores a new refill rate only when it counts a nonzero cost. If the cost may be 0, the stored
        // rate is unknown, so discard the timeline.
        self.timeline.take_if(|_| requests.min == 0);
        if let Some(timeline) = &mut self.timeline {
            timeline.extend(self.current.take());
        }
        let window_ends_ms = self.window_ends_ms(now_ms);
        self.records.push(Record { at_ms: now_ms, window_ends_ms, requests, reservation });
    }

    /// Subtracts `amount` from the count. For a sliding window, subtracts from the current window first and then from
    /// the previous one.
    pub(super) fn refund(&mut self, now_ms: u64, amount: u64) {
        self.discard_timeline();
        let mut amount = amount.cast_signed();
        let ends_ms = self.window_ends_ms(now_ms);
        let before_ms = ends_ms - self.limit.window_ms;
        let windows = match self.limit.algorithm {
            Algorithm::Concurrency => vec![],
            _ if amount == 0 => vec![],
            // Record the refund even if the token bucket seems full. A later request may recompute the refill at a
            // lower rate, in which case the bucket was not full and the refund matters.
            Algorithm::TokenBucket => vec![ends_ms],
            _ if self.count(now_ms).max == 0 => vec![],
            Algorithm::SlidingWindow => vec![ends_ms, before_ms],
            Algorithm::FixedWindow => vec![ends_ms],
        };
        for window_ends_ms in windows {
            let counted = self.sum(window_ends_ms);
            let requests = Bounds { min: -amount, max: -amount };
            self.records.push(Record {
                at_ms: now_ms,
                window_ends_ms,
                requests,
                reservation: None,
            });
            amount = (amount - counted).max(0);
        }
    }

    /// Settles a reservation by lowering its recorded cost to `cost`. Returns how much the limit's count decreases.
    pub(super) fn settle(&mut self, now_ms: u64, reservation: usize, cost: u64) -> Bounds {
        self.discard_timeline();
        let found = self.records.iter().position(|record| record.reservation == Some(reservation));
        let Some(at) = found else { return Bounds::default() };
        let Record { window_ends_ms: ends_ms, requests: reserved, .. } = self.records[at];
        let before = self.sum(ends_ms);
        let counts = self.count(now_ms).max > 0;
        self.records[at].requests = cost.min(reserved.max.cast_unsigned()).into();
        self.records[at].reservation = None;
        let lowered = (before - self.sum(ends_ms)).cast_unsigned().into();
        match self.limit.algorithm {
            Algorithm::FixedWindow if now_ms < ends_ms => {
                let is_held = |record: &Record| {
                    record.window_ends_ms == ends_ms && record.reservation.is_some()
                };
                if self.sum(ends_ms) == 0 && !self.records.iter().any(is_held) {
                    self.records.clear();
                }
                lowered
            }
            Algorithm::SlidingWindow if counts && now_ms < ends_ms + self.limit.window_ms => {
                lowered
            }
            Algorithm::TokenBucket => Bounds { min: 0, max: reserved.max },
            _ => Bounds::default(),
        }
    }
}
