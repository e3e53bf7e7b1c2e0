//! Generates random batches of commands for the property tests.
//!
//! - Command groups come from the sessions of several nodes, and may arrive twice, late or out of order.
//! - The clock may stall, move back or jump forward.
//! - Limits, windows and names are drawn from small sets, so that operations often affect the same rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits, OnExpiry};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{
    Block, LimitChange, LimitChanges, NewPendingPlan, Term, TermsChange,
};

use crate::format::SESSION_OUTCOMES_MAX;
use crate::*;

/// A template for a batch. [`Sender`] fills in the values that depend on earlier batches.
#[derive(Clone, Debug)]
pub(super) struct BatchDraft {
    clock: Clock,
    groups: Vec<GroupDraft>,
}

#[derive(Clone, Debug)]
enum Clock {
    Forward(u64),
    Back(u64),
}

#[derive(Clone, Debug)]
enum GroupDraft {
    /// A command that is sent as it is, outside any session.
    Outside(Command),
    Operations {
        /// Selects the session: 0 is the newest, 1 is the one before, and so on. A value beyond the number of sessions
        /// selects a session that does not exist.
        back: u64,
        number: SequenceDraft,
        /// `Some(n)` acknowledges all of the session's command groups except the newest `n`. `None` acknowledges
        /// nothing.
        unacked: Option<u64>,
        commands: Vec<CommandDraft>,
    },
    /// A misplaced command that must be rejected. If `outside` is true, it is a client operation without a session. If
    /// `outside` is false, it is a tick inside a session.
    Misplaced { outside: bool },
}

#[derive(Clone, Debug)]
enum SequenceDraft {
    Next,
    /// Skips this many sequence numbers, so that command groups arrive out of order.
    Ahead(u64),
    /// Goes back this many sequence numbers, to resend an earlier command group.
    Retry(u64),
}

#[derive(Clone, Debug)]
enum CommandDraft {
    One(OperationDraft),
    Several { key: Option<KeyDraft>, operations: Vec<OperationDraft> },
}

#[derive(Clone, Debug)]
pub(super) enum OperationDraft {
    /// An operation that is sent unchanged.
    Literal(Operation),
    /// An operation on a billing account. The times in the operation are offsets from the time of the newest batch.
    Billed(Operation),
    Log {
        shard: ShardRef,
        indexed: IndexedFields,
    },
    Import {
        keep_expired: bool,
        entries: Vec<EntryDraft>,
    },
    CreateToken {
        new: NewToken,
        ttl_ms: Option<u64>,
    },
    /// Settles a recent reservation, if earlier batches have created one.
    Settle {
        back: usize,
        object: Option<ObjectId>,
        settlement: Settlement,
    },
}

/// An entry to import. There are few distinct times and ids, so that duplicates occur.
#[derive(Clone, Debug)]
pub(super) struct EntryDraft {
    shard: u8,
    /// The entry's age in ms, relative to the newest batch. The special value 0 produces a timestamp in the future.
    ago_ms: u64,
    id: char,
    text: u8,
    indexed: IndexedFields,
}

/// An idempotency key, drawn from a small set so that keys repeat. Requests with the same key and fingerprint always
/// contain the same operations.
#[derive(Clone, Debug)]
struct KeyDraft {
    key: u8,
    fingerprint: u8,
    ttl_ms: Option<u64>,
}

/// The number of limiters that have a constant configuration. Their checks always use [`fixed_limit`] and a cost of 1.
const FIXED_LIMITERS: u8 = 2;
pub(super) const TTL_MS: u64 = 60 * 60 * 1000;

pub(super) fn drafts(longest_step_ms: u64) -> impl Strategy<Value = Vec<BatchDraft>> {
    let clock = prop_oneof![
        4 => Just(Clock::Forward(0)),
        4 => (1..8u64).prop_map(Clock::Forward),
        4 => (8..60u64).prop_map(Clock::Forward),
        1 => (60..=longest_step_ms).prop_map(Clock::Forward),
        1 => (1..20u64).prop_map(Clock::Back),
    ];
    let draft = (clock, prop::collection::vec(group(), 0..8))
        .prop_map(|(clock, groups)| BatchDraft { clock, groups });
    let drafts = prop::collection::vec(draft, 1..60);
    (drafts, prop::bool::weighted(0.01)).prop_map(|(mut drafts, fills_session)| {
        drafts.extend(fills_session.then(full_session));
        drafts
    })
}

/// Returns a batch with more unacknowledged command groups than a session can store. Random generation would rarely
/// produce this case.
fn full_session() -> BatchDraft {
    let unacknowledged = || GroupDraft::Operations {
        back: 0,
        number: SequenceDraft::Next,
        unacked: None,
        commands: Vec::new(),
    };
    let groups = (0..=SESSION_OUTCOMES_MAX).map(|_| unacknowledged());
    BatchDraft { clock: Clock::Forward(0), groups: groups.collect() }
}

