//! `/admin/legal-holds`: legal holds, which keep audit entries beyond their retention.

use axum::extract::State;
use axum::http::Uri;
use serde_json::json;

use tallykeep_api_types as api;
use tallykeep_api_types::{DeleteResponse, HOW_TO_CONFIRM, NewLegalHold, SuccessResponse};
use tallykeep_machine::audit::{denials, legal_hold};
use tallykeep_machine::{LegalHold, NamespaceId, Operation, Outcome, SetLegalHold, View};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::TIME_MS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::parameters::check_name;
use crate::base::percent::percent_decode;
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::{Api, ApiState};
use crate::middleware::auth::set_audit_details;

/// `GET /admin/legal-holds`: lists the active legal holds.
pub(crate) async fn list(State(api): ApiState) -> HttpResult {
    let read = |view: &dyn View| Ok((legal_hold::list(view)?, legal_hold::load_namespaces(view)?));
    let (holds, namespaces) = api.cluster.read(read).await?;
    let holds = holds.into_iter().map(|(name, hold)| {
        let LegalHold { reason, start_ms: start_time, end_ms: end_time } = hold;
        let bindings = namespaces.get(&name).map(|id| api.bindings.name_namespace(*id));
        api::LegalHold {
            name,
            reason,
            start_time,
            end_time,
            bindings: bindings.unwrap_or_default(),
        }
    });
    Ok(json_response(&api::LegalHolds { holds: holds.collect() }))
}

/// `PUT /admin/legal-holds/{name}`: creates or replaces a legal hold.
pub(crate) async fn put(State(api): ApiState, uri: Uri, body: Payload) -> HttpResult {
    let new: NewLegalHold = body.parse_strict()?;
    let start_ms = new.start_time.map_or(0, TimeMs::get);
    let end_ms = new.end_time.map_or(TIME_MS_MAX, TimeMs::get);
    if end_ms < start_ms {
        let why = format!("startTime {start_ms} is after endTime {end_ms}");
        return Err(Problem(Error::invalid_field(why)));
    }
    set_audit_details(json!(&new));
    let namespace = new.binding.map(|name| resolve_namespace(&api, &name, new.confirm));
    let hold = LegalHold { start_ms, end_ms, reason: new.reason.into() };
    set_hold(&api, &uri, Some(hold), namespace.transpose()?).await?;
    Ok(json_response(&SuccessResponse { success: true }))
}

/// Returns the namespace of the binding that a hold names.
fn resolve_namespace(api: &Api, binding: &str, is_confirmed: bool) -> Result<NamespaceId> {
    let namespace = api.bindings.resolve(Class::AuditLogger, Some(binding))?.namespace.id();
    if namespace == denials::NAMESPACE {
        return Err(Error::invalid_field("binding: denials are not evidence, and cannot be held"));
    }
    let names = api.bindings.name_namespace(namespace);
    if names.len() > 1 && !is_confirmed {
        let message = format!(
            "The bindings {} have the same objects, so the hold keeps the entries of all of them.\
             {HOW_TO_CONFIRM}send it with \"confirm\":true.",
            names.join(" and ")
        );
        return Err(Error::new(Code::ConfirmationRequired, message));
    }
    Ok(namespace)
}

/// `DELETE /admin/legal-holds/{name}`: ends a legal hold.
pub(crate) async fn delete(State(api): ApiState, uri: Uri) -> HttpResult {
    let existed = set_hold(&api, &uri, None, None).await?;
    Ok(json_response(&DeleteResponse { success: true, existed }))
}

/// Stores the hold named in the path, or removes it if `hold` is `None`. Returns true if it existed before.
async fn set_hold(
    api: &Api,
    uri: &Uri,
    hold: Option<LegalHold>,
    namespace: Option<NamespaceId>,
) -> Result<bool> {
    let name = uri.path().rsplit('/').next().unwrap_or_default();
    let name = percent_decode(name, "the legal hold's name")?;
    check_name("the legal hold's name", &name)?;
    let set = Operation::SetLegalHold(SetLegalHold { name, hold, namespace });
    match api.proposer.execute(None, set).await?.outcome {
        Outcome::LegalHoldSet { existed } => Ok(existed),
        other => Err(error::from_outcome(&other)),
    }
}
