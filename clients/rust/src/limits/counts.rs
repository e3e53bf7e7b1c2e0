//! The fallback's in-process counts, which follow the rules in `docs/reference/client-behaviour.md`. No I/O, and no clock.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use crate::limits::check::Check;
use crate::limits::limiter::{
    Algorithm, Cost, Decision, Limit, LimitDecision, Period, REQUESTS_MAX, Reason, rank,
};

/// Maximum number of per-identifier counts, of shared counts, and of unsettled reservations, each.
const COUNTS_MAX: usize = 100_000;
const SHARED_PER_LIMIT: u64 = 16_384;
/// Minimum time between two sweeps for expired counts, so that a flood does not cause one per check.
const SWEEP_INTERVAL_MS: u64 = 1_000;
/// How long after its expiry the settlement of a reservation still corrects the counts, unless the table is full.
const SETTLE_MS: u64 = 300_000;
const DAY_MS: u64 = 86_400_000;

/// The hashes of a type with an identifier, and of a type with a limit.
type Key = (u64, u64);

/// A fixed window, or a token bucket.
#[derive(Clone, Copy)]
struct Count {
    /// Number of requests used. A token bucket counts in units of 1/`window_ms` requests, so that nothing is rounded.
    used: u128,
    /// When the window began, or the bucket was last refilled.
    since_ms: u64,
    window_ms: u64,
    /// Units that a token bucket refills per ms; 0 for a fixed window.
    rate: u64,
    /// The hash of the limit's name, by which a reset finds the count. `None` if it is metered, and so never reset.
    name: Option<u64>,
}

impl Count {
    fn units(&self, requests: u64) -> u128 {
        u128::from(requests) * if self.rate == 0 { 1 } else { u128::from(self.window_ms) }
    }

    fn refill(&self, from_ms: u64, to_ms: u64) -> u128 {
        u128::from(to_ms.saturating_sub(from_ms)) * u128::from(self.rate)
    }

    /// Returns the time at which `units` of the used amount are available again.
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

    /// Returns the earliest retry time if a request of this `cost` is denied, or `None` if it is allowed. A cost of 0
    /// needs capacity for 1.
    fn retry_ms(&self, limit: &Limit, cost: u64) -> Option<u64> {
        let needed = self.used + self.units(cost.max(1));
        match (limit.capacity(), needed.saturating_sub(self.units(limit.capacity()))) {
            (_, 0) => None,
            (0, _) => Some(self.since_ms + self.window_ms),
            (_, missing) => Some(self.available_ms(missing)),
        }
    }
}

/// The amount that a check or a reservation counts against one limit.
#[derive(Clone)]
struct LimitCharge {
    /// The index of the check in its group.
    position: usize,
    key: Key,
    limit: Limit,
    cost: u64,
    count: Count,
    /// The earliest retry time, if the limit denies the request.
    retry_ms: Option<u64>,
}

impl LimitCharge {
    fn is_slot(&self) -> bool {
        self.limit.algorithm == Algorithm::Concurrency && self.cost > 0
    }
}

/// A reservation that has not been settled.
struct Hold {
    charges: Vec<LimitCharge>,
    ttl_ms: u64,
    expires_ms: u64,
}

#[derive(Default)]
pub(crate) struct Counts {
    hasher: RandomState,
    own: BTreeMap<Key, Count>,
    /// Counts that identifiers share once `own` is full. Evicting a count instead would let a flood reset it.
    shared: BTreeMap<Key, Count>,
    reservations: BTreeMap<String, Hold>,
    next_sweep_ms: u64,
}

