//! `tallykeep settings`: the cluster's retention, archive, idempotency keys and quotas.

use std::process::ExitCode;
use std::str::FromStr;

use tallykeep_api_types::{
    HOW_TO_CONFIRM, KeyRetentionMs, ObjectMaxBytes, ObjectsMax, QuotaChange, ResponsesMax,
    RetentionMs, Settings, SettingsChange,
};
use tallykeep_client::{Client, Request, Response};
use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::error::Code;

use crate::bounds::COMMAND_TIMEOUT;
use crate::cluster::status;
use crate::terminal::{self, Output, ask_confirmation, format_fields, sanitize, to_json};
use crate::time::DurationMs;
use crate::{Endpoints, Error, errln};

const PATH: [&str; 2] = ["admin", "settings"];

/// Arguments of `tallykeep settings`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Show the settings, and warn about nodes whose files differ from them. This is the default.
    Show,
    /// Change the given settings, and leave the others unchanged.
    ///
    /// A change that can delete audit entries reports what it will delete, and requires confirmation. Locking the
    /// retention and changing the archive's URL also require confirmation.
    Set(Set),
}

#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
#[command(group = clap::ArgGroup::new("quota").multiple(true).requires("binding"))]
#[command(group = clap::ArgGroup::new("of binding").multiple(true))]
struct Set {
    /// How long audit entries are kept, such as `90d` or `7years`.
    ///
    /// With `--binding`, this sets that binding's own retention, and `none` removes it.
    #[arg(long, value_name = "DURATION", groups = ["change", "of binding"])]
    retention: Option<OrNone<DurationMs<RetentionMs>>>,
    /// How long the record of denials is kept. `none` switches it off, and deletes it.
    #[arg(long, value_name = "DURATION", group = "change")]
    denial_retention: Option<OrNone<DurationMs<RetentionMs>>>,
    /// How long usage statements are kept.
    #[arg(long, value_name = "DURATION", group = "change")]
    usage_retention: Option<DurationMs<RetentionMs>>,
    /// Lock the retention periods of audit entries and usage statements, so that they can only be lengthened. This
    /// cannot be undone.
    #[arg(long, group = "change")]
    lock_retention: bool,
    /// Where finished days of the audit log are written: `file:///directory`, `s3://bucket/prefix`, or `none`.
    #[arg(long, value_name = "URL", group = "change")]
    archive: Option<OrNone<Name>>,
    /// How long responses are stored for new idempotency keys.
    #[arg(long, value_name = "DURATION", group = "change")]
    idempotency_retention: Option<DurationMs<KeyRetentionMs>>,
    /// The maximum number of responses stored for idempotency keys.
    #[arg(long, value_name = "N", group = "change")]
    idempotency_responses_max: Option<ResponsesMax>,
    /// The binding whose retention or quota is changed.
    #[arg(long, value_name = "BINDING", requires = "of binding")]
    binding: Option<String>,
    /// The maximum size of one of the binding's objects, or `none`.
    #[arg(long, value_name = "BYTES", groups = ["change", "quota", "of binding"])]
    object_max_bytes: Option<OrNone<ObjectMaxBytes>>,
    /// The maximum number of the binding's objects, or `none`.
    #[arg(long, value_name = "N", groups = ["change", "quota", "of binding"])]
    objects_max: Option<OrNone<ObjectsMax>>,
    /// Change the settings only if they have this revision.
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
    /// Confirm irreversible changes without a prompt.
    #[arg(long)]
    yes: bool,
}

/// A value, or the word `none`.
#[derive(Clone, Debug)]
struct OrNone<T>(Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        (text != "none").then(|| text.parse()).transpose().map(Self)
    }
}

/// Runs the command and prints the current settings.
///
/// # Errors
/// If a change is rejected or not confirmed, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let mut response = client.call(&Request::get(PATH)).await?;
    if let Some(Command::Set(set)) = args.command {
        let revision = set.revision.unwrap_or(response.json::<Settings>()?.revision);
        response = change_settings(&client, set, revision).await?;
    }
    let settings = response.json()?;
    terminal::print_response(&response, args.output.json, || format_settings(&settings))?;
    status::print_settings_warnings(&client).await;
    Ok(ExitCode::SUCCESS)
}

