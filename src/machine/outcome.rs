//! The results of a batch: an outcome for each command, writes for the store, and events for logs and metrics.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;

use super::command::NewPolicy;
use super::limits::policy::Exception;
use super::object::{NamespaceId, ObjectId};
use super::table::Write;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A check was decided.
    Checked(Decision),
    /// Several checks were decided together.
    CheckedAll {
        /// One for each check. All of them are counted if all are admitted, else none.
        decisions: Vec<Decision>,
        /// The reservation, if one was made.
        reservation: Option<NewReservation>,
    },
    /// The reservation's state, after it was settled or extended, now or earlier.
    Settled(Reservation),
    /// The identifier has no counters any more.
    Reset {
        /// Whether anything was counted.
        existed: bool,
    },
    /// Counted requests were given back.
    Refunded {
        /// The most that a limit gave back: the requested amount, or its whole count if that is smaller.
        requests: u64,
        /// The names in the amount under which the identifier has no count.
        unmatched: Vec<String>,
    },
    /// The entry was appended.
    Logged {
        /// Its UUIDv7.
        #[serde(with = "serde_bytes")]
        id: [u8; 16],
    },
    /// The result of each entry of an import, in order.
    Imported(Vec<Placed>),
    /// A legal hold was stored or removed.
    Set {
        /// Whether there was one before.
        existed: bool,
    },
    /// The results of the first entries of a [`super::Redact`], in their order. A command ends early at
    /// [`REDACT_ENTRIES_MAX`](crate::format::REDACT_ENTRIES_MAX) or [`REDACT_BYTES_MAX`](crate::format::REDACT_BYTES_MAX), after at least one entry. The caller
    /// sends the others again.
    Redacted(Vec<Redacted>),
    /// No node has a redacted text once all have done this erasure.
    Erasing {
        /// Its number.
        erasure: u64,
    },
    /// A token was stored.
    TokenCreated {
        /// The time, in ms since the Unix epoch.
        created_ms: u64,
    },
    /// A join token belongs to the machine.
    TokenClaimed {
        /// The id of the machine's node.
        node: u64,
    },
    /// The token does not exist any more.
    TokenRevoked {
        /// Whether it existed before.
        existed: bool,
    },
    /// The command was carried out, and has no other result.
    Done,
    /// The results of several operations, in order.
    Several(Vec<Answered>),
    /// The command was refused. It changed nothing.
    Refused(Refusal),
    /// One of several checks cannot be decided, so none was counted.
    CheckRefused {
        /// Its position among them.
        position: u32,
        /// Why.
        refusal: Refusal,
    },
    /// A session was opened.
    SessionOpened {
        /// The session's number.
        session: u64,
    },
    /// Entries that the archive has were removed, as far as that was allowed.
    Expired {
        /// The time in the log's new alarm, in ms since the Unix epoch, if another command can remove more of them.
        alarm_ms: Option<u64>,
    },
    /// What a tick did.
    Ticked(Ticked),
    /// The settings are in force, or the cluster has what a node's files say.
    Configured {
        /// The revision of the settings now.
        revision: u64,
    },
    /// The log's version was raised, or was high enough already.
    Raised {
        /// The newest version that the log may use now: at least the requested one.
        version: u8,
    },
    /// A request of Envoy was decided.
    Hit {
        /// One for each check.
        decisions: Vec<Decision>,
        /// Why a check could not be counted, for the metrics.
        refusal: Option<Refusal>,
        /// The position of a check whose charge is lost, and why.
        uncounted: Option<(u32, Refusal)>,
    },
    /// The ledger has the current head of an audit log.
    Recorded {
        /// The number of the log's shard.
        shard: u64,
        /// The head.
        head: super::audit::head::Recorded,
    },
    /// A policy was stored or removed.
    PolicySet {
        /// The policy that was there.
        before: Option<NewPolicy>,
    },
    /// An exception was stored or removed.
    ExceptionSet {
        /// The exception that was replaced, covered or removed, and its end in ms since the Unix epoch.
        before: Option<(Exception, Option<u64>)>,
    },
}

impl Outcome {
    /// Whether an idempotency key must store this outcome, because a second execution would have another result.
    ///
    /// Refused operations are decided again, and an import recognises existing entries itself.
    pub fn is_kept(&self) -> bool {
        match self {
            Self::Checked(decision) => decision.limit_decision.allowed,
            Self::CheckedAll { decisions, .. } => {
                decisions.iter().all(|decision| decision.limit_decision.allowed)
            }
            Self::Refused(_) | Self::CheckRefused { .. } | Self::Imported(_) => false,
            _ => true,
        }
    }
}

/// The result of one of several operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    /// The outcome.
    pub outcome: Outcome,
    /// Whether this is a stored result: the operation was executed earlier, under the same idempotency key.
    pub replayed: bool,
}

/// The result of one entry of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placed {
    /// The entry was added to its shard.
    Added,
    /// The shard has the same entry already, byte for byte, or has redacted it.
    Present,
    /// The entry was refused. The import continues with the next one.
    Refused(Refusal),
}

/// The result of redacting one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Redacted {
    /// Its text was removed.
    Now {
        /// The sequence number of the ledger's event about it.
        ledger: u64,
    },
    /// It was redacted before.
    Earlier {
        /// The sequence number of the ledger's event about it.
        ledger: u64,
    },
    /// It stays as it is: [`Refusal::Held`] or [`Refusal::UnknownEntry`].
    Refused(Refusal),
}

