//! A record of all requests admitted under one limit, and the count that `docs/guide/limits.md` specifies for them.
//!
//! Nothing is summed in advance. A settlement corrects its reservation's line, as if the actual cost had been known
//! from the start, and each count is recomputed from all lines.

use tallykeep_primitives::limit::{Algorithm, Limit};

use super::terms::find_period;

/// A number that is only known to lie between two others.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Between {
    pub(super) least: i64,
    pub(super) most: i64,
}

impl From<u64> for Between {
    fn from(exact: u64) -> Self {
        Self { least: exact.cast_signed(), most: exact.cast_signed() }
    }
}

#[derive(Clone, Debug)]
struct Line {
    at_ms: u64,
    /// The end of the window in which it counts, if the limit has windows.
    window_ends_ms: u64,
    /// Negative for a refund.
    requests: Between,
    /// Its reservation, until that is settled.
    reservation: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Book {
    limit: Limit,
    /// The `requests` of all limits that have used this book.
    rates: Between,
    /// From when which rate applied, up to the last counted request; `None` if the rules leave that open.
    timeline: Option<Vec<(u64, i64)>>,
    /// From when which rate applies to the request that is being decided.
    current: Option<(u64, i64)>,
    has_config: bool,
    lines: Vec<Line>,
}

impl Book {
    /// What a count belongs to: everything that a plan cannot change (rules 1 and 8).
    pub(super) fn title(limit: &Limit) -> String {
        let (requests, burst, soft, alert_percents, alert_remaining) = Default::default();
        Limit { requests, burst, soft, alert_percents, alert_remaining, ..limit.clone() }
            .to_string()
    }

    pub(super) fn new(limit: &Limit) -> Self {
        Self {
            limit: limit.clone(),
            rates: limit.requests.max(1).into(),
            timeline: Some(Vec::new()),
            current: None,
            has_config: false,
            lines: Vec::new(),
        }
    }

    pub(super) fn limit(&self) -> &Limit {
        &self.limit
    }

    pub(super) fn note_rate(&mut self, limit: &Limit) {
        let rate = limit.requests.max(1).cast_signed();
        self.rates = Between { least: self.rates.least.min(rate), most: self.rates.most.max(rate) };
    }

    pub(super) fn has_several_rates(&self) -> bool {
        self.rates.least < self.rates.most
    }

    /// Applies rule 10 to a request. `changed_ms` is the latest change of its terms, or `None` for a `config`.
    pub(super) fn consult(&mut self, now_ms: u64, limit: &Limit, changed_ms: Option<u64>) {
        let last_ms =
            self.lines.iter().rfind(|line| line.requests.most >= 0).map_or(0, |line| line.at_ms);
        self.current =
            Some((changed_ms.unwrap_or(0).max(last_ms), limit.requests.max(1).cast_signed()));
        self.has_config |= changed_ms.is_none();
        if self.has_config && last_ms + limit.window_ms <= now_ms && !self.lines.is_empty() {
            // The bucket may have been forgotten.
            self.loosen();
        }
    }

    /// Falls back to the bounds of the slowest and the fastest rate, if there are several.
    pub(super) fn loosen(&mut self) {
        if self.has_several_rates() {
            self.timeline = None;
        }
    }

    /// What a bucket gets between two times; at this `rate` if that is not known exactly.
    fn refill(&self, from_ms: u64, to_ms: u64, rate: i64) -> i64 {
        let Some(timeline) = &self.timeline else { return rate * (to_ms - from_ms).cast_signed() };
        let timeline = Vec::from_iter(timeline.iter().copied().chain(self.current));
        let ends = timeline.iter().skip(1).map(|(at_ms, _)| *at_ms).chain([to_ms]);
        let parts = timeline.iter().zip(ends).map(|((start_ms, rate), end_ms)| {
            rate * end_ms.min(to_ms).saturating_sub(from_ms.max(*start_ms)).cast_signed()
        });
        parts.sum()
    }

    /// What counts at `now_ms`, in requests, rounded up.
    pub(super) fn count(&self, now_ms: u64) -> Between {
        let window_ms = self.limit.window_ms.cast_signed();
        let whole = |units: i64| (units + window_ms - 1) / window_ms;
        let exact = match self.limit.algorithm {
            Algorithm::TokenBucket => {
                let least = self.level(now_ms, self.rates.most, |requests| requests.least);
                let most = self.level(now_ms, self.rates.least, |requests| requests.most);
                return Between { least: whole(least), most: whole(most) };
            }
            Algorithm::Concurrency => self.lines.iter().map(|line| line.requests.most).sum(),
            Algorithm::FixedWindow => self.sum(self.window_ends_ms(now_ms)),
            Algorithm::SlidingWindow => {
                let ends_ms = self.window_ends_ms(now_ms);
                let before = self.sum(ends_ms - self.limit.window_ms);
                self.sum(ends_ms) + whole(before * (ends_ms - now_ms).cast_signed())
            }
        };
        Between { least: exact, most: exact }
    }

