//! The invariants of the audit log, with one chosen fault or planted bug in each test.

use std::time::Duration;

use tokio::time::sleep;

use crate::auditors::{self, AuditRequest, send_audit_request};
use crate::environment::host::Host;
use crate::environment::outside::{FOREVER, Service};
use crate::environment::witness;
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::invariants::{archived, erased, liveness, trees};
use crate::scenarios::health::{Cluster, first_violation};

/// A seed whose plan enables signing, witnessing and erasure.
const SEED: u64 = 6;
/// A seed whose plan also has an archive.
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

    /// Cuts the power of all nodes, runs `change` on each machine, and starts them again.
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

/// Logs, redacts and proves a secret with `planted` bugs, and returns the first violated invariant.
fn violated_by(planted: Planted) -> Option<&'static str> {
    let scenario = async |cluster: Cluster| {
        let secret = cluster.log_secret().await;
        cluster.send(cluster.leader(), AuditRequest::Redact(secret)).await;
        cluster.finish().await;
    };
    violated_in(SEED, planted, scenario)
}

#[test]
fn a_secret_is_proven_and_erased() {
    assert_eq!(violated_by(Planted::default()), None);
}

#[test]
fn a_checkpoint_that_only_the_leader_has_signed_is_found() {
    let planted = Planted { signs_alone: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::VERIFIES));
}

#[test]
fn nodes_that_never_cosign_are_found() {
    let planted = Planted { never_cosigns: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::SIGNING_FINISHES));
}

#[test]
fn a_text_that_stays_in_the_files_of_the_log_is_found() {
    let planted = Planted { keeps_purged_entries: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(erased::INVARIANT));
}

#[test]
fn an_erasure_that_stalls_is_found() {
    let planted = Planted { never_erases: true, ..Planted::default() };
    assert_eq!(violated_by(planted), Some(auditors::ERASURE_FINISHES));
}

/// Rewrites history as an operator could: all disks are restored from an earlier copy, and the log continues with
/// different entries.
async fn rewrite_history(cluster: &Cluster) {
    cluster.world.tolerate("replicas are equal at equal index");
    cluster.world.tolerate("no two leaders in a term");
    cluster.log_secret().await;
    sleep(SECOND).await;
    let mut copies = Vec::new();
    cluster.while_down(|host| copies.push(host.disk.copy())).await;
    cluster.log_secret().await;
    // Wait until the ledger records the log's head. Otherwise the rollback removes nothing that was witnessed.
    sleep(4 * SECOND).await;
    cluster.finish().await;
    cluster.while_down(|host| host.disk.restore(copies.remove(0))).await;
    // The ledger must grow back to its former size, or the nodes detect the conflict without contacting the witness.
    // After that, they may still wait for up to 30 s before they retry.
    for _ in 0..20 {
        cluster.log_secret().await;
        sleep(4 * SECOND).await;
    }
}

#[test]
fn a_history_that_was_rewritten_on_all_disks_is_found() {
    let scenario = async |cluster: Cluster| rewrite_history(&cluster).await;
    assert_eq!(violated_in(SEED, Planted::default(), scenario), Some(trees::INVARIANT));
}

#[test]
fn the_witness_rejects_a_history_that_was_rewritten_on_all_disks() {
    let scenario = async |cluster: Cluster| {
        cluster.world.tolerate(trees::INVARIANT);
        rewrite_history(&cluster).await;
    };
    assert_eq!(violated_in(SEED, Planted::default(), scenario), Some(witness::NEVER_REJECTS));
}

#[test]
fn a_witness_that_is_never_reached_is_found() {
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
fn an_archive_that_is_never_reached_is_found() {
    let scenario = async |cluster: Cluster| {
        cluster.make_unreachable(Service::Bucket);
        cluster.log_secret().await;
        cluster.finish_archiving().await;
    };
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), scenario), Some(archived::FINISHES));
}

#[test]
fn an_entry_that_is_neither_in_the_cluster_nor_in_the_archive_is_found() {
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
    // When the first entry is due for archiving, its file also includes the later entries.
    while lock(&cluster.world.bucket).files().keys().all(|path| !path.as_ref().contains("named")) {
        cluster.log_secret().await;
        sleep(SECOND).await;
    }
    let secret = auditors::last_secret(&cluster.world);
    cluster.send(cluster.leader(), AuditRequest::Redact(secret)).await;
    cluster.finish().await;
}

#[test]
fn a_text_that_stays_in_the_archive_is_found() {
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), redact_archived), None);
    let planted = Planted { keeps_old_versions: true, ..Planted::default() };
    assert_eq!(violated_in(ARCHIVE_SEED, planted, redact_archived), Some(erased::INVARIANT));
}
