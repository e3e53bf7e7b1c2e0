use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use tallykeep_api_types::FindingKind::*;
use tallykeep_api_types::{Backups, Clock, Disk, Role};
use tallykeep_custody::WitnessFailure;
use tallykeep_machine::{Token, VERSION_MAX};
use tallykeep_primitives::error::Code;
use tallykeep_primitives::scopes::Scopes;
use tallykeep_tls::Expiry;

use super::*;
use crate::middleware::auth::RejectedWriter;

const DAY_MS: u64 = 86_400_000;
/// The current time in these tests: 2027-01-01T00:00:00Z.
const NOW_MS: u64 = 1_798_761_600_000;

/// The inputs to the health checks on node 1, which leads a cluster of three nodes.
struct Fixture {
    cluster: Cluster,
    own: Observations,
}

impl Fixture {
    /// Returns a healthy cluster in which each monitored value is at its warning threshold, so that
    /// the smallest change triggers a warning.
    fn healthy() -> Self {
        let node = |id: u64| {
            json!({"id": id, "voter": true, "http": "", "peer": format!("n{id}:7101"), "ready": true,
                "role": "follower", "lastLog": 20_000, "applied": 10_000, "disk": "ample",
                "release": "7.1.0", "versionMax": VERSION_MAX})
        };
        let cluster = json!({"id": 1, "leader": 1, "term": 3, "version": VERSION_MAX, "removed": false,
            "membership": {"term": 1, "index": 1, "committed": true}, "nodes": [node(1), node(2), node(3)],
            "stateHash": {"applied": 40, "hash": "00"}, "release": "7.1.0", "certificates": [], "findings": [],
            "backups": {"url": "b", "newestTime": NOW_MS, "intervalMs": DAY_MS}});
        let time = NOW_MS;
        let certificate_ms = NOW_MS + 30 * DAY_MS;
        let expiry = Expiry { certificate_ms, ca_ms: None, serial: String::new(), renew_ms: None };
        let majority_time = Some(time);
        let token = |scopes, ms| Token {
            name: "shop".into(),
            scopes,
            expires_ms: Some(ms),
            ..Token::default()
        };
        let own = Observations {
            not_ready: None,
            reaches_majority: true,
            is_untrusted: false,
            outsiders: Vec::new(),
            overruled: Vec::new(),
            clock: Clock { node: 1, time, wall_time: time, majority_time, unconfirmed_ms: 0 },
            expiries: vec![("peers", expiry)],
            queue_percent: 50,
            quotas: Vec::new(),
            rejected_writers: Vec::new(),
            audit_differences: 0,
            witnesses: vec![("w".into(), Duration::from_secs(60), None)],
            archive_error: None,
            archive_ignored: [].into(),
            archive_takeovers: [].into(),
            backup_age_ms: 2 * DAY_MS,
            disk: Ok(DiskObservations {
                expiry_delay_ms: 60_000,
                descriptors_percent: 80,
                ceilings: vec![Ceiling { name: "policies", used: 800, max: 1000 }],
                has_signing_keys: true,
                tokens: vec![
                    token(Scopes::CHECK, NOW_MS + 14 * DAY_MS),
                    token(Scopes::CHECK, NOW_MS - 1),
                    token(Scopes::JOIN, NOW_MS + 1),
                ],
                ..DiskObservations::default()
            }),
        };
        Self { cluster: serde_json::from_value(cluster).unwrap(), own }
    }

    fn peer(&mut self) -> &mut tallykeep_api_types::Node {
        &mut self.cluster.status.nodes[1]
    }

    /// Makes node 2 a standby that lags as far as it may without a warning, and returns it.
    fn standby(&mut self) -> &mut tallykeep_api_types::Node {
        let node = self.peer();
        node.member.voter = false;
        node.member.standby = true;
        node.ready = false;
        node.lag_ms = Some(10_000);
        node
    }

    fn stored(&mut self) -> &mut DiskObservations {
        self.own.disk.as_mut().unwrap()
    }

    fn backups(&mut self) -> &mut Backups {
        self.cluster.backups.as_mut().unwrap()
    }

    fn fail_witness(&mut self, failure: fn(String) -> WitnessFailure) {
        self.own.witnesses[0].2 = Some(failure("why".into()));
    }

    fn reject_entries(&mut self, code: Code) {
        let token_name = Some("shop".into());
        let address = [10, 0, 0, 7].into();
        self.own.rejected_writers.push(RejectedWriter { token_name, address, code });
    }

    fn kinds(&self) -> Vec<String> {
        rules::evaluate(&self.cluster, &self.own).into_iter().map(|it| it.kind).collect()
    }
}

type Cause = fn(&mut Fixture);

