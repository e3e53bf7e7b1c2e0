//! The contents of the Raft log: batches of groups of commands.
//!
//! A [`Batch`] is one log entry. A [`Group`] contains the commands that one node sent together, unchanged. The leader
//! adds the timestamp and random bytes to the batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use tallykeep_primitives::binary_layout;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limits, OnExpiry};
use tallykeep_primitives::terms::{LimitChanges, TermsChange};
use tallykeep_tlog::SALT_BYTES;

use super::SteadyMs;
use super::audit::archive::ArchiveReport;
use super::audit::fields::IndexedFields;
use super::audit::legal_hold::LegalHold;
use super::cluster::demands::{Demand, DemandReport};
use super::cluster::settings::{Seed, Settings};
use super::cluster::token::{NewToken, TokenClaim, TokenId};
use super::limits::domain::SetDomains;
use super::limits::gateway::GatewayChecks;
use super::object::{NamespaceId, ObjectId, ObjectRef};

/// One log entry: everything that the leader proposed together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The steady time at which the leader created the batch, in ms. See [`super::Clock`].
    pub at_ms: SteadyMs,
    /// Random bytes for the ids and the salts of the batch's audit entries.
    pub random: [u8; RANDOM_BYTES],
    /// The groups, in the order in which they are applied.
    pub groups: Vec<Group>,
}

/// Number of random bytes in a batch: 6 for ids, which are public, and the rest for salts.
pub const RANDOM_BYTES: usize = 6 + SALT_BYTES;

/// The session number of a group without a session. Sessions are numbered from 1.
pub const NO_SESSION: u64 = 0;

/// Commands that one node sent together, under one sequence number of its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The number that [`Command::OpenSession`] returned, or [`NO_SESSION`].
    pub session: u64,
    /// The group's sequence number in its session. The numbers start at 1 and have no gaps.
    pub sequence: u64,
    /// Acknowledges the outcomes of all groups below this sequence number, so that the machine can delete them.
    pub acked_below: u64,
    /// The commands, in the order of their outcomes. Shared, because the node keeps them for a retry.
    pub commands: Arc<Vec<Command>>,
}

impl Group {
    /// Creates a group without a session. Its commands may be applied twice, because the machine does not deduplicate
    /// them.
    #[must_use]
    pub fn outside_session(commands: Vec<Command>) -> Self {
        let commands = Arc::new(commands);
        Self { session: NO_SESSION, sequence: 0, acked_below: 0, commands }
    }
}

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Executes one operation of a client. Valid only in a session, so that it is applied once.
    One(Operation),
    /// Executes several operations, with no other command between them. A rejected operation does not stop the others.
    /// Valid only in a session.
    Several {
        /// With a key, only operations that have no stored result are executed: see [`super::cluster::idempotency`].
        key: Option<IdempotencyKey>,
        /// The operations, in the order of execution.
        operations: Vec<Operation>,
    },
    /// Opens a session for a node, and closes the node's earlier sessions. Valid only outside a session.
    OpenSession {
        /// The node's id.
        node: u64,
    },
    /// Removes expired data. The work of one tick is bounded; the next tick continues. Valid only outside a session.
    Tick,
    /// Raises the format version of the Raft log, which allows newer commands in later entries. Valid only outside a
    /// session.
    Raise {
        /// See [`super::VERSION_MAX`].
        version: u8,
    },
    /// Reports the settings in a node's configuration files. Valid both inside and outside a session.
    Seed(Box<Seed>),
    /// Replaces the cluster's settings. Valid both inside and outside a session.
    Configure {
        /// The new settings.
        settings: Settings,
        /// The expected revision of the stored settings; `None` skips the comparison.
        revision: Option<u64>,
    },
    /// Advances the cluster's clock over the time since the last batch, if no node has measured that time (for example,
    /// after all nodes were down). Valid only outside a session.
    StartClock {
        /// The wall-clock time according to a majority of the nodes, in ms since the Unix epoch.
        at_ms: u64,
        /// The cluster's incarnation. If it is new, the skipped time was lost in a restore.
        incarnation: Option<u128>,
    },
    /// Cancels checks of an earlier or a delayed [`Self::Several`]. Valid only in a session.
    Cancel(Box<Cancellation>),
    /// Reports what the members' configuration files demand for audit entries. Valid only outside a session.
    ReportDemands(DemandReport),
    /// Like [`Self::Configure`], and lets entries expire despite some demands of the members' files.
    ConfigureAndOverrule {
        /// The new settings.
        settings: Settings,
        /// The expected revision of the stored settings; `None` skips the comparison.
        revision: Option<u64>,
        /// The demands against which the operator has decided.
        overruled: BTreeSet<Demand>,
    },
}

