//! `GET /metrics`: this node's counters, histograms and gauges, for Prometheus.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use tokio::sync::Mutex;

use tallykeep_machine::{Settings, quota};
use tallykeep_runtime::metrics::{self, IntGaugeVec, gauges};
use tallykeep_types::error::{Error, Result};

use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::context::api::Api;

/// Held while metrics are collected and written. Some gauges are reset each time, so if two servers asked at once, one
/// of them could miss these gauges.
static LOOKING: Mutex<()> = Mutex::const_new(());

/// Updates the gauges, and returns all metrics.
pub(crate) async fn metrics(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
) -> Result<Response, Problem> {
    let turn = api.work.metrics.turn(client_budget.client).await?;
    let text = turn.run(|_| async move { look(&api).await }).await?;
    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(metrics::CONTENT_TYPE));
    Ok(response)
}

async fn look(api: &Api) -> Result<Vec<u8>> {
    let _looking = LOOKING.lock().await;
    let gauges = gauges();
    gauges.build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
    api.proposer.observe();
    api.cluster.observe().await?;
    observe_objects(api)?;
    let warnings = api.proposer.settings_warnings()?.len();
    gauges.settings_warnings.set(i64::try_from(warnings).unwrap_or(i64::MAX));
    for certificate in &api.monitored.certificates {
        let expiry = certificate.expiry();
        // Nobody has to renew what the node issues, until its CA expires.
        let ends_s = expiry.issued.and(expiry.ca_ms).unwrap_or(expiry.certificate_ms) / 1000;
        let listener = certificate.listener();
        let ends_s = i64::try_from(ends_s).unwrap_or(i64::MAX);
        gauges.certificate_expiry.with_label_values(&[listener]).set(ends_s);
    }
    if let Some(backups) = &api.monitored.backups {
        backups.observe(api.cluster.now_ms());
    }
    metrics::text()
}

/// Sets the gauges of objects and their quotas, from the state that this node has applied.
fn observe_objects(api: &Api) -> Result<()> {
    let state = api.cluster.state();
    let usage = quota::usage(state).map_err(Error::unreadable)?;
    let quotas = Settings::load(state).map_err(Error::unreadable)?.quotas;
    let near_quota = api.proposer.near_quota();
    let gauges = gauges();
    // A binding without a quota has no such gauge.
    [&gauges.quota_object_bytes, &gauges.quota_objects].iter().for_each(|gauge| gauge.reset());
    for binding in api.bindings.iter() {
        let namespace = binding.namespace.id();
        let set = |gauge: &IntGaugeVec, number: u64| {
            let number = i64::try_from(number).unwrap_or(i64::MAX);
            gauge.with_label_values(&[&binding.name]).set(number);
        };
        let usage = usage.get(&namespace).copied().unwrap_or_default();
        set(&gauges.objects, usage.objects);
        set(&gauges.objects_bytes, usage.bytes);
        if let Some(quota) = quotas.get(&namespace) {
            if let Some(max) = quota.object_bytes_max {
                set(&gauges.quota_object_bytes, max);
            }
            if let Some(max) = quota.objects_max {
                set(&gauges.quota_objects, max);
            }
        }
        set(&gauges.crowded_objects, near_quota.get(&namespace).copied().unwrap_or(0));
    }
    Ok(())
}