/// Each case is `(function that injects a fault, expected kind of finding, affected node, substring
/// of the expected message)`.
#[rustfmt::skip]
const CASES: &[(Cause, FindingKind, Option<u64>, &str)] = &[
    (|it| it.own.not_ready = Some("why".into()), NotReady, Some(1), "(why)"),
    (|it| it.peer().ready = false, NotReady, Some(2), "/readyz"),
    (|it| it.peer().role = Role::Unreachable, PeerUnreachable, Some(1), "node 2 at n2:7101"),
    (|it| it.peer().member.voter = false, NonVoter, Some(2), "vote"),
    (|it| it.standby().lag_ms = Some(10_001), StandbyBehind, None, "node 2, lags by more than 10s"),
    (|it| it.standby().role = Role::Unreachable, StandbyBehind, None, "node 2, does not respond"),
    (|it| (it.standby().role, it.peer().lag_ms) = (Role::Joining, None), StandbyBehind, None, "catching up"),
    (|it| it.stored().standbys_pending_erasure = [4].into(), ErasurePending, None, "the standby, node 4"),
    (|it| it.stored().ceilings[0].used += 1, CeilingNear, None, "80 % of its maximum of 1000 policies"),
    (|it| it.own.outsiders = vec![(4, "was removed")], OutdatedNode, Some(1), "node 4, which was removed"),
    (|it| it.own.overruled = vec![4], TakeoverOverruled, Some(1), "by node 4"),
    (|it| it.stored().starting_points = vec!["a/b".into()], StartingPointKept, Some(1), "a/b"),
    (|it| it.peer().last_log = Some(9_999), FollowerBehind, Some(2), "10001"),
    (|it| it.peer().applied = Some(9_999), ApplyBehind, Some(2), "10001"),
    (|it| (it.cluster.status.version, it.peer().version_max) = (1, Some(1)), UpgradeUnfinished, None, "node 2"),
    (|it| it.peer().disk = Some(Disk::Filling), DiskFilling, Some(2), "filling"),
    (|it| it.peer().disk = Some(Disk::Low), DiskReserveReached, Some(2), "nearly full"),
    (
        |it| (it.peer().disk, it.peer().snapshot_missing_bytes) = (Some(Disk::Full), Some(1_500_000)),
        DiskReserveReached,
        Some(2),
        "needs 2 MB more",
    ),
    (|it| it.peer().sync_wait_ms = Some(300), DiskSlow, Some(2), "over 250ms to sync"),
    (|it| it.peer().disk_hangs = Some(true), DiskFails, Some(2), "hangs"),
    (|it| it.own.disk = Err("timed out".into()), DiskFails, Some(1), "timed out"),
    (|it| it.own.clock.wall_time -= 6000, ClockSkew, Some(1), "this node's wall clock"),
    (|it| it.own.clock.unconfirmed_ms = 1, DeletionPaused, None, "statements and deletion"),
    (|it| it.own.queue_percent += 1, ProposalQueueFull, Some(1), "51 %"),
    (|it| it.own.is_untrusted = true, DataUntrusted, Some(1), "corrupt"),
    (|it| it.own.audit_differences = 1, AuditDiffers, Some(1), "altered"),
    (|it| it.own.archive_error = Some("why".into()), ArchiveFails, Some(1), "(why)"),
    (|it| it.own.archive_ignored = ["why".into()].into(), ArchiveFileIgnored, Some(1), ": why"),
    (|it| it.own.archive_takeovers = ["/c/5f".into()].into(), ArchiveHasTakeover, Some(1), "with 5f in"),
    (|it| it.own.quotas = vec![("B".into(), false)], QuotaNear, None, "B"),
    (|it| it.own.quotas = vec![("B".into(), true)], QuotaReached, None, "B"),
    (|it| it.own.expiries[0].1.certificate_ms -= 1, CertificateExpires, Some(1), "29 days"),
    (|it| it.own.expiries[0].1.ca_ms = Some(0), CertificateExpiresSoon, Some(1), "the CA"),
    (|it| it.stored().expiry_delay_ms += 1, AlarmsLate, Some(1), "late"),
    (|it| it.stored().descriptors_percent += 1, FileDescriptorsLow, Some(1), "81 %"),
    (|it| it.stored().are_writes_stopped = true, WritesStopped, Some(1), "RocksDB"),
    (|it| it.stored().quarantined_copies = 2, DataQuarantined, Some(1), "2"),
    (|it| it.stored().has_signing_keys = false, SigningKeysMissing, None, "key"),
    (|it| it.stored().awaits_recovery_key = true, KeysNotEndorsed, None, "auditors"),
    (|it| it.stored().recovery_file = Some("/r".into()), RecoveryFileOnNode, Some(1), "in /r"),
    (|it| it.stored().join_error = Some("x".into()), FileUnreadable, Some(1), "x"),
    (|it| it.stored().is_erasure_pending = true, ErasurePending, Some(1), "redacted"),
    (|it| it.stored().settings_warnings = vec!["x".into()], SettingsDiffer, Some(1), "x"),
    (|it| it.stored().retention_disputes = vec!["x".into()], RetentionDisputed, None, "x"),
    (|it| it.own.clock.time += 1, TokenExpires, None, "\"shop\" expires at 2027-01-15T00:00:00Z"),
    (|it| it.reject_entries(Code::ScopeMissing), EntriesRejected, Some(1), "\"shop\" (most recently scope_missing"),
    (|it| it.backups().error = Some("why".into()), BackupFails, Some(1), "(why)"),
    (|it| it.backups().deleted_for_space = true, DiskFilling, Some(1), "in b were deleted"),
    (|it| it.backups().broken = vec!["a.tar: why".into()], BackupBroken, Some(1), "a.tar: why"),
    (|it| it.own.backup_age_ms += 1, BackupOld, Some(1), "in b is overdue"),
    (|it| it.own.witnesses[0].1 *= 2, WitnessUnavailable, None, "witness w"),
    (|it| it.fail_witness(WitnessFailure::Rejected), WitnessRejects, None, "(why)"),
    (|it| it.fail_witness(WitnessFailure::Conflict), WitnessConflict, None, "(why)"),
];

