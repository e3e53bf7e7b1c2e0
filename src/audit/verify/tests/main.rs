//! Tests that the verifier detects forgeries by an operator who has every signing key except the
//! witness's. `mutations.rs` tests an attacker without keys.

mod cluster;
mod keys;
mod mutations;
mod quorum;

use std::fs;
use std::process::Command;

use tallykeep_tlog::archive::{file_name, log_dir_name};
use tallykeep_tlog::bundle::{Header, Reader};
use tallykeep_tlog::{Checkpoint, Event, Head, Origin, RedactedEntry, TrustPolicy};
use tallykeep_verify::{Period, verify};

use cluster::{Cluster, DAY_MS};

type Verdict = Result<String, String>;

/// Writes `files` to a temporary directory and verifies them. `is_archive` selects whether they are
/// verified as one archive directory or as separate files.
fn verdict(policy: &str, files: &[impl AsRef<[u8]>], is_archive: bool, period: Period) -> Verdict {
    let dir = tempfile::tempdir().unwrap();
    let mut paths = Vec::new();
    for (number, file) in files.iter().enumerate() {
        let name = if is_archive { name_in_archive(file.as_ref()) } else { number.to_string() };
        paths.push(dir.path().join(name));
        fs::create_dir_all(paths[number].parent().unwrap()).unwrap();
        fs::write(&paths[number], file).unwrap();
    }
    let paths = if is_archive { vec![dir.path().to_owned()] } else { paths };
    let verified = verify(&TrustPolicy::parse(policy)?, &paths, period);
    verified.map(|lines| lines.join("\n")).map_err(|findings| findings.join("\n"))
}

fn name_in_archive(bundle: &[u8]) -> String {
    let Header { from, signed, .. } = Reader::new(bundle).unwrap().header().clone();
    let Checkpoint { origin, size, root } = signed.checkpoint;
    let Origin { incarnation, title, shard, .. } = Origin::parse(&origin).unwrap();
    format!("{incarnation}/{}/{}", log_dir_name(title, shard), file_name(&(from..size), &root))
}

/// Submits the ledger to the witness, and verifies the ledger together with `files`.
fn verify_witnessed(cluster: &Cluster, files: &[String]) -> Verdict {
    cluster.witness(0);
    let files = [files, &[cluster.bundle(0, 0)]].concat();
    verify_files(cluster, &files)
}

fn verify_without_witness(cluster: &Cluster, files: &[String]) -> Verdict {
    verdict(&cluster.policy(false), files, false, Period::default())
}

/// Verifies `files` as separate files rather than as an archive. The trust policy requires a
/// cosignature from the witness.
fn verify_files(cluster: &Cluster, files: &[String]) -> Verdict {
    verdict(&cluster.policy(true), files, false, Period::default())
}

/// Verifies an archive that contains only the ledger.
fn verify_ledger_archive(cluster: &Cluster, period: Period) -> Verdict {
    verdict(&cluster.policy(true), &[cluster.bundle(0, 0)], true, period)
}

#[track_caller]
fn assert_proven(verdict: Verdict, expected: &str) {
    assert!(verdict.as_ref().is_ok_and(|text| text.contains(expected)), "{verdict:?}");
}

#[track_caller]
fn assert_rejected(verdict: Verdict, reason: &str) {
    assert!(verdict.as_ref().is_err_and(|text| text.contains(reason)), "{verdict:?}");
}

/// Returns two copies of a cluster: one after it logged the entry "theft", and one before. The
/// witness has cosigned the state that includes the entry.
fn cluster_with_theft() -> (Cluster, Cluster) {
    let mut cluster = Cluster::new(10);
    let day = cluster.open("day", "a");
    cluster.log(day, &["first"]);
    let copy = cluster.clone();
    cluster.log(day, &["theft"]);
    assert_proven(
        verify_witnessed(&cluster, &[cluster.bundle(day, 0)]),
        "had 2 entries, and these are all",
    );
    (cluster, copy)
}

