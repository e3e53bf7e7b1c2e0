//! `/admin/redactions`: removes the texts of audit entries, and leaves the proofs of all entries valid.
//!
//! One request redacts any number of entries, so that the admin audit log records it as one action. The request
//! proposes small commands, so that checks are served in between. The nodes then erase the text from their files, and
//! clients poll for completion with a request that is not recorded.

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use serde_json::json;

use tallykeep_api_types as api;
use tallykeep_api_types::{
    Erasure, FilteredRedaction, NewRedaction, RedactedLog, Redactions, RepeatedRedactions,
};
use tallykeep_machine::audit::{legal_hold, redaction};
use tallykeep_machine::format::REDACT_ENTRIES_MAX;
use tallykeep_machine::{
    Field, ObjectRef, Operation, Outcome, Redact, RedactStatus, Rejection, keys,
};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::bounds::REDACT_LOGS_MAX;
use tallykeep_query::{Filter, Scope, SelectedEntries, Selection};
use tallykeep_runtime::deadline;
use tallykeep_tlog::RedactedEntry;

use super::proof::{TargetLog, find_entry};
use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::json;
use crate::base::parameters::{invalid_parameter, parse_query};
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::{Api, ApiState};
use crate::middleware::auth::{describe_filter, with_audit_details};

/// `POST /admin/redactions/{object}`: redacts one entry. If the entry is already redacted, the request starts another
/// erasure, in case the text has reappeared in a node's files.
pub(crate) async fn redact(
    State(api): ApiState,
    TargetLog(object): TargetLog,
    client_budget: ClientBudget,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    api.guard.record.check_writable(None, Some(&object))?;
    let [] = parse_query(&uri, [])?;
    let new: NewRedaction = body.parse_strict()?;
    let what = json!(&new);
    let redaction = async {
        let at_ms = new.timestamp.map(TimeMs::get);
        let (scope, filter) = (Scope::Object(object), Filter::default());
        let found = find_entry(&api, &client_budget, scope, filter, &new.id, at_ms).await?;
        let entry = RedactedEntry { index: found.sequence, id: new.id.to_string() };
        let ledger = match redact_batch(&api, &found.object, vec![entry]).await?[0] {
            RedactStatus::Now { ledger } | RedactStatus::Earlier { ledger } => ledger,
            RedactStatus::Rejected(rejection) => return Err(error::from_rejection(rejection)),
        };
        let erasure = start_erasure(&api).await.map_err(partial_redaction_error)?;
        let is_erasing = api.cluster.read(tallykeep_query::has_pending_archive_erasure).await;
        let pending_archive = is_erasing.map_err(partial_redaction_error)?;
        let pending_nodes = api.cosign.nodes_pending_erasure(erasure).await.into_iter().collect();
        Ok(json_response(&api::Redaction { ledger, erasure, pending_nodes, pending_archive }))
    };
    Ok(with_audit_details(redaction.await, what))
}

/// `POST /admin/redactions`: redacts all entries that match a filter, or counts them.
pub(crate) async fn redact_matching(
    State(api): ApiState,
    client_budget: ClientBudget,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    let [] = parse_query(&uri, [])?;
    let source = Source::new(body.bytes());
    let new: FilteredRedaction<'_> = api::parse_strict(source.text().as_bytes())?;
    let filter = json::build_filter(&source, new.filter())?;
    validate_filter(&filter)?;
    let binding = api.bindings.resolve(Class::AuditLogger, new.binding.as_deref())?;
    let mut what = describe_filter(&filter);
    what["reason"] = json!(new.reason);
    what["dryRun"] = json!(new.dry_run);
    what["binding"] = json!(binding.name);
    what["log"] = json!(new.log);
    let log = new.log.as_deref().map(|log| binding.namespace.object(log));
    let selection = match &log {
        Some(log) => {
            api.guard.record.check_writable(None, Some(log))?;
            Selection::in_log(log, filter.clone())
        }
        None => Selection::in_namespace(binding.namespace.id(), filter.clone()),
    };
    // An object without a name may be a day or another log.
    let any_log = ObjectRef { name: None, ..binding.namespace.object("") };
    let scope = Scope::Object(log.unwrap_or(any_log));
    let mut tally = Summary::default();
    tally.total.archived_until = api
        .cluster
        .read(move |view| tallykeep_query::archived_until(view, &scope, &filter))
        .await?;
    let done = redact_selected(&api, &client_budget, selection, new.dry_run, &mut tally).await;
    Ok(tally.into_response(done, new.dry_run, what))
}

