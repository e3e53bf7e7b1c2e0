//! The contents of the Raft log: batches of groups of commands.
//!
//! A [`Batch`] is one log entry. A [`Group`] holds the commands that one node sent together, unchanged. The leader adds
//! the time and random bits to the batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limits, OnExpiry};
use tallykeep_tlog::SALT_BYTES;

use super::audit::archive::ArchiveReport;
use super::audit::legal_hold::LegalHold;
use super::audit::terms::Terms;
use super::cluster::settings::{Seed, Settings};
use super::cluster::token::{Claim, NewToken, TokenId};
use super::limits::domain::SetDomains;
use super::limits::gateway::Hits;
use super::limits::policy::Exception;
use super::object::{NamespaceId, ObjectId, ObjectRef};

/// One log entry: everything that the leader proposed together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The steady time when the leader made the batch, in ms. See [`super::Clock`].
    pub at_ms: u64,
    /// Random bytes for the ids and the salts of the batch's audit entries.
    pub random: [u8; RANDOM_BYTES],
    /// The groups, in the order in which they are applied.
    pub groups: Vec<Group>,
}

/// Random bytes of a batch: 6 for ids, which are public, and the others for salts.
pub const RANDOM_BYTES: usize = 6 + SALT_BYTES;

/// The session number of a group without a session. Sessions are numbered from 1.
pub const NO_SESSION: u64 = 0;

/// Commands that one node sent together, under one sequence number of its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The number that [`Command::OpenSession`] returned, or [`NO_SESSION`].
    pub session: u64,
    /// The group's sequence number in its session: dense, from 1.
    pub sequence: u64,
    /// The node needs no outcomes of groups below this number any more, so the machine can forget them.
    pub answered_below: u64,
    /// The outcomes have the same order. Shared, because the node keeps the commands for a retry.
    pub commands: Arc<Vec<Command>>,
}

impl Group {
    /// A group without a session. Its commands may be applied twice, because the machine does not remember them.
    #[must_use]
    pub fn outside_session(commands: Vec<Command>) -> Self {
        let commands = Arc::new(commands);
        Self { session: NO_SESSION, sequence: 0, answered_below: 0, commands }
    }
}

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Executes one operation of a client. Valid only in a session, so that it is applied once.
    One(Operation),
    /// Executes several operations, with no other command between them. A refused operation does not stop the others.
    /// Valid only in a session.
    Several {
        /// With a key, only operations that have no stored result are executed: see [`super::cluster::idempotency`].
        key: Option<IdempotencyKey>,
        /// Executed in this order.
        operations: Vec<Operation>,
    },
    /// Opens a session for a node, and ends its earlier ones. Valid only outside a session, like the next two commands.
    OpenSession {
        /// The node's id.
        node: u64,
    },
    /// Removes expired data. The work of one tick is bounded; the next tick continues.
    Tick,
    /// Allows commands up to this version in the log from here on.
    Raise {
        /// See [`super::VERSION_MAX`].
        version: u8,
    },
    /// Tells the cluster what a node's files say. Valid in a session and outside one, like the next command.
    Seed(Box<Seed>),
    /// Replaces the cluster's settings.
    Configure {
        /// The new settings.
        settings: Settings,
        /// The revision that the stored settings must have; `None` if that does not matter.
        revision: Option<u64>,
    },
    /// Moves the date forward, because no node has measured the time since the last batch. Valid only outside a session.
    StartClock {
        /// The wall clock of a majority, in ms since the Unix epoch.
        at_ms: u64,
    },
    /// [`Command::Configure`], with a new retention of the usage logs. Valid only in a session.
    ConfigureUsage {
        /// The other settings.
        settings: Settings,
        /// The revision that the stored settings must have.
        revision: u64,
        /// The age at which entries of the usage logs expire, in ms.
        retention_ms: u64,
    },
}

