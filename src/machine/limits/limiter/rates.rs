//! At which rates token buckets were refilled.
//!
//! A change of a policy cannot visit its buckets. So policies and exceptions remember the rates that have ended, and a
//! bucket catches up when it is next used.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::{Algorithm, Limit};

/// Rates that have ended, and that a policy remembers, or an identifier of its exceptions.
const PAST_MAX: usize = 16;

/// Where a rate comes from. Of two at the same time, the greater one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// The slowest of several that are no longer remembered one by one. No faster rate applies during it.
    Merged,
    /// The policy.
    Policy,
    /// An exception without an end.
    Lasting,
    /// An exception with an end.
    Timed {
        /// When it was stored, in ms since the Unix epoch.
        updated_ms: u64,
        /// Its revision.
        revision: u64,
    },
}

/// A limit, for some time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rate<L = Limit> {
    pub(super) limit: L,
    /// In ms since the Unix epoch.
    pub(super) during_ms: Range<u64>,
    pub(super) source: Source,
}

impl Rate {
    /// Takes in the time of a rate of the same bucket that has ended earlier.
    fn merge(&mut self, older: &Self) {
        if (older.source, older.during_ms.end) != (self.source, self.during_ms.start) {
            self.source = Source::Merged;
        }
        self.limit.requests = self.limit.requests.min(older.limit.requests);
        self.during_ms.start = self.during_ms.start.min(older.during_ms.start);
    }
}

/// Limits of buckets, each with the time in which it applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates(Vec<Rate>);

impl Rates {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the buckets among `limits`.
    fn add(&mut self, limits: &[Limit], during_ms: &Range<u64>, source: Source) {
        let is_bucket = |limit: &&Limit| limit.algorithm == Algorithm::TokenBucket;
        for limit in limits.iter().filter(is_bucket).filter(|_| !during_ms.is_empty()) {
            let goes_on = |one: &&mut Rate| {
                (&one.limit, one.source, one.during_ms.end) == (limit, source, during_ms.start)
            };
            match self.0.iter_mut().find(goes_on) {
                Some(before) => before.during_ms.end = during_ms.end,
                None => {
                    self.0.push(Rate { limit: limit.clone(), during_ms: during_ms.clone(), source })
                }
            }
        }
    }

    /// The same for limits that have ended. If there are too many, old ones are merged, so that a bucket may get too
    /// little, and not too much.
    pub(crate) fn add_past(&mut self, limits: &[Limit], during_ms: &Range<u64>, source: Source) {
        self.add(limits, during_ms, source);
        self.0.sort_by_key(|rate| rate.during_ms.end);
        while self.0.len() > PAST_MAX {
            let next_of = |at: usize| {
                let shares = |next: &usize| self.0[*next].limit.shares_count(&self.0[at].limit);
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

/// What the bucket of `limit` has got from `rates` in this time, in units of 1/`windowMs` request. Where no rate is known,
/// it gets `otherwise` in each ms.
pub(super) fn refilled<'a>(
    rates: impl Iterator<Item = Rate<&'a Limit>> + Clone,
    limit: &Limit,
    during_ms: &Range<u64>,
    otherwise: u64,
) -> u128 {
    let rates =
        rates.filter(|rate| during_ms.start < rate.during_ms.end && rate.limit.shares_count(limit));
    let (mut refilled, mut from_ms) = (0u128, during_ms.start);
    while from_ms < during_ms.end {
        let changes = rates.clone().flat_map(|rate| [rate.during_ms.start, rate.during_ms.end]);
        let to_ms = changes.filter(|at_ms| from_ms < *at_ms).fold(during_ms.end, u64::min);
        let then = rates.clone().filter(|one| one.during_ms.contains(&from_ms));
        let top = then.clone().max_by_key(|one| one.source);
        let merged = then.filter(|one| one.source == Source::Merged);
        let requests = merged.chain(top).map(|rate| rate.limit.requests.max(1)).min();
        let requests = u128::from(requests.unwrap_or(otherwise));
        refilled = refilled.saturating_add(u128::from(to_ms - from_ms) * requests);
        from_ms = to_ms;
    }
    refilled
}
