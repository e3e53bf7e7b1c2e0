//! `POST /check/cancel` and `POST /check/batch/cancel`: undo checks whose caller got no decision.
//!
//! A cancellation has the body and the idempotency key of its checks, so that a caller needs nothing from their lost response.
//! It has routes of its own, because a node that does not know it must not apply the checks instead.

use axum::extract::State;

use tallykeep_api_types::{CancelResult, Results};
use tallykeep_machine::{Cancellation, Command, IdempotencyKey, Operation, Outcome};
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};

use super::check;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::CancelParameters;
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::context::batch::{Batch, BatchKeys, BatchRequest};
use crate::context::scope::{ObjectScope, WriteRequest};
use crate::handlers::batch;

/// `POST /check/cancel`: cancels a request to `/check`.
pub(crate) async fn cancel_check(State(api): ApiState, request: WriteRequest) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let check = check::build_check(&scope, body.parse(check::parse_check)?)?;
    cancel_items(&api, &scope, key, vec![Ok(Operation::Check(check))], vec![0]).await
}

/// `POST /check/batch/cancel`: cancels items of a request to `/check/batch`.
pub(crate) async fn cancel_batch(
    State(api): ApiState,
    query: CancelParameters,
    request: BatchRequest,
) -> HttpResult {
    let (scope, Batch { items, keys, is_atomic }) = batch::parse_checks(request)?;
    let BatchKeys::Shared(key) = keys else {
        let message = "idempotencyKeys: not allowed in a cancellation: cancel each item alone, with its key in the header";
        return Err(Error::invalid_field(message).into());
    };
    if is_atomic && query.items.is_some() {
        let message = "items: not allowed for an atomic batch, which is cancelled as a whole";
        return Err(Error::new(Code::InvalidParameter, message).into());
    }
    let indexes = match query.items {
        Some(list) => parse_indexes(&list, items.len())?,
        None => (0..items.len()).collect(),
    };
    cancel_items(&api, &scope, key, items, indexes).await
}

/// Parses a comma-separated list of indexes below `count`.
fn parse_indexes(list: &str, count: usize) -> Result<Vec<usize>> {
    let parse = |text: &str| text.parse().ok().filter(|index| *index < count);
    let indexes: Option<Vec<usize>> = list.split(',').map(parse).collect();
    indexes.filter(|indexes| indexes.len() <= BATCH_ITEMS_MAX).ok_or_else(|| {
        let message = format!("items: expected numbers from 0 to {}, as in 0,3", count - 1);
        Error::new(Code::InvalidParameter, message)
    })
}

/// Cancels the `items` at `indexes`, and responds with a result for each index.
async fn cancel_items(
    api: &Api,
    scope: &ObjectScope,
    key: Option<IdempotencyKey>,
    items: Vec<Result<Operation>>,
    indexes: Vec<usize>,
) -> HttpResult {
    let key = key.ok_or(Error::from(Code::NotCancellable))?;
    // A key stores outcomes by their position among the valid items.
    let mut operations = Vec::with_capacity(items.len());
    let mut add = |operation| {
        operations.push(operation);
        operations.len() as u32 - 1
    };
    let items = Vec::from_iter(items.into_iter().map(|item| item.map(&mut add)));
    let named = Vec::from_iter(indexes.into_iter().map(|index| items[index].clone()));
    let positions = named.iter().flatten().copied().collect();

    let author = scope.restrictions.token_name();
    let cancellation = Cancellation { key, operations, positions, author };
    let mut outcomes = match api.proposer.propose(Command::Cancel(Box::new(cancellation))).await? {
        Outcome::Several(results) => results.into_iter().map(|result| result.outcome),
        other => return Err(error::from_outcome(&other).into()),
    };
    let results = named.into_iter().map(|item| {
        let outcome = item.map(|_| outcomes.next().expect("an outcome for each position"));
        let result = outcome.and_then(to_cancel_result);
        result.unwrap_or_else(|error| CancelResult::Failed(error::to_item_problem(&error)))
    });
    Ok(json_response(&Results { results: results.collect() }))
}

fn to_cancel_result(outcome: Outcome) -> Result<CancelResult> {
    let Outcome::Cancelled { was_found, unrefunded } = outcome else {
        return Err(error::from_outcome(&outcome));
    };
    let unrefunded = Some(unrefunded).filter(|amount| *amount > 0);
    Ok(CancelResult::Cancelled { status: 200, found: was_found, unrefunded })
}
