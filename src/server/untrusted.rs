//! A node whose data cannot be trusted stays up without its stores, and says why (`raft/recovery/corruption.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use tallykeep_http::Telemetry;
use tallykeep_primitives::finding::Finding;
use tallykeep_storage::Quarantine;
use tallykeep_trace::Tracer;

use super::{Checked, ServeError, addresses, connections, listen, raft_settings};
use crate::config::Settings;

/// How often a mark that could not be written is tried again.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// Logs a new finding, and marks the data with it, if the disk allows that.
pub(super) fn announce(settings: &Settings, finding: &Finding) {
    tracing::error!(reason = finding.reason(), "{}; it stops serving", finding.describe());
    if let Err(error) = Quarantine::of(&settings.data).mark(finding) {
        tracing::warn!(%error, "cannot mark this node's data");
    }
}

/// Waits until the data is marked, because a new process would forget the finding. Returns false after `shutdown`.
pub(super) async fn until_marked(
    settings: &Settings,
    finding: &Finding,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<bool, ServeError> {
    let quarantine = Quarantine::of(&settings.data);
    if quarantine.finding().is_some() {
        return Ok(true);
    }
    let marking = async |waiting: &watch::Sender<String>, _: &Checked| {
        while let Err(error) = quarantine.mark(finding) {
            waiting.send_replace(error.to_string());
            sleep(MARK_INTERVAL).await;
        }
    };
    refusing(settings, finding, shutdown, marking).await
}

/// Waits until marked data is set aside, if there is any. Returns false after `shutdown`.
pub(super) async fn until_set_aside(
    settings: &Settings,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<bool, ServeError> {
    let Some(finding) = Quarantine::of(&settings.data).finding() else { return Ok(true) };
    tracing::warn!(reason = finding.reason(), "{}", finding.describe());
    let moving = async |waiting: &watch::Sender<String>, checked: &Checked| {
        let dial = checked.certificates.dial(&addresses::load(&settings.data).await);
        tallykeep_raft::set_aside(&raft_settings(settings), dial, waiting).await;
    };
    refusing(settings, &finding, shutdown, moving).await
}

/// Refuses clients' requests during `work`, which says what it waits for. Returns false if `shutdown` comes first.
async fn refusing(
    settings: &Settings,
    finding: &Finding,
    shutdown: &mut BoxFuture<'static, ()>,
    work: impl AsyncFnOnce(&watch::Sender<String>, &Checked),
) -> Result<bool, ServeError> {
    let mut checked = Checked::of(settings)?;
    let (waiting, why) = watch::channel("asking the other nodes".to_owned());
    let found = finding.describe();
    let why = Arc::new(move || format!("{found}; it waits to be rebuilt: {}", *why.borrow()));
    let (stop, stopping) = oneshot::channel::<()>();
    let serving = tallykeep_http::serve_untrusted(
        listen("clients", &addresses::load(&settings.data).await, settings.http()).await?,
        checked.certificates.clients.clone(),
        connections(settings),
        &checked.bindings,
        why,
        Telemetry { tracer: Tracer::default(), slow_request: settings.telemetry.slow_request() },
        Box::pin(stopping.map(drop)),
    );
    // The wait may outlast a certificate.
    let mut renewing = tokio::task::JoinSet::new();
    let watched = std::mem::take(&mut checked.certificates.watched);
    if !watched.is_empty() {
        renewing.spawn(tallykeep_tls::watch(
            watched,
            Arc::new(tallykeep_runtime::clock::SystemClock::new()),
        ));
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