/// `POST /admin/redactions/repeat`: repeats redactions that were undone by restoring a backup.
pub(crate) async fn repeat_redactions(State(api): ApiState, uri: Uri, body: Payload) -> HttpResult {
    let [] = parse_query(&uri, [])?;
    let RepeatedRedactions { entries, reason } = body.parse_strict()?;
    if entries.len() > BATCH_ITEMS_MAX {
        let why = format!("entries: expected at most {} items", BATCH_ITEMS_MAX);
        return Err(Problem(Error::invalid_field(why)));
    }
    let mut logs = Vec::new();
    for entries in entries.chunk_by(|one, next| one.object == next.object) {
        let object = hex::decode(&entries[0].object).ok().and_then(|key| keys::split_object(&key));
        let why = "object: expected 48 hexadecimal digits";
        let object = object.ok_or_else(|| Error::invalid_field(why))?;
        api.guard.record.check_writable(None, Some(&object))?;
        let entry = |it: &api::RedactedEntry| RedactedEntry {
            index: it.index.get(),
            id: it.id.to_string(),
        };
        logs.push((object, entries.iter().map(entry).collect::<Vec<_>>()));
    }
    let mut tally = Summary::default();
    let redaction = async {
        for (object, entries) in &logs {
            redact_entries(&api, object, entries, &mut tally).await?;
        }
        start_erasure(&api).await.map(Some)
    };
    let done = redaction.await;
    Ok(tally.into_response(done, false, json!({"reason": reason})))
}

/// `GET /admin/redactions[?erasure=N]`: lists the nodes that have not completed an erasure, by default the latest.
pub(crate) async fn erasure_status(State(api): ApiState, uri: Uri) -> HttpResult {
    let [erasure] = parse_query(&uri, ["erasure"])?;
    let erasure = match erasure {
        Some(text) => (text.parse::<i64>().ok().and_then(|number| number.try_into().ok()))
            .ok_or_else(|| invalid_parameter("erasure must be a whole number"))?,
        None => api.cluster.read(redaction::newest_erasure).await?,
    };
    let pending_archive = api.cluster.read(tallykeep_query::has_pending_archive_erasure).await?;
    let pending_nodes = api.cosign.nodes_pending_erasure(erasure).await.into_iter().collect();
    Ok(json_response(&Erasure { erasure, pending_nodes, pending_archive }))
}

/// Rejects a filter that is likely to match more entries than intended.
fn validate_filter(filter: &Filter) -> Result<()> {
    let has_times = filter.start_ms.and(filter.end_ms).is_some();
    if filter.texts.is_empty() && filter.details.is_empty() && !has_times {
        let fields = Field::ALL.map(Field::name).join(", ");
        let why =
            format!("a redaction needs a filter: {fields}, details, or startTime and endTime");
        return Err(Error::invalid_field(why));
    }
    let empty = |name: &str| Err(Error::invalid_field(format!("{name}: must not be empty")));
    if let Some((field, _)) = filter.texts.iter().find(|(_, texts)| texts.contains("")) {
        return empty(field.name());
    }
    for (path, values) in &filter.details {
        if values.iter().any(|value| value.as_json() == r#""""#) {
            return empty(&format!("details.{}", path.as_str()));
        }
    }
    Ok(())
}

/// Redacts all selected entries, and returns the sequence number of the erasure that it starts. A dry run only counts
/// the entries, and returns `None`.
async fn redact_selected(
    api: &Api,
    client_budget: &ClientBudget,
    mut selection: Selection,
    is_dry_run: bool,
    tally: &mut Summary,
) -> Result<Option<u64>> {
    let holds = api.cluster.read(legal_hold::list).await?;
    while !selection.is_done() {
        let step = api.run_inspection(client_budget, move |source, _| {
            let selected = selection.step(&*source.snapshot_without_cells());
            Ok((selected.map_err(Error::read_failed)?, selection))
        });
        let selected;
        // Each step gets a full request timeout.
        (selected, selection) = deadline::scope(step).await?;
        let Some(SelectedEntries { object, entries }) = selected else { continue };
        if api.guard.record.check_writable(None, Some(&object)).is_err() {
            continue;
        }
        if is_dry_run {
            for (_, at_ms) in entries {
                tally.add_entry(&object, legal_hold::overlaps_hold(&holds, at_ms, at_ms));
            }
        } else {
            let entries: Vec<_> = entries.into_iter().map(|(entry, _)| entry).collect();
            redact_entries(api, &object, &entries, tally).await?;
        }
    }
    if is_dry_run { Ok(None) } else { start_erasure(api).await.map(Some) }
}

