//! Sends entries and charges in the background. None is lost silently.

use std::sync::Arc;

use bytes::Bytes;

use crate::api::{self, Kind};
use crate::limits::backlog::Lane;
use crate::local_log::{self, AUDIT_TARGET, ENTRIES, Mark, USAGE_TARGET};
use crate::transport::calls::Calls;
use crate::{Response, Result};

/// The JSON of an item that the cluster has not acknowledged. Dropping it writes the item to the application's log,
/// which also happens if the runtime shuts down.
pub(crate) struct PendingItem(pub(crate) Kind, pub(crate) Option<Bytes>);

type Parse<T> = fn(&Response) -> Result<T>;

impl PendingItem {
    /// Sends the item, and returns its result once it is acknowledged.
    pub(crate) async fn send<T>(mut self, calls: Arc<Calls>, parse: Parse<T>) -> Option<T> {
        let outcome =
            calls.send_batched(self.0, Lane::Ordinary, self.1.as_ref()?.to_vec(), None).await;
        let result = outcome.and_then(|outcome| parse(&outcome.response));
        let result = result.inspect_err(|error| log::warn!("delivery failed: {error}")).ok()?;
        self.1 = None;
        Some(result)
    }
}

impl Drop for PendingItem {
    fn drop(&mut self) {
        let target = match self.0 {
            Kind::BackgroundEntries => AUDIT_TARGET,
            _ => USAGE_TARGET,
        };
        if let Some(json) = &self.1 {
            local_log::write(target, String::from_utf8_lossy(json));
        }
    }
}

/// An entry that is sent in the background. The item comes first, so that it is logged before its mark is dropped.
pub(crate) struct BackgroundEntry {
    item: PendingItem,
    mark: Option<Mark>,
    /// The entry, if it must be marked once a call fails.
    unmarked: Option<Bytes>,
}

impl BackgroundEntry {
    /// During an outage, this marks the entry as pending at once, because the process may be killed before a task runs.
    pub(crate) fn new(calls: &Calls, json: Bytes) -> Self {
        // If the application's logger forwards to the audit log, marking its entries would never end.
        let mut unmarked = (!local_log::is_writing()).then(|| json.clone());
        let mark = unmarked.take_if(|_| *calls.are_entries_failing.borrow()).map(mark_entry);
        Self { item: PendingItem(Kind::BackgroundEntries, Some(json)), mark, unmarked }
    }

    /// Sends the entry, and returns its id once it is acknowledged.
    pub(crate) async fn send(self, calls: Arc<Calls>) -> Option<String> {
        let Self { mark: _mark, item, unmarked } = self;
        let mut failures = calls.are_entries_failing.subscribe();
        let marking = async {
            let json = unmarked?;
            failures.wait_for(|is_failing| *is_failing).await.ok()?;
            Some(mark_entry(json))
        };
        local_log::deliver(item.send(calls, api::parse_id), marking).await
    }
}

fn mark_entry(json: Bytes) -> Mark {
    ENTRIES.mark(String::from_utf8_lossy(&json))
}
