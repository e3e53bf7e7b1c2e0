//! Tests that a trust policy stays valid across node replacements, restores and witness outages.

use tallykeep_tlog::Event;
use tallykeep_verify::Period;

use crate::cluster::{Cluster, DAY_MS};
use crate::{Verdict, assert_proven, assert_rejected, verdict};

/// Returns a cluster and its initial trust policy. The cluster has one audit log (shard 1) with one
/// entry.
fn new_cluster(needs_witness: bool) -> (Cluster, String) {
    let mut cluster = Cluster::new(10);
    cluster.announce(&[1, 2, 3]);
    let day = cluster.open("day", "a");
    cluster.log(day, &["first"]);
    let policy = cluster.policy(needs_witness);
    (cluster, policy)
}

/// Replaces nodes 1 to 3 with nodes 4 to 6, one at a time. At each step, the two unchanged nodes
/// endorse the new set of signing keys.
fn replace_all_nodes(cluster: &mut Cluster) {
    for new in 4..=6 {
        cluster.announce(&[new - 2, new - 1, new]);
        cluster.endorse(&[new - 2, new - 1]);
    }
}

fn verify_log(policy: &str, cluster: &Cluster) -> Verdict {
    verdict(policy, &[cluster.bundle(1, 0), cluster.bundle(0, 0)], false, Period::default())
}

#[test]
fn a_trust_policy_stays_valid_after_all_nodes_are_replaced() {
    let (mut cluster, policy) = new_cluster(false);
    replace_all_nodes(&mut cluster);
    cluster.log(1, &["second"]);
    assert_proven(verify_log(&policy, &cluster), "had 2 entries, and these are all");
    assert_proven(
        verify_log(&policy, &cluster),
        "previous nodes endorsed the keys of the nodes 4, 5, 6",
    );
    assert_proven(verify_log(&cluster.policy(false), &cluster), "had 2 entries");
    let alone = verdict(&policy, &[cluster.bundle(1, 0)], false, Period::default());
    assert_rejected(alone, "give the ledger's bundle too");
}

#[test]
fn a_minority_of_nodes_cannot_endorse_new_keys() {
    let (mut cluster, policy) = new_cluster(false);
    for new in [[3, 4, 5], [4, 5, 6]] {
        cluster.announce(&new);
        cluster.endorse(&[3, 4, 5, 6]);
        assert_rejected(verify_log(&policy, &cluster), "too few nodes");
    }
}

#[test]
fn a_key_endorsement_copied_into_a_forked_ledger_is_rejected() {
    let (mut cluster, policy) = new_cluster(false);
    let mut forged = cluster.clone();
    cluster.log(1, &["theft"]);
    forged.log(1, &["harmless"]);
    cluster.announce(&[4, 5, 6]);
    forged.announce(&[4, 5, 6]);
    forged.event(&cluster.endorse(&[1, 2]));
    assert_proven(verify_log(&policy, &cluster), "had 2 entries");
    assert_rejected(verify_log(&policy, &forged), "too few nodes");
}

#[test]
fn keys_of_replaced_nodes_cannot_sign_or_endorse_a_later_ledger() {
    let (mut cluster, old) = new_cluster(false);
    replace_all_nodes(&mut cluster);
    let new = cluster.policy(false);
    cluster.nodes = vec![1, 2, 3];
    assert_rejected(verify_log(&old, &cluster), "too few nodes");
    cluster.announce(&[7, 8, 9]);
    cluster.endorse(&[1, 2, 3]);
    assert_rejected(verify_log(&old, &cluster), "too few nodes");
    assert_rejected(verify_log(&new, &cluster), "too few nodes");
}

#[test]
fn a_restored_cluster_is_trusted_only_if_the_recovery_key_endorses_it() {
    let (cluster, policy) = new_cluster(true);
    let mut restored = cluster.restore(20);
    restored.endorse(&[1, 2, 3]);
    restored.witness(0);
    assert_rejected(verify_log(&policy, &restored), "the cluster was restored at");
    restored.endorse_by_recovery_key();
    replace_all_nodes(&mut restored);
    assert_rejected(verify_log(&policy, &restored.clone().with_new_witness()), "witnesses");
    restored.witness(0);
    assert_proven(verify_log(&policy, &restored), "the cluster was restored at");
    assert_proven(verify_log(&policy, &restored), "the recovery key endorsed");
}

#[test]
fn verifier_warns_that_a_recovery_key_endorsement_does_not_prove_earlier_history() {
    let note =
        "restored or lost its keys. Only a ledger kept from before proves the earlier history";
    let (real, policy) = new_cluster(false);
    let mut forged = Cluster::new(5);
    forged.announce(&[1, 2, 3]);
    forged.endorse_by_recovery_key();
    let day = forged.open("day", "a");
    forged.log(day, &["forged"]);
    assert_proven(verify_log(&policy, &forged), note);
    // The verifier cannot tell the forgery from a real restore, so it warns about both. Given the
    // original ledger as well, it must reject the forgery.
    let files = [forged.bundle(1, 0), forged.bundle(0, 0), restore(&real, 20).bundle(0, 0)];
    let (Ok(report) | Err(report)) = verdict(&policy, &files, false, Period::default());
    assert_eq!(report.matches(note).count(), 2, "{report}");
    let files = [forged.bundle(0, 0), real.bundle(0, 0)];
    assert_rejected(verdict(&policy, &files, false, Period::default()), note);
}

