//! `POST /check/batch`, `/charge/batch` and `/log/batch`: many checks, charges or entries in one request.
//!
//! Each item is parsed like the body of a single request. Its result has the same position, and the status and fields
//! of a single response. All valid items form one command: they are applied together and in order, or not at all. So a
//! 503, or a 507 for low disk space, applies to the whole batch. Exceeding a quota is a 507 for one item only. With an
//! `Idempotency-Key`, each item is applied once per key and position. With `idempotencyKeys`, each is a command of its own.
//!
//! With `atomic`, either all checks are counted or none. The batches of reservations are in [`reserve`].

use std::iter;

use axum::extract::State;
use axum::response::IntoResponse;
use serde::Deserialize;
use serde::de::IgnoredAny;

use tallykeep_api_types::{
    self as api, AtomicItem, ChargeBatch, CheckBatch, CheckItem, CheckResult, CheckResults, Items,
    JsonObject, LogResult, LogResults, ParsedItems, Results, SuccessResponse, parse_strict,
};
use tallykeep_machine::{
    CheckAll, IdempotencyKey, NewEntry, Operation, OperationResult, Outcome, Rejection,
};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::bounds::{BATCH_ITEMS_MAX, BODY_BYTES_MAX};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_propose::{Proposed, count_invalid_checks};

use super::audit::entries;
use super::limits::{check, fallback, rejections, reserve};
use crate::base::body::{Payload, too_large};
use crate::base::error::{self, HttpResult};
use crate::base::json;
use crate::base::parameters::LogBatchParameters;
use crate::base::response::{json_response, raw_json_response};
use crate::bounds::EVENTS_BYTES_MAX;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::batch::{Batch, BatchItem, BatchKeys, BatchRequest, derive_keys, wrap_item};
use crate::context::idempotency::KeyHeader;
use crate::context::scope::ObjectScope;
use crate::middleware::tail::{self, Subject};

impl BatchItem for CheckItem {
    const LIST: &str = "checks";
    type Body<'de, I: Deserialize<'de>> = CheckBatch<I>;

    fn parse_all(body: &[u8]) -> Option<CheckBatch<ParsedItems<Self>>> {
        api::parse_exact(body)
    }

    fn parse_one(text: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Nested {
            #[serde(rename = "checks")]
            _checks: IgnoredAny,
        }
        match check::parse_check(text) {
            Err(_) if api::parse_object::<Nested>(text).is_ok() => {}
            check => return check.map(Self::One),
        }
        let AtomicItem::<Items<'_, ()>> { checks, atomic: true } = parse_strict(text)? else {
            return Err(Error::invalid_field("atomic: must be true in an item that has checks"));
        };
        let checks = checks.0.iter().map(|text| check::parse_check(text.get().as_bytes()));
        reserve::collect_checks(checks).map(Self::Atomic)
    }

    fn is_request(&self) -> bool {
        matches!(self, Self::Atomic(_))
    }
}

impl BatchItem for api::Charge {
    const LIST: &str = "charges";
    type Body<'de, I: Deserialize<'de>> = ChargeBatch<I>;
}

/// Parses the body of `/check/batch`. An atomic batch results in one item, which is valid.
pub(super) fn parse_checks(request: BatchRequest) -> Result<(ObjectScope, Batch<Operation>)> {
    let (scope, mut batch) = request.parse(|scope, item, is_atomic| match item {
        CheckItem::One(mut check) => {
            check.strict |= is_atomic;
            check::build_check(scope, check).map(Operation::Check)
        }
        CheckItem::Atomic(checks) => {
            let checks = reserve::build_checks(scope, checks)?;
            Ok(Operation::CheckAll(CheckAll { checks, reserve: None }))
        }
    })?;
    if batch.is_atomic {
        let checks = reserve::collect_checks(batch.items.drain(..).map(|item| match item? {
            Operation::Check(check) => Ok(check),
            _ => Err(Error::invalid_field("an atomic batch cannot contain another")),
        }))?;
        batch.items.push(Ok(Operation::CheckAll(CheckAll { checks, reserve: None })));
    }
    Ok((scope, batch))
}

