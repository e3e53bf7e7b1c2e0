//! The keys of all tables. Numbers are big-endian, so that key order is number order. A part of variable length comes
//! last, so that no delimiter is needed and no two names share a key.
//!
//! | table | key | bytes |
//! |---|---|---|
//! | register | `"machine"`, `"version"`, `"settings"`, `"archive"`, `"holds"`, `"holds/namespaces"`, `"sweeps"`, `"keys"`, `"billing"`, `"months"`, `"policies"`, `"reservations"`, `"signers"`, `"schedule"`, `"tokens"`, `"usage"`, `"witnesses"` | 4 to 16 |
//! | register (policy) | `"policy"` ‖ namespace ‖ type | 6 + 8 + n |
//! | register (plan) | `"plan/"` ‖ policy's number ‖ name | 5 + 8 + n |
//! | register (terms) | `"terms/"` ‖ policy's number ‖ identifier | 6 + 8 + n |
//! | register (the counts of a policy's caps) | `"caps/"` ‖ policy's number | 5 + 8 |
//! | register (the totals of a type's accounts) | `"type/"` ‖ namespace ‖ hash of the type | 5 + 8 + 8 |
//! | register (watermark) | `"watermark"` ‖ namespace | 9 + 8 |
//! | register (token) | `"token/"` ‖ id | 6 + 8 |
//! | register (a client's idempotency keys) | `"keys/"` ‖ client | 5 + 16 |
//! | register (a client's reservations) | `"reservation/"` ‖ client | 12 + 16 |
//! | object | namespace ‖ id | 8 + 16 |
//! | cell | namespace ‖ id ‖ identifier | 8 + 16 + n |
//! | cell (account) | `"accounts"` ‖ namespace ‖ hash of the type ‖ identifier | 8 + 8 + 8 + n |
//! | alarm (window) | `0` ‖ due ms ‖ cell key | 1 + 8 + 24 + n |
//! | alarm (shard) | `1`, `2` for a usage log, or `8` for denials, ‖ oldest entry's ms ‖ object key | 1 + 8 + 24 |
//! | alarm (idempotency key) | `6` ‖ due ms ‖ number ‖ client | 1 + 8 + 8 + 16 |
//! | alarm (reservation, but for its first one) | `3` ‖ due ms ‖ id | 1 + 8 + 16 |
//! | alarm (deadline of a late commit) | `7` ‖ due ms ‖ id | 1 + 8 + 16 |
//! | alarm (head) | `4` ‖ ms of the first change ‖ object key | 1 + 8 + 24 |
//! | alarm (task) | `5` ‖ due ms ‖ task ‖ key of its row | 1 + 8 + 1 + n |
//! | billing (closed period) | `0` ‖ hash of the account and the limit's name ‖ inverted start | 1 + 16 + 8 |
//! | billing (finished grant) | `1` ‖ hash of the account and the id | 1 + 16 |
//! | billing (a grant's history) | `2` ‖ hash of the account ‖ creation ms ‖ id | 1 + 16 + 8 + n |
//! | billing (marker of an account with histories) | the account's key | 8 + 8 + 8 + n |
//! | key | idempotency key | 16 |
//! | reservation | id, which begins with when it expires | 16 |
//! | entry, overflow filter | shard ‖ sequence | 8 + 8 |
//! | summary, text, filter | shard ‖ first sequence of the block | 8 + 8 |
//! | text (overflow) | shard ‖ sequence ‖ `0` | 8 + 8 + 1 |
//! | tree | shard ‖ level ‖ number | 8 + 1 + 8 |
//! | tree (a head in the ledger) | shard ‖ `255` ‖ size | 8 + 1 + 8 |
//! | index | shard ‖ `0` ‖ bucket ‖ segment | 8 + 1 + 1 + 8 |
//! | index (extent, by sequence) | shard ‖ `255` ‖ sequence after it | 8 + 1 + 8 |
//! | index (feed) | 2^64 - 1 ‖ namespace ‖ `0` for the tip, `1` for the expiries | 8 + 8 + 1 |
//! | index (extent, by offset) | 2^64 - 1 ‖ namespace ‖ `2` ‖ offset after it | 8 + 8 + 1 + 8 |
//! | day | namespace ‖ day | 8 + 4 |
//! | session | session | 8 |
//! | answer | session ‖ sequence | 8 + 8 |

