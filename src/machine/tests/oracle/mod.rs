//! A black-box test oracle for rate limits. From requests and outcomes alone, it checks these guarantees of
//! `docs/guide/limits.md` and `docs/reference/counting.md`:
//!
//! - No request is admitted beyond a limit, and none is denied while there is capacity. `remaining` is accurate.
//! - A soft limit never denies a request, but reports that it would have. It does not affect the response's top-level
//!   fields, such as `remaining`.
//! - Each count matches the admitted costs recorded in [`history`]. Zero-cost checks and denied requests change no
//!   count.
//! - A denied request is admitted at its retry time if all open reservations are released, and not before. Without a
//!   retry time, it stays denied. Both are tested on a copy of the state machine.
//! - A denial names its reason.
//! - A renewal restarts the original ttl, and never shortens a reservation.
//! - A retried reservation is never reported as active after it has ended.
//!
//! [`billing`] covers metered limits, credits and statements.
//!
//! `.ci/full oracle` runs the oracle for a million operations.

mod account;
pub(super) mod billing;
mod history;
mod steps;
mod terms;
mod vectors;

use std::collections::BTreeMap;

use proptest::prelude::*;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Algorithm, Limit, OnExpiry};

use self::history::{Bounds, History};
use self::steps::{Request, Scenario, Step, scenario};
use self::terms::{Catalog, Change, Terms, find_cost};
use super::server::{HOUR_MS, Server, TYPE, TestResult, locate, parse_limits, run_cases};
use crate::format::RESERVATION_KEPT_MS;
use crate::*;

#[test]
fn random_requests_are_never_allowed_over_a_limit_and_never_denied_while_capacity_remains() {
    run_cases(15_000, scenario(), |Scenario { start_ms, steps }| {
        let mut oracle = Oracle::new(start_ms);
        steps.into_iter().try_for_each(|step| oracle.step(step))?;
        Ok(oracle.server.operations)
    });
}

/// Generates the Raft logs of random scenarios, for the samples of a release.
pub(super) fn logs() -> impl Strategy<Value = Vec<Batch>> {
    scenario().prop_map(|Scenario { start_ms, steps }| {
        let mut oracle = Oracle::new(start_ms);
        steps.into_iter().try_for_each(|step| oracle.step(step)).unwrap();
        oracle.server.applied
    })
}

fn verify_steps(steps: Vec<Step>) {
    let mut oracle = Oracle::new(1_800_000_000_000);
    steps.into_iter().try_for_each(|step| oracle.step(step)).unwrap();
}

fn policy(limit: &str) -> Step {
    Step::Policy(Some(parse_limits(limit)))
}

fn request_with_cost(cost: u64) -> Request {
    Request { identifier: 0, config: None, cost: Cost::new(cost) }
}

fn reserve(cost: u64) -> Step {
    Step::All {
        requests: vec![request_with_cost(cost)],
        reserve: Some((60_000, OnExpiry::Release)),
    }
}

#[test]
fn token_bucket_regains_the_tokens_of_all_released_reservations() {
    let releases = (0..25).map(|back| Step::Settle { back, settlement: Settlement::Release });
    let mut steps = vec![policy("100000/1m,token-bucket")];
    steps.extend(
        vec![reserve(4000); 25].into_iter().chain([Step::Wait { ms: 3000 }]).chain(releases),
    );
    verify_steps([steps, vec![Step::Check(request_with_cost(0))]].concat());
}

#[test]
fn committing_a_reservation_of_a_replaced_limit_does_not_count_against_the_new_limit() {
    let commit = Settlement::Commit { cost: Some(Cost::new(2)), is_failed: false };
    verify_steps(vec![
        policy("100/1s"),
        reserve(1),
        Step::Wait { ms: 1200 },
        policy("100/month"),
        Step::Check(request_with_cost(100)),
        Step::Wait { ms: 1200 },
        Step::Settle { back: 0, settlement: commit },
        Step::Check(request_with_cost(0)),
    ]);
}

