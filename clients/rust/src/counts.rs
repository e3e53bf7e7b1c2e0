//! The count in the process, by the rules of `docs/guide/clients.md`. No I/O, and no clock.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use crate::api::Check;
use crate::limiter::{Algorithm, Cost, Decision, Limit, LimitDecision, Period};

/// The most own counts, the most shared counts, and the most unsettled reservations.
const COUNTS_MAX: usize = 100_000;
const SHARED_PER_LIMIT: u64 = 16_384;
/// A flood must not make each check search for counts that have ended.
const SWEEP_INTERVAL_MS: u64 = 1_000;
/// How long after its expiry a reservation can be settled, as in the cluster, unless its room is needed.
const SETTLE_MS: u64 = 300_000;
const DAY_MS: u64 = 86_400_000;

/// The hashes of a type with an identifier, and of a type with a limit.
type Key = (u64, u64);

/// A fixed window, or a token bucket.
#[derive(Clone, Copy)]
struct Count {
    /// Requests. In a bucket, 1/`window_ms` requests, so that nothing is rounded.
    used: u128,
    /// When the window began, or the bucket was last refilled.
    since_ms: u64,
    window_ms: u64,
    /// What a bucket refills in a ms. 0 in a window.
    rate: u64,
}

impl Count {
    fn units(&self, requests: u64) -> u128 {
        u128::from(requests) * if self.rate == 0 { 1 } else { u128::from(self.window_ms) }
    }

    fn refill(&self, from_ms: u64, to_ms: u64) -> u128 {
        u128::from(to_ms.saturating_sub(from_ms)) * u128::from(self.rate)
    }

    /// When `units` of what is used are available again.
    fn available_ms(&self, units: u128) -> u64 {
        let wait_ms = match self.rate {
            0 => self.window_ms,
            rate => u64::try_from(units.div_ceil(rate.into())).unwrap_or(u64::MAX),
        };
        self.since_ms.saturating_add(wait_ms)
    }

    fn is_live(&self, now_ms: u64) -> bool {
        now_ms < self.available_ms(self.used)
    }

    /// When a request can be tried again, if it is refused. With a cost of 0, it needs room for 1.
    fn retry_ms(&self, limit: &Limit, cost: u64) -> Option<u64> {
        let needed = self.used + self.units(cost.max(1));
        match (limit.capacity(), needed.saturating_sub(self.units(limit.capacity()))) {
            (_, 0) => None,
            (0, _) => Some(self.since_ms + self.window_ms),
            (_, missing) => Some(self.available_ms(missing)),
        }
    }
}

/// What a reservation has counted in one limit.
struct Hold {
    key: Key,
    limit: Limit,
    cost: u64,
    count: Count,
}

#[derive(Default)]
pub(crate) struct Counts {
    hasher: RandomState,
    own: BTreeMap<Key, Count>,
    /// For identifiers that find `own` full. Evicting a count instead would let a flood clear it.
    shared: BTreeMap<Key, Count>,
    /// By id, with the time at which each expires.
    reservations: BTreeMap<String, (Vec<Hold>, u64)>,
    next_sweep_ms: u64,
}

impl Counts {
    /// Decides a check, or a reservation with this id, and counts it in all `limits` or in none.
    pub(crate) fn take(
        &mut self,
        check: &Check<'_>,
        limits: &[Limit],
        reservation: Option<&str>,
        now_ms: u64,
    ) -> Decision {
        self.sweep(now_ms);
        let owner = self.hasher.hash_one((check.type_, &*check.identifier));
        let hold = |limit: &Limit| {
            let key = (owner, self.hasher.hash_one((check.type_, &limit.name, limit.window())));
            let count = self.count(key, limit, window_ms(limit, check.ttl_ms), now_ms);
            Hold { key, limit: limit.clone(), cost: check.cost.of(limit), count }
        };
        let mut holds: Vec<_> = limits.iter().map(hold).collect();
        let is_full = reservation.is_some() && self.reservations.len() >= COUNTS_MAX;
        if is_full || !holds.iter().all(|hold| self.has_room(hold.key, holds.len())) {
            return Decision::refused(now_ms);
        }
        let retries: Vec<_> =
            holds.iter().map(|hold| hold.count.retry_ms(&hold.limit, hold.cost)).collect();
        let is_allowed = retries.iter().all(Option::is_none);
        for hold in holds.iter_mut().filter(|hold| is_allowed && hold.cost > 0) {
            hold.count = self.add(hold, hold.count, hold.cost, now_ms);
        }
        let decision = decision(&holds, &retries, now_ms);
        if let Some(id) = reservation.filter(|_| is_allowed) {
            let expires_ms = now_ms.saturating_add(check.ttl_ms.unwrap_or(0));
            self.reservations.insert(id.to_owned(), (holds, expires_ms));
        }
        decision
    }

    /// Corrects the counts of a reservation to what it has really cost. A repetition changes nothing.
    pub(crate) fn settle(&mut self, reservation: &str, real: &Cost, now_ms: u64) {
        let Some((holds, _)) = self.reservations.remove(reservation) else { return };
        for hold in holds {
            let mut count = self.count(hold.key, &hold.limit, hold.count.window_ms, now_ms);
            let real = match hold.limit.algorithm {
                Algorithm::Concurrency => 0,
                _ => real.named(&hold.limit).unwrap_or(hold.cost),
            };
            if real > hold.cost {
                self.add(&hold, count, real - hold.cost, now_ms);
            } else if count.used > 0 && (count.rate > 0 || count.since_ms == hold.count.since_ms) {
                // What time has given back must not be given back again.
                let refilled = count.refill(hold.count.since_ms, now_ms);
                let surplus = count.units(hold.cost - real).saturating_sub(refilled);
                count.used = count.used.saturating_sub(surplus);
                self.store(hold.key, count, now_ms);
            }
        }
    }

