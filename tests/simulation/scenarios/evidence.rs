//! Tests that the simulation detects violations of the audit log's invariants. Each test injects a specific fault or
//! planted bug, and asserts which invariant is reported.

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_api_types::Change;

use crate::auditors::{self, AuditRequest, send_audit_request};
use crate::environment::host::{Host, NODES};
use crate::environment::outside::{FOREVER, Service};
use crate::environment::witness;
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::invariants::{archived, erased, liveness, trees};
use crate::scenarios::health::{Cluster, first_violation};

/// A seed whose run enables the signing, witnessing and erasure of audit logs.
const SEED: u64 = 6;
/// A seed whose run enables the archiving of audit logs, as well as their signing, witnessing and erasure.
const ARCHIVE_SEED: u64 = 2;
const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    async fn send(&self, host: &Host, request: AuditRequest) -> bool {
        send_audit_request(&self.world, &self.hosts, host, request).await
    }

    async fn log_secret(&self) -> auditors::Secret {
        assert!(self.send(&self.hosts[0], AuditRequest::Log { is_named: true }).await);
        auditors::last_secret(&self.world)
    }

    async fn finish(&self) {
        if let Err((invariant, details)) = auditors::finish(&self.world, &self.hosts).await {
            self.world.violate(invariant, details);
        }
    }

    async fn finish_archiving(&self) {
        if let Err((invariant, details)) = archived::finish(&self.world, &self.hosts).await {
            self.world.violate(invariant, details);
        }
    }

    fn make_unreachable(&self, service: Service) {
        lock(&self.world.outages).0.insert(service, FOREVER);
    }

    /// Cuts the power to all hosts. Then calls `change` on each host and restarts that host.
    async fn while_down(&self, mut change: impl FnMut(&Host)) {
        self.hosts.iter().for_each(|host| _ = host.kill(true));
        for host in &*self.hosts {
            change(host);
            host.start().await;
        }
        assert_eq!(liveness::wait_for_service(&self.world, &self.hosts).await.err(), None);
    }
}

/// Returns the first invariant that `scenario` violates.
fn violated_in<F: Future<Output = ()>>(
    seed: u64,
    planted: Planted,
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) -> Option<&'static str> {
    let violation = first_violation(seed, planted, |_| (), scenario)?;
    println!("{violation:?}");
    Some(violation.invariant)
}

/// Starts a cluster that has the `planted` bugs. Then logs an audit entry, redacts it and requests its receipt. Returns
/// the first violated invariant, if any.
fn violated_by(planted: Planted) -> Option<&'static str> {
    let scenario = async |cluster: Cluster| {
        let secret = cluster.log_secret().await;
        cluster.send(cluster.leader(), AuditRequest::Redact(secret)).await;
        cluster.finish().await;
    };
    violated_in(SEED, planted, scenario)
}

#[test]
fn audit_entry_still_has_a_valid_receipt_after_its_text_is_erased() {
    assert_eq!(violated_by(Planted::default()), None);
}

/// Regression test for seed 8270718. The leader and one follower sign a checkpoint, and that follower is replaced while
/// the leader waits for the third signature. Only one of the current voters has then signed it.
#[test]
fn checkpoint_is_signed_again_if_a_voter_was_replaced_during_its_signing() {
    let scenario = async |cluster: Cluster, delay_ms: u64| {
        let [leader, leaving, slow] = cluster.roles().await;
        let node = leader.process().expect("the node is running").node.clone();
        let joining = Host::new(NODES + 1, cluster.world.clone(), cluster.network.clone());
        let id = joining.id;
        joining.enlist();
        joining.start().await;
        let add = Change::Add { id, http: Host::http(id), peer: joining.peer(), standby: false };
        node.change_membership(add).await.expect("the learner is added");
        sleep(5 * SECOND).await;

        cluster.network.slow_down(slow.id, leader.id, 100);
        let request_checkpoint = async || {
            let secret = auditors::last_secret(&cluster.world);
            assert!(cluster.send(leader, AuditRequest::Checkpoint(Some(secret))).await);
        };
        let keep_signing = async {
            while !node.voters().contains(&id) {
                assert!(cluster.send(leader, AuditRequest::Log { is_named: true }).await);
                request_checkpoint().await;
            }
        };
        let replace = async {
            sleep(Duration::from_millis(delay_ms)).await;
            let promote = Change::Promote { id, instead_of: Some(leaving.id), force: false };
            node.change_membership(promote).await.expect("the learner is promoted");
        };
        tokio::join!(replace, keep_signing);
        sleep(SECOND).await;
        request_checkpoint().await;
    };
    // The leader waits for 50 ms, so one of these replacements falls into that wait.
    for delay_ms in [10, 30, 50] {
        let violated = violated_in(SEED, Planted::default(), move |it| scenario(it, delay_ms));
        assert_eq!(violated, None, "after {delay_ms} ms");
    }
}