#[test]
fn verifier_exits_with_0_for_a_proven_log_1_for_a_forged_log_and_2_for_a_usage_error() {
    let (cluster, mut copy) = cluster_with_theft();
    copy.log(1, &["harmless"]);
    let dir = tempfile::tempdir().unwrap();
    let files = [cluster.policy(false), cluster.bundle(1, 0), copy.bundle(1, 0)];
    for (name, text) in ["policy", "kept", "forged"].into_iter().zip(files) {
        fs::write(dir.path().join(name), text).unwrap();
    }
    for (arguments, code, expected) in [
        ("--trust-policy policy kept", 0, "Proven: the log c/0a/day/1 had 2 entries"),
        ("--trust-policy policy kept forged", 1, "NOT PROVEN: forged: fork"),
        ("--trust-policy kept kept", 1, "line 1 of the trust policy is invalid"),
        ("--trust-policy policy --since 1h --until 2h kept", 1, "--since is after --until"),
        ("--trust-policy policy", 2, "Usage: tallykeep-verify"),
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_tallykeep-verify"));
        let output = program.current_dir(&dir).args(arguments.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(if code == 0 { &output.stdout } else { &output.stderr });
        assert!(output.status.code() == Some(code) && text.contains(expected), "{output:?}");
        // The exit code is the same if the output is a closed pipe.
        let (_, closed) = std::io::pipe().unwrap();
        program.stdout(closed.try_clone().unwrap()).stderr(closed);
        assert_eq!(program.status().unwrap().code(), Some(code), "{arguments}");
    }
}

#[test]
fn verifier_rejects_a_rolled_back_log_when_given_evidence_of_its_earlier_history() {
    let (cluster, mut copy) = cluster_with_theft();
    assert_rejected(
        verify_witnessed(&copy, &[copy.bundle(1, 0)]),
        "a witnessed checkpoint is not one of this ledger",
    );
    copy.log(1, &["harmless"]);
    assert!(!copy.witness(0));
    assert_rejected(verify_witnessed(&copy, &[copy.bundle(1, 0)]), "fork");
    assert_rejected(
        verify_witnessed(&cluster, &[copy.bundle(1, 0)]),
        "the ledger has a different history",
    );
    assert_rejected(
        verify_witnessed(&cluster, &[copy.receipt(1, 1).to_text()]),
        "the ledger has a different history",
    );

    assert_proven(
        verify_without_witness(&copy, &[copy.bundle(1, 0)]),
        "anyone who controls the nodes could have rewritten",
    );
    assert_rejected(
        verify_without_witness(&copy, &[copy.bundle(1, 0), cluster.bundle(1, 0)]),
        "fork",
    );
    copy.log(1, &["later"]);
    assert_rejected(
        verify_without_witness(&copy, &[copy.bundle(1, 0), cluster.receipt(1, 1).to_text()]),
        "fork",
    );
}

#[test]
fn verification_needs_the_complete_ledger_if_the_trust_policy_requires_a_witness() {
    let (cluster, mut copy) = cluster_with_theft();
    copy.log(1, &["harmless"]);
    assert!(copy.witness(1), "the log is new to the witness");
    let alone = |file: String| verify_files(&copy, &[file]);
    assert_rejected(alone(copy.bundle(1, 0)), "give its bundle too");
    assert_rejected(alone(copy.receipt(1, 1).to_text()), "give its bundle too");
    assert_rejected(alone(cluster.bundle(0, 1)), "events 0 to 0 are missing");
}

#[test]
fn a_rewritten_log_is_rejected_even_if_the_ledger_records_its_new_root_hash() {
    for actions in [&[][..], &["harmless"], &["harmless", "later"]] {
        let (mut cluster, copy) = cluster_with_theft();
        cluster.logs[1] = copy.logs[1].clone();
        cluster.log(1, actions);
        let last = cluster.logs[1].entries.len().min(2) as u64 - 1;
        assert!(cluster.witness(0), "the ledger has only grown");
        assert_rejected(verify_witnessed(&cluster, &[cluster.bundle(1, 0)]), "fork");
        let receipt = verify_witnessed(&cluster, &[cluster.receipt(1, last).to_text()]);
        assert_rejected(receipt, if actions.len() < 2 { "fork" } else { "in another head" });
    }
}

#[test]
fn verifying_a_receipt_needs_the_full_log_if_its_checkpoint_is_not_in_the_ledger() {
    let (mut cluster, _) = cluster_with_theft();
    cluster.add(1, cluster.now_ms, r#""type":"true""#, None);
    let receipt = cluster.receipt(1, 2).to_text();
    let mut forger = cluster.clone();
    forger.logs[1].entries.pop();
    forger.add(1, forger.now_ms, r#""type":"forged""#, None);
    cluster.log(1, &["later"]);
    let forged = forger.receipt(1, 2).to_text();
    let bundle = cluster.bundle(1, 0);
    assert_proven(verify_witnessed(&cluster, &[receipt, bundle.clone()]), "as number 3 of 3");
    assert_rejected(
        verify_without_witness(&cluster, &[forged.clone(), cluster.bundle(0, 0)]),
        "give the log's bundle too",
    );
    assert_rejected(verify_witnessed(&cluster, &[forged, bundle]), "fork");
}

#[test]
fn verifier_rejects_backdating_and_early_expiry_that_witness_timestamps_prove() {
    // The operator leaves the ledger idle for five days, and then backdates an entry by five days.
    let (mut cluster, _) = cluster_with_theft();
    let old_ms = cluster.now_ms;
    cluster.now_ms += 5 * DAY_MS;
    cluster.witness(0);
    let kept = cluster.bundle(0, 0);
    cluster.now_ms = old_ms;
    cluster.log(1, &["made up"]);
    cluster.now_ms += 5 * DAY_MS;
    assert_rejected(verify_witnessed(&cluster, &[cluster.bundle(1, 0), kept]), "is backdated");
    assert_proven(verify_witnessed(&cluster, &[cluster.bundle(1, 0)]), "may have been backdated");
    let receipt = verify_witnessed(&cluster, &[cluster.receipt(1, 2).to_text()]);
    assert_proven(receipt, "The witnesses show only that it existed at 1970-04-16");

    // The operator sets the clock forward by more than the retention period, expires the entries,
    // and then sets the clock back.
    let (mut cluster, _) = cluster_with_theft();
    let from_time = cluster.now_ms + 31 * DAY_MS;
    let to_time = cluster.now_ms;
    cluster.now_ms = from_time;
    cluster.expire(1, 2);
    cluster.now_ms = to_time;
    cluster.event(&Event::ClockMoved { from_time, to_time, confirmed_time: from_time });
    cluster.now_ms += 99 * DAY_MS;
    assert_rejected(verify_witnessed(&cluster, &[]), "before it had reached the retention");

    // Shortening the retention period is allowed, but the verifier reports the change.
    let (mut cluster, _) = cluster_with_theft();
    cluster.event(&Event::Retention {
        retention_ms: 1000,
        usage_retention_ms: None,
        locked: false,
    });
    assert_proven(verify_witnessed(&cluster, &[]), "the retention was shortened from 30days to 1s");
}

#[test]
fn verifier_rejects_backdating_and_early_expiry_after_the_cluster_clock_was_set_back() {
    let (mut cluster, _) = cluster_with_theft();
    let kept = cluster.bundle(0, 0);
    let now_ms = cluster.now_ms;
    // Append a correctly dated event before the backdated one, to test that the verifier checks
    // every new event.
    cluster.head(1, Event::Head);
    cluster.set_clock(now_ms - 31 * DAY_MS);
    cluster.log(1, &["old"]);
    cluster.now_ms = now_ms;
    assert_rejected(verify_witnessed(&cluster, &[kept]), "is backdated");
    cluster.expire(1, 3);
    assert_rejected(verify_witnessed(&cluster, &[]), "before it had reached the retention");
}

#[test]
fn future_dated_entries_may_expire_once_a_witness_timestamp_proves_they_are_old_enough() {
    let mut cluster = Cluster::new(10);
    let day = cluster.open("day", "a");
    let now_ms = cluster.now_ms;
    cluster.now_ms += 900 * DAY_MS;
    cluster.log(day, &["from the future"]);
    cluster.set_clock(now_ms);
    cluster.log(day, &["later"]);
    cluster.witness(0);
    let kept = cluster.bundle(0, 0);
    cluster.now_ms += 31 * DAY_MS;
    cluster.expire(day, 2);
    assert_rejected(verify_witnessed(&cluster, &[]), "before it had reached the retention");
    assert_proven(verify_witnessed(&cluster, &[kept]), "clock was set back");
    assert_proven(verify_without_witness(&cluster, &[cluster.bundle(0, 0)]), "clock was set back");
}

#[test]
fn a_ledger_is_rejected_if_a_receipt_proves_that_it_lacks_later_events() {
    let (mut cluster, _) = cluster_with_theft();
    let old = cluster.bundle(0, 0);
    let event = cluster.hold(0);
    cluster.event(&Event::Released { hold: "case".to_owned() });
    assert_proven(verify_witnessed(&cluster, &[]), "the legal hold case was released at");
    let files = [old, cluster.receipt(0, event).to_text()];
    assert_rejected(verify_files(&cluster, &files), "has more events");
}

#[test]
fn an_expiry_or_redaction_missing_from_the_ledger_fails_verification() {
    let removals: [fn(&mut Cluster); 2] = [|it| it.expire(1, 1), |it| it.redact(1, 1)];
    for remove in removals {
        let (mut cluster, _) = cluster_with_theft();
        let before = cluster.bundle(0, 0);
        cluster.hold(0);
        remove(&mut cluster);
        cluster.witness(0);
        let files = [cluster.bundle(1, 0), before];
        let verified = verify_files(&cluster, &files);
        assert_rejected(verified, "the ledger is truncated");
    }
}

#[test]
fn verifying_a_time_range_requires_the_audit_logs_as_well_as_the_ledger() {
    let mut cluster = Cluster::new(10);
    let day = cluster.open("day", "a");
    cluster.log(day, &["theft"]);
    cluster.now_ms += DAY_MS;
    cluster.witness(0);
    let policy = cluster.policy(true);
    let ledger = cluster.bundle(0, 0);
    let period = Period { since_ms: None, until_ms: Some(cluster.now_ms - DAY_MS / 2) };
    assert_rejected(verdict(&policy, &[&ledger], false, period), "the log day/1 is missing");
}

#[test]
fn legal_hold_protects_a_log_exactly_if_it_overlaps_one_of_its_imported_runs() {
    for (held_day, is_broken) in
        [(1, false), (3, true), (5, false), (11, true), (22, true), (24, false)]
    {
        let (mut cluster, _) = cluster_with_theft();
        let log = cluster.open("imported", "02");
        for run in [[20, 23], [10, 12], [2, 4]] {
            for day in run {
                cluster.add(log, day * DAY_MS, r#""type":"t","action":"a""#, Some(cluster.now_ms));
            }
            cluster.head(log, Event::Imported);
        }
        let (start_time, end_time) = (held_day * DAY_MS, held_day * DAY_MS);
        cluster.event(&Event::Held { hold: "case".to_owned(), start_time, end_time });
        cluster.expire(log, 1);
        match is_broken {
            true => assert_rejected(verify_witnessed(&cluster, &[]), "during the legal hold case"),
            false => assert_proven(verify_witnessed(&cluster, &[]), "the ledger"),
        }
    }
}

#[test]
fn verifier_rejects_expiry_and_redaction_in_a_log_that_has_entries_under_legal_hold() {
    let (mut cluster, _) = cluster_with_theft();
    cluster.now_ms += 31 * DAY_MS;
    let mut planted = cluster.clone().with_new_witness();
    cluster.hold(cluster.now_ms);
    let mut without_held_entries = cluster.clone().with_new_witness();
    cluster.log(1, &["held"]);
    cluster.expire(1, 1);
    assert_rejected(verify_witnessed(&cluster, &[]), "during the legal hold case");
    without_held_entries.expire(1, 1);
    assert_proven(verify_witnessed(&without_held_entries, &[]), "the ledger");

    let entries = vec![RedactedEntry { index: 2, id: "e2".to_owned() }];
    let event = planted.event(&Event::Redacted { shard: 1, entries });
    planted.hold(planted.now_ms);
    planted.log(1, &["held"]);
    planted.hide(1, 2, event);
    assert_rejected(
        verify_witnessed(&planted, &[planted.bundle(1, 0)]),
        "during the legal hold case",
    );
}

#[test]
fn early_expiry_is_tolerated_only_for_entries_before_the_verified_time_range() {
    let (mut cluster, _) = cluster_with_theft();
    cluster.now_ms += DAY_MS;
    let period = Period { since_ms: Some(cluster.now_ms - 1000), until_ms: None };
    let mut early = cluster.clone().with_new_witness();
    let check = |cluster: &mut Cluster, entries| {
        cluster.expire(1, entries);
        cluster.witness(0);
        verdict(&cluster.policy(true), &[cluster.bundle(1, 0), cluster.bundle(0, 0)], false, period)
    };
    assert_proven(check(&mut early, 1), "were allowed to expire");
    cluster.add(1, cluster.now_ms - 2000, r#""type":"t""#, Some(cluster.now_ms));
    cluster.head(1, Event::Imported);
    assert_rejected(check(&mut cluster, 3), "entry 3 was removed before");
}

#[test]
fn verifier_reports_a_missing_log_even_if_its_ledger_event_is_backdated() {
    let mut cluster = Cluster::new(10);
    let log = cluster.open("tenant", "a");
    cluster.now_ms += DAY_MS / 2;
    cluster.add(log, cluster.now_ms, r#""type":"theft""#, None);
    cluster.head(log, |head| Event::Head(Head { first_time: Some(1), last_time: 1, ..head }));
    cluster.now_ms += DAY_MS;
    cluster.witness(0);
    let period = Period { since_ms: Some(100 * DAY_MS), until_ms: Some(101 * DAY_MS - 1) };
    assert_rejected(verify_ledger_archive(&cluster, period), "is missing");
}

#[test]
fn verifier_rejects_early_expiry_of_entries_whose_ledger_event_is_falsely_dated() {
    let expire_at_once = |mut cluster: Cluster, log, event: fn(Head) -> Event, kept: &[String]| {
        cluster.add(log, cluster.now_ms - 31 * DAY_MS, r#""type":"theft""#, None);
        cluster.head(log, event);
        cluster.expire(log, 1);
        verify_witnessed(&cluster, kept)
    };
    let mut cluster = Cluster::new(10);
    let log = cluster.open("tenant", "a");
    let new = || cluster.clone().with_new_witness();
    assert_rejected(expire_at_once(new(), log, Event::Head, &[]), "false times");
    let undated = |head| Event::Head(Head { first_time: None, ..head });
    assert_rejected(expire_at_once(new(), log, undated, &[]), "false times");
    for import in [Event::Imported, Event::Sealed] {
        let expected =
            "entries of the log tenant/1 have expired 0ms after the ledger recorded them";
        assert_proven(expire_at_once(new(), log, import, &[]), expected);
    }

    // The witness cosigns the ledger while the audit log is still empty. The operator then adds an
    // entry dated 31 days earlier. The cosignature's timestamp proves that this date is false.
    cluster.now_ms += 40 * DAY_MS;
    cluster.witness(0);
    let kept = [cluster.bundle(0, 0)];
    assert_rejected(expire_at_once(cluster, log, Event::Head, &kept), "is backdated");
}

#[test]
fn a_backdated_entry_is_rejected_even_if_the_ledger_marks_its_log_as_imported_or_sealed() {
    for event in [Event::Imported, Event::Sealed] {
        let (mut cluster, _) = cluster_with_theft();
        let old_ms = cluster.now_ms;
        cluster.now_ms += 5 * DAY_MS;
        cluster.witness(0);
        let kept = cluster.bundle(0, 0);
        cluster.add(1, old_ms, r#""type":"made up""#, None);
        cluster.head(1, event);
        for file in [cluster.bundle(1, 0), cluster.receipt(1, 2).to_text()] {
            assert_rejected(
                verify_witnessed(&cluster, &[file, kept.clone()]),
                "entry 3 is backdated",
            );
        }
    }
}

#[test]
fn verifying_a_receipt_detects_that_its_entry_was_expired_early() {
    let mut cluster = Cluster::new(10);
    let log = cluster.open("tenant", "a");
    cluster.add(log, cluster.now_ms, r#""type":"old""#, None);
    cluster.now_ms += 31 * DAY_MS;
    cluster.log(log, &["theft", "later"]);
    let receipt = cluster.receipt(log, 1).to_text();
    cluster.expire(log, 2);
    assert_rejected(verify_witnessed(&cluster, &[receipt]), "entry 2 was removed before");
}

#[test]
fn a_redaction_during_a_legal_hold_is_detected_from_the_ledger_alone() {
    let (mut cluster, _) = cluster_with_theft();
    cluster.hold(cluster.now_ms);
    cluster.redact(1, 0);
    assert_proven(verify_witnessed(&cluster, &[]), "the ledger");
    cluster.redact(1, 1);
    assert_rejected(
        verify_witnessed(&cluster, &[]),
        "entry 2 was removed during the legal hold case",
    );
}

#[test]
fn verifier_reports_a_missing_log_even_if_the_ledger_recorded_its_entries_days_late() {
    let mut cluster = Cluster::new(10);
    let log = cluster.open("tenant", "a");
    cluster.add(log, cluster.now_ms, r#""type":"theft""#, None);
    cluster.now_ms += 2 * DAY_MS;
    cluster.head(log, |head| {
        Event::Head(Head { first_time: Some(102 * DAY_MS), last_time: 102 * DAY_MS, ..head })
    });
    assert_rejected(
        verify_witnessed(&cluster, &[cluster.receipt(log, 0).to_text()]),
        "false times",
    );
    let period = Period { since_ms: None, until_ms: Some(101 * DAY_MS) };
    assert_rejected(verify_ledger_archive(&cluster, period), "is missing");
}

#[test]
fn verifier_reports_missing_entries_even_if_their_ledger_event_is_future_dated() {
    let mut cluster = Cluster::new(10);
    let tenant = cluster.open("tenant", "a");
    cluster.log(tenant, &["first"]);
    let first = cluster.bundle(tenant, 0);
    let now_ms = cluster.now_ms;
    cluster.now_ms += 3 * DAY_MS;
    cluster.log(tenant, &["theft"]);
    cluster.now_ms = now_ms + DAY_MS;
    cluster.witness(0);
    let kept = cluster.bundle(0, 0);
    cluster.now_ms += 9 * DAY_MS;
    cluster.witness(0);
    let period = Period { since_ms: Some(100 * DAY_MS), until_ms: Some(101 * DAY_MS - 1) };
    let files = [first, kept, cluster.bundle(0, 0)];
    assert_rejected(verdict(&cluster.policy(true), &files, false, period), "entries 2 to 2");
}

#[test]
fn a_log_missing_from_the_archive_is_detected_even_if_its_ledger_event_is_future_dated() {
    let mut cluster = Cluster::new(10);
    let tenant = cluster.open("tenant", "a");
    let now_ms = cluster.now_ms;
    cluster.add(tenant, now_ms, r#""type":"theft""#, None);
    cluster.now_ms += 400 * DAY_MS;
    cluster.head(tenant, Event::Head);
    cluster.set_clock(now_ms);
    cluster.now_ms += 10 * DAY_MS;
    assert_proven(
        verify_witnessed(&cluster, &[]),
        "no archive was given, so 1 of the ledger's logs",
    );
    let archive = verify_ledger_archive(&cluster, Period::default());
    assert_rejected(archive, "the log tenant/1 is missing");
}

#[test]
fn only_the_ledgers_own_directory_is_verified_without_the_other_logs() {
    let mut cluster = Cluster::new(10);
    let day = cluster.open("day", "a");
    cluster.log(day, &["theft"]);
    cluster.now_ms += 3 * DAY_MS;
    cluster.witness(0);
    let policy = TrustPolicy::parse(&cluster.policy(true)).unwrap();
    let archive = tempfile::tempdir().unwrap();
    let bundle = cluster.bundle(0, 0);
    let file = archive.path().join(name_in_archive(bundle.as_bytes()));
    let own = file.parent().unwrap();
    let is_proven =
        |dir: &std::path::Path| verify(&policy, &[dir.into()], Period::default()).is_ok();
    fs::create_dir_all(own).unwrap();
    assert!(!is_proven(own));
    fs::write(&file, bundle).unwrap();
    assert!(is_proven(own) && !is_proven(archive.path()));
}

#[test]
fn verification_rejects_an_empty_ledger() {
    let mut cluster = Cluster::new(10);
    cluster.logs[0].entries.clear();
    let period = Period { since_ms: None, until_ms: Some(DAY_MS) };
    assert_rejected(verify_ledger_archive(&cluster, period), "too few");
}

#[test]
fn verifier_rejects_a_log_presented_in_place_of_another_with_the_same_name() {
    let (mut cluster, _) = cluster_with_theft();
    let mut same_place = cluster.clone();
    cluster.now_ms += DAY_MS;
    let other = cluster.open("day", "b");
    let mut backdated = cluster.clone();
    cluster.log(other, &["first"]);
    cluster.witness(0);
    let bundle = cluster.bundle(other, 0);
    let receipt = cluster.receipt(other, 0).to_text();
    assert_rejected(
        verify_witnessed(&cluster, std::slice::from_ref(&bundle)),
        "another log with the same name: day/1",
    );
    assert_proven(
        verify_witnessed(&cluster, &[bundle, cluster.bundle(1, 0)]),
        "day/2 had 1 entries",
    );
    assert_proven(verify_witnessed(&cluster, &[receipt]), "another log with the same name: day/1");

    let files = [cluster.bundle(other, 0), cluster.bundle(0, 0)];
    let archive = verdict(&cluster.policy(true), &files, true, Period::default());
    assert_proven(archive, "another log with the same name: day/1");

    let mut misspelt = same_place.clone().with_new_witness();
    misspelt.open("d%61y", "b");
    assert_rejected(verify_witnessed(&misspelt, &[]), "the malformed name d%61y");

    backdated.logs[other].entries = vec![backdated.logs[1].entries[0].clone()];
    backdated.head(other, Event::Head);
    let unwitnessed =
        |cluster: &Cluster, file| verify_without_witness(cluster, &[file, cluster.bundle(0, 0)]);
    backdated = backdated.with_new_witness();
    assert_rejected(unwitnessed(&backdated, backdated.bundle(other, 0)), "entry 1 is dated");
    assert_rejected(
        unwitnessed(&backdated, backdated.receipt(other, 0).to_text()),
        "entry 1 is dated",
    );

    same_place = same_place.with_new_witness();
    same_place.open("day", "a");
    assert_rejected(verify_witnessed(&same_place, &[]), "opens the log day a second time");
}

#[test]
fn a_log_truncated_at_either_end_is_rejected() {
    let (mut cluster, copy) = cluster_with_theft();
    assert_rejected(
        verify_witnessed(&cluster, &[copy.bundle(1, 0)]),
        "is truncated: no valid file has its entries 2 to 2",
    );
    assert_rejected(verify_witnessed(&cluster, &[cluster.bundle(1, 1)]), "entries 1 to 1");
    assert_rejected(verify_without_witness(&cluster, &[cluster.bundle(1, 1)]), "entries 1 to 1");
    assert_proven(
        verify_witnessed(&cluster, &[cluster.bundle(1, 1), copy.bundle(1, 0)]),
        "had 2 entries",
    );

    cluster.log(1, &["new"]);
    let files = [cluster.bundle(1, 0), cluster.bundle(0, 0)];
    assert_rejected(verify_files(&cluster, &files), "signed only 5 of the ledger's 6");
}

#[test]
fn entry_texts_may_be_missing_only_after_a_valid_redaction_or_expiry() {
    let (cluster, _) = cluster_with_theft();
    let check = |change: &dyn Fn(&mut Cluster)| {
        let mut cluster = cluster.clone().with_new_witness();
        change(&mut cluster);
        verify_witnessed(&cluster, &[cluster.bundle(1, 0)])
    };
    let age = |cluster: &mut Cluster| cluster.now_ms += 31 * DAY_MS;
    assert_proven(check(&|it| it.redact(1, 1)), "The texts of 1 were redacted");
    assert_rejected(check(&|it| it.hide(1, 1, 2)), "no entry needs it");
    assert_rejected(
        check(&|it| (it.redact(1, 0), it.hide(1, 1, 5)).0),
        "it has not redacted entry 2",
    );
    assert_rejected(check(&|it| (it.hold(0), it.redact(1, 1)).1), "during the legal hold case");
    for entries in [1, 2] {
        assert_proven(check(&|it| (age(it), it.expire(1, entries)).0), "have expired");
        assert_rejected(check(&|it| it.expire(1, entries)), "before it had reached the retention");
        assert_rejected(
            check(&|it| (it.hold(0), age(it), it.expire(1, entries)).1),
            "legal hold case",
        );
    }
    let without_bundle = |change: &dyn Fn(&mut Cluster)| {
        let mut cluster = cluster.clone().with_new_witness();
        change(&mut cluster);
        verify_witnessed(&cluster, &[])
    };
    let lengthen = |cluster: &mut Cluster| {
        cluster.event(&Event::Retention {
            retention_ms: 99 * DAY_MS,
            usage_retention_ms: None,
            locked: false,
        })
    };
    for entries in [1, 2] {
        assert_rejected(
            without_bundle(&|it| (it.hold(0), age(it), it.expire(1, entries)).1),
            "legal hold",
        );
        assert_rejected(
            without_bundle(&|it| (it.set_clock(it.now_ms - 1), it.expire(1, entries)).0),
            "the retention",
        );
        assert_rejected(
            without_bundle(&|it| (age(it), lengthen(it), it.expire(1, entries)).0),
            "the retention",
        );
    }
    assert_proven(
        without_bundle(&|it| (age(it), it.expire(1, 2), it.redact(1, 0)).0),
        "the ledger",
    );
    assert_rejected(
        without_bundle(&|it| (age(it), it.expire(1, 2), it.hold(0), it.redact(1, 0)).0),
        "legal hold",
    );
    let unopened = Event::Redacted { shard: 9, entries: Vec::new() };
    assert_rejected(without_bundle(&|it| _ = it.event(&unopened)), "not open");
    let old = |head| Event::Expired(Head { last_time: 0, ..head });
    assert_rejected(without_bundle(&|it| it.head(1, old)), "fork");
    let in_the_future = |cluster: &mut Cluster| {
        let now_ms = cluster.now_ms;
        (age(cluster), cluster.expire(1, 2), cluster.now_ms = now_ms).0
    };
    assert_rejected(without_bundle(&in_the_future), "the ledger's last event is dated");
    let shorten = |cluster: &mut Cluster| {
        cluster.event(&Event::Retention {
            retention_ms: DAY_MS,
            usage_retention_ms: None,
            locked: true,
        });
        cluster.event(&Event::Retention {
            retention_ms: 1,
            usage_retention_ms: None,
            locked: true,
        });
    };
    assert_rejected(check(&shorten), "undoes a locked retention");
}

#[test]
fn verification_reports_that_an_entry_was_imported() {
    let mut cluster = Cluster::new(10);
    let day = cluster.open("day", "a");
    cluster.add(day, 5, r#""type":"t""#, Some(cluster.now_ms));
    cluster.head(day, Event::Imported);
    let receipt = cluster.receipt(day, 0).to_text();
    assert_proven(
        verify_witnessed(&cluster, &[receipt]),
        "It was imported at 1970-04-11T00:00:00.000Z. Its own time is only",
    );
    assert_proven(verify_without_witness(&cluster, &[cluster.bundle(day, 0)]), "1 were imported");
}

#[test]
fn an_archive_must_contain_every_log_of_the_verified_time_range() {
    let mut cluster = Cluster::new(10);
    let mut files = Vec::new();
    let mut ledger = 0;
    let named = cluster.open("tenant", "t");
    for day in 0..3 {
        cluster.now_ms = (100 + day) * DAY_MS + 700_000;
        let shard = cluster.open(&format!("day{day}"), &day.to_string());
        cluster.log(shard, &["a", "b"]);
        cluster.log(named, &["c"]);
        cluster.now_ms = (101 + day) * DAY_MS + 600_000;
        for (shard, from, size) in [(shard, 0, 2), (named, day, day + 1)] {
            files.push(cluster.bundle(shard, from));
            cluster.event(&Event::Archived { shard: shard as u64, from, size });
        }
        if day == 2 {
            cluster.log(named, &["not archived yet"]);
        }
        cluster.witness(0);
        files.push(
            cluster.bundle(0, std::mem::replace(&mut ledger, cluster.logs[0].entries.len() as u64)),
        );
    }
    let without = |omitted: &[usize], since: Option<u64>, until: Option<u64>| {
        let files: Vec<_> = (0..)
            .zip(&files)
            .filter(|(at, _)| !omitted.contains(at))
            .map(|(_, file)| file)
            .collect();
        let period = Period {
            since_ms: since.map(|day| day * DAY_MS),
            until_ms: until.map(|day| (day + 1) * DAY_MS - 1),
        };
        verdict(&cluster.policy(true), &files, true, period)
    };
    assert_proven(without(&[], None, None), "except for 1 newer entries that are not archived yet");
    assert_proven(without(&[], Some(100), Some(102)), "the archive has 4 logs");
    assert_rejected(without(&[3], None, None), "the log day1/3 is missing");
    assert_rejected(
        without(&[4], None, None),
        "the log tenant/1 has a gap: no valid file has its entries 2 to 2",
    );
    assert_rejected(without(&[7], None, None), "the log tenant/1 is truncated");
    assert_rejected(without(&[5], None, None), "the ledger's events");
    assert_rejected(without(&[2, 5, 8], None, None), "no file contains the ledger");
    assert_rejected(without(&[6, 7, 8], None, Some(102)), "the ledger is truncated");
    assert_proven(without(&[4], Some(102), Some(102)), "tenant/1: entries 1 to 1, 3 to 3.");
    assert_proven(without(&[0, 1, 6, 7], Some(101), Some(101)), "the archive has 2 logs");

    // Entries that never reach the archive are eventually reported as missing.
    cluster.now_ms += 3 * DAY_MS;
    cluster.witness(0);
    files.push(cluster.bundle(0, ledger));
    assert_rejected(
        verdict(&cluster.policy(true), &files, true, Period::default()),
        "entries 4 to 4",
    );
}

#[test]
fn the_verdict_counts_each_redacted_entry_once_if_files_overlap() {
    let (mut cluster, _) = cluster_with_theft();
    cluster.redact(1, 0);
    cluster.witness(0);
    let earlier = cluster.bundle(1, 0);
    cluster.redact(1, 1);
    cluster.log(1, &["third"]);
    cluster.witness(0);
    let files = [earlier, cluster.bundle(1, 0), cluster.bundle(0, 0)];
    assert_proven(
        verdict(&cluster.policy(true), &files, true, Period::default()),
        "is missing. However, the texts of 2 entries in these logs were redacted.",
    );
}

#[test]
fn an_archive_is_rejected_if_two_files_have_swapped_paths() {
    let (mut cluster, _) = cluster_with_theft();
    let other = cluster.open("next", "b");
    cluster.log(other, &["first", "second"]);
    cluster.witness(0);
    let bundles = [0, 1, 2].map(|shard| cluster.bundle(shard, 0));
    let check = |positions: [usize; 3]| {
        let dir = tempfile::tempdir().unwrap();
        for (bundle, position) in bundles.iter().zip(positions) {
            let path = dir.path().join(name_in_archive(bundles[position].as_bytes()));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bundle).unwrap();
        }
        let policy = TrustPolicy::parse(&cluster.policy(true)).unwrap();
        let verified = verify(&policy, &[dir.path().to_owned()], Period::default());
        verified.map(|lines| lines.join("\n")).map_err(|findings| findings.join("\n"))
    };
    assert_proven(check([0, 1, 2]), "the archive has 2 logs");
    assert_rejected(check([0, 2, 1]), "moved or renamed: in an archive it is day.1/0-2.");
}

#[test]
fn verification_treats_a_restore_that_lost_entries_as_a_forked_history() {
    let (cluster, copy) = cluster_with_theft();
    for (mut restored, has_lost) in [(cluster.clone(), false), (copy.with_new_witness(), true)] {
        restored.seed = 20;
        restored.now_ms = 101 * DAY_MS;
        restored.event(&Event::Cluster { incarnation: "14".to_owned() });
        restored.witness(0);
        let files = [cluster.bundle(0, 0), cluster.bundle(1, 0), restored.bundle(0, 0)];
        let check = |policy: &str, since_ms| {
            verdict(policy, &files, true, Period { since_ms, until_ms: None })
        };
        match has_lost {
            true => assert_rejected(check(&restored.policy(true), None), "fork"),
            false => {
                assert_proven(check(&restored.policy(true), None), "the cluster was restored at")
            }
        }
        assert_proven(check(&restored.policy(true), Some(101 * DAY_MS + 1)), "restored");
        let period = Period { since_ms: Some(101 * DAY_MS + 1), until_ms: None };
        assert_eq!(
            verdict(&restored.policy(true), &files, false, period).is_err(),
            has_lost,
            "named files are checked"
        );
        assert_rejected(
            check(&cluster.policy(true), None),
            "no log of the trust policy has signed",
        );
    }
}
