//! The history of token buckets' refill rates.
//!
//! A policy change cannot update all of the policy's buckets. So policies and exceptions store their past rates, and a
//! bucket catches up when it is next used.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::{Algorithm, Limit};

/// Maximum number of past rates stored for a policy, or for an identifier's exceptions.
const PAST_MAX: usize = 16;

/// Where a token bucket's refill rate was defined. If two rates overlap in time, the one whose source compares greater
/// applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RateSource {
    /// The slowest of several past rates that were merged. No faster rate applies during its time range.
    Merged,
    /// The policy.
    Policy,
    /// A permanent exception.
    Lasting,
    /// An exception with an expiry time.
    Timed {
        /// When the exception was stored, in ms since the Unix epoch.
        updated_ms: u64,
        /// The exception's revision.
        revision: u64,
    },
}

/// A token bucket's limit, with the time range in which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rate<L = Limit> {
    pub(super) limit: L,
    /// The time range, in ms since the Unix epoch.
    pub(super) during_ms: Range<u64>,
    pub(super) source: RateSource,
}

impl Rate {
    /// Merges an older rate of the same bucket into this one, keeping the slower rate and covering both time ranges.
    fn merge(&mut self, older: &Self) {
        if (older.source, older.during_ms.end) != (self.source, self.during_ms.start) {
            self.source = RateSource::Merged;
        }
        self.limit.requests = self.limit.requests.min(older.limit.requests);
        self.during_ms.start = self.during_ms.start.min(older.during_ms.start);
    }
}

/// A history of token bucket limits, each with the time range in which it applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates(Vec<Rate>);

impl Rates {
    /// Returns true if the history is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the token bucket limits among `limits`, for the time range `during_ms`.
    fn add(&mut self, limits: &[Limit], during_ms: &Range<u64>, source: RateSource) {
        let is_bucket = |limit: &&Limit| limit.algorithm == Algorithm::TokenBucket;
        for limit in limits.iter().filter(is_bucket).filter(|_| !during_ms.is_empty()) {
            let is_contiguous = |one: &&mut Rate| {
                (&one.limit, one.source, one.during_ms.end) == (limit, source, during_ms.start)
            };
            match self.0.iter_mut().find(is_contiguous) {
                Some(before) => before.during_ms.end = during_ms.end,
                None => {
                    self.0.push(Rate { limit: limit.clone(), during_ms: during_ms.clone(), source })
                }
            }
        }
    }

    /// Adds the token bucket limits among `limits`, which no longer apply. If the history gets too long, old rates are
    /// merged, so a bucket may be refilled too little, but never too much.
    pub(crate) fn add_past(
        &mut self,
        limits: &[Limit],
        during_ms: &Range<u64>,
        source: RateSource,
    ) {
        self.add(limits, during_ms, source);
        self.0.sort_by_key(|rate| rate.during_ms.end);
        while self.0.len() > PAST_MAX {
            let next_of = |at: usize| {
                let shares = |next: &usize| self.0[*next].limit.shares_counter(&self.0[at].limit);
                Some((at, (at + 1..self.0.len()).find(shares)?))
            };
            match (0..self.0.len()).find_map(next_of) {
                Some((at, next)) => {
                    let older = self.0.remove(at);
                    self.0[next - 1].merge(&older);
                }
                None => drop(self.0.remove(0)),
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Rate<&Limit>> + Clone {
        self.0.iter().map(|Rate { limit, during_ms, source }| Rate {
            limit,
            during_ms: during_ms.clone(),
            source: *source,
        })
    }
}

/// Returns how much `rates` refill the bucket of `limit` in the time range `during_ms`, in units of 1/`windowMs`
/// request. Where no rate is known, the bucket gains `default_rate` units per ms.
pub(super) fn total_refill<'a>(
    rates: impl Iterator<Item = Rate<&'a Limit>> + Clone,
    limit: &Limit,
    during_ms: &Range<u64>,
    default_rate: u64,
) -> u128 {
    let rates = rates
        .filter(|rate| during_ms.start < rate.during_ms.end && rate.limit.shares_counter(limit));
    let (mut refilled, mut from_ms) = (0u128, during_ms.start);
    while from_ms < during_ms.end {
        let changes = rates.clone().flat_map(|rate| [rate.during_ms.start, rate.during_ms.end]);
        let to_ms = changes.filter(|at_ms| from_ms < *at_ms).fold(during_ms.end, u64::min);
        let then = rates.clone().filter(|one| one.during_ms.contains(&from_ms));
        let top = then.clone().max_by_key(|one| one.source);
        let merged = then.filter(|one| one.source == RateSource::Merged);
        let requests = merged.chain(top).map(|rate| rate.limit.requests.max(1)).min();
        let requests = u128::from(requests.unwrap_or(default_rate));
        refilled = refilled.saturating_add(u128::from(to_ms - from_ms) * requests);
        from_ms = to_ms;
    }
    refilled
}
