//! `/admin/settings`: the cluster's retention, archive, idempotency keys and quotas.
//!
//! A change is judged by the settings that were read, and applied only if they still have that revision. So what an
//! operator confirms is what happens, whatever another one does meanwhile.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde_json::json;

use tallykeep_api_types as api;
use tallykeep_api_types::{HOW_TO_CONFIRM, SettingsChange};
use tallykeep_archive::Archive;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Outcome, Refusal, Settings, SettingsRecord};
use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::Expiring;

use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, Problem};
use crate::base::parameters::named;
use crate::base::response::{iso, json_response};
use crate::context::api::Api;
use crate::handlers::revision::{expected_revision, with_revision};
use crate::middleware::auth::with_details;

/// `GET /admin/settings`.
pub(crate) async fn show(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let [] = named(uri.query().unwrap_or_default(), [])?;
    let (record, usage_ms) = read(&api).await?;
    Ok(answer(&api, &record.settings, usage_ms, record.revision))
}

/// `POST /admin/settings`. Returns the settings after the change.
pub(crate) async fn change(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
    uri: Uri,
    headers: HeaderMap,
    body: Payload,
) -> Result<Response, Problem> {
    let [] = named(uri.query().unwrap_or_default(), [])?;
    let change: SettingsChange = body.read_exactly()?;
    let expected = expected_revision(&headers)?;
    if let Some(Some(url)) = &change.archive_url {
        let invalid = |why| Error::invalid_field(format!("archiveUrl: {why}"));
        Archive::at(url).map_err(invalid)?.check_folder().map_err(invalid)?;
    }
    Ok(with_details(apply(&api, &client_budget, &change, expected).await, json!(&change)))
}

async fn apply(
    api: &Api,
    client_budget: &ClientBudget,
    change: &SettingsChange,
    expected: Option<u64>,
) -> Result<Response> {
    let (before, usage_before_ms) = read(api).await?;
    if expected.is_some_and(|expected| expected != before.revision) {
        return Err(Code::RevisionChanged.into());
    }
    let after = changed(api, before.settings.clone(), change)?;
    let usage_ms = change.usage_retention_ms.map_or(usage_before_ms, Integer::get);
    if before.settings.forbids(&after)
        || (before.settings.retention_locked && usage_ms < usage_before_ms)
    {
        return Err(Code::RetentionLocked.into());
    }
    let is_confirmed = change.confirm && expected.is_some();
    if !is_confirmed
        && let Some(what) =
            irreversible(api, client_budget, &before, &after, [usage_before_ms, usage_ms]).await?
    {
        let how = format!("send it with \"confirm\":true and If-Match: \"{}\".", before.revision);
        let message = format!("{what}{HOW_TO_CONFIRM}{how}");
        return Err(Error::new(Code::ConfirmationRequired, message));
    }
    let new_usage_ms = (usage_ms != usage_before_ms).then_some(usage_ms);
    match api.proposer.configure(after.clone(), new_usage_ms, before.revision).await? {
        Outcome::Configured { revision } => Ok(answer(api, &after, usage_ms, revision)),
        Outcome::Refused(Refusal::RevisionChanged) => {
            let message = "the settings were changed in the meantime; nothing was changed";
            Err(Error::new(Code::RevisionChanged, message))
        }
        other => Err(error::unexpected(&other)),
    }
}

/// The settings in force, and the retention of the usage logs in ms. This node's files have had their say, so there is a quota for each of its bindings.
async fn read(api: &Api) -> Result<(SettingsRecord, u64)> {
    api.proposer.seed().await?;
    api.cluster.read(|view| Ok((SettingsRecord::load(view)?, usage_log::retention_ms(view)?))).await
}

