//! Tests that replicas reach the same state, whatever the log contains.
//!
//! The input consists of batches with invalid commands, extreme timestamps and corrupt bytes. They
//! are applied to an in-memory replica and an on-disk replica. Between batches, the on-disk replica
//! may:
//!
//! - restart cleanly
//! - crash and replay its log
//! - be replaced by a new replica that installs its snapshot

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;

use tallykeep_machine::{
    Batch, ChangeGrant, Charge, Check, CheckAll, CheckLimits, Command, ExplicitSettings,
    FileSettings, GatewayChecks, GatewayMode, GrantAction, Group, GroupOutcome, IdempotencyKey,
    Import, ImportedEntry, KeySettings, Machine, NamespaceId, NewEntry, NewGrant, NewToken,
    ObjectId, ObjectRef, Operation, Quota, Quotas, RANDOM_BYTES, Refund, RefundScope, Reserve,
    Reset, Seed, SetPlan, SetPolicy, SetTerms, Settings, ShardRef, SteadyMs, Table, Token, TokenId,
    TokenPurpose, View,
};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::calendar::{BillingPeriod, Period};
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits, OnExpiry};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{
    Block, LimitChange, LimitChanges, NewPendingPlan, Term, TermsChange,
};
use tallykeep_storage::{Snapshots, StateOptions, StateStorage, StateStore};

use super::seeded;
use super::targets::assert_deterministic;

const OPTIONS: StateOptions = StateOptions {
    block_cache_bytes: 1 << 20,
    write_buffer_bytes: 1 << 20,
    limiter_cache_bytes: 1 << 20,
};
/// A key that sorts after every stored key. Identifiers are UTF-8, so they never contain 0xff.
const END: [u8; 64] = [0xff; 64];

// --- batches ----------------------------------------------------------------------------------
//
// Large strategies are boxed, because they and their values would otherwise overflow the test thread's stack.

/// Generates mostly small numbers, and some boundary values that may cause overflows.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        6 => 0..4u64,
        2 => 4..2_000u64,
        1 => Just(1 << 53),
        1 => (u64::MAX - 2)..=u64::MAX,
        1 => any::<u64>(),
    ]
}

/// Generates objects from a small set, so that commands often address the same one.
fn object() -> impl Strategy<Value = ObjectRef> {
    let byte = || prop::sample::select(vec![0u8, 1, 0xff]);
    let name = prop::option::of(prop::sample::select(vec!["", "a", "2024-01-15", "\0é"]));
    (byte(), byte(), name).prop_map(|(namespace, id, name)| ObjectRef {
        namespace: NamespaceId([namespace; 8]),
        id: ObjectId([id; 16]),
        name: name.map(str::to_owned),
    })
}

fn identifier() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["", "a", "\0", "\u{10ffff}\u{7f}", "ab"]).prop_map(str::to_owned)
}

/// Generates limits, including ones that request validation would reject.
fn limit() -> impl Strategy<Value = Limit> {
    let name = prop::option::weighted(0.3, identifier());
    let algorithm = prop_oneof![
        3 => Just((Algorithm::FixedWindow, None)),
        1 => Just((Algorithm::SlidingWindow, None)),
        2 => prop::option::of(number()).prop_map(|burst| (Algorithm::TokenBucket, burst)),
        1 => Just((Algorithm::Concurrency, None)),
    ];
    (number(), number(), name, algorithm, prop::bool::weighted(0.2)).prop_map(
        |(requests, window_ms, name, (algorithm, burst), soft)| Limit {
            soft,
            period: (window_ms == 0).then_some(Period::Month),
            metered: name.is_some() && requests % 2 == 0,
            algorithm,
            burst,
            name,
            ..Limit::new(requests, window_ms)
        },
    )
}

fn limits() -> BoxedStrategy<Limits> {
    let several = prop::collection::vec(limit(), 1..4);
    prop_oneof![
        3 => limit().prop_map(Limits::from),
        1 => several.prop_filter_map("a valid combination of limits", |mut limits| {
            limits.sort_by(|one, other| one.name.cmp(&other.name));
            limits.dedup_by(|one, other| one.name == other.name);
            Limits::new(limits).ok()
        }),
    ]
    .boxed()
}