fn group() -> impl Strategy<Value = GroupDraft> {
    let back = prop_oneof![8 => Just(0u64), 4 => Just(1), 1 => 2..4u64];
    let number = prop_oneof![
        6 => Just(SequenceDraft::Next),
        1 => (1..3u64).prop_map(SequenceDraft::Ahead),
        3 => (1..6u64).prop_map(SequenceDraft::Retry),
    ];
    let unacked = prop::option::weighted(0.04, 0..8u64);
    let commands = prop::collection::vec(command(), 0..5);
    let operations =
        (back, number, unacked, commands).prop_map(|(back, number, unacked, commands)| {
            GroupDraft::Operations { back, number, unacked, commands }
        });
    let outside = prop_oneof![
        1 => (1..4u64).prop_map(|node| Command::OpenSession { node }),
        3 => Just(Command::Tick),
        1 => (VERSION_MIN..=VERSION_MAX).prop_map(|version| Command::Raise { version }),
        2 => (settings(), prop::option::weighted(0.1, 0..3u64))
            .prop_map(|(settings, revision)| Command::Configure { settings, revision }),
        1 => (settings(), demands()).prop_map(|(settings, overruled)| {
            Command::ConfigureAndOverrule { settings, revision: None, overruled }
        }),
        1 => demand_report().prop_map(Command::ReportDemands),
    ];
    let billed =
        prop::collection::vec(billed().prop_map(CommandDraft::One), 1..8).prop_map(|commands| {
            GroupDraft::Operations { back: 0, number: SequenceDraft::Next, unacked: None, commands }
        });
    prop_oneof![
        12 => billed,
        9 => outside.prop_map(GroupDraft::Outside),
        40 => operations,
        1 => any::<bool>().prop_map(|outside| GroupDraft::Misplaced { outside }),
    ]
}

fn demands() -> impl Strategy<Value = BTreeSet<Demand>> {
    let all = vec![Demand::Retention(20), Demand::Retention(100), Demand::Archive("a".to_owned())];
    prop::sample::subsequence(all, 0..3).prop_map(BTreeSet::from_iter)
}

fn demand_report() -> impl Strategy<Value = DemandReport> {
    let members = prop::collection::btree_map(1..4u64, prop::option::of(demands()), 0..3);
    (members, prop::bool::weighted(0.1))
        .prop_map(|(members, is_member_awaited)| DemandReport { members, is_member_awaited })
}

fn settings() -> impl Strategy<Value = Settings> {
    let keys = prop::sample::select(vec![1, 20, 100, 5000]);
    // Keep the capacity small, so that some idempotency keys are rejected.
    let keys = keys.prop_map(|retention_ms| KeySettings { retention_ms, responses_max: 8 });
    // Keep the quotas small, so that some requests exceed them. Sometimes exempt `shard-1` from the quotas.
    let bytes = prop::sample::select(vec![69, 140, 260, 500, 5000]);
    let objects_max = prop::sample::select(vec![None, Some(1), Some(4), Some(7)]);
    let quota = (bytes, objects_max, any::<bool>()).prop_map(|(bytes, objects_max, is_exempt)| {
        let exempt = is_exempt.then(|| namespace().object("shard-1").id);
        Quota { object_max_bytes: Some(bytes), objects_max, exempt, retention_ms: None }
    });
    let retention_ms = prop::sample::select(vec![0, 20, 100, 1000, u64::MAX]);
    let locked = prop::bool::weighted(0.1);
    (retention_ms, locked, keys, prop::option::weighted(0.7, quota)).prop_map(
        |(retention_ms, retention_locked, idempotency, quota)| {
            let quotas = quota.into_iter().map(|quota| (namespace().id(), quota)).collect();
            let url = if retention_ms == 20 { "other" } else { "archive" };
            let archive = (idempotency.retention_ms == 20).then(|| url.to_owned());
            Settings {
                retention_ms,
                usage_retention_ms: retention_ms,
                retention_locked,
                archive,
                idempotency,
                quotas,
            }
        },
    )
}

fn command() -> impl Strategy<Value = CommandDraft> {
    let several =
        (prop::option::weighted(0.9, key()), prop::collection::vec(client_operation(), 0..4));
    let several = several.prop_map(|(key, operations)| CommandDraft::Several { key, operations });
    let single = prop_oneof![13 => client_operation(), 3 => import(), 3 => operator_operation()];
    prop_oneof![18 => single.prop_map(CommandDraft::One), 4 => several]
}

