//! `POST /count`.

use std::io;

use serde_json::value::RawValue;

use tallykeep_api_types as api;
use tallykeep_machine::Snapshot;
use tallykeep_primitives::error::Error;
use tallykeep_query::{Counts, Cursor, Gap, Group, find_gap};

use crate::base::body::Payload;
use crate::base::error::HttpResult;
use crate::base::json::{self, CountBody};
use crate::base::response::raw_json_response;
use crate::bounds::RESPONSE_BYTES_FREE;
use crate::context::api::ClientApi;
use crate::context::denial_record::count_left_out;
use crate::context::scope::ObjectScope;
use crate::middleware::auth::{describe_filter, set_audit_details};

/// `POST /count`: counts the entries of the shard named in the URL path, or of all shards in the time range.
pub(crate) async fn handle_count(api: ClientApi, scope: ObjectScope, body: Payload) -> HttpResult {
    let CountBody { mut filter, grouping, cursor } = body.parse(json::parse_count_body)?;
    let scope = scope.query_scope(&mut filter)?;
    set_audit_details(describe_filter(&filter));
    let cursor = cursor.map(|text| Cursor::parse(&text, &scope, &filter, Some(&grouping)));
    let cursor = cursor.transpose()?;
    let (node, bindings) = (api.cluster.clone(), api.bindings.clone());
    let count = move |snapshot: &dyn Snapshot| {
        let counts = tallykeep_query::count(snapshot, &scope, &filter, &grouping, cursor.as_ref())?;
        let left_out = match cursor {
            None => count_left_out((snapshot, node.state()), &bindings, &scope, &filter)?,
            Some(_) => None,
        };
        let gap = find_gap(node.state(), &scope, &filter, node.now_ms())?;
        to_json(counts, grouping.sum.is_some(), gap, left_out)
    };
    let json = api.run_query(move |snapshot| count(snapshot).map_err(Error::read_failed)).await?;
    if json.len() > RESPONSE_BYTES_FREE {
        api.request_memory.grow(json.len() - RESPONSE_BYTES_FREE)?;
    }
    Ok(raw_json_response(json))
}

fn to_json(
    Counts { groups, sums, cursor }: Counts,
    has_sum: bool,
    gap: Gap,
    denials_left_out: Option<u64>,
) -> io::Result<Vec<u8>> {
    let total = groups.values().sum();
    let to_api_group = |(group, count): (Group, u64)| {
        let sum = has_sum.then(|| sums.get(&group).copied().unwrap_or_default());
        let value = group.value.map(|value| RawValue::from_string(value.as_json().to_owned()));
        Ok(api::GroupCount {
            time: group.time_ms,
            value: value.transpose()?,
            count,
            sum: sum.map(|sum| sum.total),
            unsummed: sum.map(|sum| count - sum.entries),
        })
    };
    Ok(serde_json::to_vec(&api::Counts {
        counts: groups.into_iter().map(to_api_group).collect::<io::Result<_>>()?,
        total,
        sum: has_sum.then(|| sums.values().map(|sum| sum.total).sum()),
        unsummed: has_sum.then(|| total - sums.values().map(|sum| sum.entries).sum::<u64>()),
        cursor,
        expired_until: gap.expired_until_ms,
        archived_until: gap.archived_until_ms,
        denials_left_out,
    })?)
}
