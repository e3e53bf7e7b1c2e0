//! `/admin/redactions`: removes the texts of audit entries, and leaves the proofs of all entries valid.
//!
//! One request redacts any number of entries, so that the admin audit log records it as one action. Only a long search
//! of the archive needs several requests. A request proposes small commands, so that checks are served in between. The
//! nodes then erase the text from their files, and clients poll for completion with a request that is not recorded.

use std::time::Duration;

use axum::extract::State;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use tallykeep_api_types as api;
use tallykeep_api_types::{
    Erasure, FilteredRedaction, MISSING_FILES, NewRedaction, RedactedLog, Redactions,
    RepeatedRedactions,
};
use tallykeep_archive::{Criteria, ERRORS_MAX, Search};
use tallykeep_machine::audit::{denials, legal_hold, redaction};
use tallykeep_machine::format::REDACT_ENTRIES_MAX;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{
    Field, NamespaceId, ObjectRef, Operation, Outcome, Redact, RedactStatus, Rejection, SINCE_0_7,
    Settings, keys,
};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::bounded::EntryTimeMs;
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::bounds::REDACT_LOGS_MAX;
use tallykeep_query::{Filter, Scope, SelectedEntries, Selection};
use tallykeep_runtime::deadline;
use tallykeep_tlog::RedactedEntry;

use super::proof::{TargetLog, find_entry};
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::json;
use crate::base::parameters::ErasureParameters;
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::bounds::ARCHIVE_SEARCH_TIME_MAX;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::calls::{COPIES, report_copies};
use crate::handlers::limits;
use crate::middleware::auth::{describe_filter, set_audit_details};

/// How long a redaction that has begun waits for disk space, and how often it tries.
const LOW_DISK_WAIT_MAX: Duration = Duration::from_secs(60);
const LOW_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// `POST /admin/redactions/{object}`: redacts one entry. If the entry is already redacted, the request starts another
/// erasure, in case the text has reappeared in a node's files.
pub(crate) async fn redact(
    api: ClientApi,
    TargetLog(object): TargetLog,
    body: Payload,
) -> HttpResult {
    api.guard.record.check_writable(None, Some(&object))?;
    let new: NewRedaction = body.parse_strict()?;
    set_audit_details(json!(&new));
    let at_ms = new.timestamp.map(EntryTimeMs::get);
    let scope = Scope::Object(object.clone());
    let filter = Filter::default();
    let namespace = object.namespace;
    let mut tally = Summary::default();
    let found = find_entry(&api, scope, filter, &new.id, at_ms).await;
    let index = match found {
        Err(error) if error.code == Code::UnknownEntry => None,
        found => Some(found?.sequence),
    };
    let entry = index.map(|index| RedactedEntry { index, id: new.id.to_string() });
    redact_entries(&api, &object, entry.as_slice(), &mut tally).await?;
    let filter = Filter { start_ms: at_ms, end_ms: at_ms, ..Filter::default() };
    let id = Some(new.id.to_string());
    let criteria = Criteria { filter, log: Some(object), id, index, is_dry_run: false };
    let done = redact_archived(&api, namespace, criteria, None, &mut tally);
    done.await.map_err(partial_redaction_error)?;
    let archive_errors = tally.total.archive_errors;
    let ledger = match tally.status.unwrap_or(RedactStatus::Rejected(Rejection::UnknownEntry)) {
        RedactStatus::Now { ledger } | RedactStatus::Earlier { ledger } => ledger,
        RedactStatus::Rejected(rejection) => {
            let mut error = error::from_rejection(rejection);
            error.message.extend(archive_errors.iter().map(|file| format!("; {file}")));
            return Err(Problem(error));
        }
    };
    let erasure = start_erasure(&api).await.map_err(partial_redaction_error)?;
    let is_erasing = deadline::scope(is_archive_pending(&api)).await;
    let pending_archive = is_erasing.map_err(partial_redaction_error)?;
    let pending_nodes = api.custodian.nodes_pending_erasure(erasure).await.into_iter().collect();
    let done = api::Redaction { ledger, erasure, pending_nodes, pending_archive, archive_errors };
    Ok(json_response(&done))
}

