//! Lists the audit entries that a running cluster stores, for `tallykeep salvage` and `tallykeep redact`.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use tallykeep_api_types as api;
use tallykeep_client::{Client, Export, Filter, Format, Request};
use tallykeep_tlog::{LedgerState, RetentionScope};

use crate::bounds::IMPORT_TIMEOUT;
use crate::pages::Pager;
use crate::{Endpoints, Error};

/// The audit logs of a running cluster.
pub struct ClusterLogs {
    client: Client,
    /// The binding of each log, by the log's id.
    logs: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct EntryId {
    id: String,
}

/// An event of the ledger.
#[derive(Deserialize)]
struct Event {
    timestamp: u64,
    action: String,
    details: serde_json::Value,
}

/// Lists the usage logs' binding, and then every binding of audit logs.
pub(super) async fn list_log_bindings(client: &Client) -> Result<Vec<String>, Error> {
    let all: api::Bindings = client.call(&Request::get(["admin", "bindings"])).await?.json()?;
    let logs = all.bindings.into_iter().filter(|it| it.class == "AuditLogger");
    let names = logs.map(|it| it.name);
    Ok([tallykeep_primitives::usage::BINDING.to_owned()].into_iter().chain(names).collect())
}

/// Lists the usage logs, and then the audit logs of every binding. A log that several bindings share is listed once.
async fn fetch_logs(client: &Client) -> Result<Vec<api::Object>, Error> {
    let mut ids = HashSet::new();
    let mut logs = Vec::new();
    for binding in list_log_bindings(client).await? {
        let all = list_logs(client, &binding).await?;
        logs.extend(all.into_iter().filter(|log| ids.insert(log.id.clone())));
    }
    Ok(logs)
}

/// Lists the logs of one binding.
pub(super) async fn list_logs(client: &Client, binding: &str) -> Result<Vec<api::Object>, Error> {
    let mut pager = Pager::new(Request::get(["admin", "objects"]).parameter("binding", binding));
    let mut logs = Vec::new();
    while let Some(response) = pager.fetch(client).await? {
        logs.extend(response.json::<api::Objects>()?.objects);
    }
    Ok(logs)
}

impl ClusterLogs {
    /// Lists the audit logs of the cluster at `endpoints`.
    ///
    /// # Errors
    /// If no node responds, or the token is rejected.
    pub async fn fetch(endpoints: &Endpoints) -> Result<Self, Error> {
        let client = endpoints.client(IMPORT_TIMEOUT)?;
        let logs = fetch_logs(&client).await?;
        let logs = logs.into_iter().map(|log| (log.id, log.binding)).collect();
        Ok(Self { client, logs })
    }

    /// Returns a predicate that is true if an entry with the given scope and timestamp (Unix time in ms) has expired. The
    /// predicate considers the confirmed time on the cluster's clock, the legal holds, and any shorter retention period
    /// that applied earlier.
    ///
    /// # Errors
    /// If the ledger, the clock or the holds cannot be read.
    pub async fn fetch_expiry_predicate(
        &self,
    ) -> Result<impl Fn(&RetentionScope, u64) -> bool + use<>, Error> {
        let mut state = LedgerState::default();
        let note = |Event { timestamp, action, details }| {
            if action.ends_with("retention")
                && let Ok(event) =
                    serde_json::from_value(json!({"action": action, "details": details}))
            {
                // `verify` reports an event that undoes the lock.
                let _ = state.apply(0, timestamp, &event);
            }
        };
        self.for_each_line(&Request::get(["ledger"]), note).await?;
        let clock: api::Clock =
            self.client.call(&Request::get(["admin", "clock"])).await?.json()?;
        let confirmed_ms = clock.time.saturating_sub(clock.unconfirmed_ms);
        let api::LegalHolds { holds } =
            self.client.call(&Request::get(["admin", "legal-holds"])).await?.json()?;
        Ok(move |scope: &RetentionScope, at_ms| {
            Some(at_ms) <= state.cutoff_ms(scope, confirmed_ms)
                && !holds.iter().any(|hold| (hold.start_time..=hold.end_time).contains(&at_ms))
        })
    }

    /// Returns the ids of the entries with timestamps in `times_ms` (ms since the Unix epoch), including redacted
    /// entries. `object` is the first 32 hexadecimal digits of the log's id.
    ///
    /// # Errors
    /// If no node sends a complete export.
    pub async fn fetch_entry_ids(
        &self,
        object: &str,
        times_ms: RangeInclusive<u64>,
    ) -> Result<HashSet<String>, Error> {
        let start_time_ms = Some(*times_ms.start());
        let end_time_ms = Some(*times_ms.end());
        let filter = Filter { start_time_ms, end_time_ms, ..Filter::default() };
        let mut ids = HashSet::new();
        let log = self.logs.range(object.to_owned()..).next();
        if let Some((id, binding)) = log.filter(|(id, _)| id.starts_with(object)) {
            let request = Request::export(Format::Ndjson, &filter)?.to_object_id(binding, id);
            self.for_each_line(&request, |EntryId { id }| ids.extend([id])).await?;
        }
        Ok(ids)
    }

    /// Runs an NDJSON export and calls `visit` with each parsed line.
    async fn for_each_line<T: DeserializeOwned>(
        &self,
        request: &Request,
        mut visit: impl FnMut(T),
    ) -> Result<(), Error> {
        let mut export = Export::new(self.client.stream(request).await?, Format::Ndjson);
        let mut text = Vec::new();
        while let Some(piece) = export.next().await? {
            text.extend_from_slice(&piece);
            let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            for line in serde_json::Deserializer::from_slice(&text[..whole]).into_iter() {
                visit(line.map_err(|error| Error::Cluster(format!("malformed export: {error}")))?);
            }
            text.drain(..whole);
        }
        Ok(())
    }
}