/// A request to undo checks (`POST /check/cancel` and `POST /check/batch/cancel`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancellation {
    /// The key of the checks' command.
    pub key: IdempotencyKey,
    /// All operations of that command.
    pub operations: Vec<Operation>,
    /// The indexes of the operations to cancel.
    pub positions: Vec<u32>,
    /// The name of the request's token, if clients need tokens.
    pub author: Option<String>,
}

/// An operation that a client or an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Checks a request against a limit, and counts it if it is allowed.
    Check(Check),
    /// Removes an identifier's counters.
    Reset(Reset),
    /// Counts a request even if it is over its limits.
    Charge(Charge),
    /// Subtracts previously counted requests.
    Refund(Refund),
    /// Evaluates several checks atomically: all are counted, or none.
    CheckAll(CheckAll),
    /// Commits, releases or extends a reservation.
    Settle(Settle),
    /// Appends an entry to an audit log.
    Log(NewEntry),
    /// Imports entries with their existing ids and times.
    Import(Import),
    /// Stores or removes the policy of a type.
    SetPolicy(SetPolicy),
    /// Sets or removes terms of one identifier.
    SetTerms(Box<SetTerms>),
    /// Records an archiving step that the leader has completed.
    Archive(ArchiveReport),
    /// Creates or ends a legal hold (`PUT` and `DELETE /admin/legal-holds/{name}`).
    SetLegalHold(SetLegalHold),
    /// Removes the texts of audit entries (`POST /admin/redactions`).
    Redact(Redact),
    /// Stores a token.
    CreateToken(NewToken),
    /// Removes a token.
    RevokeToken(TokenId),
    /// Stores a node's public signing keys.
    Enroll(Enroll),
    /// `POST /admin/clock/set`: sets the cluster's clock forward or back.
    SetClock {
        /// The new time, in ms since the Unix epoch.
        to_ms: u64,
    },
    /// `POST /admin/clock/confirm`: confirms the time that the clock has skipped, so that deletion is no longer
    /// delayed.
    ConfirmClock {
        /// The current time according to the operator, in ms since the Unix epoch.
        at_ms: u64,
    },
    /// Evaluates a rate limit request from Envoy.
    Hit(GatewayChecks),
    /// Replaces the policies of Envoy's domains.
    SetDomains(SetDomains),
    /// Records the head of an audit log in the ledger, unless the ledger is up to date.
    RecordHead(ObjectRef),
    /// Records the heads of the audit logs whose changes have waited long enough. Proposed by the leader.
    RecordHeads {
        /// Only logs that changed at or before this steady time are recorded, in ms.
        until_ms: SteadyMs,
    },
    /// Ensures that the nodes erase all redacted texts, including texts that clients have sent again.
    Erase,
    /// Stores a ledger checkpoint that outside witnesses have cosigned.
    Witnessed(CosignedNotes),
    /// Binds a join token to a host.
    ClaimToken(TokenClaim),
    /// Creates or revokes a grant of prepaid credits.
    ChangeGrant(ChangeGrant),
    /// Redacts entries that only the archive has, given the shard number of their log. Every legal hold applies.
    RedactArchived(u64, Vec<ArchivedEntry>),
    /// Records in the ledger that the keys of these nodes, the voters, sign from now on. Proposed by the leader.
    AnnounceSigners(Vec<u64>),
    /// Records an endorsement of the announced keys in the ledger.
    Endorse(Endorsement),
    /// Stores or removes a plan of a policy.
    SetPlan(SetPlan),
    /// Records the UTC day on which each of these tokens was used, in days since the Unix epoch.
    RecordTokenUses(Vec<(TokenId, u32)>),
    /// Like [`Self::RedactArchived`], for a log of this namespace. The legal holds of other namespaces do not apply.
    RedactArchivedIn(NamespaceId, u64, Vec<ArchivedEntry>),
}

