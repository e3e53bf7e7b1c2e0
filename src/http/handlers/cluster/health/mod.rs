//! The status of this node: collects observations from all its parts, and turns them into findings with [`rules`].
//!
//! Nothing here needs a leader, and no finding is stored. So a finding disappears together with its cause.

mod rules;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use tokio::time::timeout;

use tallykeep_api_types::{Certificate, Cluster, FindingKind, Severity};
use tallykeep_machine::View;
use tallykeep_machine::cluster::token;
use tallykeep_machine::format::{
    EXPIRED_RESERVATIONS_MAX, POLICIES_MAX, RESERVATIONS_MAX, RESERVATIONS_STORED_MAX, TOKENS_MAX,
};
use tallykeep_machine::limits::{policy, reservation};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::metrics::{self, gauges};

use crate::bounds::HEALTH_READ_TIMEOUT;
use crate::context::api::Api;
use rules::{Ceiling, DiskObservations, Observations};

/// Returns the cluster's status as seen by this node, including the health findings.
pub(crate) async fn cluster_status(api: &Arc<Api>) -> Cluster {
    let node = &api.cluster;
    let monitored = &api.monitored;
    let (status, stored) = tokio::join!(node.cluster_status(), observe_disk(api));
    let expiries: Vec<_> =
        monitored.certificates.iter().map(|one| (one.listener_name(), one.expiry())).collect();
    let certificates = expiries.iter().map(|(listener, expiry)| Certificate {
        r#for: (*listener).to_owned(),
        serial: expiry.serial.clone(),
        not_after: expiry.certificate_ms,
        ca_not_after: expiry.ca_ms,
        renews: expiry.renew_ms.is_some(),
    });
    let cluster = Cluster {
        status,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        certificates: certificates.collect(),
        backups: monitored.backups.as_ref().map(|backups| backups.status_report()),
        findings: Vec::new(),
    };
    let near_quota = api.proposer.namespaces_near_quota();
    let quotas = api.bindings.iter().filter_map(|binding| {
        Some((binding.name.clone(), *near_quota.get(&binding.namespace.id())?))
    });
    let archive = monitored.archive_health.borrow().clone();
    let observed = Observations {
        not_ready: node.ready().err(),
        reaches_majority: node.check_quorum().is_ok(),
        is_untrusted: node.corruption_monitor().fault().is_some(),
        clock: node.clock_report(),
        outsiders: node.identity().recent_outsiders(),
        overruled: node.overruled_ids(),
        expiries,
        queue_percent: api.proposer.queue_fill_percent(),
        quotas: quotas.collect(),
        rejected_writers: api.guard.rejected_entries.list_sustained(),
        audit_differences: api.custodian.count_unresolved_alterations(),
        witnesses: api.custodian.witness_reports(),
        archive_ignored: archive.ignored(),
        archive_error: archive.failure.map(|it| it.errors[0].clone()),
        archive_takeovers: archive.takeovers,
        backup_age_ms: monitored.backups.as_ref().map_or(0, |it| it.newest_age_ms(node.now_ms())),
        disk: stored.map_err(|error| error.to_string()),
    };
    Cluster { findings: rules::evaluate(&cluster, &observed), ..cluster }
}

/// Collects the health data that requires disk access. If the disk hangs, the call times out, and at most one thread
/// stays blocked.
async fn observe_disk(api: &Arc<Api>) -> io::Result<DiskObservations> {
    let api = api.clone();
    let read = async move {
        let lock = api.work.health.clone().lock_owned().await;
        blocking(move || {
            let _lock = lock;
            let tokens = token::list(api.cluster.state())?;
            let shared = super::join::shared_files(&api).ok();
            Ok(DiskObservations {
                join_error: shared.and_then(|(files, _)| Some(files.read().err()?.to_string())),
                settings_warnings: api.proposer.settings_warnings()?,
                retention_disputes: api.proposer.describe_disputes()?,
                expiry_delay_ms: api.proposer.expiry_delay_ms()?,
                quarantined_copies: api.cluster.count_quarantined_copies()?,
                starting_points: api.cluster.list_starting_points()?,
                are_writes_stopped: api.cluster.update_store_gauges()?,
                has_signing_keys: api.custodian.has_all_keys(),
                awaits_recovery_key: api.custodian.awaits_recovery_key(),
                recovery_file: api.monitored.recovery_file.clone().filter(|path| path.exists()),
                is_erasure_pending: api.custodian.is_erasure_pending()?,
                erasure_error: api.custodian.erasure_error(),
                standbys_pending_erasure: api.custodian.standbys_pending_erasure()?,
                ceilings: read_ceilings(api.cluster.state(), tokens.len() as u64)?,
                tokens: tokens.into_iter().map(|it| it.record.token).collect(),
                descriptors_percent: metrics::open_files_percent(),
            })
        })
        .await
    };
    timeout(HEALTH_READ_TIMEOUT, read).await?
}

/// Returns the fixed ceilings that a cluster approaches as it gains customers or traffic.
fn read_ceilings(state: &dyn View, token_count: u64) -> io::Result<Vec<Ceiling>> {
    let policies = policy::load_totals(state)?;
    let reservations = reservation::load_totals(state)?;
    let ceilings = [
        ("policies", policies.policies, POLICIES_MAX),
        ("API tokens", token_count, TOKENS_MAX),
        ("open reservations", reservations.open, RESERVATIONS_MAX),
        ("stored reservations", reservations.reservations, RESERVATIONS_STORED_MAX),
        (
            "expired reservations that can still be billed",
            reservations.expired,
            EXPIRED_RESERVATIONS_MAX,
        ),
    ];
    Ok(ceilings.into_iter().map(|(name, used, max)| Ceiling { name, used, max }).collect())
}

/// Sets the gauge of every kind of finding to 1 if present, and otherwise to 0, so that every time series is always
/// exported.
pub(crate) fn set_gauges(is_present: impl Fn(FindingKind) -> bool) {
    for &kind in FindingKind::ALL {
        // The alerts inherit this label, so it has the values that Alertmanager's routes expect.
        let severity = if kind.severity() == Severity::Critical { "critical" } else { "warning" };
        let gauge = gauges().health_finding.with_label_values(&[kind.code(), severity]);
        gauge.set(is_present(kind).into());
    }
}