use sha2::{Digest, Sha256};

use super::SteadyMs;
use super::audit::denials;
use super::cluster::token::TokenId;
use super::limits::usage_log;
use super::object::{NamespaceId, ObjectId, ObjectRef};

/// The key of the row with the state machine's global counters, clock and hash.
pub const MACHINE: &[u8] = b"machine";
/// The key of the row with the Raft log's format version. If it is absent, the log has the first version.
pub const VERSION: &[u8] = b"version";
/// The key of the row in which `raft` records where each leader's entries start. The state machine does not read this
/// row.
pub const EPOCHS: &[u8] = b"epochs";
/// The key of the row in which `raft` records the ids of removed nodes. The state machine does not read this row.
pub const REMOVED_NODES: &[u8] = b"removed";
/// The key of the row with the cluster's settings. Absent until a leader has applied settings.
pub const SETTINGS: &[u8] = b"settings";
/// The key of the row with the archive's state. Absent until a node has registered its signing key or an archive is
/// configured.
pub const ARCHIVE: &[u8] = b"archive";
/// The key of the row with the legal holds. If it is absent, there are none.
pub const LEGAL_HOLDS: &[u8] = b"holds";
/// The key of the row with the namespaces of legal holds. Absent until a hold names one.
pub const HOLD_NAMESPACES: &[u8] = b"holds/namespaces";
/// The key of the row with the cursors of [`super::audit::sweep`]. Absent while there are none.
pub const SWEEPS: &[u8] = b"sweeps";
/// The key of the row with the idempotency keys' totals. Absent until the first key is stored.
pub const KEYS: &[u8] = b"keys";
/// The key prefix of the rows that count each client's idempotency keys.
const CLIENT: &[u8] = b"keys/";
/// The key of the row with the state that all accounts share.
pub const BILLING: &[u8] = b"billing";
/// The key of the row with the bounds of the months for which the changes of grants are known. Absent while all are.
pub const MONTHS: &[u8] = b"months";
/// The key prefix of the accounts, in the table of cells.
const ACCOUNT: &[u8] = b"accounts";
/// The key of the row with the policies' totals. Absent until a policy is stored or removed.
pub const POLICIES: &[u8] = b"policies";
/// The key prefix of the policies' rows.
const POLICY: &[u8] = b"policy";
/// The key prefix of the plans' rows.
const PLAN: &[u8] = b"plan/";
/// The key prefix of the rows of identifiers' terms.
pub const TERMS: &[u8] = b"terms/";
/// The first key after all rows of terms: [`TERMS`] with its last byte incremented.
pub const TERMS_END: &[u8] = b"terms0";
/// The key of the row with the reservations' totals. If it is absent, there are no reservations.
pub const RESERVATIONS: &[u8] = b"reservations";
/// The key prefix of the rows that count each client's open reservations.
const OPEN_COUNT: &[u8] = b"reservation/";
/// The key of the row with the public signing keys. Absent until a node has registered its signing key.
pub const SIGNERS: &[u8] = b"signers";
/// The key of the row with a lower bound for the keys of all scheduled tasks. Absent until a task is scheduled.
pub const SCHEDULE: &[u8] = b"schedule";
/// The key of the row with the tokens' totals. Absent until the first token is stored.
pub const TOKENS: &[u8] = b"tokens";
/// The key prefix of the tokens' rows. [`TOKENS`] does not begin with it.
const TOKEN: &[u8] = b"token/";
/// The key of the row with the namespaces' storage use. If it is absent, there are no objects.
pub const USAGE: &[u8] = b"usage";
/// The key of the row with the checkpoints that outside witnesses have cosigned. Absent until the first one is stored.
pub const WITNESSES: &[u8] = b"witnesses";