/// A client's idempotency key, with the fingerprint of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// A hash of the idempotency key and of the request's destination (an object, or an endpoint and its binding). A
    /// second request with the same hash is a retry of the first.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// The client that sent the key. The stored results of each client are bounded.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// A hash of the whole request. A known key with a different fingerprint is rejected.
    #[serde(with = "serde_bytes")]
    pub fingerprint: [u8; 16],
    /// How long the client may retry, in ms, if that is shorter than the cluster's retention of keys.
    pub ttl_ms: Option<u64>,
}

impl IdempotencyKey {
    /// Derives the key for part `number` of a request that is split into several commands.
    #[must_use]
    pub fn derive_for_part(self, number: u32) -> Self {
        let id = u128::from_be_bytes(self.id) ^ u128::from(number);
        Self { id: id.to_be_bytes(), ..self }
    }
}

/// A rate limit check or charge for one identifier (`POST /check` and `POST /charge`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Check {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier whose requests are counted.
    pub identifier: String,
    /// The number of requests to count. 0 counts nothing and only reports whether one request would be allowed.
    pub cost: Cost,
    /// The limits to check against. The request is counted in all of them, or in none.
    pub limits: CheckLimits,
    /// The audit entry to append if the cost is counted. See [`crate::limits::itemization`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<Box<NewEntry>>,
}

binary_layout!(Check { object + entry, identifier, cost, limits });

impl Check {
    /// Returns the check's type, if it has one.
    pub fn find_type(&self) -> Option<&str> {
        match &self.limits {
            CheckLimits::Policy(type_)
            | CheckLimits::OwnWithType(_, type_)
            | CheckLimits::OwnUnlessMetered(_, type_)
            | CheckLimits::Strict(_, Some(type_)) => Some(type_),
            CheckLimits::Own(_) | CheckLimits::Strict(_, None) => {
                self.object.find_type(&self.identifier)
            }
        }
    }
}

/// A cost that is counted even beyond its limits (`POST /charge`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charge {
    /// The identifier, the cost and the limits.
    pub check: Check,
    /// When the usage happened, in ms since the Unix epoch. If set, only metered limits count it.
    pub at_ms: Option<u64>,
    /// The name of the request's token, if clients need tokens and `at_ms` is set.
    pub author: Option<String>,
}

/// A grant to create or revoke.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeGrant {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The policy's type.
    pub type_: String,
    /// The identifier.
    pub identifier: String,
    /// The grant's id.
    pub id: String,
    /// The name of the request's token, if clients need tokens.
    pub author: Option<String>,
    /// What to do with the grant.
    pub action: GrantAction,
}

/// What a [`ChangeGrant`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantAction {
    /// Creates the grant.
    Create(NewGrant),
    /// Lowers the grant's amount, and removes the difference from its balance.
    Revoke {
        /// The new amount; 0 revokes the whole grant.
        amount: u64,
    },
}

/// The content of a grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewGrant {
    /// The name of a metered limit with a calendar period.
    pub limit: String,
    /// The number of credits.
    pub amount: u64,
    /// When unused credits expire, in ms since the Unix epoch.
    pub expires_ms: Option<u64>,
}

/// Where the limits of a check come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckLimits {
    /// The limits are given in the request itself. If the limiter is named `type:identifier`, that type's blocks apply.
    Own(Limits),
    /// The limits come from the policy of this type in the limiter's namespace.
    Policy(String),
    /// Like [`Self::Own`], for a request that states a type which the limiter's name does not contain.
    OwnWithType(Limits, String),
    /// Like [`Self::OwnWithType`], but the request is rejected if the type's policy has a metered limit, which would not bill it.
    OwnUnlessMetered(Limits, String),
    /// Like [`Self::OwnUnlessMetered`], or without a type like [`Self::Own`], but a limit never takes over the count of another
    /// window.
    Strict(Limits, Option<String>),
}

impl CheckLimits {
    /// Returns the limits, if they are given in the request itself.
    pub fn own(&self) -> Option<&Limits> {
        match self {
            Self::Own(limits)
            | Self::OwnWithType(limits, _)
            | Self::OwnUnlessMetered(limits, _)
            | Self::Strict(limits, _) => Some(limits),
            Self::Policy(_) => None,
        }
    }
}