/// Generates the operations that clients send frequently.
fn client_operation() -> impl Strategy<Value = OperationDraft> {
    let reset = (0..4u8, 0..2u8).prop_map(|(limiter, identifier)| {
        Operation::Reset(Reset {
            object: limiter_named(limiter),
            identifier: name(identifier),
            type_: None,
            limit: None,
        })
    });
    let amount = prop_oneof![4 => 0..3u64, 1 => Just(u64::MAX)];
    let by_name = prop::option::weighted(0.3, 0..3u64);
    let refund =
        (0..4u8, 0..2u8, amount, by_name).prop_map(|(limiter, identifier, requests, by_name)| {
            let object = limiter_named(limiter);
            let identifier = name(identifier);
            let by_name = by_name.map(|amount| ("day".to_owned(), amount)).into_iter().collect();
            Operation::Refund(Refund {
                scope: RefundScope::All(None),
                object,
                identifier,
                amount: Cost { requests, by_name },
                entry: None,
            })
        });
    let charge = check().prop_map(|check| {
        match (0..FIXED_LIMITERS).any(|number| check.object == limiter_named(number)) {
            true => Operation::Check(check),
            false => Operation::Charge(Charge { check, at_ms: None, author: None }),
        }
    });
    let shard = prop_oneof![
        5 => (0..3u8, any::<bool>()).prop_map(|(shard, has_name)| {
            let mut object = namespace().object(&format!("shard-{shard}"));
            object.name.take_if(|_| !has_name);
            ShardRef::Object { object, key: *namespace().key() }
        }),
        1 => Just(ShardRef::Day { key: *namespace().key() }),
        1 => any::<bool>().prop_map(|has_name| {
            let mut object = namespace().object("1970-01-01");
            object.name.take_if(|_| !has_name);
            ShardRef::Object { object, key: *namespace().key() }
        }),
    ];
    let log = (shard, indexed_fields())
        .prop_map(|(shard, indexed)| OperationDraft::Log { shard, indexed });
    let counting =
        prop_oneof![12 => check().prop_map(Operation::Check), 1 => charge, 1 => reset, 1 => refund];
    let reserving = check_all().prop_map(|all| OperationDraft::Literal(Operation::CheckAll(all)));
    prop_oneof![
        14 => counting.prop_map(OperationDraft::Literal),
        4 => log,
        2 => reserving,
        2 => settle(),
    ]
}

/// The policy type of all generated billing operations. It is also their customer's identifier.
pub(super) const BILLED: &str = "billed";

/// Generates operations on one billing account. The account's daily billing period is set to end a few seconds into the
/// test.
fn billed() -> impl Strategy<Value = OperationDraft> {
    let space = namespace().id();
    let object = || namespace().object(BILLED);
    let texts = [
        "a=0/day,metered,alert-remaining=0,alert-remaining=3",
        "a=3/day,metered,alert=50%,alert-remaining=1",
        "a=3/day,metered,soft",
        "a=1/day,metered,soft,overage=2",
        "a=3/week,metered",
        "a=3/25ms",
        "b=2/day,metered",
    ];
    // Sometimes add a token bucket, to cover policies that have both a metered limit and a rate limit.
    let limits =
        (prop::sample::select(texts.to_vec()), any::<bool>()).prop_map(|(text, has_bucket)| {
            let metered = Limit { metered: true, ..text.parse().unwrap() };
            if has_bucket && metered.period.is_some() {
                let bucket = "rate=9/20ms,token-bucket".parse().unwrap();
                Limits::new(vec![metered, bucket]).unwrap()
            } else {
                // Bypass `Limits::new`, because it rejects `a=3/25ms` as a metered limit.
                metered.into()
            }
        });
    let policy = (prop::option::weighted(0.9, limits), prop::bool::weighted(0.8));
    let policy = policy.prop_map(move |(limits, confirm)| {
        let type_ = BILLED.into();
        Operation::SetPolicy(SetPolicy {
            namespace: space,
            type_,
            limits,
            revision: None,
            confirm,
            author: None,
        })
    });
    let changes = || {
        changes(&[
            "a=0",
            "a=6",
            "a=soft",
            "a=overage=3",
            "a=overage=unlimited",
            "a=2,hard,alert-remaining=2",
            "b=1",
            "rate=1",
        ])
    };
    let plan = (0..2u8, prop::option::weighted(0.8, changes())).prop_map(move |(plan, limits)| {
        Operation::SetPlan(SetPlan {
            namespace: space,
            type_: BILLED.into(),
            name: name(plan),
            limits,
            author: None,
        })
    });
    let span_ms = || prop::option::of(1..200u64);
    let pending = prop::option::weighted(0.3, (prop::option::of(0..2u8), span_ms()));
    let anchor = prop::option::weighted(0.3, 0..4u64);
    let change = terms_change(BILLED.into(), BILLED.into(), changes());
    let terms = (change, pending, anchor, span_ms(), prop::bool::weighted(0.8)).prop_map(
        move |(mut change, pending, anchor, expires_ms, confirm)| {
            change.pending_plan = pending.map(|(plan, span_ms)| NewPendingPlan {
                plan: plan.map(|plan| name(plan).parse().unwrap()),
                time: span_ms.map(|ms| TimeMs::new(ms).unwrap()),
            });
            change.billing_period =
                anchor.map(|s| BillingPeriod { anchor_time: Some(s * 1000), time_zone: None });
            change.overrides.values_mut().for_each(|limit| limit.expires_time = expires_ms);
            change.block = change.block.map(|_| Block { expires_time: expires_ms });
            change.confirm = confirm;
            Operation::SetTerms(Box::new(SetTerms { namespace: space, change, author: None }))
        },
    );
    let action = prop_oneof![
        7 => (1..9u64, span_ms()).prop_map(|(amount, expires_ms)| {
            GrantAction::Create(NewGrant { limit: "a".into(), amount, expires_ms })
        }),
        3 => (0..4u64).prop_map(|amount| GrantAction::Revoke { amount }),
    ];
    let grant = (0..12u8, action).prop_map(move |(id, action)| {
        Operation::ChangeGrant(ChangeGrant {
            namespace: space,
            type_: BILLED.into(),
            identifier: BILLED.into(),
            id: name(id),
            author: None,
            action,
        })
    });
    let request = (0..9u8, 0..4u64, span_ms()).prop_map(move |(kind, cost, span_ms)| {
        let limits = CheckLimits::Policy(BILLED.into());
        let check = Check {
            object: object(),
            identifier: BILLED.into(),
            cost: Cost::new(cost),
            limits,
            entry: None,
        };
        let Check { object, identifier, cost: amount, .. } = check.clone();
        match kind {
            0 => Operation::Reset(Reset {
                object,
                identifier,
                type_: Some(BILLED.into()),
                limit: span_ms.map(|_| "a".into()),
            }),
            1 | 2 => {
                let scope =
                    RefundScope::Billed { type_: BILLED.into(), at_ms: span_ms, author: None };
                Operation::Refund(Refund { scope, object, identifier, amount, entry: None })
            }
            3 => Operation::Charge(Charge { check, at_ms: span_ms, author: None }),
            4 => {
                Operation::Hit(GatewayChecks { checks: vec![check], mode: GatewayMode::StatedCost })
            }
            5 | 6 => {
                let on_expiry = if kind == 5 { OnExpiry::Charge } else { OnExpiry::Release };
                let reserve = span_ms.map(|ttl_ms| Reserve { client: [0; 16], ttl_ms, on_expiry });
                Operation::CheckAll(CheckAll { checks: vec![check], reserve })
            }
            _ => Operation::Check(check),
        }
    });
    let operation = prop_oneof![2 => policy, 2 => plan, 3 => terms, 4 => grant, 12 => request];
    prop_oneof![20 => operation.prop_map(OperationDraft::Billed), 1 => settle()]
}

