//! Audit entries that are stored together with a bill.

use serde::Serialize;
use serde_json::json;

use crate::audit::entry::NewEntry;
use crate::audit::fields::RawFields;
use crate::transport::request::json;

/// The size to which the cluster cuts an entry. It is cut here already, so that no request for a bill is too large.
const BYTES_MAX: usize = 4096;

/// The JSON fields with which a request carries an entry, each after a comma. The default is no entry.
///
/// They are kept as text, because a `serde_json::Value` would round the entry's numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct AttachedEntry(String);

impl AttachedEntry {
    /// Encodes `entry` for the log of `binding`.
    pub(crate) fn new(entry: Option<&NewEntry>, binding: Option<&str>) -> Self {
        let Some(entry) = entry else { return Self::default() };
        let mut fields = entry.fit(BYTES_MAX);
        // Very many short fields cannot be cut one by one.
        if json(&fields).len() > 2 * BYTES_MAX {
            let mut outer = RawFields::default();
            outer.set("details", &fields);
            fields = NewEntry { fields: outer }.fit(BYTES_MAX);
        }
        let binding = binding.map(|name| format!(r#","entryBinding":{}"#, json!(name)));
        Self(format!(r#","entry":{}{}"#, to_string(&fields), binding.unwrap_or_default()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Serializes `object`, which must have fields, together with the entry.
    pub(crate) fn add_to(&self, object: &impl Serialize) -> String {
        let mut text = to_string(object);
        text.insert_str(text.len() - 1, &self.0);
        text
    }
}

fn to_string(object: &impl Serialize) -> String {
    serde_json::to_string(object).expect("a request serializes to JSON")
}