/// The kind of an alarm, which is a row that schedules work for a given date. [`SteadyAlarm`] has the other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// Schedules the expiry of a shard's entries. The alarm's time is the oldest entry's timestamp, so the work is due
    /// one retention period later.
    Shard = 1,
    /// Like [`Self::Shard`], for the usage logs, which have their own retention.
    UsageShard = 2,
    /// Like [`Self::Shard`], for the record of denials.
    DenialShard = 8,
    /// Schedules the removal of an expired reservation that is kept for a late commit.
    CommitDeadline = 7,
    /// Schedules a [task](super::limits::schedule).
    Task = 5,
}

/// The kind of an alarm that uses steady time. Its numbers must differ from those of [`Alarm`], whose table it shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SteadyAlarm {
    /// Schedules the removal of a limiter cell's expired counters.
    Window = 0,
    /// Schedules the removal of idempotency keys.
    Key = 6,
    /// Schedules the expiry or the removal of a reservation.
    Reservation = 3,
    /// Marks a shard whose head is not yet recorded in the ledger. The alarm's time is when the shard changed.
    Head = 4,
}

/// The length of an object's key, in bytes.
pub const OBJECT_BYTES: usize = 24;
/// The length of an alarm key's prefix (kind and time), in bytes.
pub const ALARM_PREFIX_BYTES: usize = 9;

/// Returns the key of an object: `namespace ‖ id`.
pub fn object(object: &ObjectRef) -> Vec<u8> {
    [&object.namespace.0[..], &object.id.0[..]].concat()
}

/// Parses an object's row key into an object reference without a name.
pub fn split_object(key: &[u8]) -> Option<ObjectRef> {
    let (namespace, id) = key.split_first_chunk()?;
    let namespace = NamespaceId(*namespace);
    let id = ObjectId(id.try_into().ok()?);
    Some(ObjectRef { namespace, id, name: None })
}

/// Returns the key range of all objects of a namespace.
pub fn object_range(namespace: NamespaceId) -> (Vec<u8>, Vec<u8>) {
    (namespace.0.to_vec(), [&namespace.0[..], &[0xff; OBJECT_BYTES]].concat())
}

/// Returns the key of a limiter cell: `namespace ‖ id ‖ identifier`.
pub fn cell(object: &ObjectRef, identifier: &str) -> Vec<u8> {
    // Unlike `concat`, this copies the parts of known length without a call.
    let mut key =
        Vec::with_capacity(object.namespace.0.len() + object.id.0.len() + identifier.len());
    key.extend_from_slice(&object.namespace.0);
    key.extend_from_slice(&object.id.0);
    key.extend_from_slice(identifier.as_bytes());
    key
}

/// Splits a key of [`cell`] into the object's key, the namespace and the identifier.
pub fn split_cell(key: &[u8]) -> Option<(&[u8], NamespaceId, &str)> {
    let (object, identifier) = key.split_at_checked(OBJECT_BYTES)?;
    let namespace = NamespaceId(*object.first_chunk()?);
    Some((object, namespace, std::str::from_utf8(identifier).ok()?))
}

/// Returns the hash of a policy's type in the keys of its accounts: the first 8 bytes of its SHA-256.
pub fn type_hash(type_: &str) -> u64 {
    u64::from_be_bytes(*Sha256::digest(type_).first_chunk().expect("32 bytes"))
}

/// Returns the key of an account: `"accounts" ‖ namespace ‖ hash of the type ‖ identifier`.
pub fn account_key(namespace: NamespaceId, type_hash: u64, identifier: &str) -> Vec<u8> {
    [ACCOUNT, &namespace.0, &type_hash.to_be_bytes(), identifier.as_bytes()].concat()
}

/// Returns the key range of all accounts.
pub fn account_range() -> (Vec<u8>, Vec<u8>) {
    // No byte of an identifier is 0xff.
    (ACCOUNT.to_vec(), [ACCOUNT, &[0xff; 17]].concat())
}

