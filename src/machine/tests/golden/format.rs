//! Formats outcomes and stored records for the output of scripts.

use std::collections::BTreeMap;

use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::terms::{LimitChange, LimitChanges};
use tallykeep_primitives::usage::{Grant, Payment, Returned};

use crate::cluster::token::TokenRecord;
use crate::limits::billing::{MeteredClaim, PeriodUsage};
use crate::limits::limiter::{
    Concurrency, Counter, Counters, LimitClaim, LimitCounter, SlidingWindow, TokenBucket, Window,
};
use crate::limits::reservation::{ReservationRecord, ReservedCounts};
use crate::*;

pub(super) fn format_token(record: &TokenRecord) -> String {
    let TokenRecord { token, created_ms, last_used_day } = record;
    let Token { name, scopes, bindings, name_prefixes, expires_ms, requests_per_second, .. } =
        token;
    let scopes = scopes.names().collect::<Vec<_>>().join("+");
    let expires = expires_ms.map_or("never".to_owned(), |ms| ms.to_string());
    let resources = [bindings.join("+"), name_prefixes.join("+")].join("/");
    let rate = requests_per_second.map_or(String::new(), |rate| format!(" rate={rate}"));
    let used = last_used_day.map_or(String::new(), |day| format!(" used={day}"));
    format!(
        "name={name} may={scopes} of={resources} created={created_ms} expires={expires}{rate}{used}"
    )
}

pub(super) fn format_usage(usage: &BTreeMap<NamespaceId, NamespaceSize>) -> String {
    let format = |NamespaceSize { objects, bytes }: &NamespaceSize| {
        format!("objects={objects} bytes={bytes}")
    };
    usage.values().map(format).collect::<Vec<_>>().join("; ")
}

pub(super) fn format_settings(record: &SettingsRecord) -> String {
    let SettingsRecord { settings, awaited, .. } = record;
    let Settings { retention_ms, retention_locked, archive, idempotency, quotas, .. } = settings;
    let format = |max: Option<u64>| max.map_or("any".to_owned(), |max| max.to_string());
    let quotas = quotas.values().map(|quota| {
        let bytes = format(quota.object_max_bytes);
        let objects = format(quota.objects_max);
        let exempt = if quota.exempt.is_some() { " but one" } else { "" };
        format!(" quota={bytes}/{objects}{exempt}")
    });
    let KeySettings { retention_ms: keep_ms, responses_max } = idempotency;
    let retention = format(Some(*retention_ms).filter(|ms| *ms < u64::MAX));
    let locked = if *retention_locked { " locked" } else { "" };
    let archive = archive.as_ref().map_or_else(String::new, |url| format!(" archive={url}"));
    let awaited = if awaited.is_empty() { String::new() } else { format!(" awaited={awaited:?}") };
    let quotas: String = quotas.collect();
    let demands = record.demands.as_ref().map_or_else(String::new, |it| format!(" {it:?}"));
    format!(
        "retention={retention}{locked}{archive} keep={keep_ms} responses={responses_max}{quotas}{awaited}{demands}"
    )
}

/// Formats an entry's JSON without its id and time.
pub(super) fn format_body(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    match body.split_once("\"timestamp\":").and_then(|(_, rest)| rest.split_once(',')) {
        Some((_, fields)) => format!("{{{fields}"),
        None => body.into_owned(),
    }
}

pub(super) fn format_extent(extent: &crate::audit::feed::Extent) -> String {
    let crate::audit::feed::Extent { offset, entries, shard, sequence, .. } = extent;
    format!("offset={offset} entries={entries} from={shard}/{sequence}")
}

