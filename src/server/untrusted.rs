//! Keeps a node with untrusted data running without its stores, and reports the reason to clients (see
//! `raft/recovery/corruption.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use tallykeep_http::Telemetry;
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_runtime::clock::SystemClock;
use tallykeep_storage::Quarantine;
use tallykeep_trace::Tracer;

use super::{LoadedConfig, ServeError, addresses, connection_limits, listen, raft_settings};
use crate::config::Settings;

/// Retry interval for writing the quarantine marker.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// Logs a newly detected integrity fault, and writes the marker file that schedules the data for quarantine. A failed
/// write is only logged.
pub(super) fn report_fault(settings: &Settings, fault: &IntegrityFault) {
    tracing::error!(reason = fault.reason(), "{}; it stops serving", fault.describe());
    if let Err(error) = Quarantine::new(&settings.data).mark_untrusted(fault) {
        tracing::warn!(%error, "cannot mark this node's data");
    }
}

/// Retries until the quarantine marker file is written, because a restarted node would otherwise not know about the
/// fault. Returns false if `shutdown` resolves first.
pub(super) async fn persist_fault_marker(
    settings: &Settings,
    fault: &IntegrityFault,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<bool, ServeError> {
    let quarantine = Quarantine::new(&settings.data);
    if quarantine.marked_fault().is_some() {
        return Ok(true);
    }
    let marking = async |waiting: &watch::Sender<String>, _: &LoadedConfig| {
        while let Err(error) = quarantine.mark_untrusted(fault) {
            waiting.send_replace(error.to_string());
            sleep(MARK_INTERVAL).await;
        }
    };
    reject_clients_during(settings, fault, shutdown, marking).await
}

/// If the data directory is marked for quarantine, waits until the data has been quarantined. Returns false if
/// `shutdown` resolves first.
pub(super) async fn wait_for_quarantine(
    settings: &Settings,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<bool, ServeError> {
    let Some(fault) = Quarantine::new(&settings.data).marked_fault() else { return Ok(true) };
    tracing::warn!(reason = fault.reason(), "{}", fault.describe());
    let moving = async |waiting: &watch::Sender<String>, checked: &LoadedConfig| {
        let dial = checked.certificates.dialer(&addresses::load_cache(&settings.data).await);
        tallykeep_raft::quarantine_when_safe(&raft_settings(settings), dial, waiting).await;
    };
    reject_clients_during(settings, &fault, shutdown, moving).await
}

/// Rejects client requests while `work` runs. `work` publishes a status message, which is included in the error
/// responses. Returns false if `shutdown` resolves first.
async fn reject_clients_during(
    settings: &Settings,
    fault: &IntegrityFault,
    shutdown: &mut BoxFuture<'static, ()>,
    work: impl AsyncFnOnce(&watch::Sender<String>, &LoadedConfig),
) -> Result<bool, ServeError> {
    let mut checked = LoadedConfig::load(settings)?;
    let (waiting, why) = watch::channel("asking the other nodes".to_owned());
    let found = fault.describe();
    let why = Arc::new(move || format!("{found}; it waits to be rebuilt: {}", *why.borrow()));
    let (stop, stopping) = oneshot::channel::<()>();
    let serving = tallykeep_http::serve_degraded(
        listen("clients", &addresses::load_cache(&settings.data).await, settings.http_address())
            .await?,
        checked.certificates.clients.clone(),
        connection_limits(settings),
        &checked.bindings,
        why,
        Telemetry {
            tracer: Tracer::default(),
            slow_request: settings.telemetry.slow_request_threshold(),
        },
        Box::pin(stopping.map(drop)),
    );
    // Keep renewing certificates, because the wait may be longer than their lifetime.
    let mut renewing = tokio::task::JoinSet::new();
    let watched = std::mem::take(&mut checked.certificates.watched);
    if !watched.is_empty() {
        renewing.spawn(tallykeep_tls::watch(watched, Arc::new(SystemClock::new())));
    }
    let working = async {
        let _stop = stop;
        tokio::select! {
            () = work(&waiting, &checked) => true,
            () = shutdown => false,
        }
    };
    Ok(tokio::join!(working, serving).0)
}
