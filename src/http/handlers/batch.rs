//! `POST /check/batch` and `POST /log/batch`: many checks or entries in one request.
//!
//! Each item is parsed like the body of a single request. Its result has the same position, and the status and members
//! of a single answer. All valid items form one command: they are carried out together and in order, or not at all. So
//! a 503, or a 507 because of low disk space, answers the whole batch. Exceeding a quota is a 507 for one item only.
//! With an `Idempotency-Key`, each item is carried out once per key and position.
//!
//! With `atomic`, the checks are counted together instead: all or none.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};

use tallykeep_api_types as api;
use tallykeep_api_types::{
    AppliedLimits, CheckBatch, CheckResult, CheckResults, Done, LogResult, LogResults, Results,
    read_exactly,
};
use tallykeep_machine::{Answered, Check, IdempotencyKey, NewEntry, Operation, Outcome, Refusal};
use tallykeep_primitives::bounds::{BATCH_ITEMS_MAX, BODY_BYTES_MAX};
use tallykeep_primitives::codec;
use tallykeep_primitives::error::{Error, Result};

use super::audit::entries;
use super::limits::{check, reserve};
use crate::base::body::{Payload, too_large};
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, Problem};
use crate::base::json;
use crate::base::response::json_response;
use crate::bounds::EVENTS_BYTES_MAX;
use crate::context::api::Api;
use crate::context::idempotency::KeyHeader;
use crate::context::place::Place;
use crate::middleware::tail;

/// `POST /check/batch`.
pub(crate) async fn check(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    body: Payload,
) -> Result<Response, Problem> {
    let key = header.key(|| place.scope(), &body);
    let mut is_atomic = false;
    let items: Vec<Result<api::Check>> = body.parse(|body| {
        let items = json::items(body, |text| {
            let CheckBatch { checks, atomic } = read_exactly(text)?;
            is_atomic = atomic;
            Ok(checks.0)
        })?;
        Ok(items.into_iter().map(api::read).collect())
    })?;
    if is_atomic {
        let checks = reserve::commands(&place, items.into_iter())?;
        let subjects = api.tail.subjects(checks.iter().map(Some));
        let answer = reserve::together(&api, key, checks, None, false).await;
        return Ok(tail::about(subjects, answer.into_response()));
    }
    let command = |item: Result<_>| item.and_then(|item| check::command(&place, item));
    let items: Vec<Result<Check>> = items.into_iter().map(command).collect();
    let mut subjects = api.tail.subjects(items.iter().map(|item| item.as_ref().ok()));
    let answer = each(&api, key, items).await.map(|(results, policies)| {
        for (subject, result) in subjects.iter_mut().zip(&results) {
            subject.status = Some(result.status());
        }
        json_response(&CheckResults::Each { results, policies })
    });
    Ok(tail::about(subjects, answer.into_response()))
}

/// Decides each check by itself. Also returns the limits of those without their own.
async fn each(
    api: &Api,
    key: Option<IdempotencyKey>,
    items: Vec<Result<Check>>,
) -> Result<(Vec<CheckResult>, Vec<AppliedLimits>), Problem> {
    let types: Vec<_> = items.iter().flatten().map(check::policy_of).collect();
    let policies = check::policies(api, items.iter().flatten().collect()).await?;
    let items = items.into_iter().map(|check| check.map(Operation::Check));
    let answered = execute(api, key, items.collect()).await?;
    let mut types = types.into_iter();
    let results = answered.into_iter().map(|answered| {
        let type_ = answered.as_ref().ok().and_then(|_| types.next().flatten());
        check_result(answered, type_.as_deref())
    });
    Ok((results.collect(), policies))
}