#[test]
fn committing_an_old_reservation_after_a_reset_keeps_the_current_token_bucket_refill_rate() {
    verify_steps(vec![
        policy("6/10s,token-bucket"),
        reserve(1),
        policy("20/10s,token-bucket"),
        Step::Reset { identifier: 0 },
        Step::Settle {
            back: 0,
            settlement: Settlement::Commit { cost: Some(Cost::new(6)), is_failed: false },
        },
        Step::Wait { ms: 501 },
        policy("21/10s,token-bucket"),
        Step::Check(request_with_cost(0)),
    ]);
}

#[test]
fn check_denied_after_an_expired_reservation_was_charged_is_allowed_at_its_retry_time() {
    verify_steps(vec![
        policy("6/24h"),
        Step::All { requests: vec![request_with_cost(5)], reserve: Some((1000, OnExpiry::Charge)) },
        Step::Wait { ms: HOUR_MS },
        Step::Wait { ms: HOUR_MS },
        Step::Check(request_with_cost(5)),
    ]);
}

#[test]
fn plan_can_be_deleted_once_a_scheduled_change_moves_its_last_customer_off_it() {
    let terms = |change| Step::Terms { identifier: 0, change };
    verify_steps(vec![
        policy("6/1s"),
        Step::Plan { name: "free", changes: Some("1s=7".to_owned()) },
        terms(Change::Override { change: "1s=8".to_owned(), duration_ms: Some(62) }),
        terms(Change::Plan(Some("free"))),
        terms(Change::SchedulePlan { plan: None, after_ms: Some(152) }),
        Step::Wait { ms: 152 },
        Step::Plan { name: "free", changes: None },
    ]);
}

#[test]
fn temporary_override_of_a_per_second_limit_does_not_reset_the_monthly_count() {
    let change = Change::Override { change: "1s=5".to_owned(), duration_ms: Some(3000) };
    verify_steps(vec![
        policy("1000/month 1000/1s"),
        Step::Check(request_with_cost(1000)),
        Step::Wait { ms: 1200 },
        Step::Terms { identifier: 0, change },
        Step::Check(request_with_cost(1)),
        Step::Wait { ms: 4000 },
        Step::Check(request_with_cost(900)),
    ]);
}

/// A reservation, as seen by its client.
struct KnownReservation {
    id: [u8; 16],
    request: (IdempotencyKey, Operation),
    key_expires_ms: u64,
    ttl_ms: u64,
    expires_ms: u64,
    on_expiry: OnExpiry,
    state: ReservationState,
    holds: Vec<Hold>,
}

/// What a reservation has counted in one limit of one identifier.
struct Hold {
    identifier: u8,
    limit: Limit,
    reserved: u64,
    /// Whether the cost of any check names the limit. As in a commit, a name refers to that limit of every identifier.
    is_named: bool,
    /// How much of the reserved cost was returned on expiry.
    refunded: Bounds,
}

struct Oracle {
    server: Server,
    catalog: Catalog,
    histories: [BTreeMap<String, History>; 2],
    reservations: Vec<KnownReservation>,
    has_refunded: bool,
}

fn build_check(Request { identifier, config, cost }: &Request) -> Check {
    let (object, identifier) = locate(*identifier);
    let limits = config.clone().map_or(CheckLimits::Policy(TYPE.to_owned()), CheckLimits::Own);
    Check { object, identifier, cost: cost.clone(), limits, entry: None }
}

fn decisions(outcome: &Outcome) -> &[Decision] {
    match outcome {
        Outcome::Checked(decision) => std::slice::from_ref(decision),
        Outcome::CheckedAll { decisions, .. } | Outcome::Hit { decisions, .. } => decisions,
        _ => &[],
    }
}

fn is_concurrent(limit: &Limit) -> bool {
    limit.algorithm == Algorithm::Concurrency
}

/// Retries a denied request on a copy of the state machine in which all open reservations have been released.
struct Retry<'a> {
    server: Server,
    operation: &'a Operation,
    /// Whether any reservation was open.
    had_reservations: bool,
}

impl<'a> Retry<'a> {
    fn new(
        server: &Server,
        operation: &'a Operation,
        open: impl Iterator<Item = [u8; 16]>,
    ) -> Self {
        let mut server = server.clone();
        let mut had_reservations = false;
        for id in open {
            had_reservations |=
                matches!(server.settle(id, Settlement::Release, None), Outcome::Settled(_));
        }
        Self { server, operation, had_reservations }
    }