/// Picks up to two of `texts` at random, and parses each as a limit change.
fn changes(texts: &'static [&'static str]) -> impl Strategy<Value = LimitChanges> {
    prop::sample::subsequence(texts, 0..3)
        .prop_map(|texts| texts.into_iter().map(|text| LimitChange::parse(text).unwrap()).collect())
}

/// Generates a change of customer terms that takes effect at once and never expires.
fn terms_change(
    type_: String,
    identifier: String,
    overrides: impl Strategy<Value = LimitChanges>,
) -> impl Strategy<Value = TermsChange> {
    let all = vec![Term::Plan, Term::PendingPlan, Term::Block, Term::BillingPeriod];
    let removed = prop::sample::subsequence(all, 0..=4);
    let keys = prop::sample::subsequence(vec!["a", "b", "rate", "minute", "hour", "day"], 0..=6);
    let plan = prop::option::weighted(0.4, 0..2u8);
    let is_blocked = prop::bool::weighted(0.15);
    let unchanged = TermsChange::new(type_.parse().unwrap(), identifier.parse().unwrap());
    // Only these changes need no policy.
    let block = TermsChange { block: Some(Block::default()), ..unchanged.clone() };
    let unblock = TermsChange { remove: vec![Term::Block], ..unchanged.clone() };
    let mixed = (plan, overrides, is_blocked, removed, keys).prop_map(
        move |(plan, overrides, is_blocked, remove, keys)| TermsChange {
            plan: plan.map(|plan| name(plan).parse().unwrap()),
            overrides,
            block: is_blocked.then(Block::default),
            remove,
            remove_overrides: keys.into_iter().map(|key| key.parse().unwrap()).collect(),
            ..unchanged.clone()
        },
    );
    prop_oneof![4 => mixed, 1 => Just(block), 1 => Just(unblock)]
}