#[test]
fn simulation_detects_planted_bug_that_lets_the_leader_sign_checkpoints_alone() {
    let planted = Planted { signs_alone: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::VERIFIES));
}

#[test]
fn simulation_detects_planted_bug_that_stops_nodes_from_cosigning_checkpoints() {
    let planted = Planted { never_cosigns: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::SIGNING_FINISHES));
}

#[test]
fn simulation_detects_planted_bug_that_leaves_redacted_text_in_raft_log_files() {
    let planted = Planted { keeps_purged_entries: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(erased::INVARIANT));
}

#[test]
fn simulation_detects_planted_bug_that_prevents_erasure_of_redacted_text() {
    let planted = Planted { never_erases: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::ERASURE_FINISHES));
}

/// Rewrites the audit log as a dishonest operator could: restores all disks from earlier copies, then logs different
/// entries.
async fn rewrite_history(cluster: &Cluster) {
    cluster.world.tolerate("replicas are equal at equal index");
    cluster.world.tolerate("no two leaders in a term");
    cluster.log_secret().await;
    sleep(SECOND).await;
    let mut copies = Vec::new();
    cluster.while_down(|host| copies.push(host.disk.copy())).await;
    cluster.log_secret().await;
    // Wait until the witness has cosigned a history that includes the new entry. The rollback below then contradicts
    // what the witness signed.
    sleep(4 * SECOND).await;
    cluster.finish().await;
    cluster.while_down(|host| host.disk.restore(copies.remove(0))).await;
    // The nodes contact the witness again only when the new history is as long as the cosigned one. Keep logging until
    // then, and for another 30 s to outlast the nodes' retry backoff.
    for _ in 0..20 {
        cluster.log_secret().await;
        sleep(4 * SECOND).await;
    }
}

#[test]
fn simulation_detects_audit_log_rewritten_on_all_disks() {
    let scenario = async |cluster: Cluster| rewrite_history(&cluster).await;
    assert_eq!(violated_in(SEED, Planted::default(), scenario), Some(trees::INVARIANT));
}

#[test]
fn witness_rejects_an_audit_log_that_was_rewritten_on_all_disks() {
    let scenario = async |cluster: Cluster| {
        cluster.world.tolerate(trees::INVARIANT);
        rewrite_history(&cluster).await;
    };
    assert_eq!(violated_in(SEED, Planted::default(), scenario), Some(witness::NEVER_REJECTS));
}

#[test]
fn simulation_detects_permanently_unreachable_witness() {
    let scenario = async |cluster: Cluster| {
        cluster.make_unreachable(Service::Witness);
        cluster.log_secret().await;
        cluster.finish().await;
    };
    assert_eq!(
        violated_in(SEED, Planted::default(), scenario),
        Some(auditors::WITNESSING_FINISHES)
    );
}

#[test]
fn simulation_detects_permanently_unreachable_archive() {
    let scenario = async |cluster: Cluster| {
        cluster.make_unreachable(Service::Bucket);
        cluster.log_secret().await;
        cluster.finish_archiving().await;
    };
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), scenario), Some(archived::FINISHES));
}

#[test]
fn simulation_detects_entry_missing_from_both_cluster_and_archive() {
    let scenario = async |cluster: Cluster| {
        cluster.log_secret().await;
        cluster.finish_archiving().await;
        assert!(cluster.world.violation().is_none());
        lock(&cluster.world.bucket).clear();
        cluster.finish_archiving().await;
    };
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), scenario), Some(archived::COMPLETE));
}

/// Redacts an entry that is both in the cluster and in the archive.
async fn redact_archived(cluster: Cluster) {
    // Keep logging until the first archive file is written. That file also includes entries that have not expired yet,
    // so the latest entry is then both in the archive and in the cluster.
    while lock(&cluster.world.bucket).files().keys().all(|path| !path.as_ref().contains("named")) {
        cluster.log_secret().await;
        sleep(SECOND).await;
    }
    let secret = auditors::last_secret(&cluster.world);
    cluster.send(cluster.leader(), AuditRequest::Redact(secret)).await;
    cluster.finish().await;
}

#[test]
fn simulation_detects_planted_bug_that_leaves_redacted_text_in_the_archive() {
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), redact_archived), None);
    let planted = Planted { keeps_old_versions: true, ..Planted::default() };
    assert_eq!(violated_in(ARCHIVE_SEED, planted, redact_archived), Some(erased::INVARIANT));
}
