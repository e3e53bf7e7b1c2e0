//! `POST /admin/import`: imports entries with their ids and times, into the shards of their days.
//!
//! The body is like that of `/log/batch`, `{"entries":[…]}`, and so is the order of the results. All valid entries form
//! one command. `tallykeep import` uses this route, and sorts the entries before.

use std::io;
use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use tallykeep_api_types::{ImportBatch, ImportResult, ImportResults, read_exactly};
use tallykeep_machine::audit::dry_run::{self, Progress};
use tallykeep_machine::{
    Import, ImportedEntry, Namespace, Operation, Outcome, Placed, Row, Table, View, shard_of,
};
use tallykeep_primitives::bounds::IMPORT_CURSOR_CHARS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::opaque;

use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, Problem};
use crate::base::json;
use crate::base::parameters::{flag, named};
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::Api;

/// `POST /admin/import[?keepExpired=true][&dryRun=true]`.
pub(crate) async fn import(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
    uri: Uri,
    body: Payload,
) -> Result<Response, Problem> {
    let namespace = &api.bindings.choose(Class::AuditLogger, None)?.namespace;
    let [keep_expired, dry_run] =
        named(uri.query().unwrap_or_default(), ["keepExpired", "dryRun"])?;
    let keep_expired = flag("keepExpired", keep_expired.as_deref())?;
    let dry_run = flag("dryRun", dry_run.as_deref())?;
    let mut cursor = None;
    let items = body.parse(|body| {
        let items = json::items(body, |text| {
            let batch: ImportBatch<'_> = read_exactly(text)?;
            cursor = batch.cursor;
            Ok(batch.entries.0)
        })?;
        let items =
            items.into_iter().map(|item| Ok(placed_by_day(namespace, json::imported(item)?)));
        Ok(items.collect::<Vec<Result<ImportedEntry>>>())
    })?;
    let mut entries = Vec::with_capacity(items.len());
    let items: Vec<Result<()>> =
        items.into_iter().map(|item| item.map(|entry| entries.push(entry))).collect();
    let progress = cursor.map(|cursor| progress(&cursor, dry_run)).transpose()?;
    let import = Import { keep_expired, entries };
    let (placed, progress) = match import.entries.len() {
        0 => (Vec::new(), progress),
        _ if dry_run => try_out(&api, &client_budget, namespace.clone(), import, progress).await?,
        _ => (execute(&api, import).await?, None),
    };
    let mut results = placed.into_iter().map(result);
    let in_place = |item: Result<()>| match item {
        Ok(()) => results.next().expect("an answer to each entry"),
        Err(mistake) => ImportResult::Failed(error::of_item(&mistake)),
    };
    let results = items.into_iter().map(in_place).collect();
    Ok(json_response(&ImportResults { results, cursor: progress.as_ref().map(opaque::to_text) }))
}

fn progress(cursor: &str, dry_run: bool) -> Result<Progress> {
    let progress = opaque::from_text(cursor, IMPORT_CURSOR_CHARS_MAX).filter(|_| dry_run);
    let message = "cursor must come from a dry run, and is only allowed in a dry run";
    progress.ok_or_else(|| Error::new(Code::BadCursor, message))
}

/// The entry with the shard of its day.
fn placed_by_day(namespace: &Namespace, entry: json::PastEntry) -> ImportedEntry {
    let json::PastEntry { at_ms, terms, body } = entry;
    let (object, day) = shard_of(namespace, at_ms);
    ImportedEntry { object, day, at_ms, terms, body }
}

async fn execute(api: &Api, import: Import) -> Result<Vec<Placed>> {
    let count = import.entries.len();
    match api.proposer.execute(None, Operation::Import(import)).await?.outcome {
        Outcome::Imported(placed) if placed.len() == count => Ok(placed),
        other => Err(error::unexpected(&other)),
    }
}

async fn try_out(
    api: &Api,
    client_budget: &ClientBudget,
    namespace: Namespace,
    import: Import,
    before: Option<Progress>,
) -> Result<(Vec<Placed>, Option<Progress>)> {
    let node = api.cluster.clone();
    api.inspect(client_budget, move |source, now_ms| {
        let view = WithRegisters { snapshot: &*source.without_cells(), state: node.state() };
        dry_run::import(&view, now_ms, &namespace, &import, before).map_err(Error::unreadable)
    })
    .await
}

/// A cheap snapshot, and the newest state for the small tables that such a snapshot lacks.
struct WithRegisters<'a> {
    snapshot: &'a dyn View,
    state: &'a dyn View,
}

impl WithRegisters<'_> {
    fn of(&self, table: Table) -> &dyn View {
        match table {
            Table::Register | Table::Session | Table::Answer => self.state,
            _ => self.snapshot,
        }
    }
}

impl View for WithRegisters<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.of(table).get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.of(table).scan(table, from, to, limit)
    }
}

fn result(placed: Placed) -> ImportResult {
    match placed {
        Placed::Added => ImportResult::Imported { status: 200, imported: true },
        Placed::Present => ImportResult::Imported { status: 200, imported: false },
        Placed::Refused(refusal) => ImportResult::Failed(error::of_item(&error::refused(refusal))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use tallykeep_machine::Refusal;

    use super::*;

    #[test]
    fn each_entry_has_its_status() {
        for (placed, status, code) in [
            (Placed::Added, 200, Value::Null),
            (Placed::Present, 200, Value::Null),
            (Placed::Refused(Refusal::ImportOrder), 409, "import_order".into()),
            (Placed::Refused(Refusal::ImportConflict), 409, "import_conflict".into()),
            (Placed::Refused(Refusal::ImportExpired), 400, "import_expired".into()),
            (Placed::Refused(Refusal::ImportFuture), 400, "import_future".into()),
            (Placed::Refused(Refusal::ObjectFull), 507, "object_full".into()),
            (Placed::Refused(Refusal::ObjectsFull), 507, "objects_full".into()),
        ] {
            let result = json!(result(placed));
            assert_eq!((&result["status"], &result["code"]), (&json!(status), &code));
        }
        assert_eq!(json!(result(Placed::Present)), json!({"status": 200, "imported": false}));
    }
}