    /// Returns whether the request would be admitted at `at_ms`. Returns a rejection if the limits have changed by then
    /// in a way that makes the request invalid.
    fn is_admitted(&self, at_ms: u64) -> Result<bool, Rejection> {
        let mut server = self.server.clone();
        server.wait_until(at_ms);
        match server.send(self.operation.clone()) {
            Outcome::Rejected(rejection) | Outcome::CheckRejected { rejection, .. } => {
                Err(rejection)
            }
            outcome => {
                Ok(decisions(&outcome).iter().all(|decision| decision.limit_decision.allowed))
            }
        }
    }

    /// Returns the times at which a client might retry: after the exact wait (`retryAfterMs`), and after the wait
    /// rounded up to whole seconds (`retryAfter`).
    fn list_times_ms(&self, retry_ms: u64) -> Vec<u64> {
        let now_ms = self.server.now_ms;
        let wait_ms = (retry_ms - self.server.now_ms).max(1);
        let mut times_ms = vec![now_ms + wait_ms, now_ms + wait_ms.next_multiple_of(1000)];
        times_ms.dedup();
        times_ms
    }

    /// Verifies that a retry fails at each time in `soon_ms`, and still fails a year after the last time in
    /// `changes_ms`.
    fn verify_never_admitted(&self, changes_ms: &[u64], soon_ms: Vec<u64>) -> TestResult {
        let last_ms = changes_ms.iter().copied().fold(self.server.now_ms, u64::max);
        for at_ms in soon_ms.into_iter().chain([last_ms + 367 * 24 * HOUR_MS]) {
            prop_assert_ne!(
                self.is_admitted(at_ms),
                Ok(true),
                "at {}, without a retry time",
                at_ms
            );
        }
        Ok(())
    }
}

/// Returns the reason that a denial names if several limits deny the request.
fn find_first_reason(reasons: impl Iterator<Item = Option<DenialReason>>) -> Option<DenialReason> {
    let reasons = Vec::from_iter(reasons.flatten());
    [
        DenialReason::Blocked,
        DenialReason::InsufficientCredits,
        DenialReason::RateLimited,
        DenialReason::OpenReservations,
    ]
    .into_iter()
    .find(|reason| reasons.contains(reason))
}

/// Verifies that a decision's top-level fields, such as `allowed` and `remaining`, ignore soft limits (rule 4 of
/// `counting.md`).
fn verify_summary(decision: &Decision) -> TestResult {
    let Decision { limit_decision: top, limits, would_deny, .. } = decision;
    let (soft, enforced): (Vec<LimitDecision>, _) =
        limits.iter().map(|(_, limit)| *limit).partition(|limit| limit.is_soft);
    prop_assert_eq!(*would_deny, top.allowed && soft.iter().any(|limit| !limit.allowed));
    prop_assert!(!top.is_soft);
    prop_assert_eq!(top.allowed, top.reason.is_none());
    if !limits.is_empty() {
        prop_assert_eq!(top.allowed, enforced.iter().all(|limit| limit.allowed));
        prop_assert_eq!(top.reason, find_first_reason(enforced.iter().map(|limit| limit.reason)));
        let min = enforced.iter().map(|limit| limit.remaining).min().unwrap_or(REQUESTS_MAX);
        prop_assert!(!top.allowed || top.remaining == min, "{decision:?}");
        let balances = enforced.iter().map(|limit| limit.balance);
        prop_assert!(balances.chain([None]).any(|balance| balance == top.balance), "{decision:?}");
    }
    Ok(())
}

/// Verifies the expiry after a renewal at `now_ms`. The state machine may round a ttl up by an eighth.
fn verify_renewal(now_ms: u64, ttl_ms: u64, before_ms: u64, after_ms: u64) -> TestResult {
    let exact_ms = now_ms + ttl_ms;
    let expected_ms = before_ms.max(exact_ms)..=before_ms.max(exact_ms + ttl_ms / 8);
    prop_assert!(expected_ms.contains(&after_ms), "expires at {after_ms}, not in {expected_ms:?}");
    Ok(())
}

impl Oracle {
    fn new(start_ms: u64) -> Self {
        let (catalog, histories, reservations, has_refunded) = Default::default();
        Self { server: Server::new(start_ms), catalog, histories, reservations, has_refunded }
    }