/// `POST /log/batch`: logs to the same shard as `/log`.
///
/// Log shippers send an array, or an entry on each line, and only look at the status of the answer. So for them, an
/// invalid entry is an error of the whole request, and so is a full quota. They cannot be told how much to send at once, so
/// their requests may be larger. Some of them accept only short answers.
pub(crate) async fn log(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    client_budget: ClientBudget,
    uri: Uri,
    body: Payload<EVENTS_BYTES_MAX>,
) -> Result<Response, Problem> {
    api.guard.record.check_foreign(Some(place.namespace.id()), place.object.as_ref())?;
    let key = header.key(|| place.scope(), &body);
    let mapping = json::Mapping::of_batch(uri.query().unwrap_or_default())?;
    let (shard, tenants) = (place.shard(), place.tenants());
    let parse = |body: &[u8]| {
        let json::Entries { items, is_batch } = json::entries(mapping.entries_of(body)?)?;
        if is_batch && body.len() > BODY_BYTES_MAX {
            return Err(too_large(BODY_BYTES_MAX));
        }
        let log = |item: &[u8]| {
            let entry = mapping.entry(item, tenants).map(|entry| entry.for_shard(shard.clone()));
            // A mapping can make long entries of short events.
            let bytes = entry.as_ref().map_or(0, codec::encoded_len);
            client_budget.memory.grow(bytes.saturating_sub(item.len()))?;
            Ok(entry)
        };
        Ok((items.into_iter().map(log).collect::<Result<Vec<_>>>()?, is_batch))
    };
    let (items, is_batch) =
        body.parse_entries(client_budget.client, &api.work.long_bodies, parse).await?;
    if !is_batch {
        check_all(&items)?;
        log_in_parts(&api, key, items.into_iter().flatten()).await?;
        return Ok(json_response(&LogResults::All(Done { success: true })));
    }
    let items = items.into_iter().map(|item| item.map(Operation::Log)).collect();
    let results = execute(&api, key, items).await?.into_iter().map(|answered| {
        let failed = |error| LogResult::Failed(error::of_item(&error));
        logged(answered).unwrap_or_else(failed)
    });
    Ok(json_response(&LogResults::Each(Results { results: results.collect() })))
}

/// Logs entries, with as many commands as they need.
///
/// # Errors
/// If one of them could not be logged. `UnknownOutcome` if others are in the log then.
async fn log_in_parts(
    api: &Api,
    key: Option<IdempotencyKey>,
    entries: impl Iterator<Item = NewEntry>,
) -> Result<()> {
    let mut entries = entries.peekable();
    let mut logged_count = 0;
    for number in 0u32.. {
        let (mut part, mut bytes) = (Vec::new(), 0);
        while part.len() < BATCH_ITEMS_MAX
            && let Some(entry) = entries.next_if(|next| {
                bytes += next.members.len();
                part.is_empty() || bytes <= BODY_BYTES_MAX
            })
        {
            part.push(Ok(Operation::Log(entry)));
        }
        if part.is_empty() {
            break;
        }
        let key = key.map(|key| key.of_part(number));
        let answered = execute(api, key, part).await;
        let done = answered.and_then(|answered| {
            let results: Vec<_> = answered.into_iter().map(logged).collect();
            logged_count += results.iter().flatten().count();
            check_all(&results)
        });
        done.map_err(|error| if logged_count == 0 { error } else { partly(logged_count, &error) })?;
    }
    Ok(())
}

/// The error of a request of which only some entries were logged. All other codes would say that nothing was changed.
fn partly(logged_count: usize, error: &Error) -> Error {
    let message = format!(
        "{logged_count} of the entries are in the log, and the others are not: {}; with an Idempotency-Key, the same \
         request can be sent again without logging an entry twice",
        error.message
    );
    Error { message, ..Error::unknown() }
}

/// Returns the first error, if there is one, and says how many items have one.
fn check_all<T>(items: &[Result<T>]) -> Result<()> {
    let mut errors =
        items.iter().enumerate().filter_map(|(at, item)| Some((at, item.as_ref().err()?)));
    let Some((at, first)) = errors.next() else { return Ok(()) };
    let message = format!(
        "entry {}: {}; {} of {} entries are refused",
        at + 1,
        first.message,
        errors.count() + 1,
        items.len()
    );
    Err(Error { message, ..first.clone() })
}

