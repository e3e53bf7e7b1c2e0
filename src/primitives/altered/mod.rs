//! Alters values that an audit entry cannot store as they were sent, and lists the changes in the entry's field
//! `altered`.
//!
//! Attackers control some of the logged strings, such as user names, and must not be able to keep an entry out of the
//! log. So such strings are altered instead of rejected:
//! - `type`, `action`, `userId` and `ip`, which filters can match: see [`Name`];
//! - other values: see `writer.rs`;
//! - values that are too long: see `shorten.rs`.
//!
//! A `tenant` is the exception. It decides who may read the entry, so it has to be valid as it is: see [`parse_tenant`].
//!
//! Invariants:
//! - Altering is idempotent. Filters are altered in the same way, so both the original and the stored text find the
//!   entry. And an exported entry can be imported unchanged.
//! - The result depends only on the entry's bytes and on [`crate::bounds`].
//! - An entry has at most [`ENTRY_BYTES_MAX`](crate::bounds::ENTRY_BYTES_MAX) bytes, plus [`ALTERED_BYTES_MAX`] for the list.

mod entry;
mod name;
mod shorten;
mod source;
mod writer;

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::bounds::{ALTERED_BYTES_MAX, CUT_BYTES};

pub use entry::{BILLED, Entry, EntryError, is_nonempty_string, original_name, parse_tenant};
pub use name::Name;
pub use source::{Source, decode_latin1};

use shorten::truncate_fields;
use writer::{Key, Names, Writer};

/// How a value was altered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Alteration {
    /// The value was not UTF-8, and was decoded as Latin-1.
    Latin1,
    /// The value was replaced by a string that contains its JSON.
    Quoted,
    /// Characters that cannot be stored were replaced by `\u` and four hexadecimal digits, and `\` by `\\`.
    Escaped,
    /// The value was too long, and was replaced by its prefix and the SHA-256 of the original.
    Cut,
    /// Another field had the same name: `part` became `part#2`.
    Renamed,
    /// The value was not an object, and was wrapped in one as the field `value`.
    Wrapped,
    /// Marks the last item of a full list. It counts the changes that did not fit.
    More,
}

/// One item of the list `altered`.
#[derive(Serialize, Deserialize)]
struct Change {
    /// The value's location in the entry: a JSON Pointer (RFC 6901), stored as a [`Name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    how: Alteration,
    /// The length of the original in bytes, if the text was truncated.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    /// The number of changes that are not listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

/// The length and hash of a text before it was truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Original {
    /// The original's length in bytes of UTF-8.
    bytes: usize,
    /// The SHA-256 of the original's UTF-8, in hexadecimal digits.
    sha256: String,
}

/// Truncates a text to at most [`CUT_BYTES`], at a character boundary, and appends the hash of the original.
fn truncate(text: &str) -> (String, Original) {
    let sha256 = hex::encode(Sha256::digest(text.as_bytes()));
    let beginning = &text[..text.floor_char_boundary(CUT_BYTES)];
    let original = Original { bytes: text.len(), sha256 };
    (format!("{beginning}...sha256:{}", original.sha256), original)
}

/// The location of a value in an audit entry, which can be written as a JSON Pointer.
#[derive(Clone, Copy)]
struct Pointer<'a> {
    parent: Option<&'a Pointer<'a>>,
    step: Step<'a>,
    /// The number of objects and arrays around the value, including the entry.
    depth: usize,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Member(&'a str),
    Item(usize),
}

impl<'a> Pointer<'a> {
    /// Creates a pointer to a child of the given parent value, or of the entry itself if the parent is `None`.
    fn new(parent: Option<&'a Pointer<'a>>, step: Step<'a>) -> Self {
        Self { parent, step, depth: parent.map_or(0, |parent| parent.depth) + 1 }
    }

    /// Creates a pointer to a field of the given parent value, or of the entry itself if the parent is `None`.
    fn field(parent: Option<&'a Pointer<'a>>, name: &'a str) -> Self {
        Self::new(parent, Step::Member(name))
    }

    /// Appends the JSON Pointer.
    fn write(&self, out: &mut String) {
        if let Some(parent) = self.parent {
            parent.write(out);
        }
        match self.step {
            Step::Member(name) => {
                out.push('/');
                out.push_str(&name.replace('~', "~0").replace('/', "~1"));
            }
            Step::Item(index) => write!(out, "/{index}").expect("writing to a String cannot fail"),
        }
    }
}

/// The changes that the server made in order to store an entry. They become its field `altered`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Changes {
    /// The list's items, as JSON.
    listed: String,
    /// The number of changes that did not fit into the list.
    more: u64,
}

impl Changes {
    /// Parses the value of `altered`. Returns `None` unless [`Changes::into_json`] could have written it.
    fn parse(altered_json: &str) -> Option<Self> {
        let mut list: Vec<Change> = serde_json::from_str(altered_json).ok()?;
        if list.is_empty()
            || altered_json.len() > ALTERED_BYTES_MAX
            || to_json_string(&list) != altered_json
        {
            return None;
        }
        let last = list.pop_if(|last| last.how == Alteration::More);
        let listed = to_json_string(&list);
        let more = last.and_then(|last| last.count).unwrap_or(0);
        Some(Self { listed: listed[1..listed.len() - 1].to_owned(), more })
    }

    /// Returns true if the JSON of an entry's `altered` field lists a change at `path`. Also accepts JSON that another
    /// program has reformatted.
    fn json_lists_path(altered_json: &str, path: &str) -> bool {
        let list: Vec<Change> = serde_json::from_str(altered_json).unwrap_or_default();
        list.iter().any(|change| change.path.as_deref() == Some(path))
    }

    /// Records a change to the value at `pointer`.
    fn add(&mut self, pointer: &Pointer<'_>, how: Alteration, original: Option<Original>) {
        if self.more == 0 {
            let mut path = String::new();
            pointer.write(&mut path);
            let path = Some(Name::new(&path).text.into_owned());
            let (bytes, sha256) = original.map(|text| (text.bytes, text.sha256)).unzip();
            let change = to_json_string(&Change { path, how, bytes, sha256, count: None });
            if self.listed.len() + change.len() + LAST_BYTES_MAX <= ALTERED_BYTES_MAX {
                self.push(&change);
                return;
            }
        }
        self.more += 1;
    }

    fn push(&mut self, change: &str) {
        if !self.listed.is_empty() {
            self.listed.push(',');
        }
        self.listed.push_str(change);
    }

    /// Whether nothing was changed.
    fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.more == 0
    }

    /// Returns the JSON value of `altered`.
    fn into_json(mut self) -> String {
        if self.more > 0 {
            let last = Change {
                path: None,
                how: Alteration::More,
                bytes: None,
                sha256: None,
                count: Some(self.more),
            };
            self.push(&to_json_string(&last));
        }
        format!("[{}]", self.listed)
    }
}

/// Bytes reserved in the `altered` list for its brackets and for a final item that counts the changes that did not fit.
const LAST_BYTES_MAX: usize = 64;

fn to_json_string(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("it serializes to JSON")
}
