//! Generates the seed inputs of the fuzz corpus. After changing the encoding or a message, regenerate them with
//! `cargo nextest run --release write_seeds --run-ignored all`.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use tallykeep_api_types::cluster::backup;
use tallykeep_api_types::{Change, Disk, Member, MembersResponse, Role};
use tallykeep_custody::calls::{COSIGN, ERASED, HEAD, LOG_KEY};
use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::feed::Extent;
use tallykeep_machine::cluster::idempotency::{KeyRecord, KeyTotals};
use tallykeep_machine::cluster::session::SessionRecord;
use tallykeep_machine::limits::billing::{Account, BillingRecord, PeriodUsage};
use tallykeep_machine::limits::limiter::{
    Cell, Concurrency, Counter, Counters, LimitCounter, Window,
};
use tallykeep_machine::limits::plan::PlanRecord;
use tallykeep_machine::limits::terms::TermsRecord;
use tallykeep_machine::{
    Batch, ChangeGrant, Check, CheckLimits, Command, Decision, Demand, GrantAction, Group,
    GroupOutcome, IdempotencyKey, Import, ImportStatus, ImportedEntry, KeySettings, LimitDecision,
    LimiterSize, Machine, Namespace, NamespaceSize, NewEntry, NewGrant, ObjectRecord, ObjectState,
    Operation, OperationResult, Outcome, Quota, Quotas, RANDOM_BYTES, Refund, RefundScope,
    Rejection, Reset, SetPlan, SetPolicy, SetTerms, Settings, SettingsRecord, Shard, ShardRef,
    SteadyMs, Table, TickStats, View, keys,
};
use tallykeep_memory::Memory;
use tallykeep_peer::{Identity, Start};
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::{LimitChange, Terms, TermsChange};
use tallykeep_propose::SubmitError;
use tallykeep_propose::calls::FORWARD;
use tallykeep_raft::calls::{self, Json};
use tallykeep_raft::wire::{self, AppendReply, Payload};
use tallykeep_raft::{DurableWatermark, JoinReport, JoinState, NodeAddress, Status};
use tallykeep_storage::{FileEntry, Manifest};
use tallykeep_tlog::Frontier;

use super::corpus;
use super::targets::{TARGETS, Verdict, find_decoder};

/// A seed input for fuzzing: the fuzz target's name, the corpus file's name, and the file's
/// contents.
type Seed = (&'static str, &'static str, Vec<u8>);

#[test]
#[ignore = "writes fuzz/corpus"]
fn write_seeds() {
    for (target, name, bytes) in all_seeds() {
        let dir = corpus::directory(target);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), bytes).unwrap();
    }
}

#[test]
fn the_checked_in_fuzz_corpus_contains_up_to_date_seed_inputs() {
    for (target, name, bytes) in all_seeds() {
        let stored = fs::read(corpus::directory(target).join(name)).ok();
        assert_eq!(stored.as_ref(), Some(&bytes), "{target}/{name}: see the top of seeds.rs");
    }
}

fn is_accepted(target: &str, bytes: &[u8]) -> bool {
    let (_, read) = TARGETS.iter().find(|(name, _)| *name == target).expect("a target");
    read(bytes) == Verdict::Accepted
}

#[test]
fn every_peer_message_with_a_payload_has_a_valid_fuzz_seed() {
    let seeds = all_seeds();
    let services = [
        calls::DECODERS,
        tallykeep_propose::calls::DECODERS,
        tallykeep_custody::calls::DECODERS,
        tallykeep_http::calls::DECODERS,
    ];
    for call in services.into_iter().flatten() {
        for (kind, decode) in [(call.kind, call.request), (call.kind | 0x80, call.reply)] {
            let is_seed = |(target, _, bytes): &Seed| {
                *target == "peer_message" && bytes[0] == kind && is_accepted(target, bytes)
            };
            assert!(decode(&encoded(&())).is_ok() || seeds.iter().any(is_seed), "kind {kind}");
        }
    }
}

/// The directory that contains each release's format samples. See `tests/data/formats/README.md`.
const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/formats");
/// The file that stores a release's format samples. Each line contains a fuzz target's name, a
/// sample's name, and the sample's bytes in hexadecimal.
const SAMPLES: &str = "messages.txt";

#[test]
#[ignore = "writes tests/data/formats"]
fn write_samples() {
    let path = format!("{RELEASES}/{}/{SAMPLES}", env!("CARGO_PKG_VERSION"));
    let mut file = fs::File::create_new(path).unwrap();
    for (target, name, bytes) in [messages(), values()].concat() {
        if is_accepted(target, &bytes) {
            writeln!(file, "{target} {name} {}", hex::encode(bytes)).unwrap();
        }
    }
}