/// `POST /check/batch`: decides several checks, independently or atomically.
pub(crate) async fn check_batch(State(api): ApiState, request: BatchRequest) -> HttpResult {
    let (_, Batch { mut items, keys, is_atomic }) =
        parse_checks(request).inspect_err(|_| count_invalid_checks(1))?;
    if is_atomic
        && let BatchKeys::Shared(key) = keys
        && let Some(Ok(Operation::CheckAll(all))) = items.pop()
    {
        return Ok(reserve::check_atomically(&api, key, all, false).await);
    }
    let mut subjects = api.tail.capture_subjects(items.iter().flat_map(|item| {
        let checks = item.iter().flat_map(Operation::checks).map(Some);
        checks.chain(item.is_err().then_some(None))
    }));
    let respond = async {
        let checks = items.iter().flatten().flat_map(Operation::checks);
        let policies = fallback::read_policy_limits(&api, checks.collect()).await?;
        let results = decide_each(&api, keys, items, &mut subjects).await?;
        HttpResult::Ok(raw_json_response(CheckResults::Each { results, policies }.to_json()))
    };
    let response = respond.await.into_response();
    Ok(tail::attach_subjects(subjects, response))
}

/// Executes checks or charges, and returns their results. Records them in `subjects`, which has one for each check and each
/// invalid item, or none.
async fn decide_each(
    api: &Api,
    keys: BatchKeys,
    items: Vec<Result<Operation>>,
    mut subjects: &mut [Subject],
) -> Result<Vec<CheckResult>> {
    count_invalid_checks(items.iter().filter(|item| item.is_err()).count());
    let explain = |operation: &Operation, why| rejections::explain_check(api, operation, 0, why);
    execute_and_describe(api, keys, items, |item| {
        let count = item.as_ref().map_or(1, |(_, operation)| operation.checks().len());
        let own = subjects.split_off_mut(..count).unwrap_or_default();
        let result = match item {
            Ok((executed, operation @ Operation::CheckAll(_))) => {
                reserve::to_atomic_result(api, own, operation, executed)
            }
            item => {
                if let Ok((OperationResult { outcome: Outcome::Checked(decision), .. }, _)) = &item
                {
                    tail::record_decisions(own, std::slice::from_ref(decision));
                }
                to_batch_result(item, explain)
            }
        };
        own.iter_mut().for_each(|subject| subject.status = Some(result.status()));
        result
    })
    .await
}

/// `POST /charge/batch`: counts several charges.
pub(crate) async fn charge_batch(State(api): ApiState, request: BatchRequest) -> HttpResult {
    let (_, Batch { items, keys, .. }) = request
        .parse(|scope, charge, _| check::build_charge(scope, charge).map(Operation::Charge))?;
    let results = decide_each(&api, keys, items, &mut []).await?;
    Ok(raw_json_response(Results { results }.to_json()))
}

/// `POST /log/batch`: appends several entries to the shard that `/log` would use.
///
/// Log shippers send a JSON array or NDJSON, and only read the response status. So in these formats, an invalid entry
/// (which a field mapping rules out) or an exceeded quota fails the whole request. These formats also allow larger
/// requests, because a shipper's batch size cannot be controlled. The response is kept short, because some shippers reject
/// long ones.
pub(crate) async fn append_batch(
    api: ClientApi,
    scope: ObjectScope,
    header: KeyHeader,
    rules: LogBatchParameters,
    body: Payload<EVENTS_BYTES_MAX>,
) -> HttpResult {
    api.guard.record.check_writable(Some(scope.namespace.id()), scope.object.as_ref())?;
    let key = header.to_key(|| scope.key_scope(), body.bytes());
    let mapping = json::Mapping::for_batch(rules)?;
    let shard = scope.shard();
    let tenants = scope.tenant_rule();
    let parse = |body: &[u8]| {
        let json::Entries { items, keys, is_batch } = mapping.split_events(body)?;
        // A client can split a batch, and truncate an entry, but cannot truncate an event before it is mapped.
        let is_single_event = mapping.has_rules() && items.len() == 1;
        if is_batch && !is_single_event && body.len() > BODY_BYTES_MAX {
            return Err(too_large(BODY_BYTES_MAX));
        }
        let log = |item: &Source<'_>| {
            let entry = mapping.map_item(item, tenants, scope.restrictions.token_id());
            let entry = entry.map(|entry| entry.into_command(shard.clone()));
            // A mapping can expand a short event into a long entry.
            let bytes = entry.as_ref().map_or(0, |entry| {
                entry.fields.len()
                    + entry.indexed.iter().flatten().map(|it| it.len()).sum::<usize>()
            });
            api.request_memory.grow(bytes.saturating_sub(item.bytes().len()))?;
            Ok(entry)
        };
        let mut entries = items.iter().map(log).collect::<Result<Vec<_>>>()?;
        let bodies = items.iter().map(|item| wrap_item("entries", item.bytes()));
        let keys = match keys {
            Some(names) => derive_keys(&header, &scope, &names, bodies, &mut entries)?,
            None => BatchKeys::Shared(key),
        };
        Ok((entries, keys, is_batch))
    };
    let (items, keys, is_batch) =
        body.parse_entries(api.client, &api.work.long_bodies, parse).await?;
    if !is_batch {
        require_all_ok(&items)?;
        append_in_chunks(&api, key, items.into_iter().flatten()).await?;
        return Ok(json_response(&LogResults::All(SuccessResponse { success: true })));
    }
    let items = items.into_iter().map(|item| item.map(Operation::Log)).collect();
    let results = execute_batch(&api, keys, items).await?.into_iter().map(|result| {
        let failed = |error| LogResult::Failed(error::to_item_problem(&error));
        to_log_result(result).unwrap_or_else(failed)
    });
    Ok(json_response(&LogResults::Each(Results { results: results.collect() })))
}

