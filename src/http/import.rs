//! `POST /admin/import`: imports entries with their ids and times, into the shards of their days.
//!
//! The body is like that of `/log/batch`, `{"entries":[…]}`, and so is the order of the results. All valid entries form
//! one command. `tallykeep import` uses this route, and sorts the entries before.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use api::{ImportBatch, ImportResult, Results, read_exactly};
use common::error::Result;
use machine::{
    Import, ImportedEntry, Namespace, Operation, Outcome, Placed, Settings, import, shard_of,
};

use super::body::Payload;
use super::parameters::{flag, named};
use super::target::at_root;
use super::{Api, error, json, json_response};
use crate::bindings::Class;
use crate::error::Problem;

/// The options in the query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Options {
    /// Import expired entries too.
    keep_expired: bool,
    /// Only check the entries, and change nothing.
    dry_run: bool,
}

/// `POST /admin/import[?keepExpired=true][&dryRun=true]`.
pub(super) async fn import(
    State(api): State<Arc<Api>>,
    uri: Uri,
    body: Payload,
) -> Result<Response, Problem> {
    let namespace = &at_root(&api.bindings, Class::AuditLogger)?.namespace;
    let Options { keep_expired, dry_run } = options(uri.query().unwrap_or_default())?;
    let items = body.parse(|body| {
        let items = json::items(body, |text| Ok(read_exactly::<ImportBatch<'_>>(text)?.entries.0))?;
        let items =
            items.into_iter().map(|item| Ok(placed_by_day(namespace, json::imported(item)?)));
        Ok(items.collect::<Vec<Result<ImportedEntry>>>())
    })?;
    let mut entries = Vec::with_capacity(items.len());
    let items: Vec<Result<()>> =
        items.into_iter().map(|item| item.map(|entry| entries.push(entry))).collect();
    let results = match entries.len() {
        0 => Vec::new(),
        _ if dry_run => try_import(&api, keep_expired, &entries).await?,
        _ => carry_out(&api, Import { keep_expired, entries }).await?,
    };
    let mut results = results.into_iter();
    let in_place = |item: Result<()>| match item {
        Ok(()) => results.next().expect("an answer to each entry"),
        Err(mistake) => ImportResult::Failed(error::of_item(&mistake)),
    };
    Ok(json_response(&Results { results: items.into_iter().map(in_place).collect() }))
}

/// The entry with the shard of its day.
fn placed_by_day(namespace: &Namespace, entry: json::PastEntry) -> ImportedEntry {
    let json::PastEntry { at_ms, terms, body } = entry;
    let (object, day) = shard_of(namespace, at_ms);
    ImportedEntry { object, day, at_ms, terms, body }
}

async fn carry_out(api: &Api, import: Import) -> Result<Vec<ImportResult>> {
    let count = import.entries.len();
    match api.proposer.execute(None, Operation::Import(import)).await?.outcome {
        Outcome::Imported(placed) if placed.len() == count => {
            Ok(placed.into_iter().map(result).collect())
        }
        other => Err(error::unexpected(&other)),
    }
}

async fn try_import(
    api: &Api,
    keep_expired: bool,
    entries: &[ImportedEntry],
) -> Result<Vec<ImportResult>> {
    let (now_ms, settings) = (api.cluster.now_ms(), api.cluster.read(Settings::load).await?);
    let result = |entry: &ImportedEntry| match import::refusal(
        now_ms,
        settings.retention_ms,
        keep_expired,
        entry.at_ms,
    ) {
        None => ImportResult::Imported { status: 200, imported: None },
        Some(refusal) => self::result(Placed::Refused(refusal)),
    };
    Ok(entries.iter().map(result).collect())
}

fn result(placed: Placed) -> ImportResult {
    match placed {
        Placed::Added => ImportResult::Imported { status: 200, imported: Some(true) },
        Placed::Present => ImportResult::Imported { status: 200, imported: Some(false) },
        Placed::Refused(refusal) => {
            ImportResult::Failed(error::of_item(&error::unexpected(&Outcome::Refused(refusal))))
        }
    }
}

/// Parses the query string. Unknown and repeated parameters are refused.
fn options(text: &str) -> Result<Options> {
    let [keep_expired, dry_run] = named(text, ["keepExpired", "dryRun"])?;
    Ok(Options {
        keep_expired: flag("keepExpired", keep_expired.as_deref())?,
        dry_run: flag("dryRun", dry_run.as_deref())?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use machine::Refusal;

    #[test]
    fn options_are_true_or_false() {
        assert_eq!(options("").unwrap(), Options::default());
        let both = Options { keep_expired: true, dry_run: true };
        assert_eq!(options("keepExpired=true&dryRun=true").unwrap(), both);
        assert_eq!(options("keepExpired=false&").unwrap(), Options::default());
        for text in ["keepexpired=true", "dryRun", "dryRun=1", "dryRun=true&dryRun=true", "=true"] {
            assert_eq!(options(text).unwrap_err().code, "invalid_parameter", "{text}");
        }
    }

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