/// Returns the key of the row with the totals of a type's accounts. The row is absent if all totals are 0.
pub fn type_totals_key(namespace: NamespaceId, type_: &str) -> Vec<u8> {
    [&b"type/"[..], &namespace.0, &type_hash(type_).to_be_bytes()].concat()
}

/// Returns the key range of the totals of all types.
pub fn type_totals_range() -> (Vec<u8>, Vec<u8>) {
    (b"type/".to_vec(), b"type0".to_vec())
}

/// Returns the key of a closed period of the account with the key `account`. The start is inverted, so that a forward scan
/// finds the last period that began by a given time.
pub fn period_key(account: &[u8], limit: &str, start_ms: u64) -> Vec<u8> {
    [&[0], &hash_name(account, limit)[..], &(!start_ms).to_be_bytes()].concat()
}

/// Returns the public key of the statement for a period of the account with the key `account`, as 32 hexadecimal digits.
/// Receivers store these keys, so the derivation must never change.
pub fn statement_key(account: &[u8], limit: &str, start_ms: u64) -> String {
    hex::encode(hash_name(&period_key(account, limit, start_ms), "statement"))
}

/// Returns the key of a finished grant of the account with the key `account`.
pub fn grant_key(account: &[u8], id: &str) -> Vec<u8> {
    [&[1], &hash_name(account, id)[..]].concat()
}

/// Returns the key range of all finished grants.
pub fn grant_range() -> (Vec<u8>, Vec<u8>) {
    (vec![1], vec![2])
}

/// Returns the key of a grant's history in the account with the key `account`. An id can be used again after the usage retention.
pub fn history_key(account: &[u8], id: &str, created_ms: u64) -> Vec<u8> {
    [&history_range(account).0[..], &created_ms.to_be_bytes(), id.as_bytes()].concat()
}

/// Returns the key range of the histories of all grants in the account with the key `account`.
pub fn history_range(account: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let prefix = [&[2], &hash_name(account, "")[..]].concat();
    // No byte of an id is 0xff.
    let end = [&prefix[..], &[0xff; 9]].concat();
    (prefix, end)
}

/// Hashes an account's key and a name, so that a key has a fixed length and does not reveal the identifier.
fn hash_name(account: &[u8], name: &str) -> [u8; 16] {
    // UTF-8 text never contains the byte 0xff.
    let hash = blake3::hash(&[account, &[0xff], name.as_bytes()].concat());
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Splits a key of [`account_key`] into the namespace, the type's hash and the identifier.
pub fn split_account(key: &[u8]) -> Option<(NamespaceId, u64, &str)> {
    let (namespace, key) = key.strip_prefix(ACCOUNT)?.split_first_chunk()?;
    let (type_hash, identifier) = key.split_first_chunk()?;
    let identifier = std::str::from_utf8(identifier).ok()?;
    Some((NamespaceId(*namespace), u64::from_be_bytes(*type_hash), identifier))
}

/// Returns the key of a policy: `"policy" ‖ namespace ‖ type`.
pub fn policy_key(namespace: NamespaceId, type_: &str) -> Vec<u8> {
    [POLICY, &namespace.0, type_.as_bytes()].concat()
}

/// Returns the key range of all policies.
pub fn policy_range() -> (Vec<u8>, Vec<u8>) {
    // The end is the prefix with its last byte incremented. So the range contains every namespace and type.
    (POLICY.to_vec(), [&POLICY[..POLICY.len() - 1], &[POLICY[POLICY.len() - 1] + 1]].concat())
}

/// Returns the key of a plan: `"plan/" ‖ policy's number ‖ name`.
pub fn plan_key(policy: u64, name: &str) -> Vec<u8> {
    [PLAN, &policy.to_be_bytes(), name.as_bytes()].concat()
}

/// Splits a key of [`plan_key`] into the policy's number and the plan's name.
pub fn split_plan(key: &[u8]) -> Option<(u64, &str)> {
    let (policy, name) = key.strip_prefix(PLAN)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*policy), std::str::from_utf8(name).ok()?))
}