/// Appends entries, using as many commands as necessary.
///
/// # Errors
/// If an entry could not be logged. The code is `UnknownOutcome` if other entries were logged.
async fn append_in_chunks(
    api: &Api,
    key: Option<IdempotencyKey>,
    entries: impl Iterator<Item = NewEntry>,
) -> Result<()> {
    let mut entries = entries.peekable();
    let mut logged_count = 0;
    for number in 0u32.. {
        let mut part = Vec::new();
        let mut bytes = 0;
        while part.len() < BATCH_ITEMS_MAX
            && let Some(entry) = entries.next_if(|next| {
                bytes += next.fields.len();
                part.is_empty() || bytes <= BODY_BYTES_MAX
            })
        {
            part.push(Ok(Operation::Log(entry)));
        }
        if part.is_empty() {
            break;
        }
        let key = key.map(|key| key.derive_for_part(number));
        let results = execute_batch(api, BatchKeys::Shared(key), part).await;
        let done = results.and_then(|results| {
            let results: Vec<_> = results.into_iter().map(to_log_result).collect();
            logged_count += results.iter().flatten().count();
            require_all_ok(&results)
        });
        done.map_err(|error| {
            if logged_count == 0 { error } else { partial_log_error(logged_count, &error) }
        })?;
    }
    Ok(())
}

/// Builds the error for a request that logged only some of its entries. Any other code would imply that nothing
/// changed.
fn partial_log_error(logged_count: usize, error: &Error) -> Error {
    let message = format!(
        "{logged_count} of the entries are in the log, and the others are not: {}; with an Idempotency-Key, the same \
         request can be sent again without logging an entry twice",
        error.message
    );
    Error { message, ..Error::unknown_outcome() }
}

/// Returns the first error among `items`, if any, with the number of failed items in its message.
fn require_all_ok<T>(items: &[Result<T>]) -> Result<()> {
    let mut errors =
        items.iter().enumerate().filter_map(|(at, item)| Some((at, item.as_ref().err()?)));
    let Some((at, first)) = errors.next() else { return Ok(()) };
    let message = format!(
        "entry {}: {}; {} of {} entries are rejected",
        at + 1,
        first.message,
        errors.count() + 1,
        items.len()
    );
    Err(Error { message, ..first.clone() })
}

/// Executes the valid items. Returns the result of each item, in order.
pub(super) async fn execute_batch(
    api: &Api,
    keys: BatchKeys,
    items: Vec<Result<Operation>>,
) -> Result<Vec<Result<OperationResult>>> {
    execute_and_describe(api, keys, items, |item| item.map(|(result, _)| result)).await
}