/// The decision on one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The decision of the limit that decided: the one with the longest wait if the check was refused, else the one with
    /// the fewest requests left.
    pub limit_decision: LimitDecision,
    /// The name and the decision of each limit; empty if the check has only one.
    pub limits: Vec<(Option<String>, LimitDecision)>,
    /// Whether a shadow policy has admitted a request that its limits refuse.
    pub would_refuse: bool,
    /// The machine's clock at the decision, in ms since the Unix epoch.
    pub now_ms: u64,
}

/// The decision of one limit on a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitDecision {
    /// Whether the limit admits the request.
    pub allowed: bool,
    /// The most requests that the limit admits at once.
    pub limit: u64,
    /// Requests that the limit still admits now.
    pub remaining: u64,
    /// When all requests of the limit are available again, in ms since the Unix epoch.
    pub reset_ms: u64,
    /// When the limit admits the request if no others come, in ms since the Unix epoch.
    pub retry_ms: u64,
}

impl LimitDecision {
    /// Which of several decisions decides: the one with the longest wait if any refuses, else the one with the fewest
    /// requests left.
    ///
    /// # Panics
    /// If there is none.
    pub fn deciding<T>(all: &[T], limit_decision: impl Fn(&T) -> &Self) -> &T {
        let refused = all.iter().filter(|one| !limit_decision(one).allowed);
        refused
            .max_by_key(|one| limit_decision(one).retry_ms)
            .or_else(|| all.iter().min_by_key(|one| limit_decision(one).remaining))
            .expect("at least one decision")
    }
}

/// A new reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewReservation {
    /// Its id.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// When it expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// What clients see of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// What has become of it.
    pub state: ReservationState,
    /// When it expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// What has become of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationState {
    /// Its requests are counted until it is settled or expires.
    Held,
    /// It was not settled in time. It can still be committed or released.
    Expired,
    /// The real cost is counted.
    Committed {
        /// The cost, if the client sent one.
        cost: Option<Cost>,
    },
    /// Its requests were given back.
    Released,
}

/// What a tick did, for the log and the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticked {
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

/// Why a command was refused. The reason is the same on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The object has the other class: a limiter was asked to log, or an audit log to check.
    OtherClass,
    /// A client's command outside a session, or a command of the cluster itself in a session.
    Misplaced,
    /// The idempotency key was used for another request.
    KeyReused,
    /// The client has reached its limit of stored answers for idempotency keys.
    KeysFull,
    /// An imported entry belongs before the last one of its shard, and the shard does not have it.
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
    /// There is no such reservation (any more).
    UnknownReservation,
    /// The reservation was settled in another way.
    ReservationSettled,
    /// The reservation has expired, or a reset has taken it out of its count, so it cannot be extended.
    ReservationExpired,
    /// The client has reached its limit of stored reservations.
    ReservationsFull,
    /// The stored policy, or the settings, have another revision than the client expects.
    RevisionChanged,
    /// The maximum number of exceptions is stored.
    ExceptionsFull,
    /// A check has a cost, or a refund an amount, for a limit name that none of its limits has.
    UnknownLimit,
    /// A check costs more than its limit can ever admit.
    CostExceedsLimit,
    /// The identifier has the maximum number of counts, and this limit has none yet.
    LimitsFull,
    /// The maximum number of legal holds is in force, and this one is new.
    LegalHoldsFull,
    /// A legal hold of this name is in force, and keeps entries that the new one would not.
    LegalHoldNarrowed,
    /// The date that an operator confirms is not the cluster's.
    ClockDiffers,
    /// There is no such audit entry (any more).
    UnknownEntry,
    /// A legal hold protects the audit entry.
    Held,
    /// The maximum number of policies is stored, and this one is new.
    PoliciesFull,
    /// Another token has this name or this id.
    TokenExists,
    /// The maximum number of tokens is stored.
    TokensFull,
    /// Another machine has used the join token, or it is not valid any more.
    TokenUsed,
    /// The object would exceed its quota.
    ObjectFull,
    /// The object is new, and its namespace has the maximum number of objects.
    ObjectsFull,
    /// The retention is locked, and the new settings shorten or unlock it.
    RetentionLocked,
    /// Ticks have not yet removed all exceptions of the deleted policy of this type.
    ExceptionsLeft,
}

/// The result of a group of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupOutcome {
    /// The group was applied, now or when it was first sent. There is one outcome for each command.
    Done(Vec<Outcome>),
    /// The batch has an earlier stamp than the machine's clock. It was not applied and needs a new stamp.
    Stale,
    /// The session does not exist (any more). The group was not applied now.
    SessionUnknown,
    /// The session has already confirmed this group's outcome. The group was not applied now.
    Forgotten,
    /// The session has too many unconfirmed groups. The group was not applied.
    SessionFull,
}

/// The writes and events of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Writes for the store, in the same order on every replica. The store must make them together with the index of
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
    Ticked(Ticked),
    /// An object or a namespace has grown and is near its quota, or its growth was refused.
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
    /// Whether growth was refused.
    pub is_refused: bool,
}