/// Returns the key of an identifier's terms: `"terms/" ‖ policy's number ‖ identifier`.
pub fn terms_key(policy: u64, identifier: &str) -> Vec<u8> {
    [TERMS, &policy.to_be_bytes(), identifier.as_bytes()].concat()
}

/// Splits a key of [`terms_key`] into the policy's number and the identifier.
pub fn split_terms(key: &[u8]) -> Option<(u64, &str)> {
    let (policy, identifier) = key.strip_prefix(TERMS)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*policy), std::str::from_utf8(identifier).ok()?))
}

/// Returns the key of the row that counts a policy's identifiers with caps: `"caps/" ‖ policy's number`.
pub fn caps_key(policy: u64) -> Vec<u8> {
    [&b"caps/"[..], &policy.to_be_bytes()].concat()
}

/// Returns the key of a client's number of open reservations: `"reservation/" ‖ client`.
pub fn reservation_count_key(client: &[u8; 16]) -> Vec<u8> {
    [OPEN_COUNT, client].concat()
}

/// Returns the key range of all clients' numbers of open reservations.
pub fn reservation_count_range() -> (Vec<u8>, Vec<u8>) {
    (OPEN_COUNT.to_vec(), [OPEN_COUNT, &[0xff; 17]].concat())
}

/// Extracts the client from the key of a row that counts its open reservations.
pub fn parse_reservation_count_key(key: &[u8]) -> Option<[u8; 16]> {
    key.strip_prefix(OPEN_COUNT)?.try_into().ok()
}

/// Splits a key of [`policy_key`] into the namespace and the type.
pub fn split_policy(key: &[u8]) -> Option<(NamespaceId, &str)> {
    let (namespace, type_) = key.strip_prefix(POLICY)?.split_first_chunk()?;
    Some((NamespaceId(*namespace), std::str::from_utf8(type_).ok()?))
}

/// Returns the key of a namespace's archive watermark: `"watermark" ‖ namespace`.
pub fn watermark_key(namespace: NamespaceId) -> Vec<u8> {
    [b"watermark", &namespace.0[..]].concat()
}

/// Returns the key of an API token: `"token/" ‖ id`.
pub fn token_key(id: TokenId) -> Vec<u8> {
    [TOKEN, &id.0].concat()
}

/// Returns the key range of all API tokens.
pub fn token_range() -> (Vec<u8>, Vec<u8>) {
    (TOKEN.to_vec(), [&TOKEN[..TOKEN.len() - 1], &[TOKEN[TOKEN.len() - 1] + 1]].concat())
}

/// Returns the id in a key of [`token_key`].
pub fn parse_token_key(key: &[u8]) -> Option<TokenId> {
    Some(TokenId(key.strip_prefix(TOKEN)?.try_into().ok()?))
}

/// Returns the key of the row that counts a client's idempotency keys: `"keys/" ‖ client`.
pub fn client_usage_key(client: &[u8; 16]) -> Vec<u8> {
    [CLIENT, client].concat()
}

/// Extracts the client from the key of a row that counts its idempotency keys.
pub fn parse_client_usage_key(key: &[u8]) -> Option<[u8; 16]> {
    key.strip_prefix(CLIENT)?.try_into().ok()
}

/// Returns the key of an alarm, a row that schedules work for the time `at_ms`: `kind ‖ ms ‖ subject`. `subject`
/// identifies what the work applies to.
pub fn alarm(kind: Alarm, at_ms: u64, subject: &[u8]) -> Vec<u8> {
    [&[kind as u8][..], &at_ms.to_be_bytes(), subject].concat()
}

/// Returns the key range of the alarms of `kind` from `from_ms` to `to_ms`, inclusive.
pub fn alarm_range(kind: Alarm, from_ms: u64, to_ms: u64) -> (Vec<u8>, Vec<u8>) {
    (alarm(kind, from_ms, &[]), alarm(kind, to_ms.saturating_add(1), &[]))
}

