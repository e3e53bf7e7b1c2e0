//! The invariants of the audit log, with one chosen fault or planted bug in each test.

use std::time::Duration;

use tokio::time::sleep;

use crate::auditors::{self, Ask, ask_of};
use crate::environment::host::Host;
use crate::environment::outside::{FOR_EVER, Service};
use crate::environment::witness;
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::invariants::{archived, erased, liveness, trees};
use crate::scenarios::health::{Cluster, violation_in};

/// A seed whose plan has evidence.
const SEED: u64 = 6;
/// One whose plan also has an archive.
const ARCHIVE_SEED: u64 = 2;
const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    async fn ask(&self, host: &Host, ask: Ask) -> bool {
        ask_of(&self.world, &self.hosts, host, ask).await
    }

    async fn log_secret(&self) -> auditors::Secret {
        assert!(self.ask(&self.hosts[0], Ask::Log { is_named: true }).await);
        auditors::last(&self.world)
    }

    async fn finish(&self) {
        if let Err((invariant, what)) = auditors::finish(&self.world, &self.hosts).await {
            self.world.violate(invariant, what);
        }
    }

    async fn finish_archiving(&self) {
        if let Err((invariant, what)) = archived::finish(&self.world, &self.hosts).await {
            self.world.violate(invariant, what);
        }
    }

    fn never_reach(&self, service: Service) {
        lock(&self.world.outages).0.insert(service, FOR_EVER);
    }

    /// Cuts the power of all nodes, runs `change` on each machine, and starts them again.
    async fn while_down(&self, mut change: impl FnMut(&Host)) {
        self.hosts.iter().for_each(|host| _ = host.kill(true));
        for host in &*self.hosts {
            change(host);
            host.start().await;
        }
        assert_eq!(liveness::service(&self.world, &self.hosts).await.err(), None);
    }
}

/// The invariant that a scenario violates first.
fn violated_in<F: Future<Output = ()>>(
    seed: u64,
    planted: Planted,
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) -> Option<&'static str> {
    let violation = violation_in(seed, planted, |_| (), scenario)?;
    println!("{violation:?}");
    Some(violation.invariant)
}

/// The invariant that is violated if a secret is logged, redacted and proven.
fn violated_by(planted: Planted) -> Option<&'static str> {
    let scenario = async |cluster: Cluster| {
        let secret = cluster.log_secret().await;
        cluster.ask(cluster.leader(), Ask::Redact(secret)).await;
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

/// As an operator can: all disks get back an earlier copy, and the log goes on with another entry.
async fn rewrite_history(cluster: &Cluster) {
    cluster.world.tolerate("replicas are equal at equal index");
    cluster.world.tolerate("no two leaders in a term");
    cluster.log_secret().await;
    sleep(SECOND).await;
    let mut copies = Vec::new();
    cluster.while_down(|host| copies.push(host.disk.copy())).await;
    cluster.log_secret().await;
    // Until the ledger has its head. Otherwise the rollback removes nothing that was witnessed.
    sleep(4 * SECOND).await;
    cluster.finish().await;
    cluster.while_down(|host| host.disk.put(copies.remove(0))).await;
    // The ledger has to grow as long as it was, or the nodes see the conflict without sending it to the witness. After
    // that, they may still wait for up to 30 s before they ask again.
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
fn the_witness_refuses_a_history_that_was_rewritten_on_all_disks() {
    let scenario = async |cluster: Cluster| {
        cluster.world.tolerate(trees::INVARIANT);
        rewrite_history(&cluster).await;
    };
    assert_eq!(violated_in(SEED, Planted::default(), scenario), Some(witness::NEVER_REFUSES));
}

#[test]
fn a_witness_that_is_never_reached_is_found() {
    let scenario = async |cluster: Cluster| {
        cluster.never_reach(Service::Witness);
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
        cluster.never_reach(Service::Bucket);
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
    // When the first entry is due, its file has the later ones too.
    while lock(&cluster.world.bucket).files().keys().all(|path| !path.as_ref().contains("named")) {
        cluster.log_secret().await;
        sleep(SECOND).await;
    }
    let secret = auditors::last(&cluster.world);
    cluster.ask(cluster.leader(), Ask::Redact(secret)).await;
    cluster.finish().await;
}

#[test]
fn a_text_that_stays_in_the_archive_is_found() {
    assert_eq!(violated_in(ARCHIVE_SEED, Planted::default(), redact_archived), None);
    let planted = Planted { keeps_old_versions: true, ..Planted::default() };
    assert_eq!(violated_in(ARCHIVE_SEED, planted, redact_archived), Some(erased::INVARIANT));
}