/// Generates checks, reservations, charges, resets, refunds and log entries for arbitrary objects.
fn frequent_operation() -> BoxedStrategy<Operation> {
    let by_limit = prop_oneof![2 => limits().prop_map(CheckLimits::Own), 1 => identifier().prop_map(CheckLimits::Policy)];
    let cost = prop_oneof![4 => Just(1), 1 => number()].prop_map(Cost::new);
    let check =
        (object(), identifier(), cost, by_limit).prop_map(|(object, identifier, cost, limits)| {
            Check { object, identifier, cost, limits, entry: None }
        });
    let reserve = prop::option::of((0..2u8, number()).prop_map(|(client, ttl_ms)| {
        let on_expiry = if client == 0 { OnExpiry::Release } else { OnExpiry::Charge };
        Reserve { client: [client; 16], ttl_ms, on_expiry }
    }));
    let check = check.boxed();
    let several = (prop::collection::vec(check.clone(), 1..4), reserve, 0..6u8).prop_map(
        |(checks, reserve, kind)| match kind {
            0 => Operation::Hit(GatewayChecks { checks, mode: GatewayMode::StatedCost }),
            1 => Operation::Hit(GatewayChecks { checks, mode: GatewayMode::Check }),
            _ => Operation::CheckAll(CheckAll { checks, reserve }),
        },
    );
    let check =
        (check, prop::option::of(number()), 0..10u8).prop_map(|(check, at_ms, kind)| match kind {
            0 => Operation::Charge(Charge { check, at_ms, author: None }),
            _ => Operation::Check(check),
        });
    let reset = (object(), identifier()).prop_map(|(object, identifier)| {
        Operation::Reset(Reset { type_: object.name.clone(), object, identifier, limit: None })
    });
    let refund = (object(), identifier(), number()).prop_map(|(object, identifier, amount)| {
        Operation::Refund(Refund {
            scope: RefundScope::All(None),
            object,
            identifier,
            amount: Cost::new(amount),
            entry: None,
        })
    });
    let value = || prop::option::of(prop::sample::select(vec!["", "a", "é"]).prop_map(Box::from));
    let indexed = [value(), value(), value(), value(), value(), value()];
    let members = prop::collection::vec(any::<u8>(), 0..20);
    let log = (object(), any::<bool>(), 0..2u8, indexed, members).prop_map(
        |(object, by_day, key, indexed, members)| {
            let key = [key; 32];
            let shard = match by_day {
                true => ShardRef::Day { key },
                false => ShardRef::Object { object, key },
            };
            Operation::Log(NewEntry { shard, indexed, fields: Bytes::from(members) })
        },
    );
    prop_oneof![
        12 => check.boxed(),
        4 => several.boxed(),
        1 => reset.boxed(),
        1 => refund.boxed(),
        6 => log.boxed(),
    ]
    .boxed()
}

fn set_policy() -> impl Strategy<Value = SetPolicy> {
    (object(), identifier(), prop::option::weighted(0.8, limits()), any::<bool>()).prop_map(
        |(object, type_, limits, confirm)| SetPolicy {
            confirm,
            namespace: object.namespace,
            type_,
            limits,
            revision: None,
            author: None,
        },
    )
}

/// The name that every [`subscription`] uses for its type, identifier, limit and grant.
const NAME: &str = "a";
const NAMESPACE: NamespaceId = NamespaceId([0; 8]);

/// Generates billing operations that all use the same identifier and policy. With random names,
/// nearly every operation would be rejected for referring to something that does not exist.
fn subscription() -> BoxedStrategy<Command> {
    let policy = prop::option::of((limit(), prop::bool::weighted(0.8))).prop_map(|limit| {
        let (limit, metered) = limit?;
        let limits = Some(Limit { name: Some(NAME.into()), metered, ..limit }.into());
        let set = SetPolicy {
            namespace: NAMESPACE,
            type_: NAME.into(),
            limits,
            revision: None,
            confirm: false,
            author: None,
        };
        Some(Operation::SetPolicy(set))
    });
    let plan =
        (plan_name(), prop::option::weighted(0.8, limit_changes())).prop_map(|(name, limits)| {
            let (type_, name) = (NAME.into(), name.into());
            Operation::SetPlan(SetPlan { namespace: NAMESPACE, type_, name, limits, author: None })
        });
    let operation = prop_oneof![1 => plan.boxed(), 2 => set_terms(), 4 => billed_operation()];
    (policy, prop::collection::vec(operation, 1..6))
        .prop_map(|(policy, rest)| Command::Several {
            key: None,
            operations: policy.into_iter().chain(rest).collect(),
        })
        .boxed()
}

