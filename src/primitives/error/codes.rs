//! The table of API errors. `/openapi.json` and docs/reference/api.md are generated from it.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Defines [`Code`] from rows of the form `Variant = status, "name", "meaning", "message";`.
///
/// The message is optional. Without it, the meaning is also the default message.
macro_rules! codes {
    ($($variant:ident = $status:literal, $name:literal, $meaning:literal $(, $message:literal)?;)+) => {
        /// The `code` of an error response. It determines the HTTP status.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = $meaning] $variant,)+
        }

        impl Code {
            /// All codes, sorted by status and then by name.
            pub const ALL: &[Self] = &[$(Self::$variant),+];
        }

        /// One row for each variant of [`Code`], in the same order.
        const ROWS: &[Row] = &[$(
            Row { status: $status, name: $name, meaning: $meaning, message: [$($message,)? $meaning][0] },
        )+];
    };
}

struct Row {
    status: u16,
    name: &'static str,
    meaning: &'static str,
    message: &'static str,
}

codes! {
    BadCursor = 400, "bad_cursor", "the cursor is invalid, or belongs to another query or list";
    BrokenBody = 400, "broken_body", "the body is incomplete, or is not valid gzip data";
    CostExceedsLimit = 400, "cost_exceeds_limit", "the total `cost` for one identifier exceeds its limit",
        "the total cost for one identifier exceeds its limit, so it can never be allowed. Lower the cost, or raise the limit";
    ForeignId = 400, "foreign_id", "the object's id belongs to another binding";
    ImportExpired = 400, "import_expired", "the imported entry is older than the log's retention period";
    ImportFuture = 400, "import_future", "the imported entry's timestamp is in the future";
    InvalidField = 400, "invalid_field", "a field is missing, unknown or repeated, or its value is invalid";
    InvalidHeader = 400, "invalid_header", "`If-Match` is not a revision in quotes";
    InvalidIdempotencyKey = 400, "invalid_idempotency_key", "the `Idempotency-Key` is malformed or repeated";
    InvalidParameter = 400, "invalid_parameter", "a parameter in the path or the query string is missing, unknown, repeated or invalid";
    MalformedJson = 400, "malformed_json", "the body is not a JSON object, or a string in it contains half of a surrogate pair";
    MeteredPolicy = 400, "metered_policy", "the request has its own limits, so the metered policy of its `type` would not bill it",
        "the type has a metered policy, which does not bill a request with its own limits. Remove the limits from the request, or \
         give it another type. To move limits into a policy without downtime: store a policy without metered limits, deploy the \
         code that passes no limits, and then add the metered limit";
    MonthUnavailable = 400, "month_unavailable", "the month has not begun, has passed the usage retention, or began before the upgrade to 0.6";
    NoPolicy = 400, "no_policy", "the request requires a policy, and none exists for its `type`",
        "no policy is stored for the type. Store one, as in `tallykeep policy put TYPE minute=100/1m`";
    NotCancellable = 400, "not_cancellable", "the cancellation has no idempotency key, or the key's `ttl` does not allow it",
        "only a check whose Idempotency-Key has a ttl can be cancelled. The ttl must be at most 600 seconds, and at most the \
         cluster's idempotency.retention";
    NotTls = 400, "not_tls", "a plain HTTP request was sent to a TLS port", "this port uses TLS: use https://";
    OldHttpVersion = 400, "old_http_version", "an export was requested over HTTP/1.0, which cannot signal a truncated response";
    OtherClass = 400, "other_class", "the object belongs to another class";
    ReservationRequired = 400, "reservation_required", "a concurrency limit requires `/reserve`",
        "a concurrency limit counts a request until it ends, so call reserve instead of check (POST /reserve)";
    SlowBody = 400, "slow_body", "the body did not arrive in time";
    TooManyLimits = 400, "too_many_limits", "the identifier already has the maximum number of counters";
    UnknownLimit = 400, "unknown_limit", "the request names a limit that does not exist, or that was not reserved";
    UnknownPlan = 400, "unknown_plan", "the policy has no plan with this name";
    Unauthenticated = 401, "unauthenticated", "the token is missing or invalid";
    BindingNotAllowed = 403, "binding_not_allowed", "the token does not allow this binding";
    CrossOrigin = 403, "cross_origin", "another site's web page sent the request";
    HostNotAllowed = 403, "host_not_allowed", "the request names an unknown host, and the node runs without `[auth]`";
    NameNotAllowed = 403, "name_not_allowed", "the token does not allow objects with this name";
    OperatorRequired = 403, "operator_required", "only the operator's token may do this";
    ProtectedObject = 403, "protected_object", "only nodes may write the admin audit log, and only cluster-wide tokens may read it";
    ScopeMissing = 403, "scope_missing", "the token lacks the scope that the route requires";
    ScriptNotAllowed = 403, "script_not_allowed", "`Tallykeep-Script` does not match the binding's script name";
    TenantNotAllowed = 403, "tenant_not_allowed", "a tenant's token was used for another tenant, or for a route that tenants cannot use";
    NotFound = 404, "not_found", "the route or the binding does not exist, or the binding is of another class";
    UnknownEntry = 404, "unknown_entry", "the entry does not exist, or has expired";
    UnknownReservation = 404, "unknown_reservation", "the reservation does not exist, or is no longer stored and may be billed already",
        "the reservation does not exist, or is no longer stored. It may be billed already: check the usage before you \
         charge its cost again";
    MethodNotAllowed = 405, "method_not_allowed", "the route supports only the methods in the `Allow` header";
    AlreadyMember = 409, "already_member", "a member already has this id or address";
    CannotJoin = 409, "cannot_join", "this node is not configured for `join`, or cannot read the files that a new node needs";
    CheckCancelled = 409, "check_cancelled", "the check with this idempotency key was cancelled";
    ClockDiffers = 409, "clock_differs", "the time to confirm differs from the cluster's clock",
        "the cluster's clock is more than 15 minutes from this time: nothing was confirmed";
    ClocksDisagree = 409, "clocks_disagree", "no majority of the nodes' wall clocks agrees";
    ConfirmationRequired = 409, "confirmation_required", "the change is irreversible, restarts a count, lifts a limit or makes checks fail, and was not confirmed";
    GrantExists = 409, "grant_exists", "a grant with this id exists with a different limit or amount";
    GrantsFull = 409, "grants_full", "the identifier has the maximum number of grants, or of credits, for this limit";
    ImportConflict = 409, "import_conflict", "a different entry with this id and timestamp exists";
    ImportOrder = 409, "import_order", "the entry's day has later entries, and accepts no more imports of earlier ones",
        "the entry's day has later entries, and a day may have only 256 sorted runs. Today's last run is reserved for after \
         midnight UTC: import the rest of today together then";
    LegalHoldExists = 409, "legal_hold_exists", "a legal hold with this name protects entries that the new one would not",
        "a legal hold with this name exists, and the new one would release some of its entries: use another name";
    LegalHoldsFull = 409, "legal_holds_full", "the maximum number of legal holds has been reached";
    NodeDiskLow = 409, "node_disk_low", "the node cannot become the leader, because it is low on disk space";
    NodeNotEmpty = 409, "node_not_empty", "the new node already contains data";
    NodeRemoved = 409, "node_removed", "the node's id was removed from the cluster, and cannot be used again";
    NodeTooOld = 409, "node_too_old", "the node does not support the cluster's version";
    NodeUnreachable = 409, "node_unreachable", "the node is unreachable";
    NotAMember = 409, "not_a_member", "the node is not a member, or is not a voter";
    NotCaughtUp = 409, "not_caught_up", "the node has not caught up yet";
    PlanInUse = 409, "plan_in_use", "the terms of an identifier name the plan, as its current or its pending plan",
        "identifiers still have this plan, as their current or their pending plan. Give them another plan first";
    PlansFull = 409, "plans_full", "the policy has the maximum number of plans";
    PoliciesFull = 409, "policies_full", "the maximum number of policies has been reached";
    ReservationExpired = 409, "reservation_expired", "the reservation has expired, so it cannot be extended or replayed",
        "the reservation has expired, and no longer holds its cost. Work that has begun can still be committed. For new \
         work, reserve again with a new idempotency key";
    ReservationSettled = 409, "reservation_settled", "the request conflicts with an earlier commit or release of the reservation",
        "the reservation is already settled; nothing was changed";
    RetentionLocked = 409, "retention_locked", "the retention is locked: it can only be lengthened";
    StandbyMismatch = 409, "standby_mismatch", "the change would give a standby's place to a voter, or a voter's place to a standby";
    TokenExists = 409, "token_exists", "an active token has this name",
        "an active token has this name: revoke it first, or choose another name";
    TokenUsed = 409, "token_used", "another machine has used this join token, or it predates a restore or a new CA",
        "this join token has already been used, or predates a restore or a new CA: get a new one from `tallykeep members \
         join-token`";
    TokensFull = 409, "tokens_full", "the maximum number of tokens has been reached";
    TooManyNodes = 409, "too_many_nodes", "the cluster already has the maximum number of nodes";
    UnderLegalHold = 409, "under_legal_hold", "a legal hold protects the entry";
    WouldLoseQuorum = 409, "would_lose_quorum", "too few of the remaining nodes are reachable to form a majority";
    CursorExpired = 410, "cursor_expired", "entries after the feed's cursor expired before they were read";
    ForeignCursor = 410, "foreign_cursor", "the feed's cursor belongs to another cluster, or predates a restore";
    RevisionChanged = 412, "revision_changed", "the revision of the policy or the settings does not match `If-Match`",
        "the revision does not match If-Match; nothing was changed";
    BodyTooLarge = 413, "body_too_large", "the body is too large";
    NotJson = 415, "not_json", "routes under `/admin` require `Content-Type: application/json`";
    UnknownEncoding = 415, "unknown_encoding", "the body is compressed, but not with gzip";
    IdempotencyKeyReused = 422, "idempotency_key_reused", "the idempotency key was used for another request";
    TokenRateLimited = 429, "token_rate_limited", "the token has exceeded its request rate on this node";
    Internal = 500, "internal", "an internal error occurred; the node's log contains the details";
    NoLeader = 503, "no_leader", "the node cannot reach a leader, or is not ready yet", "no leader could be reached in time";
    NotCosigned = 503, "not_cosigned", "too few nodes have signed the latest state of the audit log";
    NotRecorded = 503, "not_recorded", "the admin audit log cannot be written, so nothing was changed";
    NotYetSupported = 503, "not_yet_supported", "the operation is not available until all nodes are upgraded",
        "not all nodes support this operation yet: an upgrade is not finished, or version_max prevents it";
    Overloaded = 503, "overloaded", "the node is overloaded";
    UnknownOutcome = 503, "unknown_outcome", "the request timed out, and may have been applied";
    IdempotencyKeysFull = 507, "idempotency_keys_full", "the client has too many stored idempotency keys",
        "this client has too many stored idempotency keys (idempotency.responses_max); nothing was changed";
    InsufficientStorage = 507, "insufficient_storage", "too many nodes are low on disk space";
    ObjectFull = 507, "object_full", "the object would exceed its quota",
        "the object would exceed its quota (quotas.object_max_bytes); nothing was changed, and its data remains usable";
    ObjectsFull = 507, "objects_full", "the binding has reached its quota of objects",
        "the binding has reached its quota of objects (quotas.objects_max), and this object is new; nothing was \
         changed, and existing objects remain usable";
    ReservationsFull = 507, "reservations_full", "the client has too many open reservations";
}

impl Code {
    /// Returns the code with this name, or `None` if this build does not know it.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// Returns the stable name that clients compare, such as `no_leader`.
    pub fn as_str(self) -> &'static str {
        ROWS[self as usize].name
    }

    /// Returns the HTTP status of responses with this code.
    pub fn status(self) -> u16 {
        ROWS[self as usize].status
    }

    /// Returns the description for the manual, in Markdown.
    pub fn meaning(self) -> &'static str {
        ROWS[self as usize].meaning
    }

    /// Returns the message of an error that provides no details of its own.
    pub(super) fn default_message(self) -> &'static str {
        ROWS[self as usize].message
    }
}

// Nodes exchange codes by name, so that a new row does not change the encoding of the others.
impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?)
            .ok_or_else(|| D::Error::custom("unknown error code"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn error_codes_are_sorted_and_round_trip_through_encoding() {
        assert!(Code::ALL.is_sorted_by_key(|code| (code.status(), code.as_str())));
        for code in Code::ALL {
            assert_eq!(
                codec::decode_versioned::<Code>(1, &codec::encode_versioned(1, code)).unwrap(),
                *code
            );
        }
    }
}