#[test]
fn released_messages_keep_their_encoding_and_released_values_can_be_decoded() {
    let paths = fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path().join(SAMPLES));
    let text: String =
        paths.filter(|path| path.exists()).map(|path| fs::read_to_string(path).unwrap()).collect();
    assert!(!text.is_empty(), "no samples were found");
    // These replies are JSON, which may gain optional fields.
    let json_kinds = [calls::STATUS.kind() | 0x80, calls::LEADER_GONE.kind() | 0x80];
    for line in text.lines() {
        let words: Vec<_> = line.split(' ').collect();
        let bytes = hex::decode(words[2]).unwrap();
        let advice = "see \"Change a format\" in CONTRIBUTING.md";
        assert!(is_accepted(words[0], &bytes), "{advice}: {line}");
        if words[0] == "peer_message" && !json_kinds.contains(&bytes[0]) {
            let recode = find_decoder(bytes[0]).unwrap();
            assert_eq!(recode(&bytes[1..]).unwrap(), bytes[1..], "{advice}: {line}");
        }
    }
}

#[test]
fn fuzz_corpus_does_not_exceed_200_kib() {
    let targets = TARGETS.into_iter().map(|(target, _)| target);
    let inputs = targets.flat_map(corpus::read_inputs);
    let bytes: usize = inputs.map(|(_, input)| input.len()).sum();
    assert!(bytes <= 200 * 1024, "{bytes} bytes");
}

fn all_seeds() -> Vec<Seed> {
    [texts(), messages(), values(), manifests(), cursors(), archives()].concat()
}

/// A `/terms` request body that uses every per-customer setting.
const TERMS: &str = r#"{"type":"wix","identifier":"a","plan":"pro","pendingPlan":{"plan":null,"time":3000},
"overrides":{"tokens":{"requests":7,"alertRemaining":[0],"expiresTime":2000}},"block":{"expiresTime":1100},
"billingPeriod":{"anchorTime":1000},"removeOverrides":["day"],"confirm":true}"#;