#[test]
fn each_fault_produces_exactly_one_health_finding() {
    // `NoLeader` always occurs together with another finding, so it has a separate test.
    let mut tested = BTreeSet::from([NoLeader.code()]);
    for (cause, kind, node, part) in CASES {
        let mut fixture = Fixture::healthy();
        cause(&mut fixture);
        let findings = rules::evaluate(&fixture.cluster, &fixture.own);
        let [finding] = &findings[..] else { panic!("{kind:?}: {findings:?}") };
        assert_eq!((finding.kind.as_str(), finding.node), (kind.code(), *node));
        assert!(finding.message.contains(part), "{finding:?}");
        tested.insert(kind.code());
    }
    assert_eq!(tested.len(), FindingKind::ALL.len(), "a kind has no case");
}

#[test]
fn health_does_not_warn_about_elections_pending_first_backups_or_brief_witness_outages() {
    let mut fixture = Fixture::healthy();
    fixture.cluster.status.leader = None;
    fixture.backups().newest_time = None;
    // An unreachable witness must not cause a warning while its last cosignature is still recent.
    fixture.fail_witness(WitnessFailure::Unavailable);
    assert_eq!(fixture.kinds(), [""; 0]);
}

#[test]
fn a_partitioned_node_reports_only_that_it_has_no_leader_and_is_not_ready() {
    let mut fixture = Fixture::healthy();
    fixture.own.not_ready = Some("why".into());
    fixture.own.reaches_majority = false;
    fixture.own.clock.majority_time = None;
    fixture.own.witnesses[0].1 *= 2;
    assert_eq!(fixture.kinds(), ["no_leader", "not_ready"]);
    fixture.cluster.status.removed = true;
    assert_eq!(fixture.kinds(), ["not_ready"]);
}

#[test]
fn a_failing_first_backup_is_reported_as_overdue_and_failing() {
    let mut fixture = Fixture::healthy();
    fixture.backups().newest_time = None;
    fixture.backups().error = Some("why".into());
    assert_eq!(fixture.kinds(), ["backup_old", "backup_fails"]);
}

#[test]
fn a_standby_with_a_small_lag_causes_no_finding_on_any_node() {
    let mut fixture = Fixture::healthy();
    fixture.standby();
    assert_eq!(fixture.kinds(), [""; 0]);
    fixture.cluster.status.id = 2;
    fixture.own.not_ready = Some("this node did not catch up with the leader in time".into());
    assert_eq!(fixture.kinds(), [""; 0]);
}

#[test]
fn an_unfinished_upgrade_names_each_awaited_node_and_the_reason() {
    let mut fixture = Fixture::healthy();
    fixture.cluster.status.version = 1;
    for (release, version_max, reason) in [
        (None, None, "does not respond"),
        (Some("7.0.0"), Some(1), "runs 7.0.0"),
        (Some("7.1.0"), Some(1), "sets version_max = 1"),
        (Some("7.1.1"), Some(1), "sets version_max = 1"),
    ] {
        let standby = fixture.standby();
        standby.release = release.map(str::to_owned);
        standby.version_max = version_max;
        assert_eq!(fixture.kinds(), ["upgrade_unfinished"]);
        let message = &rules::evaluate(&fixture.cluster, &fixture.own)[0].message;
        assert!(message.ends_with(&format!("waits for node 2, which {reason}")), "{message}");
    }
}