/// `POST /admin/redactions`: redacts all entries that match a filter, or counts them.
pub(crate) async fn redact_matching(api: ClientApi, body: Payload) -> HttpResult {
    let source = Source::new(body.bytes());
    let new: FilteredRedaction<'_> = api::parse_strict(source.text().as_bytes())?;
    let filter = json::build_filter(&source, new.filter())?;
    validate_filter(&filter)?;
    // A search accepts this, but here the caller would believe that other spellings of a user are erased too.
    if new.ignore_case && filter.contains.is_none() {
        return Err(
            Error::invalid_field("ignoreCase: a redaction allows it only with contains").into()
        );
    }
    let mut filter = Filter { matches_whole_ids: true, ..filter };
    let binding = api.bindings.resolve(Class::AuditLogger, new.binding.as_deref())?;
    let mut what = describe_filter(&filter);
    // A search for mentions is repeated for each binding, and would count the same denials each time.
    let denial_filter = to_denial_filter(&filter).filter(|_| {
        let is_search = new.mentions && new.dry_run;
        new.log.is_none() && binding.name != denials::NAME && !is_search
    });
    if new.mentions {
        what["mentions"] = json!(true);
        // The `userId` of a usage log is the customer, who may be a tenant.
        let is_usage = [usage_log::NAMESPACE, denials::NAMESPACE].contains(&binding.namespace.id());
        filter.include_mentions(if is_usage { Field::UserId } else { Field::Tenant });
        if filter.mentioned.is_none() {
            return Err(Error::invalid_field("mentions: only allowed with userId or tenant").into());
        }
    }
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
    let from = new.cursor.as_deref().map(parse_cursor).transpose()?;
    let mut tally = Summary { is_dry_run: new.dry_run, ..Summary::default() };
    let redaction = async {
        // The cluster comes first, so that an entry that expires meanwhile is found in the archive.
        if from.is_none() {
            let has_denials = denial_filter.is_some() || binding.name == denials::NAME;
            if has_denials && api.cluster.progress().borrow().version >= SINCE_0_7 {
                limits::denials::store_all(&api).await;
            }
            redact_selected(&api, selection, &mut tally).await?;
            if let Some(filter) = denial_filter {
                let selection = Selection::in_namespace(denials::NAMESPACE, filter);
                redact_selected(&api, selection, &mut tally).await?;
            }
        }
        let criteria = Criteria { filter, log, is_dry_run: new.dry_run, ..Criteria::default() };
        let namespace = binding.namespace.id();
        let from = from.or(Some((0, 0)));
        redact_archived(&api, namespace, criteria, from, &mut tally).await?;
        if new.dry_run { Ok(None) } else { start_erasure(&api).await.map(Some) }
    };
    let done = redaction.await;
    tally.into_response(done, what)
}

/// Returns the filter for the denials of the users, addresses or tenants that `filter` erases. Returns `None` if it selects only some of
/// their entries, other than by time.
fn to_denial_filter(filter: &Filter) -> Option<Filter> {
    let mut rest = filter.clone();
    let named = [Field::UserId, Field::Ip, Field::Tenant].map(|field| rest.texts.remove(&field));
    let ids = named.into_iter().flatten().next()?;
    rest.is_time_only().then(|| Filter { texts: [(Field::UserId, ids)].into(), ..rest })
}

/// Parses the shard number and the index at which the search of the archive resumes.
fn parse_cursor(text: &str) -> Result<(u64, u64)> {
    let (shard, index) = text.split_once('-').unwrap_or_default();
    let position = shard.parse().ok().zip(index.parse().ok());
    position.ok_or_else(|| Error::invalid_field("cursor: expected that of an earlier response"))
}

/// `POST /admin/redactions/repeat`: repeats redactions that were undone by restoring a backup.
pub(crate) async fn repeat_redactions(State(api): ApiState, body: Payload) -> HttpResult {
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
    tally.into_response(done, json!({"reason": reason}))
}

/// `GET /admin/redactions[?erasure=N]`: lists the nodes that have not completed an erasure, by default the latest, and
/// the copies that it does not reach.
pub(crate) async fn erasure_status(State(api): ApiState, query: ErasureParameters) -> HttpResult {
    let erasure = match query.erasure {
        Some(erasure) => erasure.get(),
        None => api.cluster.read(redaction::newest_erasure).await?,
    };
    let pending_archive = is_archive_pending(&api).await?;
    let pending_nodes = api.custodian.nodes_pending_erasure(erasure).await.into_iter().collect();
    let mut status = Erasure { erasure, pending_nodes, pending_archive, ..Erasure::default() };
    // Until a node has completed the erasure, its new backups may contain the text too.
    let done = api.cluster.members().into_iter().filter(|id| !status.pending_nodes.contains(id));
    let ask = async |id: u64| match id == api.cluster.id() {
        true => Ok(report_copies(&api.cluster, &api.monitored).await),
        false => api.cluster.call(id, COPIES, &()).await.map_err(|_| id),
    };
    for reply in join_all(done.map(ask)).await {
        let Ok(report) = reply.map_err(|id| status.pending_nodes.push(id)) else { continue };
        status.backups.extend(report.backups);
        if pending_archive {
            status.archive_errors.extend(report.archive_errors);
            status.attempt_age_ms = status.attempt_age_ms.max(report.attempt_age_ms);
        }
    }
    Ok(json_response(&status))
}