    /// What is used of a bucket, in units of 1/`window_ms` request.
    fn level(&self, now_ms: u64, rate: i64, bound: fn(Between) -> i64) -> i64 {
        let lines = self.lines.iter().map(|line| (line.at_ms, bound(line.requests)));
        let (mut level, mut last_ms) = (0, 0);
        for (at_ms, requests) in lines.chain([(now_ms, 0)]) {
            level = (level - self.refill(last_ms, at_ms, rate)).max(0);
            level = (level + requests * self.limit.window_ms.cast_signed()).max(0);
            last_ms = at_ms;
        }
        level
    }

    fn sum(&self, window_ends_ms: u64) -> i64 {
        let lines = self.lines.iter().filter(|line| line.window_ends_ms == window_ends_ms);
        lines.fold(0, |sum, line| (sum + line.requests.most).max(0))
    }

    /// The end of the window in which a request at `now_ms` counts.
    pub(super) fn window_ends_ms(&self, now_ms: u64) -> u64 {
        let window_ms = self.limit.window_ms;
        let last_ms = self.lines.iter().map(|line| line.window_ends_ms).max().unwrap_or(0);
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

    pub(super) fn add(&mut self, now_ms: u64, requests: Between, reservation: Option<usize>) {
        if requests.most == 0 {
            return;
        }
        if self.limit.algorithm == Algorithm::SlidingWindow && self.count(now_ms).most == 0 {
            self.lines.clear();
        }
        // If this may not be a counted request, it is not known from when the next rate applies.
        self.timeline.take_if(|_| requests.least == 0);
        if let Some(timeline) = &mut self.timeline {
            timeline.extend(self.current.take());
        }
        let window_ends_ms = self.window_ends_ms(now_ms);
        self.lines.push(Line { at_ms: now_ms, window_ends_ms, requests, reservation });
    }

    /// Refunds requests. A sliding window refunds from its current window first.
    pub(super) fn refund(&mut self, now_ms: u64, amount: u64) {
        self.loosen();
        let (mut amount, ends_ms) = (amount.cast_signed(), self.window_ends_ms(now_ms));
        let before_ms = ends_ms - self.limit.window_ms;
        let windows = match self.limit.algorithm {
            Algorithm::Concurrency => vec![],
            _ if amount == 0 => vec![],
            // A later request may refill it at a lower rate, so even a full bucket notes a refund.
            Algorithm::TokenBucket => vec![ends_ms],
            _ if self.count(now_ms).most == 0 => vec![],
            Algorithm::SlidingWindow => vec![ends_ms, before_ms],
            Algorithm::FixedWindow => vec![ends_ms],
        };
        for window_ends_ms in windows {
            let there = self.sum(window_ends_ms);
            let requests = Between { least: -amount, most: -amount };
            self.lines.push(Line { at_ms: now_ms, window_ends_ms, requests, reservation: None });
            amount = (amount - there).max(0);
        }
    }

    /// Lowers a reservation to `cost`, and returns by how much that lowers what still counts of its window.
    pub(super) fn settle(&mut self, now_ms: u64, reservation: usize, cost: u64) -> Between {
        self.loosen();
        let found = self.lines.iter().position(|line| line.reservation == Some(reservation));
        let Some(at) = found else { return Between::default() };
        let Line { window_ends_ms: ends_ms, requests: reserved, .. } = self.lines[at];
        let (before, counts) = (self.sum(ends_ms), self.count(now_ms).most > 0);
        self.lines[at].requests = cost.min(reserved.most.cast_unsigned()).into();
        self.lines[at].reservation = None;
        let lowered = (before - self.sum(ends_ms)).cast_unsigned().into();
        match self.limit.algorithm {
            Algorithm::FixedWindow if now_ms < ends_ms => {
                let is_held =
                    |line: &Line| line.window_ends_ms == ends_ms && line.reservation.is_some();
                if self.sum(ends_ms) == 0 && !self.lines.iter().any(is_held) {
                    self.lines.clear();
                }
                lowered
            }
            Algorithm::SlidingWindow if counts && now_ms < ends_ms + self.limit.window_ms => {
                lowered
            }
            Algorithm::TokenBucket => Between { least: 0, most: reserved.most },
            _ => Between::default(),
        }
    }
}