fn plan_name() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["free", "pro"])
}

/// Generates changes to limits, including invalid changes and changes to limits that do not exist.
fn limit_changes() -> BoxedStrategy<LimitChanges> {
    let maybe = || prop::option::of(number());
    let percents = prop::option::of(prop::collection::vec(any::<u16>(), 0..3));
    let amounts = prop::option::of(prop::collection::btree_set(number(), 0..3));
    let change = (maybe(), maybe(), any::<Option<bool>>(), percents, amounts, maybe()).prop_map(
        |(requests, burst, soft, alert_percents, alert_remaining, expires_time)| LimitChange {
            requests,
            burst,
            soft,
            overage: None,
            alert_percents,
            alert_remaining,
            expires_time,
        },
    );
    let key = prop_oneof![3 => Just(NAME.to_owned()), 1 => identifier()];
    prop::collection::btree_map(key, change, 0..3).boxed()
}

fn set_terms() -> BoxedStrategy<Operation> {
    let plan = || prop::option::weighted(0.3, plan_name().prop_map(|name| name.parse().unwrap()));
    let pending = (plan(), prop::option::of(number())).prop_map(|(plan, at_ms)| NewPendingPlan {
        plan,
        time: at_ms.and_then(|at_ms| TimeMs::new(at_ms).ok()),
    });
    let block = prop::option::of(number()).prop_map(|expires_time| Block { expires_time });
    let period = prop::option::of(number())
        .prop_map(|anchor_time| BillingPeriod { anchor_time, time_zone: None });
    let all = vec![Term::Plan, Term::PendingPlan, Term::Block, Term::BillingPeriod];
    let rest = (prop::option::weighted(0.2, block), prop::option::of(period), any::<bool>());
    (
        plan(),
        prop::option::of(pending),
        limit_changes(),
        prop::sample::subsequence(all, 0..=4),
        rest,
    )
        .prop_map(|(plan, pending_plan, overrides, remove, (block, billing_period, confirm))| {
            let name = || NAME.parse().unwrap();
            let change = TermsChange {
                remove_overrides: Vec::from_iter((remove.len() > 2).then(name)),
                plan,
                pending_plan,
                overrides,
                block,
                billing_period,
                remove,
                confirm,
                ..TermsChange::new(name(), name())
            };
            Operation::SetTerms(SetTerms { namespace: NAMESPACE, change, author: None }.into())
        })
        .boxed()
}

fn billed_operation() -> BoxedStrategy<Operation> {
    let operation = |(amount, at_ms, kind): (u64, Option<u64>, u8)| {
        let object = ObjectRef { namespace: NAMESPACE, id: ObjectId([0; 16]), name: None };
        let (limits, author) = (CheckLimits::Policy(NAME.into()), None);
        let check =
            Check { object, identifier: NAME.into(), cost: Cost::new(amount), limits, entry: None };
        let grant = |action| {
            let [type_, identifier, id] = [NAME; 3].map(String::from);
            let (namespace, author) = (NAMESPACE, None);
            Operation::ChangeGrant(ChangeGrant { namespace, type_, identifier, id, author, action })
        };
        match kind {
            0 => Operation::Check(check),
            1 => Operation::Charge(Charge { check, at_ms, author }),
            2 => {
                let ttl_ms = at_ms.unwrap_or(1);
                let reserve =
                    Some(Reserve { client: [0; 16], ttl_ms, on_expiry: OnExpiry::Charge });
                Operation::CheckAll(CheckAll { checks: vec![check], reserve })
            }
            3 => Operation::Refund(Refund {
                scope: RefundScope::Billed { type_: NAME.into(), at_ms, author },
                object: check.object,
                identifier: check.identifier,
                amount: check.cost,
                entry: None,
            }),
            4 => grant(GrantAction::Create(NewGrant {
                limit: NAME.into(),
                amount,
                expires_ms: at_ms,
            })),
            _ => grant(GrantAction::Revoke { amount }),
        }
    };
    (number(), prop::option::of(number()), 0..6u8).prop_map(operation).boxed()
}

