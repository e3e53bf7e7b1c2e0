//! `GET /metrics`: this node's counters, histograms and gauges, for Prometheus.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use tokio::sync::Mutex;

use tallykeep_machine::cluster::quota;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_runtime::metrics::{self, gauges};

use super::health;
use crate::base::error::HttpResult;
use crate::context::api::{Api, ClientApi};

/// Held while metrics are collected and encoded. Each scrape resets some gauges, so a concurrent scrape could miss
/// them.
static SCRAPE_LOCK: Mutex<()> = Mutex::const_new(());

/// Updates the gauges, and returns all metrics.
pub(crate) async fn serve_metrics(api: ClientApi) -> HttpResult {
    let turn = api.work.metrics.acquire(api.client).await?;
    let text = turn.run(|_| async move { collect_metrics(&api).await }).await?;
    Ok(([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response())
}

async fn collect_metrics(api: &Arc<Api>) -> Result<Vec<u8>> {
    // This also sets the gauges of the stores and of overdue alarms.
    let mut findings = health::cluster_status(api).await.findings;
    // Each node exports its own findings, so that the label `instance` names the affected node.
    findings.retain(|finding| finding.node.is_none_or(|id| id == api.cluster.id()));
    let _guard = SCRAPE_LOCK.lock().await;
    health::set_gauges(|kind| findings.iter().any(|finding| finding.kind == kind.code()));
    let gauges = gauges();
    gauges.build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
    api.proposer.update_gauges();
    api.cluster.update_gauges().await?;
    update_object_gauges(api)?;
    for certificate in &api.monitored.certificates {
        let expiry = certificate.expiry();
        // The node renews the certificates that it issues, so only the expiry of their CA needs an operator.
        let ends_s = expiry.renew_ms.and(expiry.ca_ms).unwrap_or(expiry.certificate_ms) / 1000;
        let listener = certificate.listener_name();
        let ends_s = i64::try_from(ends_s).unwrap_or(i64::MAX);
        gauges.certificate_expiry.with_label_values(&[listener]).set(ends_s);
    }
    metrics::encode_text()
}

/// Updates the gauges for object counts and sizes from this node's local state.
fn update_object_gauges(api: &Api) -> Result<()> {
    let usage = quota::load_sizes(api.cluster.state()).map_err(Error::read_failed)?;
    for binding in api.bindings.iter() {
        let used = usage.get(&binding.namespace.id()).copied().unwrap_or_default();
        let gauge_value = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        gauges().objects.with_label_values(&[&binding.name]).set(gauge_value(used.objects));
        gauges().objects_bytes.with_label_values(&[&binding.name]).set(gauge_value(used.bytes));
    }
    Ok(())
}
