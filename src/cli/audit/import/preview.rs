//! Describes what an import stores, because imported entries cannot be edited.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use tallykeep_primitives::altered::{self, Source};

use super::rows::Entry;

/// A description of the valid rows, whether or not the cluster adds them.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Preview {
    /// The first valid row, in its stored form.
    pub first_entry: Option<Box<RawValue>>,
    /// The earliest and the latest timestamp, in ms since the Unix epoch.
    pub time_range: Option<[u64; 2]>,
    /// Number of values that cannot be stored as they are, by top-level field.
    pub altered: BTreeMap<String, u64>,
}

/// An item of an entry's list `altered`. The last item may have a `count` of unlisted changes instead of a `path`.
#[derive(Deserialize, PartialEq)]
struct Change {
    path: Option<String>,
    count: Option<u64>,
}

impl Preview {
    /// Adds an entry that the cluster has found valid.
    pub(super) fn add(&mut self, Entry { at_ms, text, invented, .. }: &Entry) {
        let [first, last] = self.time_range.unwrap_or([*at_ms; 2]);
        self.time_range = Some([first.min(*at_ms), last.max(*at_ms)]);
        for field in invented {
            *self.altered.entry((*field).to_owned()).or_default() += 1;
        }
        let Some(stored) = to_stored_form(text) else { return };
        // An exported entry lists the changes that were made when it was logged.
        let earlier = list_changes(text);
        for change in list_changes(&stored).iter().filter(|change| !earlier.contains(change)) {
            let field = change.path.as_deref().and_then(|path| path.split('/').nth(1));
            let count = self.altered.entry(field.unwrap_or("(unlisted)").to_owned()).or_default();
            *count += change.count.unwrap_or(1);
        }
        if self.first_entry.is_none() {
            self.first_entry = RawValue::from_string(stored).ok();
        }
    }
}

/// Returns the text that `/admin/import` stores for an entry, or `None` if the entry is invalid.
pub(super) fn to_stored_form(entry: &str) -> Option<String> {
    let source = Source::new(entry.as_bytes());
    let (entry, [id, time]) = altered::Entry::parse_imported(&source).ok()?;
    let (id, at_ms) = (id?.trim_matches('"'), time?.parse::<u64>().ok()?);
    let members = String::from_utf8(entry.members).ok()?;
    Some(format!(r#"{{"id":"{id}","timestamp":{at_ms},{members}}}"#))
}

/// Returns the changes in an entry's list `altered`, one for each value.
fn list_changes(entry: &str) -> Vec<Change> {
    let source = Source::new(entry.as_bytes());
    let Ok([Some(list)]) = source.field_values(["altered"]) else { return Vec::new() };
    let mut changes: Vec<Change> = serde_json::from_str(list).unwrap_or_default();
    changes.dedup();
    changes
}