    fn step(&mut self, step: Step) -> TestResult {
        let now_ms = self.server.now_ms;
        match step {
            Step::Wait { ms } => self.wait_until(now_ms + ms),
            Step::Check(request) => {
                self.send_and_verify(Operation::Check(build_check(&request)), &[request])?
            }
            Step::Charge(request) => self.send_and_verify(
                Operation::Charge(Charge {
                    check: build_check(&request),
                    at_ms: None,
                    author: None,
                }),
                &[request],
            )?,
            Step::All { requests, reserve } => {
                let reserve = reserve.map(|(ttl_ms, on_expiry)| Reserve {
                    client: [0; 16],
                    ttl_ms,
                    on_expiry,
                });
                let checks = requests.iter().map(build_check).collect();
                self.send_and_verify(Operation::CheckAll(CheckAll { checks, reserve }), &requests)?;
            }
            Step::Settle { back, settlement } => self.settle(back, settlement)?,
            Step::Repeat { back } => self.repeat(back)?,
            Step::Refund { identifier, amount } => {
                self.has_refunded = true;
                for history in self.histories[usize::from(identifier)].values_mut() {
                    history.refund(now_ms, find_cost(&amount, history.limit()).unwrap_or(0));
                }
                let (object, identifier) = locate(identifier);
                self.server.send(Operation::Refund(Refund {
                    scope: RefundScope::All(None),
                    object,
                    identifier,
                    amount,
                    entry: None,
                }));
            }
            Step::Reset { identifier } => {
                self.histories[usize::from(identifier)].clear();
                let (object, identifier) = locate(identifier);
                self.server.send(Operation::Reset(Reset {
                    object,
                    identifier,
                    type_: None,
                    limit: None,
                }));
            }
            Step::Policy(limits) => self.catalog.set_policy(&mut self.server, limits),
            Step::Plan { name, changes } => {
                self.catalog.set_plan(&mut self.server, name, changes.as_deref())?;
            }
            Step::Terms { identifier, change } => {
                self.catalog.change(&mut self.server, identifier, change, |_| false)?;
            }
        }
        self.record_rates();
        Ok(())
    }

    /// Records the current refill rate of each limit in that limit's [`History`].
    fn record_rates(&mut self) {
        for (identifier, histories) in (0..).zip(&mut self.histories) {
            for limit in self.catalog.terms(identifier).into_iter().flat_map(|terms| terms.limits) {
                histories
                    .entry(History::count_key(&limit))
                    .and_modify(|history| history.record_rate(&limit));
            }
        }
    }

    fn wait_until(&mut self, now_ms: u64) {
        self.server.wait_until(now_ms);
        self.catalog.wait_until(now_ms);
        self.record_rates();
        let mut due: Vec<_> = self.reservations.iter_mut().enumerate().collect();
        due.retain(|(_, reservation)| {
            reservation.state == ReservationState::Active && reservation.expires_ms <= now_ms
        });
        let are_several = due.len() > 1;
        for (number, reservation) in due {
            reservation.state = ReservationState::Expired;
            for Hold { identifier, limit, reserved, refunded, .. } in &mut reservation.holds {
                let history =
                    self.histories[usize::from(*identifier)].get_mut(&History::count_key(limit));
                let is_released =
                    reservation.on_expiry == OnExpiry::Release || is_concurrent(limit);
                if let Some(history) = history
                    && is_released
                    && *reserved > 0
                {
                    *refunded = history.settle(now_ms, number, 0);
                    // If several reservations expire at once, their order is unspecified. The oracle then knows only
                    // that each refund is between 0 and the reserved cost.
                    if are_several {
                        *refunded = Bounds { min: 0, max: reserved.cast_signed() };
                    }
                }
            }
        }
        // With `OnExpiry::Charge`, a tick commits and removes the expired reservation. The oracle does not model ticks,
        // so ask the server whether the reservation still exists.
        for (number, reservation) in self.reservations.iter_mut().enumerate() {
            let is_charged = reservation.state == ReservationState::Expired
                && reservation.on_expiry == OnExpiry::Charge;
            if is_charged && !self.server.has_reservation(&reservation.id) {
                reservation.state = ReservationState::Committed { cost: None, is_failed: false };
                for Hold { identifier, limit, reserved, .. } in
                    std::mem::take(&mut reservation.holds)
                {
                    let history = self.histories[usize::from(identifier)]
                        .get_mut(&History::count_key(&limit));
                    if let Some(history) = history
                        && reserved > 0
                    {
                        history.settle(now_ms, number, reserved);
                    }
                }
            }
        }
    }