pub(super) fn format_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::SessionOpened { session } => format!("session {session}"),
        Outcome::Checked(decision) => format_decision(decision),
        Outcome::CheckedAll { decisions, reservation } => {
            let decisions = decisions.iter().map(format_decision).collect::<Vec<_>>().join("\n");
            let expires = reservation.map(|new| format!("\nreserved until {}", new.expires_ms));
            format!("{decisions}{}", expires.unwrap_or_default())
        }
        Outcome::Hit { decisions, rejection, uncounted } => {
            let lines = decisions.iter().map(|decision| {
                let LimitDecision { allowed, remaining, retry_ms, .. } = decision.limit_decision;
                let verdict = if allowed { "fits" } else { "over" };
                format!("{verdict}, {remaining} left, {}", format_retry("from", retry_ms))
            });
            let uncounted = uncounted
                .iter()
                .map(|(at, reason)| format!("check {at} is not counted: {reason:?}"));
            lines
                .chain(rejection.map(|reason| format!("{reason:?}")))
                .chain(uncounted)
                .collect::<Vec<_>>()
                .join("\n")
        }
        Outcome::Settled(Reservation { state, expires_ms }) => {
            format!("{}, would expire at {expires_ms}", format_state(state))
        }
        Outcome::Reset { existed: true } => "reset".to_owned(),
        Outcome::Reset { existed: false } => "nothing to reset".to_owned(),
        Outcome::Refunded { requests, unmatched, metered } => {
            let unmatched = unmatched.iter().map(|name| format!(", no count of {name}"));
            let metered = metered
                .iter()
                .map(|(name, returned)| format!("\n  {name}: {}", format_returned(*returned)));
            format!("{requests} given back{}", unmatched.chain(metered).collect::<String>())
        }
        Outcome::Logged { id } => {
            // The id contains a timestamp, and a counter for entries logged in the same millisecond.
            let bits = u128::from_be_bytes(*id);
            let number = (bits >> 64 & 0xfff) << 14 | bits >> 48 & 0x3fff;
            format!("logged {}/{number}", bits >> 80)
        }
        Outcome::Ticked(TickStats { windows, reservations, entries, shards, more }) => {
            let more = if *more { ", more is due" } else { "" };
            let reservations = match reservations {
                0 => String::new(),
                _ => format!(", {reservations} reservations"),
            };
            format!(
                "ticked: {windows} windows, {entries} entries, {shards} shards{reservations}{more}"
            )
        }
        Outcome::Rejected(rejection) => format!("rejected: {rejection:?}"),
        Outcome::CheckRejected { position, rejection } => {
            format!("rejected: {rejection:?}, check {position}")
        }
        Outcome::ReservationExpired { .. } => "the reservation has expired".to_owned(),
        Outcome::Cancelled { was_found, unrefunded } => {
            format!("cancelled, found={was_found} unrefunded={unrefunded}")
        }
        Outcome::Raised { version } => format!("raised to {version}"),
        Outcome::LegalHoldSet { existed } => {
            format!("set, {}", if *existed { "in place of one" } else { "where there was none" })
        }
        Outcome::Grant { grant, is_replay } => {
            format!("{}{}", if *is_replay { "replayed: " } else { "" }, format_grant(grant))
        }
        Outcome::PolicySet { removed: Some(removed), .. } | Outcome::DomainsSet { removed }
            if *removed != PolicyUse::default() =>
        {
            format!("removed: {removed:?}")
        }
        Outcome::DomainsSet { .. } => "done".to_owned(),
        Outcome::PolicySet { before: None, .. } | Outcome::PlanSet { before: None } => {
            "set, where there was none".to_owned()
        }
        Outcome::PolicySet { .. } | Outcome::PlanSet { .. } => "set, in place of one".to_owned(),
        Outcome::Recorded { shard, head } => {
            format!("shard {shard} had {} entries, see ledger {}", head.size, head.event)
        }
        Outcome::Expired { alarm_ms: None } => "no more to expire".to_owned(),
        Outcome::Expired { alarm_ms: Some(at_ms) } => format!("more to expire, alarm={at_ms}"),
        Outcome::Redacted(results) => {
            let result = |result: &RedactStatus| match result {
                RedactStatus::Now { ledger } => format!("redacted, see ledger {ledger}"),
                RedactStatus::Earlier { ledger } => {
                    format!("redacted earlier, see ledger {ledger}")
                }
                RedactStatus::Rejected(rejection) => format!("rejected: {rejection:?}"),
            };
            results.iter().map(result).collect::<Vec<_>>().join("; ")
        }
        Outcome::Erasing { erasure } => format!("erasure {erasure}"),
        Outcome::TokenCreated { created_ms } => format!("{created_ms}: created"),
        Outcome::TokenClaimed { node } => format!("node {node}"),
        Outcome::TokenRevoked { existed } => {
            format!("revoked, {}", if *existed { "one" } else { "where there was none" })
        }
        Outcome::Done => "done".to_owned(),
        Outcome::Configured { .. } => "configured".to_owned(),
        Outcome::Imported(status) => {
            status.iter().map(format_import_status).collect::<Vec<_>>().join("; ")
        }
        Outcome::Several(results) => {
            let format = |OperationResult { outcome, replayed }: &OperationResult| {
                let replayed = if *replayed { "replayed: " } else { "" };
                format!("{replayed}{}", format_outcome(outcome))
            };
            results.iter().map(format).collect::<Vec<_>>().join("; ")
        }
    }
}