/// Carries out the valid items. Returns the result of each item, in order.
async fn execute(
    api: &Api,
    key: Option<IdempotencyKey>,
    items: Vec<Result<Operation>>,
) -> Result<Vec<Result<Answered>>> {
    let mut operations = Vec::with_capacity(items.len());
    let items: Vec<Result<()>> =
        items.into_iter().map(|item| item.map(|operation| operations.push(operation))).collect();
    let count = operations.len();
    let answered = match count {
        0 => Vec::new(),
        _ => match api.proposer.execute_all(key, operations).await? {
            Outcome::Several(answered) if answered.len() == count => answered,
            other => return Err(error::unexpected(&other)),
        },
    };
    let mut answered = answered.into_iter();
    let in_place =
        |item: Result<()>| item.map(|()| answered.next().expect("an answer to each item"));
    Ok(items.into_iter().map(in_place).collect())
}

/// The result of a check. `type_` is the type whose policy was the limit, if the check had no limit of its own.
fn check_result(answered: Result<Answered>, type_: Option<&str>) -> CheckResult {
    let failed = |error: Error| CheckResult::Failed(error::of_item(&error));
    match answered {
        Ok(Answered { outcome: Outcome::Checked(decision), replayed }) => {
            CheckResult::decided(decision.limit_decision.limit, check::shown(&decision), replayed)
        }
        Ok(Answered { outcome: Outcome::Refused(Refusal::NoPolicy), .. }) => {
            failed(check::no_policy(type_.unwrap_or_default()))
        }
        Ok(Answered { outcome, .. }) => failed(error::unexpected(&outcome)),
        Err(error) => failed(error),
    }
}

fn logged(answered: Result<Answered>) -> Result<LogResult> {
    match answered? {
        Answered { outcome: Outcome::Logged { id }, replayed } => {
            Ok(LogResult::Logged { status: 200, logged: entries::logged(id), replayed })
        }
        Answered { outcome, .. } => Err(error::unexpected(&outcome)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use tallykeep_machine::{Decision, LimitDecision};

    use super::*;

    #[test]
    fn a_result_is_the_answer_that_the_item_would_have_alone_with_its_status() {
        let limit_decision = LimitDecision {
            allowed: true,
            limit: 2,
            remaining: 1,
            reset_ms: 5_000,
            retry_ms: 5_000,
        };
        let decision = |limit_decision| Decision {
            limit_decision,
            limits: Vec::new(),
            would_refuse: false,
            now_ms: 1_000,
        };
        let refused = LimitDecision { allowed: false, remaining: 0, ..limit_decision };
        let answered = |outcome, replayed| Ok(Answered { outcome, replayed });
        let problem = |status: u16, title: &str, code: &str, detail: &str| {
            json!({"type": "about:blank", "title": title, "status": status, "detail": detail, "code": code,
                "error": title})
        };
        let full = error::refused(Refusal::ObjectFull).message;
        let no_policy = check::no_policy("wix").message;
        for (result, expected) in [
            (
                answered(Outcome::Checked(decision(limit_decision)), true),
                json!({"status": 200, "limit": 2, "allowed": true, "remaining": 1, "resetTime": 5000, "replayed": true}),
            ),
            (
                answered(Outcome::Checked(decision(refused)), false),
                json!({"status": 429, "limit": 2, "allowed": false, "remaining": 0, "resetTime": 5000, "retryAfter": 4}),
            ),
            (
                answered(Outcome::Refused(Refusal::NoPolicy), false),
                problem(400, "Bad Request", "no_policy", &no_policy),
            ),
            (
                answered(Outcome::Refused(Refusal::ObjectFull), false),
                problem(507, "Insufficient Storage", "object_full", &full),
            ),
            (Err(Error::invalid_field("why")), problem(400, "Bad Request", "invalid_field", "why")),
        ] {
            assert_eq!(json!(check_result(result, Some("wix"))), expected);
        }
        let entry = answered(Outcome::Logged { id: [0x11; 16] }, false);
        assert_eq!(
            json!(logged(entry).unwrap()),
            json!({"status": 200, "success": true, "id": "11111111-1111-1111-1111-111111111111"})
        );
    }
}