/// Generates idempotency keys from a small set, so that different requests reuse them.
fn key() -> impl Strategy<Value = IdempotencyKey> {
    (0..3u8, 0..2u8, prop::option::of(number())).prop_map(|(id, fingerprint, ttl_ms)| {
        let client = [id % 2; 16];
        IdempotencyKey { id: [id; 16], client, fingerprint: [fingerprint; 16], ttl_ms }
    })
}

/// Generates imports with arbitrary days and times, some of which have malformed bodies.
fn import() -> BoxedStrategy<Operation> {
    let body = prop_oneof![
        4 => prop::sample::select(vec![r#"{"id":"a"}"#, r#"{"id":"b"}"#, r#"{"id":"b"} "#])
            .prop_map(Bytes::from),
        1 => prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from),
    ];
    let at_ms = prop_oneof![8 => 0..20u64, 2 => number()];
    let indexed = prop::option::of(Just(Box::from("a")))
        .prop_map(|value| [value.clone(), None, None, value, None, None]);
    let entry = (object(), 0..3u32, at_ms, indexed, body).prop_map(
        |(object, day, at_ms, indexed, body)| ImportedEntry { object, day, at_ms, indexed, body },
    );
    (any::<bool>(), prop::collection::vec(entry, 0..5))
        .prop_map(|(keep_expired, entries)| Operation::Import(Import { keep_expired, entries }))
        .boxed()
}

/// Generates token operations with colliding ids and names, and with undefined scopes.
fn token() -> BoxedStrategy<Operation> {
    let id = || (0..3u8).prop_map(|byte| TokenId([byte; 8]));
    let texts = || prop::collection::vec(identifier(), 0..3);
    let (expires_ms, rate) = (prop::option::of(number()), prop::option::of(any::<u32>()));
    let token = (identifier(), any::<u8>(), texts(), texts(), expires_ms, rate).prop_map(
        |(name, scopes, bindings, name_prefixes, expires_ms, requests_per_second)| Token {
            name,
            scopes: Scopes(scopes.into()),
            bindings,
            name_prefixes,
            expires_ms,
            requests_per_second,
            sha256: [scopes; 32],
            purpose: TokenPurpose::General,
        },
    );
    let new = (id(), token).prop_map(|(id, token)| Operation::CreateToken(NewToken { id, token }));
    let uses =
        prop::collection::vec((id(), any::<u32>()), 0..3).prop_map(Operation::RecordTokenUses);
    prop_oneof![3 => new, 1 => id().prop_map(Operation::RevokeToken), 1 => uses].boxed()
}

fn command() -> BoxedStrategy<Command> {
    let one = prop_oneof![
        15 => frequent_operation(),
        4 => import(),
        3 => set_policy().prop_map(Operation::SetPolicy).boxed(),
        2 => token(),
    ];
    let operations = prop::collection::vec(
        prop_oneof![9 => frequent_operation(), 1 => import(), 1 => token()],
        0..4,
    );
    let several = (prop::option::weighted(0.8, key()), operations)
        .prop_map(|(key, operations)| Command::Several { key, operations });
    let settings = (number(), number(), number(), quotas()).prop_map(
        |(retention_ms, key_retention_ms, responses_max, quotas)| {
            let idempotency = KeySettings { retention_ms: key_retention_ms, responses_max };
            Settings {
                retention_ms,
                usage_retention_ms: retention_ms,
                retention_locked: false,
                archive: None,
                idempotency,
                quotas,
            }
        },
    );
    let configure = settings.prop_map(|settings| Command::Configure { settings, revision: None });
    let policies = prop::collection::vec(set_policy(), 0..3);
    let file = (prop::option::of(number()), quotas(), policies).prop_map(
        |(retention_ms, default_quotas, policies)| {
            let stated = ExplicitSettings { retention_ms, ..ExplicitSettings::default() };
            FileSettings { stated, default_quotas, policies, ..FileSettings::default() }
        },
    );
    let voters = prop::collection::btree_set(0..3u64, 0..3);
    let seed = (0..3u64, 0..2u128, voters, file).prop_map(|(node, incarnation, voters, file)| {
        Command::Seed(Box::new(Seed { node, incarnation, voters, file }))
    });
    prop_oneof![
        24 => one.prop_map(Command::One).boxed(),
        6 => several.boxed(),
        6 => subscription(),
        2 => Just(Command::Tick),
        1 => (0..3u64).prop_map(|node| Command::OpenSession { node }),
        2 => configure.boxed(),
        1 => seed.boxed(),
        1 => any::<u8>().prop_map(|version| Command::Raise { version }),
    ]
    .boxed()
}

fn quotas() -> impl Strategy<Value = Quotas> {
    let bytes = prop_oneof![number(), 60..300u64];
    let exempt = prop::option::of(object().prop_map(|object| object.id));
    let quota = (object(), bytes, prop::option::of(number()), exempt);
    let quota = quota.prop_map(|(object, bytes_max, objects_max, exempt)| {
        let object_max_bytes = Some(bytes_max);
        (object.namespace, Quota { object_max_bytes, objects_max, exempt, retention_ms: None })
    });
    prop::collection::vec(quota, 0..3).prop_map(|quotas| quotas.into_iter().collect())
}

fn group() -> BoxedStrategy<Group> {
    let opening = (0..3u64).prop_map(|node| (0, 0, 0, vec![Command::OpenSession { node }]));
    let outside = prop::collection::vec(command(), 0..3).prop_map(|commands| (0, 0, 0, commands));
    let session = prop_oneof![8 => 1..4u64, 1 => Just(u64::MAX)];
    let below = prop_oneof![8 => Just(0u64), 1 => number()];
    let inside = (session, number(), below, prop::collection::vec(command(), 0..6));
    prop_oneof![1 => opening.boxed(), 2 => outside.boxed(), 6 => inside.boxed()]
        .prop_map(|(session, sequence, acked_below, commands)| Group {
            session,
            sequence,
            acked_below,
            commands: Arc::new(commands),
        })
        .boxed()
}

/// Generates batches whose timestamps usually increase by a small step, so that most batches are applied.
fn batches() -> impl Strategy<Value = Vec<Batch>> {
    let step = prop_oneof![
        8 => 0..3i128,
        4 => 3..2_000i128,
        1 => (-5)..0i128,
        1 => Just(4_000_000i128),
    ];
    let batch = (step, prop::collection::vec(group(), 0..4));
    let end = prop::option::weighted(0.1, prop::collection::vec(group(), 1..4));
    (prop::collection::vec(batch, 1..24), end).prop_map(|(planned, end)| {
        let mut at_ms: i128 = 0;
        let mut batches: Vec<Batch> = planned
            .into_iter()
            .map(|(step, groups)| {
                at_ms = (at_ms + step).max(0);
                let at_ms = u64::try_from(at_ms).expect("not below zero");
                Batch { at_ms: SteadyMs::new(at_ms), random: [1; RANDOM_BYTES], groups }
            })
            .collect();
        // Batches with the maximum timestamp come last, because time cannot advance after them.
        for group in end.into_iter().flatten() {
            batches.push(Batch {
                at_ms: SteadyMs::new(u64::MAX),
                random: [2; RANDOM_BYTES],
                groups: vec![group],
            });
        }
        batches
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..seeded::config() })]

    /// The result must not change if the state machine is reloaded before every batch, or if every
    /// group of commands gets its own batch.
    #[test]
    fn the_state_machine_applies_arbitrary_batches_deterministically(batches in batches()) {
        assert_deterministic(&batches);
    }

    #[test]
    fn corrupt_batches_that_still_decode_are_applied_deterministically(
        batches in batches(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let mut bytes = codec::encode_versioned(1, &batches);
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Ok(batches) = codec::decode_versioned::<Vec<Batch>>(1, &bytes) {
            assert_deterministic(&batches);
        }
    }
}

// --- on disk ----------------------------------------------------------------------------------

/// An event that affects a node between two batches.
#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    /// The node stops cleanly and starts again.
    Restart,
    /// The node builds a snapshot and keeps running.
    Snapshot,
    /// The node crashes, and replays the log entries that follow its last snapshot.
    Kill,
    /// A new node replaces this one by installing its snapshot.
    Replace,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        12 => Just(Event::Nothing),
        2 => Just(Event::Snapshot),
        1 => Just(Event::Restart),
        1 => Just(Event::Kill),
        1 => Just(Event::Replace),
    ];
    prop::collection::vec(event, 24)
}

