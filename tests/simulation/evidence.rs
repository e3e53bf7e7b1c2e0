//! The invariants of the audit log, with one chosen fault or planted bug in each test.

use std::time::Duration;

use tokio::time::sleep;

use crate::auditors::{self, Ask, ask_of};
use crate::health::{Cluster, violation_in};
use crate::host::Host;
use crate::planted::Planted;
use crate::{erased, liveness, trees};

/// A seed whose plan has evidence.
const SEED: u64 = 6;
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

/// The invariant that is violated if a secret is logged, redacted and proven.
fn violated_by(planted: Planted) -> Option<&'static str> {
    let scenario = async |cluster: Cluster| {
        let secret = cluster.log_secret().await;
        cluster.ask(cluster.leader(), Ask::Redact(secret)).await;
        cluster.finish().await;
    };
    violation_in(SEED, planted, |_| (), scenario).map(|violation| violation.invariant)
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
    cluster.finish().await;
    cluster.while_down(|host| host.disk.put(copies.remove(0))).await;
    cluster.log_secret().await;
    cluster.finish().await;
}

#[test]
fn a_history_that_was_rewritten_on_all_disks_is_found() {
    let scenario = async |cluster: Cluster| rewrite_history(&cluster).await;
    let violation = violation_in(SEED, Planted::default(), |_| (), scenario);
    assert_eq!(violation.map(|violation| violation.invariant), Some(trees::INVARIANT));
}