/// `settings` with a change.
fn changed(api: &Api, mut settings: Settings, change: &SettingsChange) -> Result<Settings> {
    settings.retention_ms = change.retention_ms.map_or(settings.retention_ms, Integer::get);
    settings.retention_locked = change.retention_locked.unwrap_or(settings.retention_locked);
    if let Some(url) = &change.archive_url {
        settings.archive = url.clone().map(String::from);
    }
    let keys = &mut settings.idempotency;
    keys.retention_ms = change.idempotency_retention_ms.map_or(keys.retention_ms, Integer::get);
    keys.answers_max = change.idempotency_answers_max.map_or(keys.answers_max, Integer::get);
    for (binding, change) in &change.quotas {
        if binding == usage_log::NAME {
            let why = format!("quotas: {binding} has none, because no statement may be refused");
            return Err(Error::invalid_field(why));
        }
        let quota = settings.quotas.entry(api.bindings.find(binding)?.namespace.id()).or_default();
        if let Some(max) = change.object_bytes_max {
            quota.object_bytes_max = max.map(Integer::get);
        }
        if let Some(max) = change.objects_max {
            quota.objects_max = max.map(Integer::get);
        }
    }
    Ok(settings)
}

/// What a change does that cannot be undone, in sentences; `None` if there is nothing.
async fn irreversible(
    api: &Api,
    client_budget: &ClientBudget,
    before: &SettingsRecord,
    after: &Settings,
    [usage_before_ms, usage_ms]: [u64; 2],
) -> Result<Option<String>> {
    let retention = format_ms(after.retention_ms);
    let mut said = Vec::new();
    if after.retention_ms < before.expiry_ms() {
        said.push(format!("Audit entries will be deleted when they are {retention} old."));
    }
    if before.settings.archive.is_some() && after.archive.is_none() {
        said.push("Audit entries will be deleted without being archived.".to_owned());
    }
    if !said.is_empty() {
        let settings = after.clone();
        let count = move |source: &dyn tallykeep_query::Source, now_ms| {
            let count = || tallykeep_query::expiring(&*source.whole()?, &settings, now_ms);
            count().map_err(Error::unreadable)
        };
        let Expiring { until_ms, entries, logs, unarchived, held } =
            api.inspect(client_budget, count).await?;
        let until = iso(until_ms)?;
        said.push(format!(
            "This deletes {entries} entries in {logs} logs now, up to {until}; {unarchived} of them are in no archive."
        ));
        said.extend(
            (held > 0).then(|| format!("Legal holds keep {held} more entries of that time.")),
        );
    }
    let lock = |of: &Settings| of.retention_locked.then_some(of.retention_ms);
    if lock(after) != lock(&before.settings) {
        said.push(format!("Nobody can ever make the retention shorter than {retention} again."));
    }
    let usage_retention = format_ms(usage_ms);
    if usage_ms < usage_before_ms {
        said.push(format!("Usage statements will be deleted when they are {usage_retention} old."));
    }
    if after.retention_locked && (usage_ms != usage_before_ms || !before.settings.retention_locked)
    {
        said.push(format!("Usage statements can never be kept for less than {usage_retention}."));
    }
    Ok((!said.is_empty()).then(|| said.join(" ")))
}

fn answer(api: &Api, settings: &Settings, usage_retention_ms: u64, revision: u64) -> Response {
    let quotas = api.bindings.iter().map(|binding| {
        let tallykeep_machine::Quota { object_bytes_max, objects_max, .. } =
            settings.quotas.get(&binding.namespace.id()).copied().unwrap_or_default();
        (binding.name.clone(), api::Quota { object_bytes_max, objects_max })
    });
    let response = json_response(&api::Settings {
        revision,
        retention_ms: settings.retention_ms,
        usage_retention_ms,
        retention_locked: settings.retention_locked,
        archive_url: settings.archive.clone(),
        idempotency_retention_ms: settings.idempotency.retention_ms,
        idempotency_answers_max: settings.idempotency.answers_max,
        quotas: quotas.collect(),
    });
    with_revision(revision, response)
}