/// Returns true if the archive may still contain the text of a redacted entry.
async fn is_archive_pending(api: &Api) -> Result<bool> {
    let snapshot = api.cluster.reads().snapshot().await?;
    tallykeep_query::has_pending_archive_erasure(&*snapshot, api.cluster.state())
        .map_err(Error::read_failed)
}

/// Returns true if the cluster has ever written an entry to an archive.
pub(crate) async fn has_archived(api: &Api) -> Result<bool> {
    let snapshot = api.cluster.reads().snapshot().await?;
    tallykeep_query::has_archived(&*snapshot).map_err(Error::read_failed)
}

/// Rejects a filter that is likely to match more entries than intended.
fn validate_filter(filter: &Filter) -> Result<()> {
    let has_times = filter.start_ms.and(filter.end_ms).is_some();
    if filter.is_time_only() && !has_times {
        let fields = Field::ALL.map(Field::name).join(", ");
        let why = format!(
            "a redaction needs a filter: {fields}, details, contains, or startTime and endTime"
        );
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

/// Redacts the selected entries of the cluster. A dry run only counts them.
async fn redact_selected(
    api: &ClientApi,
    mut selection: Selection,
    tally: &mut Summary,
) -> Result<()> {
    while !selection.is_done() {
        let step = api.run_inspection(move |source, _| {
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
        if tally.is_dry_run {
            tally.preview(
                api,
                object.namespace,
                &object.title(),
                entries.iter().map(|(_, at_ms)| *at_ms),
            )?;
        } else {
            let entries: Vec<_> = entries.into_iter().map(|(entry, _)| entry).collect();
            redact_entries(api, &object, &entries, tally).await?;
        }
    }
    Ok(())
}

/// Redacts the matching entries that only the archive has. A dry run only counts them. If `from` is given, the search
/// begins at that position, and may end with a cursor.
async fn redact_archived(
    api: &ClientApi,
    namespace: NamespaceId,
    criteria: Criteria,
    from: Option<(u64, u64)>,
    tally: &mut Summary,
) -> Result<()> {
    let url = deadline::scope(api.cluster.read(Settings::load)).await?.archive;
    if namespace == denials::NAMESPACE
        || (url.is_none() && !deadline::scope(has_archived(api)).await?)
    {
        return Ok(());
    }
    let _slot = deadline::scope(api.work.exports.acquire(api.client)).await?;
    let opened = Search::open(&api.custodian, url.as_deref(), criteria).await;
    let name = url.as_deref().unwrap_or("the archive");
    let report = |error| tally.total.archive_errors.push(format!("cannot search {name}: {error}"));
    let Ok(mut search) = opened.map_err(report) else { return Ok(()) };
    search.position = from.unwrap_or_default();
    let is_included = |log: &ObjectRef| {
        log.namespace == namespace && api.guard.record.check_writable(None, Some(log)).is_ok()
    };
    let end = Instant::now() + ARCHIVE_SEARCH_TIME_MAX;
    let failed = |error| Error::unavailable(format!("cannot search the archive: {error}"));
    while let Some((shard, title, found)) = search.step(is_included).await.map_err(failed)? {
        let earlier = found.values().flatten().map(|&ledger| RedactStatus::Earlier { ledger });
        tally.add(&title, earlier);
        let new: Vec<_> = found.into_iter().filter(|it| it.1.is_none()).map(|it| it.0).collect();
        for entries in new.chunks(REDACT_ENTRIES_MAX) {
            if tally.is_dry_run {
                tally.preview(api, namespace, &title, entries.iter().map(|entry| entry.at_ms))?;
            } else {
                let redact = match api.cluster.progress().borrow().version >= SINCE_0_7 {
                    true => Operation::RedactArchivedIn(namespace, shard, entries.to_vec()),
                    false => Operation::RedactArchived(shard, entries.to_vec()),
                };
                tally.add(&title, redact_batch(api, redact, entries.len()).await?);
            }
        }
        let is_full = search.errors.len() + search.missing.len() >= ERRORS_MAX;
        if from.is_some() && (Instant::now() > end || is_full) {
            tally.total.cursor = Some(format!("{}-{}", search.position.0, search.position.1));
            break;
        }
        search.errors.truncate(ERRORS_MAX);
    }
    // These are errors too, so that no caller can overlook them. `redact --accept-missing` recognizes the prefix.
    let missing = search.missing.iter().map(|title| format!("{MISSING_FILES}{title}"));
    tally.total.archive_errors = search.errors.into_iter().chain(missing).collect();
    Ok(())
}

/// Redacts entries of one log, using as many commands as necessary.
async fn redact_entries(
    api: &Api,
    object: &ObjectRef,
    mut entries: &[RedactedEntry],
    tally: &mut Summary,
) -> Result<()> {
    let mut progressed_at = Instant::now();
    while !entries.is_empty() {
        api.custodian.pace_redaction(&mut tally.room_bytes).await.map_err(|error| {
            let message = format!("the erasure must first free disk space, but {error}");
            Error::new(Code::InsufficientStorage, message)
        })?;
        let next = entries.iter().take(REDACT_ENTRIES_MAX).cloned().collect();
        let redact = Operation::Redact(Redact { object: object.clone(), entries: next });
        let results = match redact_batch(api, redact, entries.len()).await {
            // This redaction may have used the other nodes' space, which their erasures then free.
            Err(error)
                if error.code == Code::InsufficientStorage
                    && tally.total.redacted > 0
                    && progressed_at.elapsed() < LOW_DISK_WAIT_MAX =>
            {
                sleep(LOW_DISK_RETRY_INTERVAL).await;
                continue;
            }
            results => results?,
        };
        progressed_at = Instant::now();
        entries = &entries[results.len()..];
        tally.add(&object.title(), results);
    }
    Ok(())
}

/// Proposes one redaction command. Returns the results for the entries that it processed: a non-empty prefix of
/// the `sent` entries.
async fn redact_batch(api: &Api, redact: Operation, sent: usize) -> Result<Vec<RedactStatus>> {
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
    is_dry_run: bool,
    /// The title of the log that was last added to `total.log_count`.
    log: Option<String>,
    /// The result for the most recent entry.
    status: Option<RedactStatus>,
    /// The disk space that the redaction has found: see `Custodian::pace_redaction`.
    room_bytes: Option<u64>,
}

impl Summary {
    fn add(&mut self, title: &str, results: impl IntoIterator<Item = RedactStatus>) {
        for result in results {
            self.status = Some(result);
            match result {
                RedactStatus::Now { .. } => self.add_entry(title, false),
                RedactStatus::Rejected(Rejection::UnderLegalHold) => self.add_entry(title, true),
                RedactStatus::Earlier { .. } | RedactStatus::Rejected(_) => {}
            }
        }
    }

    /// Counts entries as a redaction would, given their times in ms since the Unix epoch.
    fn preview(
        &mut self,
        api: &Api,
        namespace: NamespaceId,
        title: &str,
        all_ms: impl Iterator<Item = u64>,
    ) -> Result<()> {
        let holds = legal_hold::list_for_namespace(api.cluster.state(), namespace)
            .map_err(Error::read_failed)?;
        all_ms.for_each(|ms| self.add_entry(title, legal_hold::overlaps_hold(&holds, ms, ms)));
        Ok(())
    }

    fn add_entry(&mut self, title: &str, is_under_legal_hold: bool) {
        let total = &mut self.total;
        let redacted = u64::from(!is_under_legal_hold);
        let held = u64::from(is_under_legal_hold);
        total.redacted += redacted;
        total.held += held;
        if let Some(log) = total.logs.iter_mut().rfind(|it| it.log == title) {
            log.redacted += redacted;
            log.held += held;
        } else if self.log.as_deref() != Some(title) {
            self.log = Some(title.to_owned());
            total.log_count += 1;
            total.logs.push(RedactedLog { log: title.to_owned(), redacted, held });
            total.logs.truncate(REDACT_LOGS_MAX);
        }
    }

    /// Builds the response from the erasure number or error in `result`. Records `details` and the totals in the admin
    /// audit log.
    fn into_response(
        self,
        result: Result<Option<u64>>,
        mut details: serde_json::Value,
    ) -> HttpResult {
        let Self { total, is_dry_run, .. } = self;
        details["redacted"] = json!(total.redacted);
        details["held"] = json!(total.held);
        set_audit_details(details);
        match result {
            Ok(erasure) => Ok(json_response(&Redactions { erasure, ..total })),
            Err(error) if !is_dry_run && total.redacted > 0 => {
                Err(Problem(partial_redaction_error(error)))
            }
            Err(error) => Err(Problem(error)),
        }
    }
}