/// Generates the administrative operations, which are less frequent.
fn operator_operation() -> impl Strategy<Value = OperationDraft> {
    let ttl_ms = prop::option::of(prop::sample::select(vec![0u64, 20, 100]));
    let rate = prop::option::of(1..3u32);
    let token = (0..3u8, 0..3u8, ttl_ms, rate).prop_map(|(id, number, ttl_ms, rate)| {
        let token = Token {
            name: name(number),
            scopes: Scopes(number.into()),
            bindings: Vec::new(),
            name_prefixes: vec![name(id)],
            expires_ms: None,
            requests_per_second: rate,
            sha256: [id; 32],
            purpose: TokenPurpose::General,
        };
        OperationDraft::CreateToken { new: NewToken { id: TokenId([id; 8]), token }, ttl_ms }
    });
    let revoke = (0..3u8, prop::option::of(0..3u32)).prop_map(|(id, day)| match day {
        Some(day) => Operation::RecordTokenUses(vec![(TokenId([id; 8]), day)]),
        None => Operation::RevokeToken(TokenId([id; 8])),
    });
    let key = || (0..2u8).prop_map(|byte| [byte; 32]);
    let replaced = prop::option::of(0..2u8);
    let enroll = (0..3u64, key(), key(), replaced).prop_map(|(node, key, log, replaced)| {
        let replaces = replaced.map(|byte| [byte; 32]);
        let incarnation = u128::from(node / 2);
        Operation::Enroll(Enroll { node, key, log, replaces, incarnation })
    });
    // Generate more witness names than the state machine can store, so that some are evicted.
    let notes = prop::collection::btree_map("[a-z]", "[ab]", 0..20);
    let witnessed = (0..2u128, 0..3u64, notes).prop_map(|(incarnation, size, notes)| {
        Operation::Witnessed(CosignedNotes { incarnation, size, notes })
    });
    // Give some legal holds an unlimited time range, so that they block redactions.
    let times = prop_oneof![2 => (0..1_000u64, 0..1_000u64), 1 => Just((0, u64::MAX))];
    let times = prop::option::of(times);
    let hold = (0..2u8, times).prop_map(|(name_, times)| {
        let reason = String::new();
        let hold =
            times.map(|(start_ms, ms)| LegalHold { start_ms, end_ms: start_ms + ms, reason });
        Operation::SetLegalHold(SetLegalHold { name: name(name_), hold, namespace: None })
    });
    // Redact imported entries, because only their ids are known in advance. Prefer index 0, which is the likeliest to
    // exist.
    let index = prop_oneof![3 => Just(0u64), 1 => 0..4u64];
    let entry = (index, prop::sample::select(vec!['a', 'b', 'c']))
        .prop_map(|(index, id)| tallykeep_tlog::RedactedEntry { index, id: id.into() });
    let redact = (1..5u8, prop::collection::vec(entry, 1..6)).prop_map(|(shard, entries)| {
        Operation::Redact(Redact { object: namespace().object(&format!("shard-{shard}")), entries })
    });
    prop_oneof![
        1 => prop_oneof![0..1_000u64, Just(u64::MAX)]
            .prop_map(SteadyMs::new)
            .prop_map(|until_ms| OperationDraft::Literal(Operation::RecordHeads { until_ms })),
        4 => redact.prop_map(OperationDraft::Literal),
        2 => hold.prop_map(OperationDraft::Literal),
        6 => set_policy().prop_map(|set| OperationDraft::Literal(Operation::SetPolicy(set))),
        1 => enroll.prop_map(OperationDraft::Literal),
        1 => witnessed.prop_map(OperationDraft::Literal),
        2 => token,
        7 => set_plan_or_terms().prop_map(OperationDraft::Literal),
        1 => revoke.prop_map(OperationDraft::Literal),
    ]
}

/// Generates a policy change. Some changes go to a second namespace that has no limiters.
fn set_policy() -> impl Strategy<Value = SetPolicy> {
    let limits = prop::option::weighted(0.85, limits());
    let parts = (prop::bool::weighted(0.2), 0..2u8, limits, any::<bool>());
    parts.prop_map(|(elsewhere, type_, limits, confirm)| {
        let namespace = if elsewhere { Namespace::new("test-Other") } else { namespace() };
        SetPolicy {
            namespace: namespace.id(),
            type_: name(type_),
            limits,
            revision: None,
            confirm,
            author: None,
        }
    })
}

/// Generates a change of a plan or of customer terms. The terms never expire, because the reference model does not
/// support expiry.
fn set_plan_or_terms() -> impl Strategy<Value = Operation> {
    let changes = || changes(&["minute=0", "minute=5", "hour=soft", "hour=1,hard", "day=2,soft"]);
    let plan = (0..2u8, 0..2u8, prop::option::weighted(0.7, changes()));
    let plan = plan.prop_map(|(type_, plan, limits)| {
        let namespace = namespace().id();
        let type_ = name(type_);
        Operation::SetPlan(SetPlan { namespace, type_, name: name(plan), limits, author: None })
    });
    let change = (0..2u8, 0..2u8).prop_flat_map(move |(type_, identifier)| {
        terms_change(name(type_), name(identifier), changes())
    });
    let terms = change.prop_map(|change| {
        let namespace = namespace().id();
        let author = Some("operator".to_owned());
        Operation::SetTerms(Box::new(SetTerms { namespace, change, author }))
    });
    prop_oneof![plan, terms]
}

