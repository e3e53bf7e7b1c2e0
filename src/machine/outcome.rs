//! The results of a batch: an outcome for each command, writes for the store, and events for logs and metrics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::binary_layout;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Limit, Limits};
use tallykeep_primitives::terms::LimitChanges;
use tallykeep_primitives::usage::{Grant, Returned};

use super::object::{NamespaceId, ObjectId};
use super::table::Write;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A check was decided, or the confirmation of an expired reservation was denied.
    Checked(Decision),
    /// Several checks were decided together.
    CheckedAll {
        /// One decision per check. The checks are counted only if all of them are allowed.
        decisions: Vec<Decision>,
        /// The reservation, if one was created.
        reservation: Option<NewReservation>,
    },
    /// The reservation's state after a commit, release or extension, which may have been a retry.
    Settled(Reservation),
    /// The identifier's counters were removed.
    Reset {
        /// Whether the identifier had any unexpired counter before the reset.
        existed: bool,
    },
    /// Counted requests were refunded.
    Refunded {
        /// The largest amount refunded by any limit: the requested amount, or the limit's whole count if that is
        /// smaller.
        requests: u64,
        /// The limit names in the request for which the identifier has no count.
        unmatched: Vec<String>,
        /// What each metered limit has returned, by its name.
        metered: BTreeMap<String, Returned>,
    },
    /// The entry was appended.
    Logged {
        /// The entry's id, a UUIDv7.
        #[serde(with = "serde_bytes")]
        id: [u8; 16],
    },
    /// The result of each entry of an import, in order.
    Imported(Vec<ImportStatus>),
    /// A legal hold was stored or removed.
    LegalHoldSet {
        /// Whether a hold with this name existed before.
        existed: bool,
    },
    /// The statuses of the first entries of a [`super::Redact`], in order. A command stops early at
    /// [`REDACT_ENTRIES_MAX`](crate::format::REDACT_ENTRIES_MAX) or
    /// [`REDACT_BYTES_MAX`](crate::format::REDACT_BYTES_MAX), after at least one entry. The caller must send the
    /// remaining entries again.
    Redacted(Vec<RedactStatus>),
    /// An erasure is under way or complete. Once every node has completed it, no node stores a redacted text.
    Erasing {
        /// The erasure's number.
        erasure: u64,
    },
    /// A token was stored.
    TokenCreated {
        /// The token's creation time, in ms since the Unix epoch.
        created_ms: u64,
    },
    /// A join token is bound to the host that claimed it.
    TokenClaimed {
        /// The node id assigned to the host.
        node: u64,
    },
    /// The token does not exist any more.
    TokenRevoked {
        /// Whether the token existed before.
        existed: bool,
    },
    /// The command was applied, and has no other result.
    Done,
    /// The results of several operations, in order.
    Several(Vec<OperationResult>),
    /// The command was rejected, and changed nothing.
    Rejected(Rejection),
    /// One of several checks was rejected, so none was counted.
    CheckRejected {
        /// The index of the rejected check.
        position: u32,
        /// The reason for the rejection.
        rejection: Rejection,
    },
    /// A session was opened.
    SessionOpened {
        /// The session's number.
        session: u64,
    },
    /// Expired entries that are archived were removed, except those that a legal hold covers.
    Expired {
        /// If another command can remove more entries: the new time under which the log is scheduled for expiry, in ms
        /// since the Unix epoch.
        alarm_ms: Option<u64>,
    },
    /// A tick was applied.
    Ticked(TickStats),
    /// The settings were stored, or a node's report of its configuration files was applied.
    Configured {
        /// The current revision of the settings.
        revision: u64,
    },
    /// The Raft log's format version was raised, or was high enough already.
    Raised {
        /// The newest format version that the Raft log may use now: at least the requested one.
        version: u8,
    },
    /// A rate limit request from Envoy was decided.
    Hit {
        /// One decision per check.
        decisions: Vec<Decision>,
        /// Why a check could not be counted, for the metrics.
        rejection: Option<Rejection>,
        /// The index of a check that could not be charged, and the reason.
        uncounted: Option<(u32, Rejection)>,
    },
    /// The current head of an audit log is recorded in the ledger.
    Recorded {
        /// The number of the log's shard.
        shard: u64,
        /// The head.
        head: super::audit::head::RecordedHead,
    },
    /// A policy was stored or removed.
    PolicySet {
        /// The limits of the previous policy, if any.
        before: Option<Limits>,
        /// The use of the policy, if it was removed.
        removed: Option<PolicyUse>,
    },
    /// The policies of some domains were replaced.
    DomainsSet {
        /// The total use of the removed policies.
        removed: PolicyUse,
    },
    /// A plan was stored or removed.
    PlanSet {
        /// The previous plan, if any.
        before: Option<LimitChanges>,
    },
    /// A grant was created or revoked.
    Grant {
        /// The grant's current state.
        grant: Box<Grant>,
        /// Whether nothing changed, because the grant already existed or was already revoked.
        is_replay: bool,
    },
    /// A reservation was retried after it had expired. A caller that has lost the first response needs the id to release it.
    ReservationExpired {
        /// The reservation's id.
        id: [u8; 16],
    },
    /// A check is cancelled. This is the outcome of the cancellation, and of the check if it arrives afterwards.
    Cancelled {
        /// Whether the idempotency key had a decision for the check.
        was_found: bool,
        /// The cost that remains billed; see [`Returned::unrefunded`].
        unrefunded: u64,
    },
}