    fn terms(&self, request: &Request) -> Option<Terms> {
        match &request.config {
            Some(limits) => Some(self.catalog.terms_with_own_limits(request.identifier, limits)),
            None => self.catalog.terms(request.identifier),
        }
    }

    fn history(&mut self, identifier: u8, limit: &Limit) -> &mut History {
        let history = self.histories[usize::from(identifier)].entry(History::count_key(limit));
        let history = history.or_insert_with(|| History::new(limit));
        history.record_rate(limit);
        history.select_zone(self.server.now_ms, limit);
        history
    }

    /// Returns true if `requests` count one limit of an identifier in two time zones.
    fn has_two_zones(&self, requests: &[Request]) -> bool {
        let mut zones = BTreeMap::new();
        requests.iter().any(|request| {
            self.terms(request).into_iter().flat_map(|terms| terms.limits).any(|limit| {
                let key = (request.identifier, History::count_key(&limit));
                *zones.entry(key).or_insert(limit.time_zone.clone()) != limit.time_zone
            })
        })
    }

    /// Sends checks, a charge or a reservation, verifies the outcome, and records what was admitted.
    fn send_and_verify(&mut self, operation: Operation, requests: &[Request]) -> TestResult {
        // Such a request starts a second count, which only the golden scripts test.
        if self.has_two_zones(requests) {
            return Ok(());
        }
        let now_ms = self.server.now_ms;
        let number = self.reservations.len();
        let is_charge = matches!(operation, Operation::Charge(_));
        let reserve = if let Operation::CheckAll(all) = &operation { all.reserve } else { None };
        let id = (number as u128).to_be_bytes();
        let key = IdempotencyKey { id, client: [0; 16], fingerprint: [0; 16], ttl_ms: None };
        let outcome = self.server.send_with_key(reserve.map(|_| key), operation.clone());
        if let Outcome::Rejected(rejection) | Outcome::CheckRejected { rejection, .. } = outcome {
            let is_justified =
                |request| self.is_invalid(request, rejection, is_charge, reserve.is_some());
            let exceeds_capacity =
                rejection == Rejection::CostExceedsLimit && self.exceeds_capacity(requests);
            prop_assert!(
                exceeds_capacity || requests.iter().any(is_justified),
                "{rejection:?} for {requests:?}"
            );
            return Ok(());
        }
        let decisions = decisions(&outcome);
        let is_admitted = decisions.iter().all(|decision| decision.limit_decision.allowed);
        let mut holds = Vec::new();
        for (position, (request, decision)) in requests.iter().zip(decisions).enumerate() {
            let is_duplicate =
                requests[..position].iter().any(|earlier| earlier.identifier == request.identifier);
            let terms = self.terms(request).expect("a policy");
            verify_summary(decision)?;
            prop_assert!(decision.skipped.is_empty(), "no limit is metered: {decision:?}");
            if terms.blocked_until_ms.is_some() && !is_charge {
                prop_assert_eq!(decision.limit_decision.reason, Some(DenialReason::Blocked));
                continue;
            }
            let changed_ms = self.catalog.changed_ms[usize::from(request.identifier)];
            let changed_ms = request.config.is_none().then_some(changed_ms);
            for (at, (limit, cost)) in terms.applicable_limits(&request.cost).iter().enumerate() {
                let history = self.history(request.identifier, limit);
                history.select_rate(now_ms, limit, changed_ms);
                if is_duplicate && !is_admitted {
                    // Skip the second check of the same identifier in a denied atomic request. Its decision includes
                    // the cost of the first check, but that cost was rolled back.
                    continue;
                }
                let cost = *cost;
                let max = limit.capacity().cast_signed();
                // If the atomic request was denied because of another identifier, this decision only shows whether a
                // cost of 1 would fit.
                let needed =
                    if is_admitted || !decision.limit_decision.allowed { cost.max(1) } else { 1 };
                let count = history.count(now_ms);
                // An enforced concurrency limit would reject a plain check, so a soft one marks it.
                let lacks_reservation = is_concurrent(limit)
                    && reserve.is_none()
                    && cost > 0
                    && (is_admitted || !decision.limit_decision.allowed);
                let fits = |count: i64| {
                    is_charge || !lacks_reservation && count + needed.cast_signed() <= max
                };
                let limit_decision = decision
                    .limits
                    .get(at)
                    .map_or(decision.limit_decision, |(_, decision)| *decision);
                let LimitDecision { allowed, is_soft, .. } = limit_decision;
                prop_assert_eq!(is_soft, limit.soft, "{}", limit);
                prop_assert!(!allowed || fits(count.min), "admitted beyond {limit}");
                prop_assert!(allowed || !fits(count.max), "denied while {limit} has capacity");
                let reason = match is_concurrent(limit) && needed <= limit.capacity() {
                    true => DenialReason::OpenReservations,
                    false => DenialReason::RateLimited,
                };
                prop_assert_eq!(limit_decision.reason, (!allowed).then_some(reason), "{}", limit);
                if limit.algorithm == Algorithm::FixedWindow {
                    prop_assert_eq!(
                        limit_decision.reset_ms,
                        history.window_ends_ms(now_ms),
                        "{}",
                        limit
                    );
                }
                if is_admitted && allowed && (reserve.is_some() || !is_concurrent(limit)) {
                    history.add(now_ms, cost.into(), reserve.map(|_| number));
                    holds.push(Hold {
                        identifier: request.identifier,
                        limit: Limit {
                            time_zone: history.limit().time_zone.clone(),
                            ..limit.clone()
                        },
                        reserved: cost,
                        is_named: requests
                            .iter()
                            .any(|any| any.cost.by_name.contains_key(&*limit.key())),
                        refunded: Bounds::default(),
                    });
                }
                let count = history.count(now_ms);
                let left = (max - count.max).max(0)..=(max - count.min).max(0);
                let reported = limit_decision.remaining.cast_signed();
                prop_assert!(
                    left.contains(&reported),
                    "{limit}: {reported} remain, expected {left:?}"
                );
            }
        }
        if let (Outcome::CheckedAll { reservation: Some(new), .. }, Some(reserve)) =
            (&outcome, reserve)
        {
            let id = new.id;
            let expires_ms = new.expires_ms;
            let on_expiry = reserve.on_expiry;
            let request = (key, operation);
            let state = ReservationState::Active;
            let kept_ms = reserve.ttl_ms + RESERVATION_KEPT_MS;
            let reservation = KnownReservation {
                id,
                request,
                key_expires_ms: now_ms + kept_ms.min(KeySettings::default().retention_ms),
                ttl_ms: reserve.ttl_ms,
                expires_ms,
                on_expiry,
                state,
                holds,
            };
            self.reservations.push(reservation);
        } else if !is_admitted {
            let deciding = LimitDecision::strictest(decisions, |decision| &decision.limit_decision);
            self.verify_retry_time(
                &operation,
                requests,
                deciding.unwrap().limit_decision.retry_ms,
            )?;
        }
        Ok(())
    }