/// An operation that a client or an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Checks a request against a limit, and counts it if it is admitted.
    Check(Check),
    /// Removes an identifier's counters.
    Reset(Reset),
    /// Counts a request even if it is over its limits.
    Charge(Check),
    /// Gives back counted requests.
    Refund(Refund),
    /// Counts several checks: all or none.
    CheckAll(CheckAll),
    /// Ends or extends a reservation.
    Settle(Settle),
    /// Appends an entry to an audit log.
    Log(NewEntry),
    /// Imports entries with their existing ids and times.
    Import(Import),
    /// Stores or removes the limit of a type.
    SetPolicy(SetPolicy),
    /// Stores or removes what applies to one identifier instead of a policy.
    SetException(SetException),
    /// From the leader: it has done something in the archive.
    Archive(ArchiveReport),
    /// `PUT` and `DELETE /admin/holds/{name}`.
    SetLegalHold(SetLegalHold),
    /// `POST /admin/redactions`.
    Redact(Redact),
    /// Stores a token.
    CreateToken(NewToken),
    /// Removes a token.
    RevokeToken(TokenId),
    /// Stores the keys with which a node signs.
    Enroll(Enroll),
    /// `POST /admin/clock/set`: moves the date, forward or back.
    SetClock {
        /// The new date, in ms since the Unix epoch.
        to_ms: u64,
    },
    /// `POST /admin/clock/confirm`: lets deletion go by the date again.
    ConfirmClock {
        /// The date by the operator, in ms since the Unix epoch.
        at_ms: u64,
    },
    /// Decides a request of Envoy.
    Hit(Hits),
    /// Replaces the policies of Envoy's domains.
    SetDomains(SetDomains),
    /// Logs the head of an audit log in the ledger, unless that has it.
    RecordHead(ObjectRef),
    /// From the leader: logs the heads of the audit logs that have waited long enough.
    RecordHeads {
        /// The steady time until which they have changed, in ms.
        until_ms: u64,
    },
    /// Makes sure that the nodes erase all redacted texts, also those that clients have sent again.
    Erase,
    /// Stores what outside witnesses have cosigned.
    Witnessed(Witnessed),
    /// Binds a join token to a machine.
    ClaimToken(Claim),
}

/// A client's idempotency key, with the request that it was sent for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// A hash of the key and of its destination: an object, or an endpoint and its binding. A second request with the
    /// same hash is a retry of the first.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// The client that sent the key. The stored results of each client are bounded.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// A hash of the whole request. A known key with a different fingerprint is refused.
    #[serde(with = "serde_bytes")]
    pub fingerprint: [u8; 16],
    /// How long the client may retry, in ms, if that is shorter than the cluster's retention of keys.
    pub ttl_ms: Option<u64>,
}

impl IdempotencyKey {
    /// The key of one of several commands for the same request.
    #[must_use]
    pub fn of_part(self, number: u32) -> Self {
        let id = u128::from_be_bytes(self.id) ^ u128::from(number);
        Self { id: id.to_be_bytes(), ..self }
    }
}

/// `POST /check` and `POST /charge`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier whose requests are counted.
    pub identifier: String,
    /// The number of requests to count. 0 counts nothing and only reports whether one request would be admitted.
    pub cost: Cost,
    /// The limits to check against. The request is counted in all of them, or in none.
    pub limits: CheckLimits,
}

/// Where the limits of a check come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckLimits {
    /// From the request itself.
    Own(Limits),
    /// From the policy that is stored for this type in the limiter's namespace.
    Policy(String),
}

/// A policy to store or remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPolicy {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The type, such as `login`.
    pub type_: String,
    /// The policy; `None` removes it.
    pub policy: Option<NewPolicy>,
    /// The revision that the stored policy must have, or 0 if there must be none; `None` if that does not matter.
    pub revision: Option<u64>,
}

/// The content of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPolicy {
    /// The limits.
    pub limits: Limits,
    /// See [`super::limits::policy::PolicyRecord::is_shadow`].
    pub is_shadow: bool,
}

/// The public keys with which a node signs the trees of audit shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enroll {
    /// The node's id.
    pub node: u64,
    /// The node's own key.
    #[serde(with = "serde_bytes")]
    pub key: [u8; 32],
    /// A key for the log, whose secret this node has.
    #[serde(with = "serde_bytes")]
    pub log: [u8; 32],
    /// The log's key that it replaces, because no node has its secret any more; `None` if there is no key yet.
    pub replaces: Option<[u8; 32]>,
    /// The cluster's incarnation.
    pub incarnation: u128,
}