/// A policy to store or remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SetPolicy {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The type, such as `login`.
    pub type_: String,
    /// The policy's limits; `None` removes the policy, with its plans and terms.
    pub limits: Option<Limits>,
    /// The expected revision of the stored policy, or 0 if none may exist; `None` skips the comparison.
    pub revision: Option<u64>,
    /// Confirms the removal of a policy that is [in use](crate::PolicyUse).
    pub confirm: bool,
    /// The name of the request's token, if clients need tokens.
    pub author: Option<String>,
}

binary_layout!(SetPolicy { namespace, type_, limits, revision + author, confirm });

/// A plan to store or remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SetPlan {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The policy's type.
    pub type_: String,
    /// The plan's name.
    pub name: String,
    /// How the plan changes the policy's limits; `None` removes the plan.
    pub limits: Option<LimitChanges>,
    /// The name of the request's token, if clients need tokens.
    pub author: Option<String>,
}

binary_layout!(SetPlan { namespace, type_, name, limits + author });

/// The public keys with which a node signs the trees of audit shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enroll {
    /// The node's id.
    pub node: u64,
    /// The node's own key.
    #[serde(with = "serde_bytes")]
    pub key: [u8; 32],
    /// A public key for the log, whose private key this node has.
    #[serde(with = "serde_bytes")]
    pub log: [u8; 32],
    /// The log key to replace, because no node has its private key any more; `None` if there is no log key yet.
    pub replaces: Option<[u8; 32]>,
    /// The cluster's incarnation.
    pub incarnation: u128,
}

/// A checkpoint of the ledger that vouches for new signing keys. The proposer has verified its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endorsement {
    /// The checkpoint's size.
    pub size: u64,
    /// The checkpoint, as a signed note.
    pub checkpoint: String,
    /// Whether the recovery key has cosigned it, instead of a majority of the previous keys.
    pub is_by_recovery_key: bool,
}

/// A checkpoint of the ledger that outside witnesses have cosigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CosignedNotes {
    /// The cluster's incarnation.
    pub incarnation: u128,
    /// The checkpoint's size.
    pub size: u64,
    /// The signed checkpoint with the cosignature of each witness, by the name of its key.
    pub notes: BTreeMap<String, String>,
}

/// A change of one identifier's terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTerms {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The policy's type, the identifier, and the terms to set or remove.
    pub change: TermsChange,
    /// The name of the request's token, if clients need tokens.
    pub author: Option<String>,
}

/// A legal hold to create, update or end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SetLegalHold {
    /// The hold's name.
    pub name: String,
    /// The time range to keep; `None` ends the hold.
    pub hold: Option<LegalHold>,
    /// The only namespace whose entries the hold keeps; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<NamespaceId>,
}

binary_layout!(SetLegalHold { name, hold + namespace });

/// Entries of one log whose texts are to be removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redact {
    /// The log's object.
    pub object: ObjectRef,
    /// The entries to redact. An entry is found only if both its sequence number and its id match.
    pub entries: Vec<tallykeep_tlog::RedactedEntry>,
}

/// An audit entry that a node has found in the archive, but not in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArchivedEntry {
    /// The entry's sequence number.
    pub index: u64,
    /// The entry's id.
    pub id: String,
    /// The entry's time, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// Checks that are evaluated atomically (`POST /reserve`, and `POST /check/batch` with `atomic`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckAll {
    /// At least one check. All limiters have the same namespace.
    pub checks: Vec<Check>,
    /// The reservation to create, if any.
    pub reserve: Option<Reserve>,
}

/// The parameters of a new reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    /// The client that creates the reservation. The number of reservations per client is bounded.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// The reservation's time to live, in ms. It may be rounded up by at most an eighth of its length.
    pub ttl_ms: u64,
    /// What happens to the reserved requests when the reservation expires.
    pub on_expiry: OnExpiry,
}

/// A request to commit, release or extend a reservation (`POST /reservations/{reservation}/…`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Settle {
    /// The namespace of the reservation's limiters.
    pub namespace: NamespaceId,
    /// The reservation's only limiter, if the client has named one.
    pub object: Option<ObjectId>,
    /// The reservation's id.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// The action to apply to the reservation.
    pub settlement: Settlement,
    /// The name of the request's token, if clients need tokens. A commit after the period's end is a correction.
    pub author: Option<String>,
    /// The audit entry to append if this commits the reservation. See [`crate::limits::itemization`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<Box<NewEntry>>,
}

