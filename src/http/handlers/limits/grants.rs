//! `/grants`: prepaid credits. A change needs no `Idempotency-Key`, because the grant's id makes it safe to repeat.

use axum::extract::{Request, State};
use serde::Serialize;

use tallykeep_api_types as api;
use tallykeep_machine::limits::policy;
use tallykeep_machine::{ChangeGrant, GrantAction, NewGrant, Operation, Outcome, View};
use tallykeep_primitives::bounded::{Requests, TimeMs};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::limit::Limits;
use tallykeep_primitives::spreadsheet::Cell;
use tallykeep_query::SnapshotSource;
use tallykeep_query::limits::accounts::AccountFilter;
use tallykeep_query::limits::grants::{self, AccountGrant};
use tallykeep_query::limits::usage::Cursor;

use super::listing::{self, Listing};
use super::months::MonthReader;
use super::rejections;
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::GrantsParameters;
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::idempotency::mark_replayed;
use crate::context::scope::ObjectScope;

/// `GET /grants`: lists the grants that have credits left, or each grant's credits in a month, of the identifiers that the token
/// allows.
pub(crate) async fn list(
    api: ClientApi,
    scope: ObjectScope,
    query: GrantsParameters,
    request: Request,
) -> HttpResult {
    // An empty list would claim that this identifier has no credits.
    if let (Some(type_), Some(identifier)) = (&query.r#type, &query.identifier) {
        scope.allowed_limiter(Some(type_), identifier)?;
    }
    let filter = AccountFilter {
        namespace: scope.namespace.id(),
        type_: query.r#type.map(String::from),
        identifier: query.identifier.map(String::from),
        identifier_prefix: String::new(),
        name_prefixes: scope.restrictions.name_prefixes().to_vec(),
    };
    let GrantsParameters { format, csv_escape, limit, cursor, .. } = query;
    if let Some(month) = query.month {
        let reader = MonthReader::open(api, filter, month).await?;
        return listing::respond(reader, format, csv_escape, limit, cursor, request).await;
    }
    listing::respond(GrantReader { api, filter }, format, csv_escape, limit, cursor, request).await
}

struct GrantReader {
    api: ClientApi,
    filter: AccountFilter,
}

impl Listing for GrantReader {
    type Item = api::IdentifierGrant;

    const COLUMNS: &str = api::IdentifierGrant::COLUMNS;

    async fn read_page(
        &self,
        limit: usize,
        cursor: Option<Cursor>,
    ) -> Result<(Vec<Self::Item>, Option<Cursor>)> {
        let from = listing::to_account_position(cursor)?;
        let filter = self.filter.clone();
        let read = move |view: &dyn View, now_ms: u64| {
            grants::page(view, now_ms, &filter, limit, from.clone())
        };
        let (grants, next) = if self.filter.single_key().is_some() {
            // One account needs no snapshot, and should not wait for scans.
            let cluster = &self.api.cluster;
            cluster.read(|view: &dyn View| read(view, cluster.now_ms())).await?
        } else {
            let scan = move |source: &dyn SnapshotSource, now_ms| {
                let snapshot = source.full_snapshot().map_err(Error::read_failed)?;
                read(&*snapshot, now_ms).map_err(Error::read_failed)
            };
            self.api.run_inspection(scan).await?
        };
        let grants = grants.into_iter().map(|AccountGrant { type_, identifier, grant }| {
            api::IdentifierGrant { r#type: type_, identifier, grant }
        });
        Ok((grants.collect(), next.map(Cursor::Open)))
    }

    fn to_page(&self, grants: Vec<Self::Item>, cursor: Option<String>) -> impl Serialize {
        api::Grants { grants, cursor }
    }

    fn to_row(grant: &Self::Item) -> Vec<Cell<'_>> {
        grant.to_row()
    }
}

/// `POST /grants`: creates a grant, or returns the one with the same id.
pub(crate) async fn create(State(api): ApiState, scope: ObjectScope, body: Payload) -> HttpResult {
    let api::NewGrant { r#type, identifier, id, limit, amount, expires_time } =
        body.parse_strict()?;
    let expires_ms = expires_time.map(TimeMs::get);
    let new = NewGrant { limit: limit.into(), amount: amount.get(), expires_ms };
    change_grant(&api, &scope, [r#type, identifier, id].map(Into::into), GrantAction::Create(new))
        .await
}

/// `POST /grants/revoke`: revokes a grant, wholly or in part.
pub(crate) async fn revoke(State(api): ApiState, scope: ObjectScope, body: Payload) -> HttpResult {
    let api::Revocation { r#type, identifier, id, amount } = body.parse_strict()?;
    let action = GrantAction::Revoke { amount: amount.map_or(0, Requests::get) };
    change_grant(&api, &scope, [r#type, identifier, id].map(Into::into), action).await
}

async fn change_grant(
    api: &Api,
    scope: &ObjectScope,
    [type_, identifier, id]: [String; 3],
    action: GrantAction,
) -> HttpResult {
    let namespace = scope.allowed_limiter(Some(&type_), &identifier)?.namespace;
    let author = scope.restrictions.token_name();
    let change = ChangeGrant {
        namespace,
        type_: type_.clone(),
        identifier,
        id,
        author,
        action: action.clone(),
    };
    match (api.proposer.execute(None, Operation::ChangeGrant(change)).await?.outcome, action) {
        (Outcome::Grant { grant, is_replay }, _) => {
            Ok(mark_replayed(json_response(&grant), is_replay))
        }
        (Outcome::Rejected(rejection), GrantAction::Create(new)) => {
            let policy = api.cluster.read(|view| policy::find(view, namespace, &type_)).await?;
            let limits = policy.map_or(Limits::NONE, |policy| policy.limits);
            Err(rejections::explain_grant(api, namespace, &type_, &new.limit, &limits, rejection)
                .into())
        }
        (other, _) => Err(error::from_outcome(&other).into()),
    }
}