fn format_decision(decision: &Decision) -> String {
    let Decision { limit_decision, limits, skipped, would_deny, now_ms } = decision;
    let soft_denial = if *would_deny { ", but a soft limit would deny it" } else { "" };
    let mut text = format!("{now_ms}: {}{soft_denial}", format_limit_decision(limit_decision));
    // A lone metered limit would only repeat the first line.
    if matches!(&limits[..], [(_, only)] if only == limit_decision) && skipped.is_empty() {
        return text;
    }
    for (limits, suffix) in [(limits, ""), (skipped, ", skipped")] {
        for (name, limit_decision) in limits {
            let name = name.as_deref().unwrap_or("without a name");
            text += &format!("\n  {name}: {}{suffix}", format_limit_decision(limit_decision));
        }
    }
    text
}

fn format_state(state: &ReservationState) -> String {
    match state {
        ReservationState::Active => "held".to_owned(),
        ReservationState::Expired => "expired".to_owned(),
        ReservationState::Committed { cost: None, is_failed: false } => {
            "committed as reserved".to_owned()
        }
        ReservationState::Committed { cost, is_failed } => {
            let failure = if *is_failed { " after a failure" } else { "" };
            format!("committed with {}{failure}", serde_json::to_string(cost).unwrap())
        }
        ReservationState::Released => "released".to_owned(),
    }
}

pub(super) fn format_reservation(record: &ReservationRecord) -> String {
    let parts = record.open.iter().flat_map(|open| &open.parts);
    let parts = parts.map(|ReservedCounts { identifier, claims, .. }| {
        let metered = claims.metered.iter().map(|MeteredClaim { limit, reserved, held }| {
            format!(" {}:{held}/{reserved}", limit.key())
        });
        let unmetered =
            claims.unmetered.iter().map(|LimitClaim { limit, reserved, requests, .. }| {
                let name = limit.name.as_ref().map_or(String::new(), |name| format!("{name}:"));
                format!(" {name}{requests}/{reserved}")
            });
        format!(" {identifier}{}", unmetered.chain(metered).collect::<String>())
    });
    let state = format_state(&record.state);
    let parts = parts.collect::<String>();
    let alarm = record.alarm_ms.map_or(String::new(), |alarm_ms| format!(" alarm={alarm_ms}"));
    let deadline = format_count("deadline", record.deadline_ms.unwrap_or(0));
    format!("{state} expires={}{alarm}{deadline}{parts}", record.expires_ms)
}

fn format_limit_decision(limit_decision: &LimitDecision) -> String {
    let LimitDecision { allowed, is_soft, limit, remaining, reset_ms, retry_ms, balance, .. } =
        limit_decision;
    let held = limit_decision
        .held
        .filter(|held| *held > 0)
        .map_or(String::new(), |held| format!(", {held} held"));
    // The most common reason is omitted, to keep the lines short.
    let reason = match limit_decision.reason {
        None | Some(DenialReason::RateLimited) => String::new(),
        Some(reason) => format!(" ({reason:?})"),
    };
    let balance =
        balance.filter(|balance| *balance > 0).map_or(String::new(), |n| format!(", balance {n}"));
    let allowed = if *allowed { "admitted" } else { "refused" };
    let is_later = allowed == "refused" && retry_ms != reset_ms;
    let again =
        if is_later { format!(", {}", format_retry("at", *retry_ms)) } else { String::new() };
    let overage = limit_decision
        .overage
        .map_or(String::new(), |overage| format!(", overage {} of {}", overage.used, overage.cap));
    let soft = if *is_soft { ", soft" } else { "" };
    format!(
        "{allowed}{reason}, {remaining} of {limit} remain until {reset_ms}{again}{balance}{held}{overage}{soft}"
    )
}

fn format_retry(preposition: &str, retry_ms: u64) -> String {
    match retry_ms {
        LimitDecision::NEVER_MS => "never again".to_owned(),
        _ => format!("again {preposition} {retry_ms}"),
    }
}

/// Returns ` name=count`, or an empty string if the count is 0.
pub(super) fn format_count(name: &str, count: impl Into<u128>) -> String {
    match count.into() {
        0 => String::new(),
        count => format!(" {name}={count}"),
    }
}

fn format_payment(Payment { allowance, credits, overage }: Payment) -> String {
    format!("allowance={allowance} credits={credits} overage={overage}")
}