binary_layout!(Settle { namespace, object, id as serde_bytes::ByteArray<16>, settlement, author + entry });

/// An action on a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    /// Ends the reservation with the actual cost of its requests.
    Commit {
        /// The actual cost; `None` if it equals the reserved cost. If the cost is given by limit name, the other limits
        /// keep the reserved cost.
        cost: Option<Cost>,
        /// Whether the work failed. Metered limits, and those that the reserved cost names, then default to a cost of 0.
        is_failed: bool,
    },
    /// Ends the reservation, and refunds everything that it has reserved.
    Release,
    /// Sets a new expiry time for the reservation.
    Extend {
        /// The new time to live, in ms from now. `None` renews the original one, unless that would shorten the reservation.
        ttl_ms: Option<u64>,
    },
    /// Renews the reservation. If it has expired, its blocks, metered limits and concurrency limits are decided again.
    Confirm,
    /// Releases the reservation for support staff, and records that in the usage log.
    Cancel,
}

/// A request to remove an identifier's counters (`POST /reset`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reset {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier to reset.
    pub identifier: String,
    /// The type whose policy defines the valid limit names.
    pub type_: Option<String>,
    /// The name of the only limit to reset; `None` for all unmetered limits.
    pub limit: Option<String>,
}

/// A request to subtract from an identifier's counters (`POST /refund`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Refund {
    /// Which counts are lowered.
    pub scope: RefundScope,
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier whose counts are reduced.
    pub identifier: String,
    /// The number of requests to subtract from each counter, by limit name. Counts stop at 0.
    pub amount: Cost,
    /// The audit entry to append if anything is refunded. See [`crate::limits::itemization`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<Box<NewEntry>>,
}

binary_layout!(Refund { scope, object + entry, identifier, amount });

/// The counts that a [`Refund`] lowers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefundScope {
    /// All unmetered counts of the identifier. If a type is given, its policy defines the valid limit names, and the refund is
    /// rejected if [`Self::Billed`] would lower a bill.
    All(Option<String>),
    /// Only the unmetered counts that a charge under these limits would increase.
    Charged(CheckLimits),
    /// All counts, and the bills of the type's metered limits.
    Billed {
        /// The policy's type.
        type_: String,
        /// When the usage happened, in ms since the Unix epoch. If set, only metered limits are refunded.
        at_ms: Option<u64>,
        /// The name of the request's token, if clients need tokens.
        author: Option<String>,
    },
}

/// `POST /log`: an audit entry. The batch determines its id, its time and usually its shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEntry {
    /// The shard to append to.
    pub shard: ShardRef,
    /// The values of the entry's indexed fields.
    pub indexed: IndexedFields,
    /// The JSON fields that follow `id` and `timestamp` in the entry's object, without braces:
    /// `"type":"api_request","action":"api_call",…`.
    pub fields: Bytes,
}

/// The shard of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardRef {
    /// The daily shard that the batch's timestamp selects, in UTC.
    Day {
        /// The key of the audit log's namespace. The id of the day's object is derived from it.
        #[serde(with = "serde_bytes")]
        key: [u8; 32],
    },
    /// An object that the client named.
    Object {
        /// The object.
        object: ObjectRef,
        /// The key of the object's namespace. If the client sent only the object's id, the key is used to determine
        /// whether the object is the current day's shard.
        #[serde(with = "serde_bytes")]
        key: [u8; 32],
    },
}

/// Entries to import unchanged, from another log or from an earlier state of this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Whether to import expired entries too. Their shard is then kept for one retention period from now.
    pub keep_expired: bool,
    /// The entries, in the order in which they are added. Within each shard, they must ascend by time and id.
    pub entries: Vec<ImportedEntry>,
}

/// An entry with its existing id and time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedEntry {
    /// The shard of the entry's day.
    pub object: ObjectRef,
    /// The entry's day, in days since the Unix epoch.
    pub day: u32,
    /// The entry's time, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The values of the entry's indexed fields.
    pub indexed: IndexedFields,
    /// The entry's JSON object, stored unchanged. It begins with the id: `{"id":"…",…`.
    pub body: Bytes,
}
