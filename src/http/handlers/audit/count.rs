//! `POST /count`.

use std::io;

use axum::extract::State;
use axum::response::Response;
use serde_json::value::RawValue;

use tallykeep_api_types as api;
use tallykeep_machine::Snapshot;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::{Counts, Cursor, Group, Scope, archived_until};

use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::HttpResult;
use crate::base::json::{self, CountBody};
use crate::base::response::raw_json_response;
use crate::bounds::RESPONSE_BYTES_FREE;
use crate::context::api::{Api, ApiState};
use crate::context::scope::ObjectScope;
use crate::middleware::auth::{describe_filter, with_audit_details};

/// `POST /count`: counts the entries of the shard named in the URL path, or of all shards in the time range.
pub(crate) async fn handle_count(
    State(api): ApiState,
    scope: ObjectScope,
    client_budget: ClientBudget,
    body: Payload,
) -> HttpResult {
    let mut body = body.parse(json::parse_count_body)?;
    let scope = scope.query_scope(&mut body.filter)?;
    let what = describe_filter(&body.filter);
    Ok(with_audit_details(count_entries(&api, client_budget, scope, body).await, what))
}

async fn count_entries(
    api: &Api,
    ClientBudget { client, memory }: ClientBudget,
    scope: Scope,
    CountBody { filter, grouping, cursor }: CountBody,
) -> Result<Response> {
    let cursor = cursor.map(|text| Cursor::parse(&text, &scope, &filter, Some(&grouping)));
    let cursor = cursor.transpose()?;
    let node = api.cluster.clone();
    let count = move |snapshot: &dyn Snapshot| {
        let counts = tallykeep_query::count(snapshot, &scope, &filter, &grouping, cursor.as_ref())?;
        to_json(counts, archived_until(node.state(), &scope, &filter)?)
    };
    let json =
        api.run_query(client, move |snapshot| count(snapshot).map_err(Error::read_failed)).await?;
    if json.len() > RESPONSE_BYTES_FREE {
        memory.grow(json.len() - RESPONSE_BYTES_FREE)?;
    }
    Ok(raw_json_response(json))
}

fn to_json(Counts { groups, cursor }: Counts, archived_until: Option<u64>) -> io::Result<Vec<u8>> {
    let total = groups.values().sum();
    let group = |(Group { time_ms, value }, count)| {
        let value = value.map(|value| RawValue::from_string(value.as_json().to_owned()));
        Ok(api::GroupCount { time: time_ms, value: value.transpose()?, count })
    };
    let counts = groups.into_iter().map(group).collect::<io::Result<_>>()?;
    Ok(serde_json::to_vec(&api::Counts { counts, total, cursor, archived_until })?)
}
