//! `/admin/settings`: the cluster's retention, archive, idempotency keys and quotas.
//!
//! A change is validated against the settings that were read, and applied only if their revision is unchanged. So an
//! operator confirms exactly what is applied, even if another operator changes the settings concurrently.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use serde_json::json;

use tallykeep_api_types as api;
use tallykeep_api_types::{HOW_TO_CONFIRM, QuotaChange, SettingsChange};
use tallykeep_archive::Archive;
use tallykeep_machine::audit::denials;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Demand, Outcome, Rejection, Settings, SettingsRecord};
use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::ExpiryPreview;

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::response::{iso_time, json_response};
use crate::bindings::Class;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::handlers::audit::redactions::has_archived;
use crate::handlers::revision::{expected_revision, with_revision};
use crate::middleware::auth::set_audit_details;

/// `GET /admin/settings`: returns the cluster's settings.
pub(crate) async fn show(State(api): ApiState) -> HttpResult {
    let record = read_settings(&api).await?;
    Ok(settings_response(&api, &record.settings, record.revision))
}

/// `POST /admin/settings`: changes the cluster's settings, and returns the new settings.
pub(crate) async fn change_settings(
    api: ClientApi,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    let change: SettingsChange = body.parse_strict()?;
    let expected = expected_revision(&headers)?;
    if let Some(Some(url)) = &change.archive_url {
        let invalid = |why| Error::invalid_field(format!("archiveUrl: {why}"));
        Archive::open(url).map_err(invalid)?.check_dir().map_err(invalid)?;
    }
    set_audit_details(json!(&change));
    let before = read_settings(&api).await?;
    if expected.is_some_and(|revision| revision != before.revision) {
        return Err(Problem(Code::RevisionChanged.into()));
    }
    let after = merge_change(&api, before.settings.clone(), &change)?;
    if before.settings.lock_forbids_change(&after) {
        return Err(Problem(Code::RetentionLocked.into()));
    }
    let demands = api.proposer.find_demands(&before);
    let is_overruled = |demand: &&Demand| decides(&change, demand) && !demand.is_met_by(&after);
    let overruled = BTreeSet::from_iter(demands.nodes.keys().filter(is_overruled).cloned());
    let resumes_expiry =
        demands.list_disputes(&before.settings).any(|(demand, _)| overruled.contains(demand));
    let is_confirmed = change.confirm && expected.is_some();
    if !is_confirmed
        && let Some(what) =
            describe_irreversible_effects(&api, &before, &after, resumes_expiry).await?
    {
        let how = format!("send it with \"confirm\":true and If-Match: \"{}\".", before.revision);
        let message = format!("{what}{HOW_TO_CONFIRM}{how}");
        return Err(Problem(Error::new(Code::ConfirmationRequired, message)));
    }
    match api.proposer.replace_settings(after.clone(), before.revision, overruled).await? {
        Outcome::Configured { revision } => Ok(settings_response(&api, &after, revision)),
        Outcome::Rejected(Rejection::RevisionChanged) => {
            let message = "the settings were changed in the meantime; nothing was changed";
            Err(Problem(Error::new(Code::RevisionChanged, message)))
        }
        other => Err(Problem(error::from_outcome(&other))),
    }
}

/// Reads the current settings. First initializes missing settings from this
/// node's configuration, so that every configured binding has a quota.
async fn read_settings(api: &Api) -> Result<SettingsRecord> {
    api.proposer.seed_settings().await?;
    api.cluster.read(SettingsRecord::load).await
}

/// Returns true if `change` states the setting that `demand` concerns, even with its current value.
fn decides(change: &SettingsChange, demand: &Demand) -> bool {
    match demand {
        Demand::Retention(_) => change.retention_ms.is_some(),
        Demand::Archive(_) => change.archive_url.is_some(),
    }
}

/// Returns `settings` with `change` applied.
fn merge_change(api: &Api, mut settings: Settings, change: &SettingsChange) -> Result<Settings> {
    settings.retention_ms = change.retention_ms.map_or(settings.retention_ms, Integer::get);
    settings.usage_retention_ms =
        change.usage_retention_ms.map_or(settings.usage_retention_ms, Integer::get);
    settings.retention_locked = change.retention_locked.unwrap_or(settings.retention_locked);
    if let Some(url) = &change.archive_url {
        settings.archive = url.clone().map(String::from);
    }
    let keys = &mut settings.idempotency;
    keys.retention_ms = change.idempotency_retention_ms.map_or(keys.retention_ms, Integer::get);
    keys.responses_max = change.idempotency_responses_max.map_or(keys.responses_max, Integer::get);
    if let Some(retention_ms) = change.denial_retention_ms {
        let quota = settings.quotas.entry(denials::NAMESPACE).or_default();
        quota.retention_ms = Some(retention_ms.map_or(0, Integer::get));
    }
    for (binding, retention_ms) in &change.binding_retentions_ms {
        if [usage_log::NAME, denials::NAME].contains(&&**binding) {
            let why = format!(
                "{binding} has a setting of its own: usageRetentionMs or denialRetentionMs"
            );
            return Err(Error::invalid_field(why));
        }
        let namespace = api.bindings.resolve(Class::AuditLogger, Some(binding))?.namespace.id();
        settings.quotas.entry(namespace).or_default().retention_ms = retention_ms.map(Integer::get);
    }
    for (binding, change) in &change.quotas {
        if [usage_log::NAME, denials::NAME].contains(&&**binding) {
            let why = format!("quotas: {binding} has none, because only the nodes write to it");
            return Err(Error::invalid_field(why));
        }
        if *change == QuotaChange::default() {
            return Err(Error::invalid_field(format!("quotas: {binding}: must not be empty")));
        }
        let quota = settings.quotas.entry(api.bindings.find(binding)?.namespace.id()).or_default();
        if let Some(max) = change.object_max_bytes {
            quota.object_max_bytes = max.map(Integer::get);
        }
        if let Some(max) = change.objects_max {
            quota.objects_max = max.map(Integer::get);
        }
    }
    Ok(settings)
}

