//! Records admin requests, and reads if they are to be recorded, in the admin audit log: an entry before the request is carried out, and one with its result.
//!
//! If the first entry cannot be written, the request is refused. If the second cannot be written, or the node dies
//! before, the first stands alone: the request may have been carried out.
//!
//! The admin audit log cannot be redacted. So it gets no text that somebody has searched for: whoever erases a user looks
//! for that user first.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use uuid::Uuid;

use tallykeep_primitives::error::{Code, Error};
use tallykeep_query::Filter;

use super::record::Record;
use super::table::Bearer;
use crate::base::error::Problem;
use crate::base::request_id::RequestId;
use crate::bounds::RECORDED_TARGET_BYTES_MAX;
use crate::routing::route::Route;

/// Stands for a value that is not recorded.
const HIDDEN: &str = "hidden";

/// The parameters whose values are recorded. None of them is compared with the text of an entry.
const RECORDED_PARAMETERS: [&str; 14] = [
    "binding",
    "confirm",
    "csvBom",
    "csvEscape",
    "dryRun",
    "endTime",
    "format",
    "from",
    "id",
    "keepExpired",
    "limit",
    "order",
    "startTime",
    "timestamp",
];

/// A filter for the details of an audit entry: its times, and which other filters it has.
pub(crate) fn filter_details(filter: &Filter) -> Value {
    let times = [("startTime", filter.start_ms), ("endTime", filter.end_ms)];
    let times = times.into_iter().filter_map(|(name, ms)| Some((name, json!(ms?))));
    let details = (!filter.details.is_empty()).then_some("details");
    let others = filter.texts.keys().map(|field| field.name()).chain(details);
    times.chain(others.map(|name| (name, json!(HIDDEN)))).collect()
}

/// The path and the parameters of a request, as they are recorded. That is before the route has checked them.
fn target(uri: &Uri) -> String {
    let parameter = |pair: &str| match pair.split_once('=') {
        Some((name, _)) if RECORDED_PARAMETERS.contains(&name) => pair.to_owned(),
        Some((name, _)) if name.bytes().all(|byte| byte.is_ascii_alphabetic()) => {
            format!("{name}={HIDDEN}")
        }
        _ => HIDDEN.to_owned(),
    };
    let mut target = uri.path().to_owned();
    for (place, pair) in uri.query().into_iter().flat_map(|query| query.split('&')).enumerate() {
        target.push(if place == 0 { '?' } else { '&' });
        target += &parameter(pair);
    }
    target.chars().take(RECORDED_TARGET_BYTES_MAX).collect()
}

/// Details that a route adds to the audit entry of a request, through the response's extensions.
#[derive(Clone)]
struct AuditDetails(pub(crate) Value);

/// A response of a route under `/admin`, successful or not, with details for the audit entry.
pub(crate) fn with_details(
    response: tallykeep_primitives::error::Result<Response>,
    what: Value,
) -> Response {
    let mut response = response.map_err(Problem).into_response();
    response.extensions_mut().insert(AuditDetails(what));
    response
}

/// A request that is recorded in the admin audit log.
pub(crate) struct Action {
    record: Arc<Record>,
    /// The members that both entries have.
    entry: Value,
    /// `None` until the request is answered.
    status: Option<u16>,
    what: Option<Value>,
    is_begun: bool,
}

impl Action {
    pub(super) fn new(
        record: Arc<Record>,
        id: &RequestId,
        route: &Route,
        uri: &Uri,
        source: IpAddr,
        bearer: Option<&Bearer>,
    ) -> Self {
        let (type_, subject) = match route.admin_subject() {
            Some(subject) => ("admin", subject),
            None => ("read", route.path.rsplit('/').next().unwrap_or_default()),
        };
        // Such as `policies.put`. There are only a few actions, so entries can be searched by them.
        let action = format!("{subject}.{}", route.method.as_str().to_ascii_lowercase());
        // Clients can choose the request id, and use it twice. The operation id is unique.
        let mut details = json!({"operation": Uuid::now_v7().to_string(), "request": id.text(), "target": target(uri)});
        let mut entry = json!({"type": type_, "action": action, "ip": source});
        if let Some(Bearer { id, token, .. }) = bearer {
            entry["userId"] = json!(id);
            details["tokenName"] = json!(token.name);
        }
        entry["details"] = details;
        Self { record, entry, status: None, what: None, is_begun: false }
    }

    /// Writes the first entry, awaits `response`, and keeps its status and details for the second entry.
    pub(crate) async fn around(
        mut self: Box<Self>,
        response: impl Future<Output = Response>,
    ) -> Response {
        let mut entry = self.entry.clone();
        entry["details"]["phase"] = json!("begun");
        if let Err(error) = self.record.write(&entry).await {
            return Problem(refused(error)).into_response();
        }
        self.is_begun = true;
        let mut response = response.await;
        self.status = Some(response.status().as_u16());
        self.what = response.extensions_mut().remove().map(|AuditDetails(what)| what);
        response
    }
}

/// The error for a request that could not be recorded.
fn refused(error: Error) -> Error {
    match error.code {
        // These errors already mean that nothing was changed.
        Code::NoLeader | Code::NotYetSupported | Code::Overloaded => error,
        _ => {
            let message = format!(
                "cannot write the admin audit log, so nothing was changed: {}",
                error.message
            );
            Error::new(Code::NotRecorded, message)
        }
    }
}

/// Writes the second entry, also if the client has disconnected before the answer.
impl Drop for Action {
    fn drop(&mut self) {
        if !self.is_begun {
            return;
        }
        let mut entry = self.entry.take();
        let details = &mut entry["details"];
        details["phase"] = json!("ended");
        // `null` if the client disconnected before the answer: the request may have been carried out, or not.
        details["status"] = json!(self.status);
        if let Some(what) = self.what.take() {
            details["what"] = what;
        }
        let record = self.record.clone();
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            if let Err(error) = record.write(&entry).await {
                tracing::warn!(%error, "cannot write the result of an admin request to the audit log: {entry}");
            }
        });
    }
}