    fn is_invalid(
        &self,
        request: &Request,
        rejection: Rejection,
        is_charge: bool,
        is_reservation: bool,
    ) -> bool {
        let Some(terms) = self.terms(request) else { return rejection == Rejection::NoPolicy };
        match rejection {
            Rejection::UnknownLimit => !terms.contains_named_limits(&request.cost),
            Rejection::OnlyReserved => {
                !is_reservation
                    && terms.limits.iter().any(|limit| is_concurrent(limit) && !limit.soft)
            }
            Rejection::CostExceedsLimit => {
                !is_charge
                    && terms
                        .applicable_limits(&request.cost)
                        .iter()
                        .any(|(limit, cost)| !limit.soft && *cost > limit.capacity().max(1))
            }
            _ => false,
        }
    }

    /// Whether the combined cost of several checks of the same identifier exceeds the capacity of a limit.
    fn exceeds_capacity(&self, requests: &[Request]) -> bool {
        let mut sums = BTreeMap::<_, u64>::new();
        requests.iter().any(|request| {
            let Some(terms) = self.terms(request) else { return false };
            terms.applicable_limits(&request.cost).into_iter().any(|(limit, cost)| {
                let sum = sums.entry((request.identifier, History::count_key(&limit))).or_default();
                let before = *sum;
                *sum += cost;
                !limit.soft && before > 0 && before + cost.max(1) > limit.capacity()
            })
        })
    }