/// Describes the irreversible effects of a change for the operator. Returns `None` if there are none.
/// `resumes_expiry` is true if the change overrules a file that has paused the expiry.
async fn describe_irreversible_effects(
    api: &ClientApi,
    before: &SettingsRecord,
    after: &Settings,
    resumes_expiry: bool,
) -> Result<Option<String>> {
    let retention = format_ms(after.retention_ms);
    let mut effects = Vec::new();
    if resumes_expiry || after.retention_ms < before.effective_retention_ms() {
        effects.push(format!(
            "Audit entries, including those of the admin audit log, will be deleted when they are {retention} old."
        ));
    }
    let mut notices = Vec::new();
    let mut lock_changes = Vec::new();
    for namespace in before.settings.list_namespaces_with_retention(after) {
        let names = api.bindings.name_namespace(namespace);
        let bindings = names.join(" and ");
        let [old, new] =
            [&before.settings, after].map(|of| of.quotas.get(&namespace)?.retention_ms);
        let [old_ms, new_ms] = [&before.settings, after].map(|of| of.retention_for_ms(namespace));
        let age = format_ms(new_ms);
        if new_ms < old_ms || (new.is_some() && !before.awaited.is_empty()) {
            effects.push(format!(
                "The entries of {bindings} will be deleted when they are {age} old."
            ));
        } else if new.is_some() && after.retention_ms < before.effective_retention_ms() {
            notices.push(format!("The entries of {bindings} keep their own retention of {age}."));
        }
        if old != new && names.len() > 1 {
            notices.push(format!(
                "{bindings} have the same objects, so all of them get a retention of {age}."
            ));
        }
        if after.retention_locked && (old_ms != new_ms || !before.settings.retention_locked) {
            lock_changes.push(format!(
                "The retention of {bindings} can never again be shorter than {age}."
            ));
        }
    }
    if before.settings.archive.is_some() && after.archive.is_none() {
        effects.push("Audit entries will be deleted without being archived.".to_owned());
    }
    if !effects.is_empty() {
        let settings = after.clone();
        let count = move |source: &dyn tallykeep_query::SnapshotSource, now_ms| {
            let count =
                || tallykeep_query::preview_expiry(&*source.full_snapshot()?, &settings, now_ms);
            count().map_err(Error::read_failed)
        };
        let ExpiryPreview { until_ms, entries, logs, unarchived, held } =
            api.run_inspection(count).await?;
        let until = iso_time(until_ms)?;
        effects.push(format!(
            "This deletes {entries} entries in {logs} logs now, up to {until}; {unarchived} of them are in no archive."
        ));
        effects.extend(
            (held > 0).then(|| format!("Legal holds keep {held} more entries of that time.")),
        );
    }
    effects.append(&mut notices);
    // The URL of an archive that was turned off is not stored, so this may also be the same one again.
    if before.settings.archive != after.archive
        && (before.settings.archive.is_some() || has_archived(api).await?)
    {
        let former = before.settings.archive.as_deref().unwrap_or("a former archive");
        effects.push(format!("Exports and redactions will not reach the files in {former}."));
        effects.extend(after.archive.as_ref().map(|url| {
            format!("Copy them to {url} first, unless they are there: see docs/operations/archive.md#move-the-archive.")
        }));
    }
    let lock =
        |of: &Settings| of.retention_locked.then_some((of.retention_ms, of.usage_retention_ms));
    let usage_retention = format_ms(after.usage_retention_ms);
    if lock(after) != lock(&before.settings) {
        effects.push(format!("The retention can never again be shorter than {retention}."));
        effects
            .push(format!("Usage statements can never be kept for less than {usage_retention}."));
    }
    effects.append(&mut lock_changes);
    if after.usage_retention_ms < before.settings.usage_retention_ms {
        effects
            .push(format!("Usage statements will be deleted when they are {usage_retention} old."));
    }
    Ok((!effects.is_empty()).then(|| effects.join(" ")))
}

fn settings_response(api: &Api, settings: &Settings, revision: u64) -> Response {
    let quotas = api.bindings.iter().map(|binding| {
        let tallykeep_machine::Quota { object_max_bytes, objects_max, .. } =
            settings.quotas.get(&binding.namespace.id()).copied().unwrap_or_default();
        (binding.name.clone(), api::Quota { object_max_bytes, objects_max })
    });
    let own_retentions =
        settings.list_namespaces_with_retention(settings).into_iter().flat_map(|id| {
            let names = api.bindings.name_namespace(id).into_iter();
            names.map(move |name| (name, settings.retention_for_ms(id)))
        });
    let response = json_response(&api::Settings {
        binding_retentions_ms: own_retentions.collect(),
        denial_retention_ms: Some(settings.retention_for_ms(denials::NAMESPACE))
            .filter(|ms| *ms > 0),
        revision,
        retention_ms: settings.retention_ms,
        usage_retention_ms: settings.usage_retention_ms,
        retention_locked: settings.retention_locked,
        archive_url: settings.archive.clone(),
        idempotency_retention_ms: settings.idempotency.retention_ms,
        idempotency_responses_max: settings.idempotency.responses_max,
        quotas: quotas.collect(),
    });
    with_revision(revision, response)
}