impl Counts {
    /// Decides checks against their limits, and counts all or none. `reservation` is the id and the time to live in ms
    /// of a reservation to make. Returns the decision of each check.
    pub(crate) fn decide(
        &mut self,
        checks: &[(&Check<'_>, &[Limit])],
        reservation: Option<(&str, u64)>,
        now_ms: u64,
    ) -> Vec<Decision> {
        self.sweep(now_ms);
        let ttl_ms = reservation.map(|(_, ttl_ms)| ttl_ms);
        let mut charges: Vec<LimitCharge> = Vec::new();
        let mut zones = Vec::new();
        for (position, (check, limits)) in checks.iter().enumerate() {
            let owner = self.hasher.hash_one((check.type_, &*check.identifier));
            for limit in limits.iter().filter(|one| !one.soft && check.cost.consults(one, limits)) {
                let (algorithm, length_ms, period, zone, anchor) = limit.window();
                let window = (check.type_, &limit.name, algorithm, length_ms, period, anchor);
                let zone_index = find_zone_index(&mut zones, (owner, window), zone);
                let key = (owner, self.hasher.hash_one((window, zone_index)));
                let count = self.count(key, limit, window_ms(limit, ttl_ms), now_ms);
                let cost = check.cost.for_limit(limit);
                let limit = limit.clone();
                // Several checks of a group may use the same count.
                let earlier = charges.iter().filter(|one| one.key == key).map(|one| one.cost);
                let retry_ms = count.retry_ms(&limit, cost + earlier.sum::<u64>());
                charges.push(LimitCharge { position, key, limit, cost, count, retry_ms });
            }
        }
        let is_full = reservation.is_some() && self.reservations.len() >= COUNTS_MAX;
        if is_full || !charges.iter().all(|charge| self.has_capacity(charge.key, charges.len())) {
            return vec![Decision::deny(now_ms); checks.len()];
        }
        let is_allowed = charges.iter().all(|charge| charge.retry_ms.is_none());
        for charge in charges.iter_mut().filter(|charge| is_allowed && charge.cost > 0) {
            let count = self.count(charge.key, &charge.limit, charge.count.window_ms, now_ms);
            charge.count = self.add(charge, count, charge.cost, now_ms);
        }
        let decisions = (0..checks.len()).map(|at| build_decision(&charges, at, now_ms)).collect();
        if is_allowed && let Some((id, ttl_ms)) = reservation {
            let expires_ms = now_ms + ttl_ms;
            self.keep_slots(&charges, expires_ms, now_ms);
            self.reservations.insert(id.to_owned(), Hold { charges, ttl_ms, expires_ms });
        }
        decisions
    }

    /// Corrects the counts of a reservation to its actual cost, by default the reserved one. Repeated calls have no
    /// effect.
    pub(crate) fn settle(&mut self, id: &str, actual: Option<&Cost>, now_ms: u64) {
        self.sweep(now_ms);
        if let Some(hold) = self.reservations.remove(id) {
            self.correct(hold.charges, actual, now_ms);
        }
    }

    /// Returns the names of the metered limits in which a reservation is counted.
    pub(crate) fn list_metered(&self, id: &str) -> Vec<String> {
        let charges = self.reservations.get(id).into_iter().flat_map(|hold| &hold.charges);
        charges.filter(|one| one.limit.metered).filter_map(|one| one.limit.name.clone()).collect()
    }

    fn correct(&mut self, charges: Vec<LimitCharge>, actual: Option<&Cost>, now_ms: u64) {
        for charge in charges {
            let mut count = self.count(charge.key, &charge.limit, charge.count.window_ms, now_ms);
            let actual = match charge.limit.algorithm {
                Algorithm::Concurrency => 0,
                _ => actual.and_then(|it| it.explicit_for(&charge.limit)).unwrap_or(charge.cost),
            };
            if actual > charge.cost {
                self.add(&charge, count, actual - charge.cost, now_ms);
            } else if count.used > 0 && (count.rate > 0 || count.since_ms == charge.count.since_ms)
            {
                // Tokens that have already been refilled must not be refunded again.
                let refilled = count.refill(charge.count.since_ms, now_ms);
                let surplus = count.units(charge.cost - actual).saturating_sub(refilled);
                count.used = count.used.saturating_sub(surplus);
                self.store(charge.key, count, now_ms);
            }
        }
    }

    /// Sets a reservation to expire in `ttl_ms` or, without one, renews it. Returns the time left in ms, or `None` if
    /// it is unknown or has expired.
    pub(crate) fn extend(&mut self, id: &str, ttl_ms: Option<u64>, now_ms: u64) -> Option<u64> {
        let hold = self.reservations.get_mut(id).filter(|hold| now_ms < hold.expires_ms)?;
        let left_ms = ttl_ms.unwrap_or(hold.ttl_ms.max(hold.expires_ms - now_ms));
        hold.expires_ms = now_ms + left_ms;
        let charges = hold.charges.clone();
        self.keep_slots(&charges, now_ms + left_ms, now_ms);
        Some(left_ms)
    }

    /// Makes the concurrency counts of a reservation last at least until `until_ms`. The sweep frees the slots of those
    /// that expire earlier.
    fn keep_slots(&mut self, charges: &[LimitCharge], until_ms: u64, now_ms: u64) {
        for charge in charges.iter().filter(|charge| charge.is_slot()) {
            let mut count = self.count(charge.key, &charge.limit, charge.count.window_ms, now_ms);
            count.window_ms = count.window_ms.max(until_ms.saturating_sub(count.since_ms));
            self.store(charge.key, count, now_ms);
        }
    }

    pub(crate) fn reset(&mut self, type_: Option<&str>, identifier: &str, limit: Option<&str>) {
        let owner = self.hasher.hash_one((type_, identifier));
        let name = self.hasher.hash_one(limit);
        let is_reset = |_: &Key, count: &mut Count| {
            count.name.is_some_and(|own| limit.is_none() || own == name)
        };
        self.own.extract_if((owner, 0)..=(owner, u64::MAX), is_reset).for_each(drop);
    }

    /// Returns the count of `key` at `now_ms`. A new count starts as a copy of the shared count, which may include this
    /// key's requests.
    fn count(&self, key: Key, limit: &Limit, window_ms: u64, now_ms: u64) -> Count {
        let name = (!limit.metered).then(|| self.hasher.hash_one(limit.name.as_deref()));
        let stored = [self.own.get(&key), self.shared.get(&shared_key(key))];
        match stored.into_iter().flatten().find(|count| count.is_live(now_ms)) {
            None => Count { used: 0, since_ms: now_ms, window_ms, rate: refill_rate(limit), name },
            Some(window @ Count { rate: 0, .. }) => *window,
            Some(bucket) => {
                let used = bucket.used.saturating_sub(bucket.refill(bucket.since_ms, now_ms));
                Count { used, since_ms: now_ms, ..*bucket }
            }
        }
    }

    fn add(&mut self, charge: &LimitCharge, mut count: Count, cost: u64, now_ms: u64) -> Count {
        count.used += count.units(cost);
        count.rate = refill_rate(&charge.limit);
        self.store(charge.key, count, now_ms);
        count
    }

    fn store(&mut self, key: Key, mut count: Count, now_ms: u64) {
        if self.own.len() < COUNTS_MAX || self.own.contains_key(&key) {
            self.own.insert(key, count);
        } else if self.has_capacity(key, 1) {
            // An identifier with a higher rate must not refill the bucket for the others.
            let before = self.shared.get(&shared_key(key)).filter(|before| before.is_live(now_ms));
            count.rate = before.map_or(count.rate, |before| before.rate.min(count.rate));
            self.shared.insert(shared_key(key), count);
        }
    }

    /// Returns true if the count of `key` can be stored, given that the check adds up to `new` counts.
    fn has_capacity(&self, key: Key, new: usize) -> bool {
        self.own.len().min(self.shared.len()) + new <= COUNTS_MAX
            || self.own.contains_key(&key)
            || self.shared.contains_key(&shared_key(key))
    }

    fn sweep(&mut self, now_ms: u64) {
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
            self.own.retain(|_, count| count.is_live(now_ms));
            self.shared.retain(|_, count| count.is_live(now_ms));
            let expired = self.reservations.values_mut().filter(|hold| hold.expires_ms <= now_ms);
            let slots = expired.flat_map(|hold| hold.charges.extract_if(.., |one| one.is_slot()));
            let slots = slots.collect();
            self.correct(slots, None, now_ms);
            let settle_ms = if self.reservations.len() < COUNTS_MAX { SETTLE_MS } else { 0 };
            self.reservations.retain(|_, hold| now_ms < hold.expires_ms.saturating_add(settle_ms));
        }
    }
}

/// Returns the index of `zone` among the time zones in which one request uses `window`, and adds it to `zones`. A
/// count's key has this index instead of the zone, so that a new zone continues the count.
fn find_zone_index<'a, W: PartialEq>(
    zones: &mut Vec<(W, &'a str)>,
    window: W,
    zone: &'a str,
) -> usize {
    let others = zones.iter().filter(|one| one.0 == window);
    let index = others.take_while(|one| one.1 != zone).count();
    let entry = (window, zone);
    if !zones.contains(&entry) {
        zones.push(entry);
    }
    index
}

fn shared_key((owner, limit): Key) -> Key {
    (owner % SHARED_PER_LIMIT, limit)
}

fn refill_rate(limit: &Limit) -> u64 {
    if limit.algorithm == Algorithm::TokenBucket { limit.requests.max(1) } else { 0 }
}

fn window_ms(limit: &Limit, ttl_ms: Option<u64>) -> u64 {
    match (limit.period, limit.algorithm) {
        (Some(Period::Day), _) => DAY_MS,
        (Some(Period::Week), _) => 7 * DAY_MS,
        (Some(Period::Month), _) => 31 * DAY_MS,
        (Some(Period::Year), _) => 366 * DAY_MS,
        // A plain check is never released. If it counts at all, it counts like a reservation with the default TTL.
        (None, Algorithm::Concurrency) => ttl_ms.unwrap_or(60_000),
        _ if limit.window_ms > 0 => limit.window_ms,
        // A newer cluster may list a kind of window whose length this client does not know.
        _ => DAY_MS,
    }
}

/// Returns the decision of the check at `position`, led by the limit with the longest wait, or else with the fewest
/// requests left.
fn build_decision(charges: &[LimitCharge], position: usize, now_ms: u64) -> Decision {
    let of_limit = |LimitCharge { limit, count, retry_ms, .. }: &LimitCharge| {
        let used = u64::try_from(count.used.div_ceil(count.units(1))).unwrap_or(u64::MAX);
        let retry_after_ms =
            if limit.capacity() > 0 { retry_ms.map(|at_ms| at_ms - now_ms) } else { None };
        LimitDecision {
            name: limit.name.clone(),
            limit: limit.capacity(),
            allowed: retry_ms.is_none(),
            reason: retry_ms.map(|_| Reason::Outage),
            remaining: limit.capacity().saturating_sub(used),
            balance: None,
            held: None,
            overage_cap: None,
            overage: None,
            reset_time_ms: count.available_ms(count.used),
            retry_after_s: retry_after_ms.map(|wait_ms| wait_ms.div_ceil(1000)),
            retry_after_ms,
            soft: false,
            would_deny: false,
            skipped: false,
        }
    };
    let own = charges.iter().filter(|charge| charge.position == position);
    let limits: Vec<_> = own.map(of_limit).collect();
    let deciding =
        limits.iter().min_by_key(|one| rank(one.allowed, one.retry_after_ms, one.remaining));
    let Some(one) = deciding else { return Decision::allow(REQUESTS_MAX, now_ms) };
    Decision {
        allowed: one.allowed,
        reason: one.reason,
        limit: one.limit,
        remaining: one.remaining,
        reset_time_ms: one.reset_time_ms,
        retry_after_s: one.retry_after_s,
        retry_after_ms: one.retry_after_ms,
        limits: if limits.len() > 1 { limits } else { Vec::new() },
        ..Decision::default()
    }
}