/// Generates an atomic group of checks against fixed-window or concurrency limits. Most groups also make a reservation.
fn check_all() -> impl Strategy<Value = CheckAll> {
    let limits = prop_oneof![
        2 => limits().prop_map(|limits| Limits::from(limits[0].clone())),
        1 => Just(Limits::from(Limit {
            algorithm: Algorithm::Concurrency,
            name: Some("jobs".to_owned()),
            ..Limit::new(1, 0)
        })),
    ];
    let check = (
        FIXED_LIMITERS..4,
        0..2u8,
        prop_oneof![4 => Just(1), 1 => Just(0), 2 => Just(2u64)],
        limits,
    );
    let check = check.prop_map(|(limiter, identifier, cost, limits)| {
        let is_job = limits[0].algorithm == Algorithm::Concurrency;
        Check {
            object: limiter_named(limiter),
            identifier: name(identifier),
            cost: Cost::new(if is_job { 1 } else { cost }),
            limits: CheckLimits::Own(limits),
            entry: None,
        }
    });
    let ttl_ms = prop::sample::select(vec![5u64, 40, 200]);
    let reserve =
        (0..2u8, ttl_ms, any::<bool>()).prop_map(|(client, ttl_ms, is_charged)| Reserve {
            client: [client; 16],
            ttl_ms,
            on_expiry: if is_charged { OnExpiry::Charge } else { OnExpiry::Release },
        });
    (prop::collection::vec(check, 1..3), prop::option::weighted(0.9, reserve)).prop_map(
        |(mut checks, reserve)| {
            if reserve.is_none() {
                checks.retain(|check| {
                    check
                        .limits
                        .own()
                        .is_none_or(|limits| limits[0].algorithm != Algorithm::Concurrency)
                });
            }
            // Check each identifier only once per request. The tests in `oracle` cover requests that repeat an
            // identifier.
            checks.dedup_by_key(|check| (check.object.id, check.identifier.clone()));
            if checks.is_empty() {
                let object = limiter_named(2);
                let identifier = name(0);
                let limits = CheckLimits::Own(Limit::new(1, 10).into());
                checks.push(Check {
                    object,
                    identifier,
                    cost: Cost::default(),
                    limits,
                    entry: None,
                });
            }
            CheckAll { checks, reserve }
        },
    )
}

fn settle() -> impl Strategy<Value = OperationDraft> {
    let cost = prop::option::of((0..4u64).prop_map(Cost::new));
    let settlement = prop_oneof![
        4 => cost.prop_map(|cost| Settlement::Commit { cost, is_failed: false }),
        2 => Just(Settlement::Release),
        2 => Just(Settlement::Confirm),
        1 => (10..100u64).prop_map(|ttl_ms| Settlement::Extend { ttl_ms: Some(ttl_ms) }),
    ];
    let object = (FIXED_LIMITERS..4).prop_map(|limiter| limiter_named(limiter).id);
    (0..3usize, prop::option::weighted(0.1, object), settlement)
        .prop_map(|(back, object, settlement)| OperationDraft::Settle { back, object, settlement })
}

/// Generates named fixed-window limits. Each name always has the same window length. The tests in `oracle` cover
/// changing window lengths and the other algorithms.
fn limits() -> impl Strategy<Value = Limits> {
    let names = prop::sample::subsequence(vec![("minute", 10), ("hour", 25), ("day", 50)], 1..4);
    let fields = prop::array::uniform3((0..4u64, prop::bool::weighted(0.15)));
    (names, fields).prop_map(|(names, fields)| {
        let limits = names.into_iter().zip(fields).map(|((name, window_ms), (requests, soft))| {
            Limit { name: Some(name.to_owned()), soft, ..Limit::new(requests, window_ms) }
        });
        Limits::new(limits.collect()).unwrap()
    })
}

/// Generates an unnamed fixed-window limit, whose window length may change with each request.
fn unnamed_limit() -> impl Strategy<Value = Limits> {
    let window_ms = prop::sample::select(vec![1, 10, 25, 50]);
    (0..4u64, window_ms).prop_map(|(requests, window_ms)| Limit::new(requests, window_ms).into())
}

fn check() -> impl Strategy<Value = Check> {
    let limits = prop_oneof![
        1 => unnamed_limit().prop_map(CheckLimits::Own),
        1 => limits().prop_map(CheckLimits::Own),
        1 => (limits(), 0..2u8).prop_map(|(limits, type_)| CheckLimits::OwnWithType(limits, name(type_))),
        1 => (limits(), 0..2u8).prop_map(|(limits, type_)| CheckLimits::OwnUnlessMetered(limits, name(type_))),
        1 => (limits(), prop::option::of(0..2u8)).prop_map(|(limits, type_)| CheckLimits::Strict(limits, type_.map(name))),
        1 => (0..2u8).prop_map(|type_| CheckLimits::Policy(name(type_))),
    ];
    let number = || prop_oneof![8 => Just(1), 1 => Just(0), 2 => 2..4u64];
    let by_name =
        prop::collection::btree_map(prop::sample::select(vec!["day", "hour"]), number(), 0..2);
    let by_name = prop::option::weighted(0.1, by_name);
    (0..4u8, 0..2u8, number(), by_name, limits).prop_map(
        |(limiter, identifier, requests, by_name, limits)| {
            let by_name = by_name.unwrap_or_default().into_iter();
            let by_name = by_name.map(|(name, cost)| (name.to_owned(), cost)).collect();
            let (cost, limits) = match fixed_limit(limiter) {
                Some(limit) => (Cost::new(1), CheckLimits::Own(limit.into())),
                None => (Cost { requests, by_name }, limits),
            };
            let object = limiter_named(limiter);
            let identifier = name(identifier);
            Check { object, identifier, cost, limits, entry: None }
        },
    )
}