/// Like [`alarm`], for steady time.
pub fn steady_alarm(kind: SteadyAlarm, at_ms: SteadyMs, subject: &[u8]) -> Vec<u8> {
    [&[kind as u8][..], &at_ms.get().to_be_bytes(), subject].concat()
}

/// Like [`alarm_range`], for steady time.
pub fn steady_alarm_range(
    kind: SteadyAlarm,
    from_ms: SteadyMs,
    to_ms: SteadyMs,
) -> (Vec<u8>, Vec<u8>) {
    (steady_alarm(kind, from_ms, &[]), steady_alarm(kind, to_ms.saturating_add(1), &[]))
}

/// Returns the key range of the alarms of `kind` from the key `cursor` to `to_ms`, inclusive. An empty cursor is the
/// beginning.
///
/// A cursor is a key rather than a time because many alarms are due together, for example at midnight. Each tick would
/// otherwise step over all rows that the earlier ticks have deleted.
pub fn alarm_range_from(kind: SteadyAlarm, cursor: &[u8], to_ms: SteadyMs) -> (Vec<u8>, Vec<u8>) {
    let (first, to) = steady_alarm_range(kind, SteadyMs::ZERO, to_ms);
    (first.max(cursor.to_vec()), to)
}

/// Returns the alarm key of the shard with the object key `object`.
pub fn shard_alarm(at_ms: u64, object: &[u8]) -> Vec<u8> {
    let kind = match object.first_chunk().copied().map(NamespaceId) {
        Some(usage_log::NAMESPACE) => Alarm::UsageShard,
        Some(denials::NAMESPACE) => Alarm::DenialShard,
        _ => Alarm::Shard,
    };
    alarm(kind, at_ms, object)
}

/// Returns the key range of the alarms of all shards that the ledger records. Each has exactly one.
pub fn shard_alarm_range() -> (Vec<u8>, Vec<u8>) {
    (alarm(Alarm::Shard, 0, &[]), alarm(Alarm::UsageShard, u64::MAX, &[]))
}

/// Splits an alarm key into its time and its subject.
pub fn split_alarm(key: &[u8]) -> Option<(u64, &[u8])> {
    let ms = key.get(1..ALARM_PREFIX_BYTES)?.try_into().ok()?;
    Some((u64::from_be_bytes(ms), &key[ALARM_PREFIX_BYTES..]))
}

/// Returns the smallest id of a reservation whose initial expiry is `at_ms`, in ms.
pub fn min_id_at(at_ms: SteadyMs) -> [u8; 16] {
    (u128::from(at_ms.get()) << 80).to_be_bytes()
}

/// Returns the time in the first 48 bits of an id, in ms, such as an entry's timestamp.
pub fn id_time_ms(id: &[u8]) -> u64 {
    id.iter().take(6).fold(0, |ms, byte| ms << 8 | u64::from(*byte))
}

/// Returns the initial expiry of the reservation with this id.
pub fn initial_expiry_ms(id: &[u8]) -> SteadyMs {
    SteadyMs::new(id_time_ms(id))
}

/// Returns the key of an alarm row that lists a client's idempotency keys. Its subject is `number ‖ client`.
pub fn idempotency_alarm(at_ms: SteadyMs, number: u64, client: &[u8; 16]) -> Vec<u8> {
    steady_alarm(SteadyAlarm::Key, at_ms, &[&number.to_be_bytes()[..], client].concat())
}

/// Splits the key of an alarm for idempotency keys into the time and the client.
pub fn split_idempotency_alarm(alarm: &[u8]) -> Option<(SteadyMs, [u8; 16])> {
    let (at_ms, subject) = split_alarm(alarm)?;
    Some((SteadyMs::new(at_ms), subject.get(8..)?.try_into().ok()?))
}

/// Returns the key of an audit entry: `shard ‖ sequence`.
pub fn entry(shard: u64, sequence: u64) -> Vec<u8> {
    [shard.to_be_bytes(), sequence.to_be_bytes()].concat()
}

