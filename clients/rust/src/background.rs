//! Logs entries in the background. No entry is lost silently.

use std::sync::Arc;

use crate::api::{self, Kind};
use crate::calls::Calls;

/// The JSON of an entry that the cluster has not acknowledged. Dropping it writes the entry to the application's log,
/// which also happens if the runtime shuts down.
pub(crate) struct PendingEntry(pub(crate) Option<Vec<u8>>);

impl PendingEntry {
    /// Sends the entry, and returns its id once it is acknowledged.
    pub(crate) async fn send(mut self, calls: Arc<Calls>) -> Option<String> {
        let outcome = calls.send_batched(Kind::BackgroundEntries, self.0.clone()?).await;
        let id = outcome.and_then(|(response, _)| api::parse_id(&response));
        let id = id.inspect_err(|error| log::warn!("an entry was not logged: {error}")).ok()?;
        self.0 = None;
        Some(id)
    }
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        if let Some(json) = &self.0 {
            log::error!(target: "tallykeep::audit", "{}", String::from_utf8_lossy(json));
        }
    }
}