impl Outcome {
    /// Returns true if an idempotency key must store this outcome, because a second execution would have a different
    /// result.
    ///
    /// Denied and rejected operations are evaluated again, and an import detects existing entries by itself.
    pub fn must_be_stored(&self) -> bool {
        match self {
            Self::Checked(decision) => decision.limit_decision.allowed,
            Self::CheckedAll { decisions, .. } | Self::Hit { decisions, .. } => {
                decisions.iter().all(|decision| decision.limit_decision.allowed)
            }
            Self::Rejected(_) | Self::CheckRejected { .. } | Self::Imported(_) => false,
            _ => true,
        }
    }
}

/// The result of one operation in a [`super::Command::Several`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationResult {
    /// The outcome.
    pub outcome: Outcome,
    /// Whether this is a stored result: the operation was executed earlier, under the same idempotency key.
    pub replayed: bool,
}

/// The result of one entry of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStatus {
    /// The entry was added to its shard.
    Added,
    /// The shard already contains the same entry, byte for byte or in redacted form.
    Present,
    /// The entry was rejected. The import continues with the next one.
    Rejected(Rejection),
}

/// The result of redacting one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RedactStatus {
    /// This command removed the entry's text.
    Now {
        /// The sequence number of the ledger event that records the redaction.
        ledger: u64,
    },
    /// The entry was already redacted.
    Earlier {
        /// The sequence number of the ledger event that records the redaction.
        ledger: u64,
    },
    /// The entry is unchanged: [`Rejection::UnderLegalHold`] or [`Rejection::UnknownEntry`].
    Rejected(Rejection),
}

/// The decision on one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The decision of the most restrictive limit that is not soft: the one with the longest wait if the check was denied,
    /// otherwise the one with the fewest requests remaining.
    pub limit_decision: LimitDecision,
    /// The name and the decision of each limit that took part. It is empty if there is only one limit, which is neither soft
    /// nor metered.
    pub limits: Vec<(Option<String>, LimitDecision)>,
    /// Under a policy with a metered limit: the name and the state of each limit that took no part, because the request
    /// skips it or the identifier is blocked.
    pub skipped: Vec<(Option<String>, LimitDecision)>,
    /// Whether the request is allowed, although a soft unmetered limit would deny it.
    pub would_deny: bool,
    /// The time of the decision on the cluster's clock, in ms since the Unix epoch.
    pub now_ms: u64,
}

/// The decision of one limit on a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct LimitDecision {
    /// Whether the limit allows the request. For a soft unmetered limit: whether it would, if it were enforced.
    pub allowed: bool,
    /// Whether the limit is soft and has no spending cap, so that it does not affect the check's decision.
    pub is_soft: bool,
    /// Maximum number of requests that the limit allows at once.
    pub limit: u64,
    /// Number of requests that the limit still allows.
    pub remaining: u64,
    /// When all requests of the limit are available again, in ms since the Unix epoch.
    pub reset_ms: u64,
    /// When the limit will allow the request if no other requests arrive and open reservations are released, in ms since
    /// the Unix epoch; [`Self::NEVER_MS`] if waiting cannot help.
    pub retry_ms: u64,
    /// The available credits, which `remaining` includes. `None` unless the limit is metered and has a calendar period.
    pub balance: Option<u64>,
    /// The cost that open reservations hold, which `remaining` excludes. `None` unless the limit is metered.
    pub held: Option<u64>,
    /// Why the request is denied; `None` if it is allowed.
    pub reason: Option<DenialReason>,
    /// The spending cap, whose rest `remaining` includes. `None` unless a cap applies.
    pub overage: Option<CappedOverage>,
}

