//! Shortens entries that are larger than a node accepts.
//!
//! An attacker who controls a logged value must not be able to keep the entry out of the log by making it too large. So
//! the largest values are truncated, and the entry lists them.

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::audit::fields::{RawFields, to_text};
use crate::outside::{sanitize_name, sha256, truncate};
use crate::transport::request::json;

/// Maximum size of an entry's JSON. A node accepts 1 MiB.
pub(crate) const ENTRY_BYTES_MAX: usize = 1_000_000;
/// Maximum number of values that are truncated individually, before `details` is truncated as a whole.
const CUTS_MAX: usize = 16;
/// Values with fewer bytes of JSON are not truncated, because they might not get shorter.
const CUT_BYTES_MIN: usize = 2_048;
const DETAILS: &str = "details";
/// Fields that the log treats as names.
const NAMES: [&str; 4] = ["type", "action", "userId", "ip"];

/// A change of a value, in the format of the log's own `altered`.
#[derive(Debug, Serialize)]
struct Altered {
    /// A JSON Pointer.
    path: String,
    how: &'static str,
    /// The size of the original value: its UTF-8 length for a string, and its JSON length otherwise.
    bytes: usize,
    sha256: String,
}

/// Truncates values until the entry has at most `bytes_max` bytes.
pub(crate) fn shrink_to_limit(entry: &mut RawFields, bytes_max: usize) {
    let mut bytes = json(entry).len();
    let whole = entry.get(DETAILS).map(ToOwned::to_owned);
    let mut details: RawFields =
        whole.as_ref().and_then(|whole| serde_json::from_str(whole.get()).ok()).unwrap_or_default();
    let mut altered = Vec::new();
    while bytes > bytes_max && altered.len() < CUTS_MAX {
        let outer = entry.0.iter_mut().filter(|(name, _)| name != DETAILS).map(|one| ("", one));
        let inner = details.0.iter_mut().map(|one| ("/details", one));
        let largest = outer.chain(inner).max_by_key(|(_, (_, value))| value.get().len());
        let Some((parent, (name, value))) = largest else { break };
        let old_bytes = value.get().len();
        if old_bytes < CUT_BYTES_MIN {
            break;
        }
        let is_name = parent.is_empty() && NAMES.contains(&name.as_str());
        let path = format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"));
        altered.push(shorten(path, value, is_name));
        bytes = bytes - old_bytes + value.get().len();
    }
    if altered.iter().any(|one| one.path.starts_with("/details/")) {
        entry.set(DETAILS, &details);
    }
    entry.set("altered", &altered);
    if let Some(mut whole) = whole
        && json(entry).len() > bytes_max
    {
        altered.retain(|one| !one.path.starts_with("/details/"));
        altered.push(shorten("/details".to_owned(), &mut whole, false));
        entry.set(DETAILS, &serde_json::json!({ "value": whole }));
        entry.set("altered", &altered);
    }
}

fn shorten(path: String, value: &mut Box<RawValue>, is_name: bool) -> Altered {
    let text = to_text(value);
    let short = if is_name { sanitize_name(&text).into_owned() } else { truncate(&text) };
    *value = to_raw_value(&short).expect("a string serializes to JSON");
    Altered { path, how: "cut", bytes: text.len(), sha256: sha256(&text) }
}
