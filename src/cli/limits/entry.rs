//! The options with which a check, a charge, a commit or a refund writes an audit entry.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use tallykeep_primitives::bounded::Name;

use crate::terminal::{to_body, to_json};

#[derive(Clone, Debug, clap::Args)]
pub(super) struct EntryOptions {
    /// An audit entry that is stored together with the bill, such as `{"details":{"order":17}}`.
    #[arg(long, value_name = "JSON", value_parser = |text: &str| RawValue::from_string(text.to_owned()))]
    entry: Option<Box<RawValue>>,
    /// The binding that stores the entry. The default is the one that `/log` writes to.
    #[arg(long, value_name = "BINDING", requires = "entry")]
    entry_binding: Option<Name>,
}

impl EntryOptions {
    /// Returns the JSON of `request` with these options. The entry keeps its nulls and the digits of its numbers.
    pub(super) fn build_body(&self, request: &impl Serialize) -> String {
        let body = to_body(request);
        let Some(entry) = self.entry.clone() else { return body };
        let mut fields: BTreeMap<&str, Box<RawValue>> =
            serde_json::from_str(&body).expect("a request is an object");
        fields.insert("entry", entry);
        let binding = self.entry_binding.iter().flat_map(to_raw_value);
        fields.extend(binding.map(|binding| ("entryBinding", binding)));
        to_json(&fields)
    }
}