/// Returns the generated seed inputs for the URL and JSON parsers. These parsers also have
/// handwritten seed inputs, which exist only as files in `fuzz/corpus`.
fn texts() -> Vec<Seed> {
    let mut seeds: Vec<Seed> = Vec::new();
    let limiters = Namespace::new("script-RateLimiter");
    let path = |id: &str| format!("/do/RATE_LIMITER/id/{id}/check").into_bytes();
    let id = limiters.format_id(limiters.object("a").id);
    seeds.push(("object_path", "id", path(&id.to_uppercase())));
    let foreign = Namespace::new("other-RateLimiter");
    seeds.push(("object_path", "foreign", path(&foreign.format_id(foreign.object("a").id))));
    let long = "x".repeat(600);
    seeds.push(("object_path", "long", path(&long)));
    let body =
        format!(r#"{{"type":"t","action":"a","details":{}{}}}"#, "[".repeat(70), "]".repeat(70));
    seeds.push(("log_body", "deep", body.replace(":[", ":{\"a\":[").replace("]}", "]}}").into()));
    seeds.push(("check_body", "terms", TERMS.into()));
    let plan =
        r#"{"limits":{"tokens":{"requests":9,"soft":true,"alertPercents":[80]},"1m":{"burst":2}}}"#;
    seeds.push(("check_body", "plan", plan.into()));
    seeds
}

fn cursors() -> Vec<Seed> {
    let forged = |selector: u8, has_day: u8, day: u32, shard: u64, boundary: u64| {
        let head = [selector, 2, 1, has_day];
        [&head[..], &day.to_be_bytes(), &shard.to_be_bytes(), &boundary.to_be_bytes()].concat()
    };
    let other = |value: Vec<u8>| [vec![0; 3], value].concat();
    let feed = (Namespace::new("n").id(), [1u8; 16], 5u64, 2u64, Some(7u32));
    vec![
        ("cursor", "feed", other(encoded(&feed))),
        (
            "cursor",
            "usage",
            other(encoded(&tallykeep_query::limits::usage::Cursor::Open(vec![7; 9]))),
        ),
        ("cursor", "namespace", forged(0b1100, 1, 1, 2, 5)),
        ("cursor", "ascending", forged(0b1110, 1, 2, 3, 5)),
        ("cursor", "filtered", forged(0b0010, 1, 0, 1, 4)),
        ("cursor", "object", forged(0b1_1101, 0, 0, 2, 7)),
        ("cursor", "ends", forged(0b1101, 0, 0, u64::MAX, u64::MAX)),
        ("cursor", "last-day", forged(0b1110, 1, u32::MAX, u64::MAX, u64::MAX)),
        ("cursor", "wrong-scope", forged(0b1100, 0, 0, 1, 1)),
        ("cursor", "text", [&[0, 0, 0][..], b"0200000000"].concat()),
    ]
}

// --- messages ---------------------------------------------------------------------------------

fn log_id(index: u64) -> wire::LogId {
    wire::LogId { term: 3, index }
}

fn vote() -> wire::Vote {
    wire::Vote { term: 3, candidate: 1, is_elected: true }
}

fn members() -> BTreeMap<u64, NodeAddress> {
    let address =
        |id| NodeAddress { http: format!("127.0.0.1:700{id}"), peer: format!("127.0.0.1:710{id}") };
    (1..=3).map(|id| (id, address(id))).collect()
}

fn membership() -> wire::Membership {
    let mut voters = members();
    let learners = voters.split_off(&3);
    wire::Membership { voters: vec![voters], learners, standbys: [3].into() }
}

fn stored_membership() -> wire::StoredMembership {
    wire::StoredMembership { id: Some(log_id(0)), membership: membership() }
}

fn entries() -> Vec<wire::Entry> {
    let batch = encoded(&plain_batch()).into();
    [Payload::Blank, Payload::Batch(batch), Payload::Membership(membership())]
        .into_iter()
        .zip(7..)
        .map(|(payload, index)| wire::Entry { id: log_id(index), payload })
        .collect()
}

fn messages() -> Vec<Seed> {
    const REPLY: u8 = 0x80;
    let mut seeds: Vec<Seed> = Vec::new();
    let mut add = |name, kind: u8, payload: Vec<u8>| {
        seeds.push(("peer_message", name, [&[kind][..], &payload].concat()));
    };
    let forwarded = Group {
        session: 4,
        sequence: 2,
        acked_below: 1,
        commands: Arc::new(vec![
            Command::OpenSession { node: 2 },
            Command::One(Operation::Check(check(5, 1_000))),
            Command::One(reset()),
            Command::One(log(true)),
            Command::One(log(false)),
            Command::Tick,
            Command::Several {
                key: Some(IdempotencyKey {
                    id: [1; 16],
                    client: [3; 16],
                    fingerprint: [2; 16],
                    ttl_ms: Some(60_000),
                }),
                operations: vec![Operation::Check(check(5, 1_000)), reset(), log(true)],
            },
            Command::One(import(false, &[(900, "a"), (900, "b")])),
        ]),
    };
    add("hello", 0, encoded(&Identity::new("black-box", 2, None).build_hello(1)));
    add("welcome", REPLY, encoded(&Ok::<Option<Start>, tallykeep_peer::HelloRejection>(None)));
    let rejection = tallykeep_peer::HelloRejection::from("this is node 1".to_owned());
    add("unwelcome", REPLY, encoded(&Err::<Option<Start>, _>(rejection)));
    let append = wire::AppendRequest {
        vote: vote(),
        previous: Some(log_id(6)),
        entries: entries(),
        committed: Some(log_id(5)),
    };
    add("append", calls::APPEND.kind(), encoded(&append));
    let heartbeat =
        wire::AppendRequest { vote: vote(), previous: None, entries: Vec::new(), committed: None };
    add("heartbeat", calls::APPEND.kind(), encoded(&heartbeat));
    let vote_request = wire::VoteRequest {
        vote: wire::Vote { term: 4, candidate: 2, is_elected: false },
        last: Some(log_id(9)),
        predecessor: Some(vote()),
    };
    add("vote", calls::VOTE.kind(), encoded(&vote_request));
    let transfer = wire::TransferRequest { vote: vote(), successor: 2, last: Some(log_id(9)) };
    add("transfer", calls::TRANSFER_LEADER.kind(), encoded(&transfer));
    add("snapshot-begin", calls::SNAPSHOT_BEGIN.kind(), encoded(&(vote(), snapshot_manifest())));
    let chunk = ("000012.sst", 1_048_576u64, Bytes::from_static(b"a piece of a table"));
    add("snapshot-chunk", calls::SNAPSHOT_CHUNK.kind(), encoded(&chunk));
    add("snapshot-end", calls::SNAPSHOT_END.kind(), encoded(&vote()));
    add("forward", FORWARD.kind(), encoded(&forwarded));
    add("asks", calls::STATUS.kind(), encoded(&calls::StatusRequest::new(members()[&2].clone())));
    let change = Change::Promote { id: 4, instead_of: Some(2), force: false };
    add("change", calls::CHANGE.kind(), encoded(&change));
    add("unknown-kind", 99, Vec::new());
    // This chunk's length prefix declares a file name of 2^30 bytes.
    add("claims-a-gigabyte", calls::SNAPSHOT_CHUNK.kind(), vec![1, 252, 0, 0, 0, 64, 1]);
    // This length prefix declares 32 MiB, which is within the frame limit but exceeds the actual payload.
    add("claims-a-frame", calls::SNAPSHOT_CHUNK.kind(), vec![1, 252, 0, 0, 0, 2, 1]);

    let reply = |kind: u8| kind | REPLY;
    for (name, response) in [
        ("append-done", AppendReply::Accepted(Some(log_id(9)))),
        (
            "append-conflict",
            AppendReply::Conflict { previous: log_id(7), hint: Some(vec![log_id(5)]) },
        ),
        ("append-late", AppendReply::HigherVote(vote())),
    ] {
        add(name, reply(calls::APPEND.kind()), encoded(&response));
    }
    let voted = wire::VoteReply { vote: vote(), last: Some(log_id(9)), is_granted: true };
    add("voted", reply(calls::VOTE.kind()), encoded(&voted));
    add("installed", reply(calls::SNAPSHOT_END.kind()), encoded(&vote()));
    let member = Member {
        id: 4,
        voter: true,
        standby: false,
        http: "127.0.0.1:7004".to_owned(),
        peer: "127.0.0.1:7104".to_owned(),
    };
    let changed = Ok::<_, ()>(MembersResponse { members: vec![member] });
    add("changed", reply(calls::CHANGE.kind()), encoded(&changed));
    let status = Status {
        standbys: [3].into(),
        standby_lags_ms: [(3, 80)].into(),
        applied_ms: SteadyMs::new(1),
        sync_wait_ms: 0,
        id: 2,
        role: Role::Follower,
        leader: Some(1),
        term: 3,
        last_log: Some(9),
        applied: Some(9),
        ready: true,
        wall_ms: 1_795_442_144_083,
        steady: tallykeep_raft::SteadyTime::default(),
        disk: Disk::Ample,
        disk_hangs: false,
        is_stalled: false,
        reaches: [1, 3].into(),
        members: members(),
        reported_addresses: members(),
        release: "0.6.0".to_owned(),
        took_over: false,
        demands: Some([Demand::Retention(9), Demand::Archive("a".to_owned())].into()),
        snapshot_missing_bytes: Some(7),
        version_max: 3,
        join: JoinReport {
            folder: 0xa5,
            restored: Some("00".repeat(32)),
            state: JoinState::Member,
            founders: [(1, u128::MAX), (2, 0xa5)].into(),
        },
        watermark: DurableWatermark { starts: 4, term: 3, committed: 9 },
        memory: Default::default(),
    };
    let status = encoded(&Json(status));
    let position = Some((9u64, u64::MAX, (3u64, true, 7u64, 0xa5u64)));
    add("status", reply(calls::STATUS.kind()), status.clone());
    add(
        "read-index",
        reply(calls::READ_INDEX.kind()),
        encoded(&(9u64, 1_795_442_144_083u64, position, Some((1_795_442_144_083u64, 2u64, true)))),
    );
    add("compare", calls::COMPARE.kind(), encoded(&position));
    add("compared", reply(calls::COMPARE.kind()), encoded(&(position, false)));
    add("rejoins", calls::REJOIN.kind(), encoded(&3u8));
    add(
        "rejoin",
        reply(calls::REJOIN.kind()),
        encoded(&Some((3u64, 9u64, Some(0xa5u128), vec![0x5au128]))),
    );
    let decided = Ok::<_, SubmitError>(GroupOutcome::Done(outcomes()));
    add("decided", reply(FORWARD.kind()), encoded(&decided));
    let rejected = Err::<GroupOutcome, _>(SubmitError::NotLeader);
    add("refused", reply(FORWARD.kind()), encoded(&rejected));
    add("pre-vote", calls::PRE_VOTE.kind(), encoded(&vote_request));
    add("pre-voted", reply(calls::PRE_VOTE.kind()), encoded(&voted));
    add("leader-gone", reply(calls::LEADER_GONE.kind()), status);

    let head_request = (Namespace::new("n").object("log"), 7u64, 300u64, true, Some(9u64));
    add("head", HEAD.kind(), encoded(&head_request));
    add("headed", reply(HEAD.kind()), encoded(&"a checkpoint"));
    let copies = encoded(&tallykeep_api_types::Erasure::default());
    add("copies", reply(tallykeep_http::calls::COPIES.kind()), copies);
    add("denials", tallykeep_http::calls::DENIALS.kind(), encoded(&"acme"));
    let denials = tallykeep_propose::Denials {
        limit: Some("tokens".to_owned()),
        reason: tallykeep_primitives::denial::DenialReason::RateLimited,
        would_deny: false,
        count: 2,
        first_ms: 1000,
        last_ms: 2000,
        cost: 3,
        remaining: 0,
    };
    let denials = vec![(Namespace::new("n").object("api:acme"), denials)];
    add("denied", reply(tallykeep_http::calls::DENIALS.kind()), encoded(&denials));
    add("stored-denials", reply(tallykeep_http::calls::STORE_DENIALS.kind()), encoded(&true));
    let activity = tallykeep_http::calls::ACTIVITY.kind();
    add("activity", activity, encoded(&Some(Namespace::new("n").id())));
    let ranked = tallykeep_propose::LimiterDenials {
        object: Namespace::new("n").object("api:acme"),
        identifier: "acme".to_owned(),
        denied: 3,
        denied_min: 2,
        would_deny: false,
    };
    let counts = tallykeep_propose::CheckCounts::default();
    add("active", reply(activity), encoded(&(counts, vec![ranked])));
    add("cosign", COSIGN.kind(), encoded(&head_request));
    add("cosigned", reply(COSIGN.kind()), encoded(&(Some([1u8; 32]), Some(vec![2u8; 76]))));
    add("log-key", LOG_KEY.kind(), encoded(&vec![[3u8; 32]]));
    add("log-keys", reply(LOG_KEY.kind()), encoded(&vec![[3u8; 32], [4; 32]]));
    add("erased", reply(ERASED.kind()), encoded(&5u64));
    seeds
}

fn snapshot_manifest() -> Manifest {
    let file = |name: &str, bytes| FileEntry { name: name.to_owned(), bytes, crc32c: 42 };
    let meta = wire::SnapshotMeta { last: Some(log_id(9)), membership: Some(stored_membership()) };
    let files = vec![file("000012.sst", 300_000), file("CURRENT", 16), file("MANIFEST-000005", 99)];
    Manifest { meta: encoded(&meta), files }
}

fn manifests() -> Vec<Seed> {
    let other = |change: fn(&mut Manifest)| {
        let mut manifest = snapshot_manifest();
        change(&mut manifest);
        encoded(&manifest)
    };
    vec![
        ("manifest", "plain", encoded(&snapshot_manifest())),
        ("manifest", "empty", other(|list| list.files.clear())),
        ("manifest", "large", other(|list| list.files.iter_mut().for_each(|f| f.bytes = u64::MAX))),
        ("manifest", "twice", other(|list| list.files.push(list.files[2].clone()))),
        ("manifest", "disorder", other(|list| list.files.reverse())),
        ("manifest", "elsewhere", other(|list| list.files[0].name = "../../etc/passwd".into())),
        ("manifest", "hidden", other(|list| list.files[0].name = ".0".into())),
    ]
}

fn archives() -> Vec<Seed> {
    const BODIES: [&[u8]; 3] = [b"MANIFEST-000005\n", b"", &[7; 600]];
    let names = ["CURRENT", "000012.log", "000013.sst"];
    let files = names.into_iter().zip(BODIES).map(|(name, body)| backup::File {
        name: name.to_owned(),
        bytes: body.len() as u64,
        shared: None,
    });
    let contents = backup::BackupManifest {
        format: backup::FORMAT,
        tallykeep: "0.1.0".to_owned(),
        cluster: "test".to_owned(),
        node: 2,
        term: 3,
        applied: 4711,
        clock_ms: 1_795_442_144_083,
        state_hash: "00".repeat(32),
        version: 3,
        safeguards: backup::Safeguards::new(),
        files: files.collect(),
    };
    let archive = |contents: &backup::BackupManifest| {
        let mut bytes = Vec::new();
        let mut bodies = BODIES.into_iter();
        backup::write(contents, |_| Ok(bodies.next().unwrap()), |_| Ok(Vec::new()), &mut bytes)
            .unwrap();
        bytes
    };
    let intact = archive(&contents);
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    let later = backup::BackupManifest { format: backup::FORMAT + 1, ..contents.clone() };
    let mut path_traversal = intact.clone();
    let name = intact.windows(7).position(|window| window == b"CURRENT").unwrap();
    path_traversal[name..name + 7].copy_from_slice(b"../../x");
    vec![
        ("archive", "cut", intact[..intact.len() - 1].to_vec()),
        ("archive", "flipped", flipped),
        ("archive", "later", archive(&later)),
        ("archive", "elsewhere", path_traversal),
        ("archive", "whole", intact),
    ]
}

// --- stored values ----------------------------------------------------------------------------

fn outcomes() -> Vec<Outcome> {
    let now_ms = 1_000_000_000;
    let limit_decision = LimitDecision {
        balance: Some(3),
        held: Some(1),
        overage: None,
        reason: None,
        allowed: true,
        is_soft: false,
        limit: 5,
        remaining: 4,
        reset_ms: now_ms + 60_000,
        retry_ms: now_ms,
    };
    let limits = vec![(None, limit_decision), (Some("day".to_owned()), limit_decision)];
    let skipped = vec![(Some("images".to_owned()), limit_decision)];
    let decision = Decision { limit_decision, limits, skipped, would_deny: false, now_ms };
    vec![
        Outcome::SessionOpened { session: 4 },
        Outcome::Checked(decision.clone()),
        Outcome::Reset { existed: true },
        Outcome::Logged { id: [7; 16] },
        Outcome::Ticked(TickStats {
            windows: 1,
            reservations: 4,
            entries: 2,
            shards: 3,
            more: true,
        }),
        Outcome::Rejected(Rejection::OtherClass),
        Outcome::Raised { version: 3 },
        Outcome::Several(vec![
            OperationResult { outcome: Outcome::Checked(decision), replayed: true },
            OperationResult { outcome: Outcome::Reset { existed: true }, replayed: false },
            OperationResult { outcome: Outcome::Logged { id: [7; 16] }, replayed: false },
            OperationResult { outcome: Outcome::Rejected(Rejection::OtherClass), replayed: false },
        ]),
        Outcome::Rejected(Rejection::KeyReused),
        Outcome::Rejected(Rejection::KeysFull),
        Outcome::Imported(vec![
            ImportStatus::Added,
            ImportStatus::Present,
            ImportStatus::Rejected(Rejection::ImportOrder),
            ImportStatus::Rejected(Rejection::ImportConflict),
            ImportStatus::Rejected(Rejection::ImportExpired),
            ImportStatus::Rejected(Rejection::ImportFuture),
        ]),
    ]
}

fn values() -> Vec<Seed> {
    let mut seeds: Vec<Seed> = Vec::new();
    let mut add = |name, kind: u8, value: Vec<u8>| {
        seeds.push(("stored_value", name, [&[kind][..], &value].concat()));
    };
    let window = Window { count: 3, start_ms: 1_000, ends_ms: 61_000, ..Window::default() };
    let counter = Counter::FixedWindow(window);
    let until_ms = BTreeMap::from([(61_000, 2)]);
    let jobs = Counter::Concurrency(Concurrency { first: 1, until_ms });
    let counters =
        [("5/1s", counter.clone()), ("day=9/day", counter), ("jobs=2,concurrency", jobs)];
    let counters = counters.map(|(limit, counter)| LimitCounter {
        limit: limit.parse().expect("a limit"),
        is_guide: false,
        counter,
    });
    let counters = Counters(counters.into());
    add("cell", 0, encoded(&Cell { alarm_ms: SteadyMs::new(61_000), offset_ms: 0, counters }));
    let record = |state| ObjectRecord { name: Some("wix:1".into()), created_ms: 1_000, state };
    let limiter = LimiterSize { cells: 2, bytes: 150 };
    add("limiter", 1, encoded(&record(ObjectState::Limiter(limiter))));
    let shard = Shard {
        number: 1,
        title: "a".to_owned(),
        day: Some(19_737),
        first_sequence: 2,
        next_sequence: 9,
        first_ms: 1_000,
        last_ms: 2_000,
        steps_back: Vec::new(),
        bytes: 700,
        redacted: 0,
        is_sealed: true,
        unrecorded: None,
        archived: 1,
        archive_generation: 1,
        tree: Frontier::default(),
    };
    add("shard", 1, encoded(&record(ObjectState::Shard(shard))));
    add(
        "session",
        2,
        encoded(&SessionRecord { node: 1, used_ms: SteadyMs::new(1_000), acked_below: 7 }),
    );
    add("answer", 3, encoded(&outcomes()));
    let indexed = [Some("t"), None, Some("é"), None, None, None];
    add("entry", 4, EntryRecord::new(258, indexed, [5; 16], br#"{"id":"a"}"#).encode());
    add("short-entry", 4, vec![0; 10]);
    let store = store_with_session();
    let registers = store.get(Table::Register, keys::MACHINE).unwrap().expect("registers");
    add("registers", 5, registers);
    for (name, entry) in ["blank", "batch", "membership"].into_iter().zip(entries()) {
        add(name, 6, encoded(&entry));
    }
    let namespace = Namespace::new("n").id();
    let usage = BTreeMap::from([(namespace, NamespaceSize { objects: 2, bytes: 300 })]);
    add("usage", 17, encoded(&usage));
    let quota = Quota {
        object_max_bytes: Some(70_000),
        objects_max: Some(9),
        exempt: None,
        retention_ms: None,
    };
    let quotas = Quotas::from([(namespace, quota)]);
    let idempotency = KeySettings { retention_ms: 100, responses_max: 9 };
    let settings = Settings {
        usage_retention_ms: 5_000,
        retention_ms: 1_000,
        retention_locked: true,
        archive: Some("s3://bucket".to_owned()),
        idempotency,
        quotas,
    };
    let record = SettingsRecord { settings, revision: 2, ..SettingsRecord::default() };
    add("settings", 18, encoded(&record));
    add("vote", 7, encoded(&vote()));
    add("applied", 8, encoded(&log_id(9)));
    add("stored-membership", 9, encoded(&stored_membership()));
    add("snapshot-meta", 10, snapshot_manifest().meta);
    let stored = KeyRecord {
        fingerprint: [2; 16],
        client: [3; 16],
        expires_ms: SteadyMs::new(61_000),
        removed_ms: SteadyMs::new(61_440),
        operations: 3,
        outcomes: BTreeMap::from([
            (0, Outcome::Logged { id: [7; 16] }),
            (2, Outcome::Reset { existed: true }),
        ]),
    };
    add("kept", 11, encoded(&stored));
    let keys = KeyTotals { alarms: 3, cursor: vec![1; 9], ..KeyTotals::default() };
    add("keys", 12, encoded(&keys));
    add("account", 19, encoded(&Account::default()));
    add("billing", 20, encoded(&BillingRecord::default()));
    add("period", 21, encoded(&PeriodUsage::default()));
    let object = Namespace::new("n").object("log").id;
    let last = Extent { offset: 7, entries: 2, object, shard: 1, sequence: 3 };
    add("extent", 22, encoded(&last));
    add("expiries", 23, encoded(&vec![(1u64, 5u64, 1_000u64)]));
    let limits = [LimitChange::parse("tokens=9,soft,alert=80%").unwrap()].into();
    add("plan", 24, encoded(&PlanRecord { limits, updated_ms: 1_000, identifiers: 1 }));
    let mut terms = Terms::default();
    serde_json::from_str::<TermsChange>(TERMS).unwrap().apply(&mut terms, false);
    add("terms", 25, encoded(&TermsRecord { terms, updated_ms: 1_000 }));
    add("other-version", 0, vec![u8::MAX, 0]);
    for (name, batches) in batches() {
        seeds.push(("machine", name, encoded(&batches)));
    }
    seeds.push(("machine", "cut", encoded(&batches()[0].1)[..20].to_vec()));
    seeds
}

/// Encodes a value with format version 1, which is the only version so far.
fn encoded<T: Serialize>(value: &T) -> Vec<u8> {
    codec::encode_versioned(1, value)
}

fn store_with_session() -> Memory {
    let mut store = Memory::default();
    let mut machine = Machine::load(&store).unwrap();
    let (_, effects) = machine.apply(&store, &plain_batch()).unwrap();
    store.apply(&effects);
    store
}

// --- batches ----------------------------------------------------------------------------------

fn check(requests: u64, window_ms: u64) -> Check {
    let object = Namespace::new("script-RateLimiter").object("wix:a");
    let limits = CheckLimits::Own(Limit::new(requests, window_ms).into());
    Check { object, identifier: "a".to_owned(), cost: Cost::default(), limits, entry: None }
}

fn reset() -> Operation {
    Operation::Reset(Reset {
        object: check(1, 1).object,
        identifier: "a".to_owned(),
        type_: None,
        limit: None,
    })
}

/// Returns operations that set up a metered customer with a plan and a credit grant, and then
/// spend, refund and revoke credits.
fn subscription() -> Vec<Operation> {
    let Check { object, identifier, .. } = check(1, 1);
    let (namespace, type_, author) = (object.namespace, "wix".to_owned(), Some("shop".to_owned()));
    let limits = Some("tokens=5/month,metered".parse::<Limit>().unwrap().into());
    let plan = Some([LimitChange::parse("tokens=9,soft").unwrap()].into());
    let change = TermsChange { block: None, ..serde_json::from_str(TERMS).unwrap() };
    let grant = |action| {
        let (type_, identifier, author) = (type_.clone(), identifier.clone(), author.clone());
        let id = "payment".to_owned();
        Operation::ChangeGrant(ChangeGrant { namespace, type_, identifier, id, author, action })
    };
    let new = NewGrant { limit: "tokens".to_owned(), amount: 20, expires_ms: Some(2_500) };
    let name = "pro".to_owned();
    vec![
        Operation::SetPolicy(SetPolicy {
            namespace,
            type_: type_.clone(),
            limits,
            revision: None,
            confirm: false,
            author: None,
        }),
        Operation::SetPlan(SetPlan {
            namespace,
            type_: type_.clone(),
            name,
            limits: plan,
            author: None,
        }),
        Operation::SetTerms(SetTerms { namespace, change, author: author.clone() }.into()),
        grant(GrantAction::Create(new)),
        Operation::Check(Check {
            cost: Cost::new(12),
            limits: CheckLimits::Policy(type_.clone()),
            ..check(1, 1)
        }),
        Operation::Refund(Refund {
            object,
            identifier: identifier.clone(),
            amount: Cost::new(2),
            scope: RefundScope::Billed { type_: type_.clone(), at_ms: Some(1_000), author: None },
            entry: None,
        }),
        grant(GrantAction::Revoke { amount: 10 }),
    ]
}

fn log(by_day: bool) -> Operation {
    let logs = Namespace::new("script-AuditLogger");
    match by_day {
        true => entry(ShardRef::Day { key: *logs.key() }),
        false => log_to("2024-01-15"),
    }
}

fn log_to(name: &str) -> Operation {
    let logs = Namespace::new("script-AuditLogger");
    entry(ShardRef::Object { object: logs.object(name), key: *logs.key() })
}

fn entry(shard: ShardRef) -> Operation {
    let members = Bytes::from_static(br#""type":"t","action":"a","details":{}"#);
    Operation::Log(NewEntry {
        shard,
        indexed: [Some("t".into()), Some("a".into()), None, None, None, None],
        fields: members,
    })
}

fn import(keep_expired: bool, entries: &[(u64, &str)]) -> Operation {
    let entries = entries.iter().map(|(at_ms, id)| ImportedEntry {
        object: Namespace::new("script-AuditLogger").object("1970-01-01"),
        day: 0,
        at_ms: *at_ms,
        indexed: [Some("t".into()), Some("a".into()), None, None, None, None],
        body: format!(r#"{{"id":"{id}","timestamp":{at_ms},"type":"t","action":"a"}}"#).into(),
    });
    Operation::Import(Import { keep_expired, entries: entries.collect() })
}

fn group(sequence: u64, operations: Vec<Operation>) -> Group {
    let commands = Arc::new(operations.into_iter().map(Command::One).collect());
    Group { session: 1, sequence, acked_below: 0, commands }
}

fn batch(at_ms: u64, groups: Vec<Group>) -> Batch {
    Batch { at_ms: SteadyMs::new(at_ms), random: [7; RANDOM_BYTES], groups }
}

fn plain_batch() -> Batch {
    let open = Group::outside_session(vec![Command::OpenSession { node: 1 }]);
    let check = || Operation::Check(check(2, 1_000));
    let work = vec![check(), check(), check(), reset(), log(false), log_to("tenant")];
    batch(1_000, vec![open, group(1, work)])
}

/// Builds a command group with one command per idempotency key. Each command has two rate limit
/// checks and an audit entry.
fn idempotent_group(sequence: u64, keys: &[(u8, u8)]) -> Group {
    let commands = keys.iter().map(|(id, fingerprint)| {
        let (client, fingerprint) = ([id % 2; 16], [*fingerprint; 16]);
        let key = IdempotencyKey { id: [*id; 16], client, fingerprint, ttl_ms: None };
        let check = Operation::Check(check(2, 1_000));
        Command::Several { key: Some(key), operations: vec![check.clone(), log(false), check] }
    });
    Group { session: 1, sequence, acked_below: 0, commands: Arc::new(commands.collect()) }
}

fn configure(retention_ms: u64, responses_max: u64) -> Command {
    let idempotency = KeySettings { retention_ms: 100, responses_max };
    let settings = Settings {
        usage_retention_ms: 5_000,
        retention_ms,
        retention_locked: false,
        archive: None,
        idempotency,
        quotas: Quotas::new(),
    };
    Command::Configure { settings, revision: None }
}

fn batches() -> Vec<(&'static str, Vec<Batch>)> {
    let tick =
        |retention_ms| Group::outside_session(vec![configure(retention_ms, 9), Command::Tick]);
    let one = |at_ms, group| batch(at_ms, vec![group]);
    let checks =
        || vec![Operation::Check(check(u64::MAX, u64::MAX)), Operation::Check(check(1, 0))];
    vec![
        ("plain", vec![plain_batch(), one(1_500, tick(10_000)), one(2_500, tick(1_000))]),
        ("again", vec![plain_batch(), plain_batch(), one(900, tick(0))]),
        (
            "last-millisecond",
            vec![plain_batch(), one(u64::MAX, tick(0)), one(u64::MAX, tick(u64::MAX))],
        ),
        (
            "no-window",
            vec![
                plain_batch(),
                batch(1_000, vec![tick(0), group(2, checks()), tick(0)]),
                one(1_001, group(u64::MAX, checks())),
                one(60_000, tick(0)),
            ],
        ),
        (
            "of-another-class",
            vec![
                plain_batch(),
                one(
                    1_001,
                    group(
                        2,
                        vec![Operation::Check(Check {
                            object: Namespace::new("script-AuditLogger").object("tenant"),
                            ..check(1, 1)
                        })],
                    ),
                ),
            ],
        ),
        (
            "under-keys",
            vec![
                plain_batch(),
                one(1_000, Group::outside_session(vec![configure(10_000, 3)])),
                one(1_001, idempotent_group(2, &[(1, 2), (1, 2), (1, 3)])),
                one(1_002, idempotent_group(3, &[(2, 2)])),
                one(1_050, tick(10_000)),
                one(1_101, idempotent_group(4, &[(1, 2)])),
                one(9_000, tick(10_000)),
            ],
        ),
        (
            "imported",
            vec![
                plain_batch(),
                one(1_001, tick(200)),
                one(1_001, group(2, vec![import(false, &[(10, "a"), (900, "b"), (900, "b")])])),
                one(1_002, group(3, vec![import(true, &[(900, "a"), (900, "c"), (1_002, "d")])])),
                one(1_003, group(4, vec![import(true, &[(10, "a"), (900, "c"), (901, "e")])])),
                one(1_100, tick(200)),
                one(1_300, tick(200)),
            ],
        ),
        (
            "subscription",
            vec![plain_batch(), one(1_001, group(2, subscription())), one(4_000, tick(10_000))],
        ),
        ("empty", vec![batch(5, Vec::new()), one(5, group(7, Vec::new()))]),
    ]
}