binary_layout!(LimitDecision {
    allowed, is_soft, limit, remaining, reset_ms, retry_ms, balance, held + overage, reason,
});

/// A spending cap and its use in the current period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CappedOverage {
    /// The most overage that is admitted.
    pub cap: u64,
    /// The billed overage. It exceeds the cap after a large charge or commit, or if the cap was lowered.
    pub used: u64,
}

impl LimitDecision {
    /// The retry time of a request that is denied until a grant or an operator changes its limits.
    pub const NEVER_MS: u64 = u64::MAX;

    /// Returns the fields that depend only on an unmetered limit. Its algorithm fills in the others.
    pub(crate) fn for_limit(limit: &Limit) -> Self {
        Self { limit: limit.capacity(), is_soft: limit.soft, ..Self::default() }
    }

    /// Returns the item with the most restrictive decision: the longest wait if any is denied, otherwise the fewest
    /// requests remaining. Returns `None` if there are no items.
    pub fn strictest<'a, T>(
        items: impl IntoIterator<Item = &'a T, IntoIter: Clone>,
        limit_decision: impl Fn(&T) -> &Self,
    ) -> Option<&'a T> {
        let items = items.into_iter();
        let denied = items.clone().filter(|one| !limit_decision(one).allowed);
        denied
            .max_by_key(|one| limit_decision(one).retry_ms)
            .or_else(|| items.min_by_key(|one| limit_decision(one).remaining))
    }
}

/// A new reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewReservation {
    /// The reservation's id.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// When the reservation expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// The status of a reservation, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The reservation's current state.
    pub state: ReservationState,
    /// When the reservation expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// The lifecycle state of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationState {
    /// The reserved requests are counted until the reservation is settled or expires. The API calls this state `open`.
    Active,
    /// The reservation was not settled in time. It can still be committed or released.
    Expired,
    /// The reservation was committed, and its actual cost is counted.
    Committed {
        /// The cost, if the client sent one.
        cost: Option<Cost>,
        /// Whether the client reported that the work had failed.
        is_failed: bool,
    },
    /// The reservation was released, and its requests were refunded.
    Released,
}

/// Counts of what a tick removed, for logs and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickStats {
    /// The number of identifiers whose windows ended.
    pub windows: u64,
    /// The number of reservations that expired.
    pub reservations: u64,
    /// The number of audit entries that were removed one by one.
    pub entries: u64,
    /// The number of audit shards that were removed as a whole.
    pub shards: u64,
    /// Whether more data is due already.
    pub more: bool,
}