    pub(crate) fn extend(&mut self, reservation: &str, until_ms: u64) {
        if let Some((_, expires_ms)) = self.reservations.get_mut(reservation) {
            *expires_ms = until_ms;
        }
    }

    pub(crate) fn reset(&mut self, type_: Option<&str>, identifier: &str) {
        let owner = self.hasher.hash_one((type_, identifier));
        self.own.extract_if((owner, 0)..=(owner, u64::MAX), |_, _| true).for_each(drop);
    }

    /// The count of `key` at `now_ms`. A new count starts as a copy of the shared one, which may have its requests.
    fn count(&self, key: Key, limit: &Limit, window_ms: u64, now_ms: u64) -> Count {
        let stored = [self.own.get(&key), self.shared.get(&shared(key))];
        match stored.into_iter().flatten().find(|count| count.is_live(now_ms)) {
            None => Count { used: 0, since_ms: now_ms, window_ms, rate: rate(limit) },
            Some(window @ Count { rate: 0, .. }) => *window,
            Some(bucket) => {
                let used = bucket.used.saturating_sub(bucket.refill(bucket.since_ms, now_ms));
                Count { used, since_ms: now_ms, ..*bucket }
            }
        }
    }

    fn add(&mut self, hold: &Hold, count: Count, cost: u64, now_ms: u64) -> Count {
        let count =
            Count { used: count.used + count.units(cost), rate: rate(&hold.limit), ..count };
        self.store(hold.key, count, now_ms);
        count
    }

    fn store(&mut self, key: Key, mut count: Count, now_ms: u64) {
        if self.own.len() < COUNTS_MAX || self.own.contains_key(&key) {
            self.own.insert(key, count);
        } else if self.has_room(key, 1) {
            // An identifier with a higher rate must not refill the bucket for the others.
            let before = self.shared.get(&shared(key)).filter(|before| before.is_live(now_ms));
            count.rate = before.map_or(count.rate, |before| before.rate.min(count.rate));
            self.shared.insert(shared(key), count);
        }
    }

    /// Whether the count of `key` can be stored, if the check adds up to `new` counts.
    fn has_room(&self, key: Key, new: usize) -> bool {
        self.own.len().min(self.shared.len()) + new <= COUNTS_MAX
            || self.own.contains_key(&key)
            || self.shared.contains_key(&shared(key))
    }

    fn sweep(&mut self, now_ms: u64) {
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
            self.own.retain(|_, count| count.is_live(now_ms));
            self.shared.retain(|_, count| count.is_live(now_ms));
            let settle_ms = if self.reservations.len() < COUNTS_MAX { SETTLE_MS } else { 0 };
            self.reservations.retain(|_, (_, end_ms)| now_ms < end_ms.saturating_add(settle_ms));
        }
    }
}

fn shared((owner, limit): Key) -> Key {
    (owner % SHARED_PER_LIMIT, limit)
}

fn rate(limit: &Limit) -> u64 {
    if limit.algorithm == Algorithm::TokenBucket { limit.requests.max(1) } else { 0 }
}

fn window_ms(limit: &Limit, ttl_ms: Option<u64>) -> u64 {
    match (limit.period, limit.algorithm) {
        (Some(Period::Day), _) => DAY_MS,
        (Some(Period::Week), _) => 7 * DAY_MS,
        (Some(Period::Month), _) => 31 * DAY_MS,
        // A check has no end. If it counts at all, it does so like a reservation by default.
        (None, Algorithm::Concurrency) => ttl_ms.unwrap_or(60_000),
        (None, _) => limit.window_ms.max(1),
    }
}

/// The decision of the limit with the longest wait, or else with the fewest requests left.
fn decision(holds: &[Hold], retries: &[Option<u64>], now_ms: u64) -> Decision {
    let of_limit = |(Hold { limit, count, .. }, retry_ms): (&Hold, &Option<u64>)| {
        let used = u64::try_from(count.used.div_ceil(count.units(1))).unwrap_or(u64::MAX);
        LimitDecision {
            name: limit.name.clone(),
            limit: limit.capacity(),
            allowed: retry_ms.is_none(),
            remaining: limit.capacity().saturating_sub(used),
            reset_time_ms: count.available_ms(count.used),
            retry_after_s: retry_ms.map(|at_ms| (at_ms - now_ms).div_ceil(1000)),
        }
    };
    let limits: Vec<_> = holds.iter().zip(retries).map(of_limit).collect();
    let deciding = limits.iter().zip(retries);
    let deciding = deciding.min_by_key(|(one, at_ms)| (std::cmp::Reverse(**at_ms), one.remaining));
    let Some((one, _)) = deciding else { return Decision::allowed(&[], now_ms) };
    let LimitDecision { allowed, remaining, reset_time_ms, retry_after_s, .. } = *one;
    let limits = if limits.len() > 1 { limits } else { Vec::new() };
    Decision {
        allowed,
        remaining,
        reset_time_ms,
        retry_after_s,
        limits,
        ..Decision::refused(now_ms)
    }
}