/// Returns the key range of all entries of a shard.
pub fn entry_range(shard: u64) -> (Vec<u8>, Vec<u8>) {
    (shard.to_be_bytes().to_vec(), (shard + 1).to_be_bytes().to_vec())
}

/// Returns the key of a Merkle tree node: `shard ‖ level ‖ number`.
pub fn tree_node_key(shard: u64, level: u8, number: u64) -> Vec<u8> {
    [&shard.to_be_bytes()[..], &[level], &number.to_be_bytes()].concat()
}

/// Returns the key in [`super::Table::Tree`] of a head recorded in the ledger. It uses level 255, which no tree
/// reaches.
pub fn head_key(shard: u64, size: u64) -> Vec<u8> {
    tree_node_key(shard, u8::MAX, size)
}

/// Returns the sequence number at the end of the key of an entry or a block.
pub fn parse_sequence(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*key.last_chunk::<8>()?))
}

/// Returns the key of an entry that is too large for its block: `shard ‖ sequence ‖ 0`.
pub fn overflow_key(shard: u64, sequence: u64) -> Vec<u8> {
    [&entry(shard, sequence)[..], &[0]].concat()
}

/// Returns the key of a row of the block index: `shard ‖ 0 ‖ bucket ‖ segment`.
pub fn index_key(shard: u64, bucket: u8, segment: u64) -> Vec<u8> {
    [&shard.to_be_bytes()[..], &[0, bucket], &segment.to_be_bytes()].concat()
}

/// Returns the key prefix of a feed's rows in [`super::Table::Index`]. It starts with a number that no shard has.
fn feed_prefix(namespace: NamespaceId, kind: u8) -> Vec<u8> {
    [&u64::MAX.to_be_bytes()[..], &namespace.0, &[kind]].concat()
}

/// Returns the key of a feed's last extent.
pub fn last_extent_key(namespace: NamespaceId) -> Vec<u8> {
    feed_prefix(namespace, 0)
}

/// Returns the key of a feed's [`super::audit::feed::Expiries`].
pub fn feed_expiries_key(namespace: NamespaceId) -> Vec<u8> {
    feed_prefix(namespace, 1)
}

/// Returns the key of the extent that ends before `next_offset`. Because extents are keyed by their end, a forward scan
/// finds an entry's extent.
pub fn extent_by_offset(namespace: NamespaceId, next_offset: u64) -> Vec<u8> {
    [&feed_prefix(namespace, 2)[..], &next_offset.to_be_bytes()].concat()
}

/// Returns the key of the extent that ends before `next_sequence`.
pub fn extent_by_sequence(shard: u64, next_sequence: u64) -> Vec<u8> {
    [&shard.to_be_bytes()[..], &[u8::MAX], &next_sequence.to_be_bytes()].concat()
}

/// Returns the key of a daily shard in [`super::Table::Day`]: `namespace ‖ day`.
pub fn day_key(namespace: NamespaceId, day: u32) -> Vec<u8> {
    [&namespace.0[..], &day.to_be_bytes()].concat()
}

/// Parses a row of [`super::Table::Day`] into its day and its object.
pub fn parse_day_row(key: &[u8], id: &[u8]) -> Option<(u32, ObjectRef)> {
    let (namespace, day) = key.split_first_chunk()?;
    let namespace = NamespaceId(*namespace);
    let id = ObjectId(id.try_into().ok()?);
    Some((u32::from_be_bytes(day.try_into().ok()?), ObjectRef { namespace, id, name: None }))
}

/// Returns the key of a session.
pub fn session_key(session: u64) -> Vec<u8> {
    session.to_be_bytes().to_vec()
}

/// Returns the key of a group's stored outcomes: `session ‖ sequence`.
pub fn outcome_key(session: u64, sequence: u64) -> Vec<u8> {
    entry(session, sequence)
}

/// Returns the key range of all stored outcomes of a session.
pub fn outcome_range(session: u64) -> (Vec<u8>, Vec<u8>) {
    entry_range(session)
}