fn format_returned(returned: Returned) -> String {
    let Returned { allowance, credits, overage, expired, revoked, unrefunded } = returned;
    format_payment(Payment { allowance, credits, overage })
        + &format_count("expired", expired)
        + &format_count("revoked", revoked)
        + &format_count("unrefunded", unrefunded)
}

pub(super) fn format_period(PeriodUsage { start_ms, end_ms, paid, .. }: &PeriodUsage) -> String {
    format!("{start_ms}..{end_ms} paid by {}", format_payment(*paid))
}

pub(super) fn format_grant(Grant { id, state, amount, balance, removed, .. }: &Grant) -> String {
    let removed = if *removed > 0 { format!(", {removed} removed") } else { String::new() };
    format!("{id} is {state:?}, {balance} of {amount} left{removed}")
}

fn format_expiry(expires_ms: Option<u64>) -> String {
    expires_ms.map_or(String::new(), |ms| format!(" until {ms}"))
}

pub(super) fn format_changes(changes: &LimitChanges) -> Vec<String> {
    let format = |(key, change): (_, &LimitChange)| {
        format!("{key}={change}{}", format_expiry(change.expires_time))
    };
    changes.iter().map(format).collect()
}

pub(super) fn format_terms(terms: &tallykeep_primitives::terms::Terms) -> String {
    let mut parts = Vec::from_iter(terms.plan.iter().map(|plan| format!("plan {plan}")));
    parts.extend(terms.pending_plan.iter().map(|pending| {
        format!("then {} from {}", pending.plan.as_deref().unwrap_or("none"), pending.time)
    }));
    parts.extend(format_changes(&terms.overrides));
    for (key, cap) in terms.caps.iter().flatten() {
        let amount = cap.overage.0.map_or("unlimited".to_owned(), |amount| amount.to_string());
        parts.push(format!("cap {key}={amount}{}", format_expiry(cap.expires_time)));
    }
    parts.extend(terms.block.map(|block| format!("blocked{}", format_expiry(block.expires_time))));
    if let Some(BillingPeriod { anchor_time, time_zone }) = &terms.billing_period {
        parts.extend(anchor_time.map(|ms| format!("anchor {ms}")));
        parts.extend(time_zone.iter().map(|zone| format!("zone {}", zone.name())));
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join("; ") }
}

pub(super) fn format_counters(counters: &Counters) -> String {
    let all = counters.0.iter().map(|LimitCounter { limit, counter, .. }| match &limit.name {
        Some(name) => format!("{name}:{}", format_counter(counter)),
        None => format_counter(counter),
    });
    all.collect::<Vec<_>>().join(" ")
}

fn format_counter(counter: &Counter) -> String {
    match counter {
        Counter::FixedWindow(Window { count, start_ms, ends_ms, .. }) => {
            format!("count={count} start={start_ms} ends={ends_ms}")
        }
        Counter::SlidingWindow(SlidingWindow { start_ms, previous, count, .. }) => {
            format!("previous={previous} count={count} start={start_ms}")
        }
        Counter::TokenBucket(TokenBucket { used, at_ms, window_ms, .. }) => {
            format!("used={used}/{window_ms} at={at_ms}")
        }
        Counter::Concurrency(Concurrency { until_ms, .. }) => {
            let format = |(until_ms, requests)| format!("{requests} until {until_ms}");
            until_ms.iter().map(format).collect::<Vec<_>>().join(", ")
        }
    }
}

fn format_import_status(status: &ImportStatus) -> String {
    match status {
        ImportStatus::Added => "added".to_owned(),
        ImportStatus::Present => "present".to_owned(),
        ImportStatus::Rejected(rejection) => format!("not taken: {rejection:?}"),
    }
}

pub(super) fn format_object(record: &ObjectRecord) -> String {
    let name = record.name.as_deref().unwrap_or("-");
    let created_ms = record.created_ms;
    match &record.state {
        ObjectState::Limiter(LimiterSize { cells, bytes }) => {
            format!("name={name} created={created_ms} cells={cells} bytes={bytes}")
        }
        ObjectState::Shard(shard) => {
            let Shard { number, first_sequence, next_sequence, first_ms, last_ms, bytes, .. } =
                shard;
            let day = shard.day.map_or("-".to_owned(), |day| day.to_string());
            format!(
                "name={name} created={created_ms} shard={number} day={day} \
                 entries={first_sequence}..{next_sequence} from={first_ms} to={last_ms} \
                 bytes={bytes}"
            )
        }
    }
}