fn import() -> impl Strategy<Value = OperationDraft> {
    let ago_ms = prop_oneof![6 => 1..8u64, 3 => 8..200u64, 1 => Just(0u64)];
    let id = prop::sample::select(vec!['a', 'b', 'c']);
    let text = prop_oneof![12 => Just(0u8), 1 => Just(1)];
    // Import into some of the shards that `OperationDraft::Log` appends to, so that a shard can get both kinds of
    // writes.
    let entry = (1..5u8, ago_ms, id, text, indexed_fields()).prop_map(
        |(shard, ago_ms, id, text, indexed)| EntryDraft { shard, ago_ms, id, text, indexed },
    );
    (any::<bool>(), prop::collection::vec(entry, 0..6))
        .prop_map(|(keep_expired, entries)| OperationDraft::Import { keep_expired, entries })
}

fn indexed_fields() -> impl Strategy<Value = IndexedFields> {
    let term = || prop::option::of((0..3u64).prop_map(|term| term.to_string().into()));
    [term(), term(), term(), term(), term(), term()]
}

fn key() -> impl Strategy<Value = KeyDraft> {
    let fingerprint = prop_oneof![6 => Just(0u8), 1 => Just(1)];
    let ttl_ms = prop::option::of(prop::sample::select(vec![1, 30, 9000]));
    (0..6u8, fingerprint, ttl_ms).prop_map(|(key, fingerprint, ttl_ms)| KeyDraft {
        key,
        fingerprint,
        ttl_ms,
    })
}

pub(super) fn namespace() -> Namespace {
    Namespace::new("test-Object")
}

fn limiter_named(number: u8) -> ObjectRef {
    namespace().object(&format!("limiter-{number}"))
}

fn name(number: u8) -> String {
    format!("name-{number}")
}

/// Returns the limit that `limiter` always uses, or `None` if its limit varies.
fn fixed_limit(limiter: u8) -> Option<Limit> {
    [Limit::new(2, 50), Limit::new(1, 10)].get(usize::from(limiter)).cloned()
}

/// Turns batch templates into batches. It remembers the commands that were sent, so that it can generate retries.
#[derive(Default)]
pub(super) struct Sender {
    newest_ms: u64,
    /// How far the cluster's clock is ahead of the batches' times.
    pub(super) offset_ms: i64,
    sent: BTreeMap<(u64, u64), Arc<Vec<Command>>>,
    /// The operations that were first sent with each pair of idempotency key and fingerprint. Retries reuse them.
    requests: BTreeMap<(u8, u8), Vec<Operation>>,
    batches: u8,
    logged: u64,
    /// The ids of the reservations created so far, as passed to `record_reservations`.
    pub(super) reserved: Vec<[u8; 16]>,
}

impl Sender {
    /// Remembers the reservations that a batch has made, so that later batches can settle them.
    pub(super) fn record_reservations(&mut self, outcomes: &[GroupOutcome]) {
        for outcome in outcomes {
            let GroupOutcome::Done(outcomes) = outcome else { continue };
            let several = outcomes.iter().flat_map(|outcome| match outcome {
                Outcome::Several(results) => results.iter().map(|result| &result.outcome).collect(),
                single => vec![single],
            });
            self.reserved.extend(several.filter_map(|outcome| match outcome {
                Outcome::CheckedAll { reservation: Some(NewReservation { id, .. }), .. } => {
                    Some(*id)
                }
                _ => None,
            }));
        }
    }

    pub(super) fn batch(&mut self, draft: &BatchDraft, mut sessions: u64) -> Batch {
        let at_ms = match draft.clock {
            Clock::Forward(ms) => self.newest_ms + ms,
            Clock::Back(ms) => self.newest_ms.saturating_sub(ms),
        };
        self.newest_ms = self.newest_ms.max(at_ms);
        self.batches = self.batches.wrapping_add(1);
        let groups = draft.groups.iter().map(|group| match group {
            GroupDraft::Outside(command) => {
                sessions += u64::from(matches!(command, Command::OpenSession { .. }));
                Group::outside_session(vec![command.clone()])
            }
            GroupDraft::Misplaced { outside: true } => {
                let object = limiter_named(0);
                let identifier = name(0);
                let reset =
                    Operation::Reset(Reset { object, identifier, type_: None, limit: None });
                Group::outside_session(vec![Command::One(reset)])
            }
            GroupDraft::Misplaced { outside: false } => {
                self.group(sessions.max(1), &SequenceDraft::Next, None, vec![Command::Tick])
            }
            GroupDraft::Operations { back, number, unacked, commands } => {
                let session = sessions.checked_sub(*back).unwrap_or(sessions + 1).max(1);
                let commands = commands.iter().map(|command| self.command(command)).collect();
                self.group(session, number, *unacked, commands)
            }
        });
        Batch {
            at_ms: SteadyMs::new(at_ms),
            groups: groups.collect(),
            random: [self.batches; RANDOM_BYTES],
        }
    }