/// Applies a settings change. The request is first sent unconfirmed, so that the operator sees which entries the change
/// would delete.
async fn change_settings(client: &Client, set: Set, revision: u64) -> Result<Response, Error> {
    let quota = QuotaChange {
        object_max_bytes: set.object_max_bytes.map(|max| max.0),
        objects_max: set.objects_max.map(|max| max.0),
    };
    let to_ms = |OrNone(span): OrNone<DurationMs<_>>| span.map(|span| span.0);
    let mut change = SettingsChange {
        denial_retention_ms: set.denial_retention.map(to_ms),
        usage_retention_ms: set.usage_retention.map(|span| span.0),
        retention_locked: set.lock_retention.then_some(true),
        archive_url: set.archive.map(|url| url.0),
        idempotency_retention_ms: set.idempotency_retention.map(|span| span.0),
        idempotency_responses_max: set.idempotency_responses_max,
        ..SettingsChange::default()
    };
    let refuse = |why: &str| Err(Error::Rejected(why.to_owned()));
    match (set.binding, set.retention.map(to_ms)) {
        (None, Some(None)) => return refuse("--retention none: requires --binding"),
        (None, retention_ms) => change.retention_ms = retention_ms.flatten(),
        (Some(binding), None) => change.quotas = [(binding, quota)].into(),
        (Some(binding), Some(ms)) if quota == QuotaChange::default() => {
            change.binding_retentions_ms = [(binding, ms)].into();
        }
        (Some(_), Some(_)) => {
            return refuse(
                "--retention with a quota may mean the binding or the cluster: use two commands",
            );
        }
    }
    let send = async |change: &SettingsChange| {
        // Do not retry: if the first attempt succeeded, the retry would fail on the new revision.
        let request = Request::post(PATH, to_json(change)).if_revision(revision).once();
        let context = "the change may have been made: see `tallykeep settings`";
        client.call(&request).await.map_err(|error| Error::from_single_attempt(error, context))
    };
    let response = send(&change).await?;
    if !confirm_if_required(&response, set.yes)? {
        return Ok(response);
    }
    send(&SettingsChange { confirm: true, ..change }).await
}

/// If `response` requires a confirmation, prints the reason, asks unless `is_confirmed`, and returns true.
///
/// # Errors
/// If the operator does not confirm.
pub(crate) fn confirm_if_required(response: &Response, is_confirmed: bool) -> Result<bool, Error> {
    let problem: serde_json::Value = serde_json::from_slice(response.bytes()).unwrap_or_default();
    if problem["code"] != Code::ConfirmationRequired.as_str() {
        return Ok(false);
    }
    let said = problem["detail"].as_str().and_then(|detail| detail.split(HOW_TO_CONFIRM).next());
    errln!("{}", sanitize(said.unwrap_or_default()));
    if !is_confirmed && !ask_confirmation() {
        return Err(Error::Rejected("nothing was changed: confirm with --yes".to_owned()));
    }
    Ok(true)
}

/// Formats the settings as a table, with the names that a configuration file uses.
fn format_settings(settings: &Settings) -> String {
    let limit = |max: Option<u64>| max.map_or("none".to_owned(), |max| max.to_string());
    let row = |name: &str, value: String| (name.to_owned(), value);
    let mut rows = vec![
        row("revision", settings.revision.to_string()),
        row("retention", format_ms(settings.retention_ms)),
        row("retention_locked", settings.retention_locked.to_string()),
        row("archive.url", settings.archive_url.as_deref().unwrap_or("none").to_owned()),
        row("idempotency.retention", format_ms(settings.idempotency_retention_ms)),
        row("idempotency.responses_max", settings.idempotency_responses_max.to_string()),
        row("usage_retention", format_ms(settings.usage_retention_ms)),
        row("denial_retention", settings.denial_retention_ms.map_or("none".to_owned(), format_ms)),
    ];
    for (binding, retention_ms) in &settings.binding_retentions_ms {
        rows.push(row(&format!("retention of {binding}"), format_ms(*retention_ms)));
    }
    for (binding, quota) in &settings.quotas {
        rows.push(row(&format!("object_max_bytes of {binding}"), limit(quota.object_max_bytes)));
        rows.push(row(&format!("objects_max of {binding}"), limit(quota.objects_max)));
    }
    format_fields(rows)
}