/// Like [`execute_batch`], but maps each item's result and operation through `describe`.
pub(super) async fn execute_and_describe<T>(
    api: &Api,
    keys: BatchKeys,
    items: Vec<Result<Operation>>,
    describe: impl FnMut(Result<(OperationResult, &Operation)>) -> T,
) -> Result<Vec<T>> {
    let mut operations = Vec::with_capacity(items.len());
    let items: Vec<Result<()>> =
        items.into_iter().map(|item| item.map(|operation| operations.push(operation))).collect();
    let count = operations.len();
    let (results, proposed) = match keys {
        _ if count == 0 => (Vec::new(), Vec::new()),
        BatchKeys::Shared(key) => match api.proposer.execute_all(key, operations).await? {
            (Outcome::Several(results), proposed) if results.len() == count => {
                (results, vec![proposed])
            }
            (other, _) => return Err(error::from_outcome(&other)),
        },
        BatchKeys::Each(keys) => api.proposer.execute_each(iter::zip(keys, operations)).await?,
    };
    let mut results = results.into_iter().zip(proposed.iter().flat_map(Proposed::operations));
    let next_result =
        |item: Result<()>| item.map(|()| results.next().expect("an outcome for each item"));
    Ok(items.into_iter().map(next_result).map(describe).collect())
}

/// Converts the outcome of a check to its batch result. `explain` returns the error for a rejection.
fn to_batch_result<T>(
    item: Result<(OperationResult, T)>,
    explain: impl FnOnce(T, Rejection) -> Error,
) -> CheckResult {
    let decided = item.and_then(|(OperationResult { outcome, replayed }, operation)| {
        let decision = check::to_decision(outcome, |rejection| explain(operation, rejection))?;
        Ok(check::to_check_result(&decision, replayed))
    });
    decided.unwrap_or_else(|error| CheckResult::Failed(error::to_item_problem(&error)))
}

fn to_log_result(result: Result<OperationResult>) -> Result<LogResult> {
    match result? {
        OperationResult { outcome: Outcome::Logged { id }, replayed } => {
            Ok(LogResult::Logged { status: 200, logged: entries::to_log_response(id), replayed })
        }
        OperationResult { outcome, .. } => Err(error::from_outcome(&outcome)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use tallykeep_machine::{Decision, LimitDecision};

    use super::*;

    #[test]
    fn each_batch_item_result_contains_an_http_status_and_the_response_body_for_that_item() {
        let limit_decision = LimitDecision {
            allowed: true,
            limit: 2,
            remaining: 1,
            reset_ms: 5_000,
            retry_ms: 5_000,
            ..LimitDecision::default()
        };
        let decision = |limit_decision| Decision {
            limit_decision,
            limits: Vec::new(),
            skipped: Vec::new(),
            would_deny: false,
            now_ms: 1_000,
        };
        let denied = LimitDecision { allowed: false, remaining: 0, ..limit_decision };
        let executed = |outcome, replayed| Ok(OperationResult { outcome, replayed });
        let problem = |status: u16, title: &str, code: &str, detail: &str| {
            json!({"type": "about:blank", "title": title, "status": status, "detail": detail, "code": code,
                "error": title})
        };
        let full = error::from_rejection(Rejection::ObjectFull).message;
        let no_policy = error::from_rejection(Rejection::NoPolicy).message;
        for (result, expected) in [
            (
                executed(Outcome::Checked(decision(limit_decision)), true),
                json!({"status": 200, "limit": 2, "allowed": true, "remaining": 1, "resetTime": 5000, "replayed": true}),
            ),
            (
                executed(Outcome::Checked(decision(denied)), false),
                json!({"status": 429, "limit": 2, "allowed": false, "remaining": 0, "resetTime": 5000, "retryAfter": 4,
                    "retryAfterMs": 4000}),
            ),
            (
                executed(Outcome::Rejected(Rejection::NoPolicy), false),
                problem(400, "Bad Request", "no_policy", &no_policy),
            ),
            (
                executed(Outcome::Rejected(Rejection::ObjectFull), false),
                problem(507, "Insufficient Storage", "object_full", &full),
            ),
            (Err(Error::invalid_field("why")), problem(400, "Bad Request", "invalid_field", "why")),
        ] {
            let item = result.map(|result| (result, ()));
            let json = to_batch_result(item, |(), why| error::from_rejection(why)).to_json();
            assert_eq!(serde_json::from_slice::<serde_json::Value>(&json).unwrap(), expected);
        }
        let entry = executed(Outcome::Logged { id: [0x11; 16] }, false);
        assert_eq!(
            json!(to_log_result(entry).unwrap()),
            json!({"status": 200, "success": true, "id": "11111111-1111-1111-1111-111111111111"})
        );
    }
}