#[test]
fn a_restore_that_lost_entries_fails_verification_only_for_the_affected_time_range() {
    let (mut cluster, policy) = new_cluster(true);
    cluster.now_ms += 2 * DAY_MS;
    let backup = cluster.clone();
    let archived = cluster.bundle(1, 0);
    let lost = cluster.open("lost", "b");
    cluster.log(lost, &["a", "b"]);
    cluster.witness(0);
    let mut restored = backup.restore(20);
    restored.endorse_by_recovery_key();
    restored.witness(0);
    let files = [archived, cluster.bundle(0, 0), restored.bundle(0, 0)];
    let verify = |until_ms| verdict(&policy, &files, true, Period { since_ms: None, until_ms });
    assert_proven(verify(Some(101 * DAY_MS)), "the cluster was restored at");
    assert_rejected(verify(None), "the cluster was restored at");
    assert_rejected(verify(None), "the restore has lost entries 1 to 2 of the log lost/2");
}

#[test]
fn entries_that_the_witness_cosigned_before_its_outage_still_verify() {
    let (mut cluster, policy) = new_cluster(true);
    cluster.now_ms += 2 * DAY_MS;
    cluster.witness(0);
    let later = cluster.open("later", "b");
    cluster.log(later, &["unwitnessed"]);
    cluster.now_ms += 2 * DAY_MS;
    let files = [1, later, 0].map(|shard| cluster.bundle(shard, 0));
    let verify = |until_ms| verdict(&policy, &files, true, Period { since_ms: None, until_ms });
    assert_proven(verify(Some(101 * DAY_MS)), "day/1: entries 1 to 1");
    assert_rejected(verify(Some(103 * DAY_MS)), "the ledger is truncated");
    assert_rejected(verify(None), "give --until");
}

#[test]
fn verifier_output_lists_node_keys_that_were_added_and_later_removed() {
    let (mut cluster, policy) = new_cluster(false);
    cluster.announce(&[1, 2, 3, 7, 8, 9, 10]);
    cluster.announce(&[1, 2, 3]);
    assert_proven(verify_log(&policy, &cluster), "nodes 1, 2, 3, 7, 8, 9, 10 were replaced");
}

/// Restores a cluster from `backup`. The recovery key endorses the new signing keys, and the
/// witness cosigns the new ledger.
fn restore(backup: &Cluster, seed: u8) -> Cluster {
    let mut restored = backup.clone().restore(seed);
    restored.endorse_by_recovery_key();
    restored.witness(0);
    restored
}

#[test]
fn verification_fails_if_the_old_cluster_keeps_writing_after_a_restore() {
    let (mut stolen, policy) = new_cluster(true);
    let restored = restore(&stolen, 20);
    stolen.now_ms += 5 * DAY_MS;
    stolen.log(1, &["forged"]);
    stolen.witness(0);
    let files = [stolen.bundle(1, 0), stolen.bundle(0, 0), restored.bundle(0, 0)];
    for since_ms in [None, Some(104 * DAY_MS)] {
        let period = Period { since_ms, until_ms: None };
        assert_rejected(verdict(&policy, &files, false, period), "continues after a restore");
    }
}

#[test]
fn verification_rejects_missing_entries_in_a_log_from_before_a_restore() {
    let (mut cluster, policy) = new_cluster(true);
    let restored = restore(&cluster, 20);
    cluster.log(1, &["second"]);
    cluster.witness(0);
    let verify = |from| {
        let files = [cluster.bundle(1, from), cluster.bundle(0, 0), restored.bundle(0, 0)];
        verdict(&policy, &files, false, Period::default())
    };
    assert_proven(verify(0), "the restore has lost entries 2 to 2 of the log day/1");
    assert_rejected(verify(1), "no valid file has its entries 1 to 1");
}

#[test]
fn files_left_by_an_abandoned_restore_do_not_fail_verification_of_a_later_time_range() {
    let (cluster, policy) = new_cluster(true);
    let abandoned = cluster.clone().restore(20);
    let mut restored = restore(&cluster, 30);
    restored.now_ms += 5 * DAY_MS;
    restored.witness(0);
    let files = [cluster.bundle(1, 0), abandoned.bundle(0, 0), restored.bundle(0, 0)];
    let verify = |since_ms| verdict(&policy, &files, true, Period { since_ms, until_ms: None });
    assert_proven(verify(Some(103 * DAY_MS)), "Not checked");
    assert_rejected(verify(None), "no log of the trust policy has signed");
}

#[test]
fn a_clock_jump_does_not_fail_verification_of_an_earlier_time_range() {
    let (mut cluster, policy) = new_cluster(true);
    cluster.now_ms += 2 * DAY_MS;
    cluster.witness(0);
    let earlier = cluster.bundle(0, 0);
    let event = Event::Released { hold: "case".to_owned() };
    cluster.hold(0);
    cluster.add(0, 200 * DAY_MS, &event.json_fields(), None);
    cluster.witness(0);
    let files = [cluster.bundle(1, 0), earlier, cluster.bundle(0, 0)];
    let verify = |until_ms| verdict(&policy, &files, true, Period { since_ms: None, until_ms });
    assert_proven(verify(Some(101 * DAY_MS)), "day/1: entries 1 to 1");
    assert_rejected(verify(None), "the ledger's last event is dated");
}
