//! Counts of audit log entries, and sums of their numbers.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::audit::filter::Filter;
use crate::transport::request::{Request, json};

/// What [`Client::count`](crate::Client::count) counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CountQuery {
    /// The filter. Its `order` is ignored.
    #[serde(flatten)]
    pub filter: Filter,
    /// Groups by a field, such as `userId` or `details.model`.
    pub by: Option<String>,
    /// Groups by intervals of this length, which are aligned to the Unix epoch.
    pub interval_ms: Option<u64>,
    /// Adds up the whole numbers at this path, such as `_billed.amounts.tokens`.
    pub sum: Option<String>,
}

impl CountQuery {
    pub(crate) fn to_request(&self, cursor: Option<&str>) -> Request {
        let mut body = json!(self);
        body.as_object_mut().expect("a query is an object").remove("order");
        body["cursor"] = json!(cursor);
        Request::post(["count"], json(&body)).repeatable()
    }
}

/// The result of [`Client::count`](crate::Client::count).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Counts {
    /// The groups that have entries. Without `by` and `interval_ms`, there is at most one.
    #[serde(rename = "counts")]
    pub groups: Vec<GroupCount>,
    /// See [`Page::expired_until_ms`](crate::Page::expired_until_ms).
    #[serde(rename = "expiredUntil")]
    pub expired_until_ms: Option<u64>,
    /// See [`Page::archived_until_ms`](crate::Page::archived_until_ms).
    #[serde(rename = "archivedUntil")]
    pub archived_until_ms: Option<u64>,
    /// See [`Page::denials_left_out`](crate::Page::denials_left_out).
    #[serde(default)]
    pub denials_left_out: u64,
    pub(crate) cursor: Option<String>,
}

/// The entries that have one value, in one interval.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct GroupCount {
    /// The start of the interval, in milliseconds since the Unix epoch.
    #[serde(rename = "time")]
    pub time_ms: Option<u64>,
    /// The JSON of the field `by`; `None` for the entries that lack it.
    pub value: Option<Box<RawValue>>,
    /// The number of entries.
    pub count: u64,
    /// The exact sum; 0 without [`CountQuery::sum`].
    #[serde(default)]
    pub sum: i128,
    /// The number of entries that have no whole number at that path.
    #[serde(default)]
    pub unsummed: u64,
}

impl Counts {
    /// Adds up pages, each of which may have a part of any group.
    pub(crate) fn add_pages(pages: Vec<Self>) -> Self {
        let mut all = Self::default();
        let mut positions = HashMap::new();
        for page in pages {
            all.expired_until_ms = all.expired_until_ms.max(page.expired_until_ms);
            all.archived_until_ms = all.archived_until_ms.max(page.archived_until_ms);
            all.denials_left_out += page.denials_left_out;
            for part in page.groups {
                let key = (part.time_ms, part.value.as_ref().map(ToString::to_string));
                let position = *positions.entry(key).or_insert(all.groups.len());
                let Some(group) = all.groups.get_mut(position) else {
                    all.groups.push(part);
                    continue;
                };
                group.count += part.count;
                group.sum += part.sum;
                group.unsummed += part.unsummed;
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_group_are_added_beyond_64_bits() {
        let page = r#"{"counts":[{"value":"1","count":2,"sum":18446744073709551616,"unsummed":1},
            {"value":1,"count":1,"sum":-3,"unsummed":0}]}"#;
        let pages = [page, page].map(|page| serde_json::from_str(page).unwrap());
        let groups = Counts::add_pages(pages.into()).groups;
        let totals: Vec<_> = groups.iter().map(|one| (one.count, one.sum, one.unsummed)).collect();
        assert_eq!(totals, [(4, 1 << 65, 2), (2, -6, 0)]);
    }
}
