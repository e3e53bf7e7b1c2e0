//! Sends entries, charges and settlements in the background. None is lost silently.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::api::Kind;
use crate::calls::{Calls, RESEND_PAUSE, RESEND_TIME};
use crate::{Response, Result};

/// The JSON of an item that the cluster has not acknowledged. Dropping it writes the item to the application's log,
/// which also happens if the runtime shuts down.
pub(crate) struct PendingItem(pub(crate) Kind, pub(crate) Option<Vec<u8>>);

type Parse<T> = fn(&Response) -> Result<T>;

impl PendingItem {
    /// Sends the item, and returns its result once it is acknowledged.
    pub(crate) async fn send<T>(mut self, calls: Arc<Calls>, parse: Parse<T>) -> Option<T> {
        let outcome = calls.send_batched(self.0, self.1.clone()?).await;
        let result = outcome.and_then(|outcome| parse(&outcome.response));
        let result = result.inspect_err(|error| log::warn!("delivery failed: {error}")).ok()?;
        self.1 = None;
        Some(result)
    }

    /// Sends a commit or a release, and gives the result to `caller`. After an outage error, it is resent, because the
    /// bill would otherwise be wrong.
    pub(crate) async fn settle(mut self, calls: Arc<Calls>, caller: oneshot::Sender<Result<()>>) {
        let mut caller = Some(caller);
        let end = Instant::now() + RESEND_TIME;
        while let Some(item) = self.1.clone() {
            let outcome = calls.send_batched(self.0, item).await;
            let result = outcome.and_then(|outcome| outcome.response.error_for_status());
            let is_told = caller.take().is_some_and(|caller| caller.send(result.clone()).is_ok());
            match result {
                Err(error) if error.is_outage() && Instant::now() < end => {
                    sleep(RESEND_PAUSE).await
                }
                Err(error) if !is_told => return log::warn!("delivery failed: {error}"),
                _ => self.1 = None,
            }
        }
    }
}

impl Drop for PendingItem {
    fn drop(&mut self) {
        let target = match self.0 {
            Kind::BackgroundEntries => "tallykeep::audit",
            _ => "tallykeep::usage",
        };
        if let Some(json) = &self.1 {
            log::error!(target: target, "{}", String::from_utf8_lossy(json));
        }
    }
}
