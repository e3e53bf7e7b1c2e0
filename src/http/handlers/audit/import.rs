//! `POST /admin/import`: imports entries with their original ids and timestamps into the daily shards.
//!
//! As with `/log/batch`, the body is `{"entries":[…]}`, and the results are in the order of the entries. All valid
//! entries form one command. `tallykeep import` sorts the entries and then uses this route.

use std::io;

use tallykeep_api_types::{ImportBatch, ImportResult, ImportResults, parse_strict};
use tallykeep_machine::audit::dry_run::{self, DryRunCursor};
use tallykeep_machine::{
    Import, ImportStatus, ImportedEntry, Namespace, Operation, Outcome, Row, Table, View,
    daily_shard,
};
use tallykeep_primitives::bounds::IMPORT_CURSOR_CHARS_MAX;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::opaque;

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::json;
use crate::base::parameters::ImportParameters;
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::{Api, ClientApi};

/// `POST /admin/import[?binding=NAME][&keepExpired=true][&dryRun=true]`: imports a batch of entries.
pub(crate) async fn import_entries(
    api: ClientApi,
    ImportParameters { binding, keep_expired, dry_run }: ImportParameters,
    body: Payload,
) -> HttpResult {
    let namespace = &api.bindings.resolve(Class::AuditLogger, binding.as_deref())?.namespace;
    api.guard.record.check_writable(Some(namespace.id()), None)?;
    let mut cursor = None;
    let items = body.parse_items(
        |text| {
            let batch: ImportBatch<'_> = parse_strict(text)?;
            cursor = batch.cursor;
            Ok(batch.entries.0)
        },
        |item| Ok(assign_shard(namespace, json::parse_import(item)?)),
    )?;
    let mut entries = Vec::with_capacity(items.len());
    let items: Vec<Result<()>> =
        items.into_iter().map(|item| item.map(|entry| entries.push(entry))).collect();
    let progress = cursor.map(|cursor| parse_cursor(&cursor, dry_run)).transpose()?;
    let import = Import { keep_expired, entries };
    let (placed, progress) = match import.entries.len() {
        0 => (Vec::new(), progress),
        _ if dry_run => {
            let node = api.cluster.clone();
            let namespace = namespace.clone();
            api.run_inspection(move |source, now_ms| {
                let view =
                    DryRunView { snapshot: &*source.snapshot_without_cells(), state: node.state() };
                dry_run::simulate_import(&view, now_ms, &namespace, &import, progress)
                    .map_err(Error::read_failed)
            })
            .await?
        }
        _ => (propose_import(&api, import).await?, None),
    };
    let mut results = placed.into_iter().map(to_import_result);
    let in_place = |item: Result<()>| match item {
        Ok(()) => results.next().expect("an outcome for each entry"),
        Err(mistake) => ImportResult::Failed(error::to_item_problem(&mistake)),
    };
    let results = items.into_iter().map(in_place).collect();
    Ok(json_response(&ImportResults { results, cursor: progress.as_ref().map(opaque::to_text) }))
}

fn parse_cursor(cursor: &str, dry_run: bool) -> Result<DryRunCursor> {
    if dry_run && let Some(progress) = opaque::from_text(cursor, IMPORT_CURSOR_CHARS_MAX) {
        return Ok(progress);
    }
    let message = "cursor must come from a dry run, and is only allowed in a dry run";
    Err(opaque::bad_cursor(message))
}

/// Assigns an entry to the daily shard for its timestamp.
fn assign_shard(namespace: &Namespace, entry: json::ParsedImport) -> ImportedEntry {
    let json::ParsedImport { at_ms, indexed, body } = entry;
    let (object, day) = daily_shard(namespace, at_ms);
    ImportedEntry { object, day, at_ms, indexed, body }
}

async fn propose_import(api: &Api, import: Import) -> Result<Vec<ImportStatus>> {
    let count = import.entries.len();
    match api.proposer.execute(None, Operation::Import(import)).await?.outcome {
        Outcome::Imported(placed) if placed.len() == count => Ok(placed),
        other => Err(error::from_outcome(&other)),
    }
}

/// The state that a dry run reads. Most tables come from a partial snapshot, which is cheap to create. The small tables
/// that the snapshot omits come from the live state.
struct DryRunView<'a> {
    snapshot: &'a dyn View,
    state: &'a dyn View,
}

impl DryRunView<'_> {
    fn view_for(&self, table: Table) -> &dyn View {
        match table {
            Table::Register | Table::Session | Table::Outcome => self.state,
            _ => self.snapshot,
        }
    }
}

impl View for DryRunView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.view_for(table).get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.view_for(table).scan(table, from, to, limit)
    }
}

fn to_import_result(import_status: ImportStatus) -> ImportResult {
    match import_status {
        ImportStatus::Added => ImportResult::Imported { status: 200, imported: true },
        ImportStatus::Present => ImportResult::Imported { status: 200, imported: false },
        ImportStatus::Rejected(rejection) => {
            ImportResult::Failed(error::to_item_problem(&error::from_rejection(rejection)))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use tallykeep_machine::Rejection;

    use super::*;

    #[test]
    fn each_import_outcome_maps_to_its_http_status_and_code() {
        for (outcome, status, code) in [
            (ImportStatus::Added, 200, Value::Null),
            (ImportStatus::Present, 200, Value::Null),
            (ImportStatus::Rejected(Rejection::ImportOrder), 409, "import_order".into()),
            (ImportStatus::Rejected(Rejection::ImportConflict), 409, "import_conflict".into()),
            (ImportStatus::Rejected(Rejection::ImportExpired), 400, "import_expired".into()),
            (ImportStatus::Rejected(Rejection::ImportFuture), 400, "import_future".into()),
            (ImportStatus::Rejected(Rejection::ObjectFull), 507, "object_full".into()),
            (ImportStatus::Rejected(Rejection::ObjectsFull), 507, "objects_full".into()),
        ] {
            let result = json!(to_import_result(outcome));
            assert_eq!((&result["status"], &result["code"]), (&json!(status), &code));
        }
        assert_eq!(
            json!(to_import_result(ImportStatus::Present)),
            json!({"status": 200, "imported": false})
        );
    }
}