/// The reason why a command was rejected. It is the same on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The object has the wrong class: an entry was sent to a limiter, or a check to an audit log.
    OtherClass,
    /// A client's command was sent outside a session, or an internal command was sent inside one.
    Misplaced,
    /// The idempotency key was used for another request.
    KeyReused,
    /// The client has reached its limit of stored outcomes for idempotency keys.
    KeysFull,
    /// An imported entry sorts before the last entry of its shard, and the shard cannot have another run.
    ImportOrder,
    /// The shard has another entry with the same id and time as an imported one.
    ImportConflict,
    /// An imported entry has already expired.
    ImportExpired,
    /// An imported entry's time is in the future.
    ImportFuture,
    /// A check has no limit of its own, and no policy is stored for its type.
    NoPolicy,
    /// A check has a limit of [`tallykeep_primitives::limit::Algorithm::Concurrency`], which only a reservation can use.
    OnlyReserved,
    /// The reservation does not exist, or has been removed.
    UnknownReservation,
    /// The reservation was already settled differently.
    ReservationSettled,
    /// The reservation has expired, so it cannot be extended.
    ReservationExpired,
    /// The client has reached its limit of stored reservations.
    ReservationsFull,
    /// The revision of the stored policy or settings differs from the one that the client expects.
    RevisionChanged,
    /// The maximum number of identifiers with terms has been reached.
    TermsFull,
    /// The cost of a check, or the amount of a refund, names a limit that does not exist; or a commit names one
    /// that was not reserved.
    UnknownLimit,
    /// A check costs more than its limit can ever allow.
    CostExceedsLimit,
    /// The identifier already has the maximum number of counters, and this limit would need another.
    LimitsFull,
    /// The maximum number of legal holds has been reached.
    LegalHoldsFull,
    /// An active legal hold with this name covers entries that the new one would not.
    LegalHoldNarrowed,
    /// The time that an operator confirms differs too much from the cluster's clock.
    ClockDiffers,
    /// The audit entry does not exist, or has expired.
    UnknownEntry,
    /// A legal hold protects the audit entry.
    UnderLegalHold,
    /// The maximum number of policies has been reached.
    PoliciesFull,
    /// Another token has this name or this id.
    TokenExists,
    /// The maximum number of tokens has been reached.
    TokensFull,
    /// Another host has claimed the join token, or the token is no longer valid.
    TokenUsed,
    /// The object would exceed its quota.
    ObjectFull,
    /// The object is new, and its namespace has the maximum number of objects.
    ObjectsFull,
    /// The retention is locked, and the new settings shorten or unlock it.
    RetentionLocked,
    /// A grant with this id has another limit or amount.
    GrantExists,
    /// A new grant has already expired.
    GrantExpired,
    /// The identifier has the maximum number of grants or credits for this limit.
    GrantsFull,
    /// A grant names no metered limit with a calendar period.
    NotGrantable,
    /// The identifier has no grant with this id.
    UnknownGrant,
    /// The time of a charge or a refund is too far back or ahead.
    TimeOutOfRange,
    /// A revocation states a larger amount than the grant was created with.
    RevocationTooHigh,
    /// A reset names a metered limit.
    NotResettable,
    /// The policy has no plan with this name.
    UnknownPlan,
    /// The plan cannot be removed, because stored terms name it.
    PlanInUse,
    /// The policy has the maximum number of plans.
    PlansFull,
    /// A change of plan is for the end of the period, but no limit is metered or has a calendar period.
    NoPeriod,
    /// A change of the billing period would end an open period of a metered limit, and was not confirmed.
    WouldEndPeriod,
    /// A commit's cost is a single number, but its metered limits were reserved with different costs.
    AmbiguousCost,
    /// The removal of policies that are in use was not confirmed.
    PolicyInUse(PolicyUse),
    /// A refund's amount is a single number, but it would lower several metered limits.
    AmbiguousRefund,
    /// A request brings its own limits, and its type's policy has a metered limit.
    MeteredPolicy,
    /// The idempotency key of a cancellation lives too long, or may have expired before its time to live.
    NotCancellable,
    /// A refund would lower a bill, and its token may not do that.
    RefundBilled,
}

/// What depends on one or more policies. Their removal must be confirmed unless all counts are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyUse {
    /// The number of identifiers with terms.
    pub identifiers: u64,
    /// The number of open periods of metered limits.
    pub open_periods: u64,
    /// The number of balances of credits, of which an identifier can have one for each limit.
    pub balances: u64,
}

/// The result of a group of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupOutcome {
    /// The group was applied, now or when it was first sent. There is one outcome for each command.
    Done(Vec<Outcome>),
    /// The batch's timestamp is earlier than the machine's clock. The group was not applied, and needs a new timestamp.
    Stale,
    /// The session does not exist, or has been closed. This attempt was not applied.
    SessionUnknown,
    /// The session has already acknowledged this group's outcomes. This attempt was not applied.
    Acknowledged,
    /// The session has too many unacknowledged groups. The group was not applied.
    SessionFull,
}

/// The writes and events of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Writes for the store, in the same order on every replica. The store must apply them atomically with the index of
    /// the log entry that caused them.
    pub writes: Vec<Write>,
    /// Events for logs and metrics. They are not stored.
    pub events: Vec<Event>,
}

/// Something that happened while a batch was applied, for logs and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The settings have changed.
    Configured,
    /// A tick was applied, or archived entries were removed.
    Ticked(TickStats),
    /// An object or a namespace has grown and is near its quota, or its growth was rejected.
    NearQuota(NearQuota),
}

/// An object or a namespace that is near its quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NearQuota {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The object; `None` if the quota is the namespace's number of objects.
    pub object: Option<ObjectId>,
    /// The object's name, if the command contained it.
    pub name: Option<String>,
    /// The size of the object in bytes, or the number of objects in the namespace.
    pub used: u64,
    /// The quota, in the same unit.
    pub max: u64,
    /// Whether growth was rejected.
    pub is_rejected: bool,
}