/// A checkpoint of the ledger that outside witnesses have cosigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witnessed {
    /// The cluster's incarnation.
    pub incarnation: u128,
    /// The checkpoint's size.
    pub size: u64,
    /// The signed checkpoint with the cosignature of each witness, by the name of its key.
    pub notes: BTreeMap<String, String>,
}

/// What applies to one identifier instead of the policy of its type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetException {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The policy's type.
    pub type_: String,
    /// The identifier.
    pub identifier: String,
    /// What applies; `None` removes the top exception.
    pub exception: Option<Exception>,
    /// When the exception is over, in ms since the Unix epoch; `None` if it stays.
    pub until_ms: Option<u64>,
    /// The revision that the exception must have now, if any; 0 if there must be none.
    pub revision: Option<u64>,
}

/// A legal hold to put into force or to end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLegalHold {
    /// Its name.
    pub name: String,
    /// What to keep; `None` ends the hold.
    pub hold: Option<LegalHold>,
}

/// Entries of one log whose texts are to be removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redact {
    /// The log's object.
    pub object: ObjectRef,
    /// The entries. One is unknown unless both its index and its id match.
    pub entries: Vec<tallykeep_tlog::RedactedEntry>,
}

/// `POST /reserve`, and `POST /check/batch` with `atomic`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckAll {
    /// At least one check. All limiters have the same namespace.
    pub checks: Vec<Check>,
    /// The reservation to make, if any.
    pub reserve: Option<Reserve>,
}

/// How long a reservation holds what it has counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    /// The client. The number of reservations of each client is bounded.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// After this time, in ms, the reservation expires. It may be an eighth longer.
    pub ttl_ms: u64,
    /// What happens then.
    pub on_expiry: OnExpiry,
}

/// `POST /reservations/{reservation}/…`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settle {
    /// The namespace of the reservation's limiters.
    pub namespace: NamespaceId,
    /// The reservation's only limiter, if the client has named one.
    pub object: Option<ObjectId>,
    /// The reservation's id.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// What to do.
    pub settlement: Settlement,
}

/// What to do with a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    /// Set what the requests have really cost.
    Commit {
        /// The real cost; `None` if it is the reserved one. Limits that it does not name have cost what was reserved.
        cost: Option<Cost>,
    },
    /// Give everything back.
    Release,
    /// Let the reservation expire later.
    Extend {
        /// The time from now on, in ms.
        ttl_ms: u64,
    },
}

/// `POST /reset`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reset {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier to reset.
    pub identifier: String,
}

/// `POST /refund`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refund {
    /// Which counts are lowered.
    pub scope: RefundScope,
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier whose counts are reduced.
    pub identifier: String,
    /// The number of requests to subtract from each counter, by limit name. Counts stop at 0.
    pub amount: Cost,
}

/// The counts that a [`Refund`] lowers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefundScope {
    /// All of the identifier. The policy of this type, if there is one, tells which names there are.
    All(Option<String>),
    /// Those in which a charge under these limits counts.
    Charged(CheckLimits),
}

/// `POST /log`: an audit entry. The batch determines its id, its time and usually its shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEntry {
    /// The shard to append to.
    pub shard: ShardRef,
    /// Hashes for the index: one for each [`Field`](super::Field) that the entry has.
    pub terms: Terms,
    /// The members that follow `id` and `timestamp` in the entry's JSON object, without braces:
    /// `"type":"api_request","action":"api_call",…`.
    pub members: Bytes,
}

/// The shard of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardRef {
    /// The shard of the UTC day of the batch.
    Day {
        /// The key of the audit log's namespace. The id of the day's object is derived from it.
        #[serde(with = "serde_bytes")]
        key: [u8; 32],
    },
    /// An object that the client named.
    Object {
        /// The object.
        object: ObjectRef,
        /// The namespace's key. If only the object's id is known, the key shows whether it is the shard of the day.
        #[serde(with = "serde_bytes")]
        key: [u8; 32],
    },
}

/// Entries to import unchanged, from another log or from an earlier state of this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Whether to import expired entries too. Their shard is then kept for one retention from now on.
    pub keep_expired: bool,
    /// Added in this order: in each shard, ascending by time and id.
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
    /// See [`NewEntry::terms`].
    pub terms: Terms,
    /// The entry's JSON object, stored unchanged. It begins with the id: `{"id":"…",…`.
    pub body: Bytes,
}