/// A state machine whose state is stored on disk.
struct Node {
    machine: Machine,
    store: StateStore,
    dir: TempDir,
}

impl Node {
    fn open(dir: TempDir) -> Self {
        let store = StateStore::open(&dir.path().join("state"), OPTIONS).unwrap();
        Self { machine: Machine::load(&store).unwrap(), store, dir }
    }

    fn apply(&mut self, index: u64, batch: &Batch) -> Vec<GroupOutcome> {
        let (outcomes, effects) = self.machine.apply(&self.store, batch).unwrap();
        self.store.commit(effects, index, b"mark".to_vec(), None).unwrap();
        outcomes
    }

    /// Returns the index of the first batch that has not been applied.
    fn next_index(&self) -> u64 {
        self.store.position().index.map_or(0, |index| index + 1)
    }

    fn restarted(self) -> Self {
        let Self { machine, store, dir } = self;
        drop((machine, store));
        Self::open(dir)
    }

    /// Builds a snapshot. After a simulated crash ([`Event::Kill`]), the node recovers from the
    /// newest snapshot.
    fn build_snapshot(&self, snapshots: &Snapshots) {
        snapshots.build(|path| self.store.checkpoint(path).map(|_| Vec::new())).unwrap();
    }

    /// Creates an empty node, and installs the newest snapshot if there is one.
    fn from_snapshot(snapshots: &Snapshots) -> Self {
        let node = Self::open(TempDir::new().unwrap());
        if let Some(snapshot) = snapshots.newest() {
            node.store.install(snapshot.path()).unwrap();
        }
        Self { machine: Machine::load(&node.store).unwrap(), ..node }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, ..seeded::config() })]

    #[test]
    fn state_on_disk_matches_memory_across_restarts_crashes_and_snapshots(
        batches in batches(),
        events in events(),
    ) {
        let (expected, rows) = assert_deterministic(&batches);
        let dir = TempDir::new().unwrap();
        let snapshots = Snapshots::open(dir.path()).unwrap();
        let mut node = Node::from_snapshot(&snapshots);
        for (index, (batch, event)) in (0..).zip(batches.iter().zip(events.iter().cycle())) {
            let outcomes = node.apply(index, batch);
            node = match event {
                Event::Nothing => node,
                Event::Snapshot => {
                    node.build_snapshot(&snapshots);
                    node
                }
                Event::Restart => node.restarted(),
                Event::Kill => {
                    let mut recovered = Node::from_snapshot(&snapshots);
                    for replay_index in recovered.next_index()..=index {
                        let position = usize::try_from(replay_index).unwrap();
                        let replayed = recovered.apply(replay_index, &batches[position]);
                        prop_assert!(replay_index < index || replayed == outcomes, "a different outcome");
                    }
                    recovered
                }
                Event::Replace => {
                    node.build_snapshot(&snapshots);
                    Node::from_snapshot(&snapshots)
                }
            };
            prop_assert_eq!(node.next_index(), index + 1);
        }
        prop_assert_eq!(&node.machine, &expected);
        for table in Table::ALL {
            let on_disk = node.store.scan(table, &[], &END, usize::MAX).unwrap();
            let expected = rows.scan(table, &[], &END, usize::MAX).unwrap();
            prop_assert_eq!(on_disk, expected, "{:?}", table);
        }
    }
}