/// Redacts entries of one log, using as many commands as necessary.
async fn redact_entries(
    api: &Api,
    object: &ObjectRef,
    mut entries: &[RedactedEntry],
    tally: &mut Summary,
) -> Result<()> {
    while !entries.is_empty() {
        let next = entries.iter().take(REDACT_ENTRIES_MAX).cloned().collect();
        let results = redact_batch(api, object, next).await?;
        entries = &entries[results.len()..];
        for result in results {
            match result {
                RedactStatus::Now { .. } => tally.add_entry(object, false),
                RedactStatus::Rejected(Rejection::UnderLegalHold) => tally.add_entry(object, true),
                RedactStatus::Earlier { .. } | RedactStatus::Rejected(_) => {}
            }
        }
    }
    Ok(())
}

/// Proposes one redaction command. Returns the results for the entries that it processed: a non-empty prefix of
/// `entries`.
async fn redact_batch(
    api: &Api,
    object: &ObjectRef,
    entries: Vec<RedactedEntry>,
) -> Result<Vec<RedactStatus>> {
    let sent = entries.len();
    let redact = Operation::Redact(Redact { object: object.clone(), entries });
    match deadline::scope(api.proposer.execute(None, redact)).await?.outcome {
        Outcome::Redacted(results) if (1..=sent).contains(&results.len()) => Ok(results),
        other => Err(error::from_outcome(&other)),
    }
}

/// Starts an erasure of redacted text from the nodes' files, and returns its number.
async fn start_erasure(api: &Api) -> Result<u64> {
    match deadline::scope(api.proposer.execute(None, Operation::Erase)).await?.outcome {
        Outcome::Erasing { erasure } => Ok(erasure),
        other => Err(error::from_outcome(&other)),
    }
}

/// Converts an error to `UnknownOutcome` after some entries were already redacted. Most other error codes would imply
/// that nothing changed.
fn partial_redaction_error(error: Error) -> Error {
    let message = format!("the redaction is incomplete, so send it again: {}", error.message);
    Error::new(Code::UnknownOutcome, message)
}

/// Counts the entries that a request has redacted, or skipped because of a legal hold. Entries must be added grouped by
/// log.
#[derive(Default)]
struct Summary {
    total: Redactions,
    /// The log of the most recently counted entry.
    log: Option<ObjectRef>,
}

impl Summary {
    fn add_entry(&mut self, object: &ObjectRef, is_under_legal_hold: bool) {
        let total = &mut self.total;
        if self.log.as_ref().is_none_or(|log| log.id != object.id) {
            self.log = Some(object.clone());
            total.log_count += 1;
            if total.logs.len() < REDACT_LOGS_MAX {
                total.logs.push(RedactedLog { log: object.title(), redacted: 0, held: 0 });
            }
        }
        let (redacted, held) = (u64::from(!is_under_legal_hold), u64::from(is_under_legal_hold));
        (total.redacted, total.held) = (total.redacted + redacted, total.held + held);
        let is_listed = total.logs.len() as u64 == total.log_count;
        if let Some(log) = total.logs.last_mut().filter(|_| is_listed) {
            (log.redacted, log.held) = (log.redacted + redacted, log.held + held);
        }
    }

    /// Builds the response from the erasure number or error in `result`. Records `details` and the totals in the admin
    /// audit log.
    fn into_response(
        self,
        result: Result<Option<u64>>,
        is_dry_run: bool,
        mut details: serde_json::Value,
    ) -> Response {
        let total = self.total;
        details["redacted"] = json!(total.redacted);
        details["held"] = json!(total.held);
        let response = match result {
            Ok(erasure) => Ok(json_response(&Redactions { erasure, ..total })),
            Err(error) if !is_dry_run && total.redacted > 0 => Err(partial_redaction_error(error)),
            Err(error) => Err(error),
        };
        with_audit_details(response, details)
    }
}