    /// Verifies that a denied request succeeds at `retry_ms`, and no earlier. The retries run with all reservations
    /// released.
    fn verify_retry_time(
        &self,
        operation: &Operation,
        requests: &[Request],
        retry_ms: u64,
    ) -> TestResult {
        let open = self.reservations.iter().filter(|reservation| match reservation.state {
            ReservationState::Expired => reservation.on_expiry == OnExpiry::Charge,
            _ => reservation.state == ReservationState::Active,
        });
        let retry = Retry::new(&self.server, operation, open.map(|reservation| reservation.id));
        let now_ms = self.server.now_ms;
        let is_single = requests.len() == 1;
        let by_policy = requests.iter().filter(|request| request.config.is_none());
        let changes_ms = Vec::from_iter(
            by_policy.flat_map(|request| self.catalog.list_changes_ms(request.identifier)),
        );
        // Whether the state machine must report the earliest time at which a retry succeeds. If this is false, it may
        // report a later time.
        let is_earliest = changes_ms.is_empty() || (is_single && !retry.had_reservations);
        if retry_ms == LimitDecision::NEVER_MS {
            // The response says that no retry can succeed. Test this when a retry has the best chance: just before each
            // scheduled change of limits.
            let last_ms =
                changes_ms.iter().map(|at_ms| now_ms + (at_ms - 1 - now_ms) / 1000 * 1000);
            let probes_ms = if is_earliest { last_ms.collect() } else { Vec::new() };
            return retry.verify_never_admitted(&changes_ms, probes_ms);
        }
        let is_mixed = |request: &Request| {
            requests.iter().any(|other| {
                other.identifier == request.identifier && other.config != request.config
            })
        };
        let has_limit = |request: &Request, predicate: fn(&Limit) -> bool| {
            self.terms(request).is_some_and(|terms| terms.limits.iter().any(predicate))
        };
        // Skip requests that check one identifier with different limits, if any of those limits is soft. The soft check
        // could use up the shared capacity and make the retry fail.
        if requests
            .iter()
            .any(|request| is_mixed(request) && has_limit(request, |limit| limit.soft))
        {
            return Ok(());
        }
        let is_bucket = |limit: &Limit| limit.algorithm == Algorithm::TokenBucket;
        let has_bucket = requests.iter().any(|request| has_limit(request, is_bucket));
        let is_blocked = requests.iter().any(|request| {
            request.config.is_some()
                && self.terms(request).is_some_and(|terms| terms.blocked_until_ms.is_some())
        });
        // Skip blocked requests with their own bucket. Their retry time assumes the bucket's stored rate until the block
        // ends, whereas the retry applies its own rate to all of that time.
        if is_blocked && has_bucket {
            return Ok(());
        }
        let times_ms = retry.list_times_ms(retry_ms);
        for &at_ms in &times_ms {
            let result = retry.is_admitted(at_ms);
            prop_assert_ne!(result, Ok(false), "at its retry time, {}", at_ms);
            let is_impossible = is_single && result == Err(Rejection::CostExceedsLimit);
            prop_assert!(!is_impossible, "an impossible cost has the retry time {at_ms}");
        }
        // If reservations are open and a token bucket, a refund or such a block is involved, the state machine only
        // estimates the retry time. An earlier retry may then succeed.
        let is_estimate = retry.had_reservations && (self.has_refunded || has_bucket || is_blocked);
        // Choose an earlier time at which the request must still be denied. The retry time is exact to the millisecond
        // for a single check whose limits do not change, and otherwise to the second.
        let before_ms = match is_single && changes_ms.is_empty() {
            true => times_ms[0] - 1,
            false => times_ms[times_ms.len() - 1] - 1000,
        };
        let soonest_ms = now_ms + if retry.had_reservations { 100 } else { 1 };
        // Skip requests that use one token bucket at two rates, because their retry time may be based on the slower
        // rate.
        if is_earliest && !is_estimate && !requests.iter().any(is_mixed) && before_ms >= soonest_ms
        {
            prop_assert_ne!(retry.is_admitted(before_ms), Ok(true), "before its retry time");
        }
        Ok(())
    }