    fn group(
        &mut self,
        session: u64,
        number: &SequenceDraft,
        unacked: Option<u64>,
        commands: Vec<Command>,
    ) -> Group {
        let sent = self.sent.range((session, 0)..(session + 1, 0));
        let next = sent.last().map_or(1, |((_, sequence), _)| sequence + 1);
        let sequence = match number {
            SequenceDraft::Next => next,
            SequenceDraft::Ahead(ahead) => next + ahead,
            SequenceDraft::Retry(back) => next.saturating_sub(*back),
        };
        let acked_below = unacked.map_or(0, |unacked| next.saturating_sub(unacked));
        let commands = self.sent.entry((session, sequence)).or_insert(Arc::new(commands)).clone();
        Group { session, sequence, acked_below, commands }
    }

    fn command(&mut self, draft: &CommandDraft) -> Command {
        match draft {
            CommandDraft::One(operation) => Command::One(self.operation(operation)),
            CommandDraft::Several { key, operations } => {
                let operations = operations.iter().map(|draft| self.operation(draft));
                let mut operations: Vec<_> = operations.collect();
                let key = key.as_ref().map(|KeyDraft { key, fingerprint, ttl_ms }| {
                    let request = (*key, *fingerprint);
                    operations = self.requests.entry(request).or_insert(operations.clone()).clone();
                    let id = [*key; 16];
                    let fingerprint = [*fingerprint; 16];
                    let ttl_ms = *ttl_ms;
                    // There are two clients, and either may use a key that the other has used.
                    let client = [(*key + fingerprint[0]) % 2; 16];
                    IdempotencyKey { id, client, fingerprint, ttl_ms }
                });
                Command::Several { key, operations }
            }
        }
    }

    fn operation(&mut self, draft: &OperationDraft) -> Operation {
        match draft {
            OperationDraft::Literal(operation) => operation.clone(),
            OperationDraft::Billed(operation) => {
                let mut operation = operation.clone();
                let now_ms = self.newest_ms.saturating_add_signed(self.offset_ms);
                match &mut operation {
                    Operation::Charge(Charge { at_ms: Some(ms), .. })
                    | Operation::Refund(Refund {
                        scope: RefundScope::Billed { at_ms: Some(ms), .. },
                        ..
                    }) => *ms = now_ms.saturating_sub(*ms),
                    Operation::SetTerms(set) => {
                        let TermsChange { overrides, block, pending_plan, .. } = &mut set.change;
                        let expiries = overrides.values_mut().map(|limit| &mut limit.expires_time);
                        let expiries =
                            expiries.chain(block.as_mut().map(|block| &mut block.expires_time));
                        expiries.flatten().for_each(|ms| *ms += now_ms);
                        if let Some(NewPendingPlan { time: Some(time), .. }) = pending_plan {
                            *time = TimeMs::new(now_ms + time.get()).unwrap();
                        }
                    }
                    Operation::ChangeGrant(ChangeGrant {
                        action: GrantAction::Create(new),
                        ..
                    }) => new.expires_ms = new.expires_ms.map(|ms| now_ms + ms),
                    _ => {}
                }
                operation
            }
            OperationDraft::Log { shard, indexed } => {
                self.logged += 1;
                let fields = Bytes::from(format!(r#""number":{}"#, self.logged));
                Operation::Log(NewEntry { shard: shard.clone(), indexed: indexed.clone(), fields })
            }
            OperationDraft::CreateToken { new, ttl_ms } => {
                let mut new = new.clone();
                new.token.expires_ms = ttl_ms.map(|ttl_ms| self.newest_ms + ttl_ms);
                Operation::CreateToken(new)
            }
            OperationDraft::Settle { back, object, settlement } => {
                let id = self.reserved.iter().rev().nth(*back).copied().unwrap_or_default();
                let object = *object;
                let settlement = settlement.clone();
                let namespace = namespace().id();
                Operation::Settle(Settle {
                    namespace,
                    object,
                    id,
                    settlement,
                    author: None,
                    entry: None,
                })
            }
            OperationDraft::Import { keep_expired, entries } => {
                let entries = entries.iter().map(|draft| {
                    let EntryDraft { shard, ago_ms, id, text, indexed } = draft;
                    ImportedEntry {
                        object: namespace().object(&format!("shard-{shard}")),
                        day: 100 + u32::from(*shard),
                        at_ms: (self.newest_ms + 1).saturating_sub(*ago_ms),
                        indexed: indexed.clone(),
                        body: format!(r#"{{"id":"{id}","text":{text}}}"#).into(),
                    }
                });
                let keep_expired = *keep_expired;
                let entries = entries.collect();
                Operation::Import(Import { keep_expired, entries })
            }
        }
    }
}