    fn settle(&mut self, back: usize, settlement: Settlement) -> TestResult {
        let Some(number) = self.reservations.len().checked_sub(back + 1) else { return Ok(()) };
        let now_ms = self.server.now_ms;
        let reservation = &mut self.reservations[number];
        let is_open =
            matches!(reservation.state, ReservationState::Active | ReservationState::Expired);
        let is_uncertain = |Hold { limit, refunded, .. }: &Hold| {
            refunded.min != refunded.max && limit.algorithm != Algorithm::TokenBucket
        };
        if reservation.holds.iter().any(is_uncertain)
            || reservation.expires_ms + RESERVATION_KEPT_MS <= now_ms
        {
            return Ok(());
        }
        let outcome = self.server.settle(reservation.id, settlement.clone(), None);
        let is_extension = matches!(settlement, Settlement::Extend { .. });
        if is_extension {
            let is_extended = matches!(outcome, Outcome::Settled(_));
            prop_assert_eq!(is_extended, reservation.state == ReservationState::Active);
        }
        let (Outcome::Settled(settled), true) = (&outcome, is_open) else {
            prop_assert!(!is_open || is_extension, "{outcome:?}");
            return Ok(());
        };
        if matches!(settlement, Settlement::Extend { ttl_ms: None }) {
            verify_renewal(now_ms, reservation.ttl_ms, reservation.expires_ms, settled.expires_ms)?;
        }
        (reservation.state, reservation.expires_ms) = (settled.state.clone(), settled.expires_ms);
        let (cost, is_failed) = match settlement {
            Settlement::Extend { .. } => return Ok(()),
            Settlement::Confirm => unreachable!("the billing oracle tests it"),
            Settlement::Release | Settlement::Cancel => (Some(Cost::new(0)), false),
            Settlement::Commit { cost, is_failed } => (cost, is_failed),
        };
        let (_, operation) = &reservation.request;
        let names_limits = operation.checks().iter().any(|check| !check.cost.by_name.is_empty());
        for hold in std::mem::take(&mut reservation.holds) {
            let Hold { identifier, limit, reserved, is_named, refunded } = hold;
            let default = if is_failed && is_named { 0 } else { reserved };
            let cost = match cost.as_ref().map(|cost| cost.requests) {
                Some(1..) if names_limits && !is_named => reserved,
                number => number.unwrap_or(default),
            };
            let cost = if is_concurrent(&limit) { 0 } else { cost };
            // Recreate the history in case a reset has removed it. `limit` dates from the time of the reservation, so
            // also record the current refill rates.
            self.history(identifier, &limit);
            self.record_rates();
            let history = self.history(identifier, &limit);
            history.select_rate(now_ms, &limit, Some(now_ms));
            if reserved > 0 {
                history.settle(now_ms, number, cost);
            }
            history.discard_timeline();
            // Charge the part of the cost that the reservation does not cover. Any amount that was refunded on expiry
            // is no longer covered.
            let excess =
                |refunded: i64| (cost.cast_signed() - reserved.cast_signed() + refunded).max(0);
            history.add(
                now_ms,
                Bounds { min: excess(refunded.min), max: excess(refunded.max) },
                None,
            );
        }
        Ok(())
    }

    fn repeat(&mut self, back: usize) -> TestResult {
        let Some(reservation) = self.reservations.iter().rev().nth(back) else { return Ok(()) };
        if reservation.key_expires_ms <= self.server.now_ms {
            return Ok(());
        }
        let (key, operation) = reservation.request.clone();
        let reported = match self.server.send_with_key(Some(key), operation) {
            Outcome::CheckedAll { reservation, .. } => reservation,
            _ => None,
        };
        let held = NewReservation { id: reservation.id, expires_ms: reservation.expires_ms };
        prop_assert!(reported.is_none_or(|reported| reported == held), "{reported:?}");
        prop_assert_eq!(reported.is_some(), reservation.state == ReservationState::Active);
        Ok(())
    }
}
