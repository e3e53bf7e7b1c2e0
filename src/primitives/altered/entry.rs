//! Converts the fields of an audit entry into their stored form.

use std::borrow::Cow;
use std::ops::Range;

use super::{
    Alteration, Changes, Key, Name, Names, Pointer, Source, Writer, to_json_string, truncate,
    truncate_fields,
};
use crate::bounded;
use crate::bounds::{
    ALTERED_BYTES_MAX, ATTACHED_ENTRY_BYTES_MAX, BODY_BYTES_MAX, DETAILS_BYTES_MAX,
    ENTRY_BYTES_MAX, NAME_BYTES_MAX,
};

/// An entry that exceeds the size of a `/log` body and contains more than about this many JSON values is stored as one
/// truncated string.
const VALUES_MAX: usize = 100_000;

/// The fields that come first in a stored entry, in order. Each pair is the name that clients send, and the name that
/// is stored.
const KNOWN_FIELDS: [(&str, &str); 10] = [
    ("type", "type"),
    ("action", "action"),
    ("userId", "userId"),
    ("ip", "ip"),
    (DETAILS, DETAILS),
    (TENANT, TENANT),
    // The server sets these fields itself. Values from a client are stored under the second name.
    ("timestamp", "clientTime"),
    ("id", "clientId"),
    (ALTERED, "clientAltered"),
    (WRITTEN_BY, "clientWrittenBy"),
];
/// The fields that are stored as a [`Name`].
const INDEXED_FIELDS: [&str; 4] = ["type", "action", "userId", "ip"];
/// Fields for which `null` is equivalent to a missing field.
const OPTIONAL: [&str; 4] = ["userId", "ip", DETAILS, TENANT];
/// Fields that are not truncated when an entry is too long, because their size is already bounded. `tenant` is exempt
/// only if it is valid.
const SHORT: [&str; 7] = ["type", "action", "userId", "ip", DETAILS, WRITTEN_BY, TENANT];
const DETAILS: &str = "details";
const TENANT: &str = "tenant";
const WRITTEN_BY: &str = "writtenBy";
/// The name of the field that lists what the server changed in order to store an entry.
const ALTERED: &str = "altered";
/// The name of the field in which the state machine states what an entry's operation has billed. A client's field of this name
/// is renamed.
pub const BILLED: &str = "_billed";

/// The sizes to which an entry is cut.
#[derive(Clone, Copy)]
struct Sizes {
    details_bytes_max: usize,
    /// Excludes the list of alterations.
    bytes_max: usize,
}

const FULL_SIZES: Sizes =
    Sizes { details_bytes_max: DETAILS_BYTES_MAX, bytes_max: ENTRY_BYTES_MAX };
const ATTACHED_SIZES: Sizes = Sizes {
    details_bytes_max: ATTACHED_ENTRY_BYTES_MAX / 2,
    bytes_max: ATTACHED_ENTRY_BYTES_MAX - ALTERED_BYTES_MAX,
};

/// An audit entry in its stored form.
#[derive(Debug)]
pub struct Entry<'a> {
    /// The values of `type`, `action`, `userId` and `ip`.
    pub texts: [Option<Cow<'a, str>>; 4],
    /// The entry's tenant, or the reason why it is invalid: see [`parse_tenant`]. An invalid tenant is stored like any
    /// other field.
    pub tenant: Result<Option<String>, String>,
    /// The JSON of all fields except `id` and `timestamp`, without braces. If anything was altered, the last field is
    /// `"altered":[…]`.
    pub members: Vec<u8>,
}

/// Why an audit entry is rejected. Unusual values that end users may control, such as a `userId`, are altered instead,
/// so that an attacker cannot prevent logging.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// The entry is not a JSON object.
    #[error("it must be a JSON object: {0}")]
    Malformed(serde_json::Error),
    /// This field, `type` or `action`, is missing, not a string, or empty.
    #[error("{0} must be a non-empty string")]
    Missing(&'static str),
}

impl<'a> Entry<'a> {
    /// Parses a new entry from a client. Fields with a fixed position come first, and the others follow in their
    /// original order. An entry without a tenant gets `default_tenant`, which must be valid. `token_id` is
    /// added as `writtenBy`.
    ///
    /// If the entry is larger than any `/log` body and contains very many values, only `type`, `action`, `userId`, `ip`
    /// and `tenant` remain fields, and the whole entry is stored as one truncated string: converting millions of fields
    /// would take seconds.
    ///
    /// # Errors
    /// See [`EntryError`].
    pub fn parse(
        source: &'a Source<'a>,
        default_tenant: Option<&str>,
        token_id: Option<&str>,
    ) -> Result<Self, EntryError> {
        Self::parse_with_sizes(source, default_tenant, token_id, FULL_SIZES)
    }

    /// Parses an entry that is attached to a cost, and cuts it if it exceeds [`ATTACHED_ENTRY_BYTES_MAX`].
    ///
    /// # Errors
    /// See [`EntryError`].
    pub fn parse_attached(
        source: &'a Source<'a>,
        token_id: Option<&str>,
    ) -> Result<Self, EntryError> {
        let whole = Self::parse(source, None, token_id)?;
        match whole.members.len() <= ATTACHED_ENTRY_BYTES_MAX {
            true => Ok(whole),
            false => Self::parse_with_sizes(source, None, token_id, ATTACHED_SIZES),
        }
    }

    fn parse_with_sizes(
        source: &'a Source<'a>,
        default_tenant: Option<&str>,
        token_id: Option<&str>,
        sizes: Sizes,
    ) -> Result<Self, EntryError> {
        let mut members = EntryBuilder::new(source, sizes);
        let mut slots: [Option<Range<usize>>; KNOWN_FIELDS.len()] =
            [const { None }; KNOWN_FIELDS.len()];
        let mut further = Vec::new();
        let text = source.text();
        let is_huge = text.len() > BODY_BYTES_MAX
            && text.bytes().filter(|byte| b",[{".contains(byte)).nth(VALUES_MAX).is_some();
        for (name, value) in source.field_ranges().map_err(EntryError::Malformed)? {
            let key = Key::read(source, name);
            if is_huge && !INDEXED_FIELDS.contains(&&*key.text) && key.text != TENANT {
                continue;
            }
            let index = KNOWN_FIELDS.iter().position(|(theirs, _)| *theirs == key.text);
            let Some(index) = index else {
                further
                    .push((if key.text == BILLED { Key::new("clientBilled") } else { key }, value));
                continue;
            };
            let (theirs, ours) = KNOWN_FIELDS[index];
            if OPTIONAL.contains(&theirs) && &source.text()[value.clone()] == "null" {
                continue;
            }
            // If a name occurs several times, the first value gets the position, because programs write their own
            // values before those from their users. But a valid `type` or `action` replaces an invalid one.
            let is_usable = |value: &Range<usize>| {
                index > 1 || is_nonempty_string(&source.text()[value.clone()])
            };
            match &mut slots[index] {
                Some(first) if is_usable(first) || !is_usable(&value) => {
                    further.push((Key::new(ours), value))
                }
                Some(first) => further.push((Key::new(ours), std::mem::replace(first, value))),
                free => *free = Some(value),
            }
        }
        for ((_, ours), value) in KNOWN_FIELDS.into_iter().zip(slots) {
            match value {
                Some(value) => members.add(Key::new(ours), value)?,
                None if ours == DETAILS => members.add_json(DETAILS, "{}"),
                None if ours == TENANT => members.add_tenant(default_tenant),
                None => {}
            }
        }
        if let Some(token_id) = token_id {
            members.add_json(WRITTEN_BY, &to_json_string(&token_id));
        }
        if is_huge {
            members.add_truncated(source.text());
        } else {
            for (key, value) in further {
                members.add(key, value)?;
            }
        }
        members.finish()
    }

    /// Parses an imported entry, and also returns the JSON of its `id` and `timestamp`. Fields keep their order. The
    /// entry's own `altered` lists the changes that were made when it was logged.
    ///
    /// # Errors
    /// See [`EntryError`].
    pub fn parse_imported(
        source: &'a Source<'a>,
    ) -> Result<(Self, [Option<&'a str>; 2]), EntryError> {
        // The fields that the log sets itself, and the names under which clients' values are stored.
        let given = &KNOWN_FIELDS[6..9];
        let mut own = [None; 3];
        let mut others = Vec::new();
        let mut is_tenant_altered = false;
        for (name, value) in source.field_ranges().map_err(EntryError::Malformed)? {
            let mut key = Key::read(source, name);
            // This field is never truncated, and a long value is not the id of a token.
            if key.text == WRITTEN_BY && value.len() > NAME_BYTES_MAX {
                key = Key::new("clientWrittenBy");
            }
            let Some(index) = given.iter().position(|(name, _)| *name == key.text) else {
                others.push((key, value));
                continue;
            };
            let text = &source.text()[value.clone()];
            is_tenant_altered |=
                given[index].0 == ALTERED && Changes::json_lists_path(text, "/tenant");
            let is_own = given[index].0 != ALTERED || Changes::parse(text).is_some();
            if is_own && own[index].is_none() {
                own[index] = Some(text);
            } else {
                others.push((Key::new(given[index].1), value));
            }
        }
        let [timestamp, id, altered] = own;
        let mut members = EntryBuilder::new(source, FULL_SIZES);
        members.writer.changes = altered.and_then(Changes::parse).unwrap_or_default();
        for (key, value) in others {
            members.add(key, value)?;
        }
        // Altering may have turned an invalid name into a valid one. Only quoting, which releases before 0.5 listed as an
        // alteration, results in an integer.
        let is_quoted = matches!(&members.tenant, Ok(Some(tenant)) if is_integer(tenant));
        if is_tenant_altered && !is_quoted {
            members.tenant = Err("expected a value that was not altered".to_owned());
        }
        Ok((members.finish()?, [id, timestamp]))
    }
}

/// Writes the fields of an entry.
struct EntryBuilder<'a> {
    source: &'a Source<'a>,
    sizes: Sizes,
    writer: Writer<'a>,
    names: Names<'a>,
    texts: [Option<Cow<'a, str>>; 4],
    tenant: Result<Option<String>, String>,
}

impl<'a> EntryBuilder<'a> {
    fn new(source: &'a Source<'a>, sizes: Sizes) -> Self {
        let writer = Writer::new(source);
        let names = Names::default();
        Self { source, sizes, writer, names, texts: [const { None }; 4], tenant: Ok(None) }
    }

    /// Adds a field, and renames it if its name is already taken.
    fn add(&mut self, key: Key<'a>, value: Range<usize>) -> Result<(), EntryError> {
        if !self.writer.out.is_empty() {
            self.writer.out.push(b',');
        }
        let name = self.writer.write_field_name(key, &mut self.names, None);
        let pointer = Pointer::field(None, &name);
        if let Some(field) = INDEXED_FIELDS.iter().position(|text| *text == name) {
            self.texts[field] = self.write_indexed_field(INDEXED_FIELDS[field], value, &pointer)?;
        } else if name == DETAILS {
            self.write_details(value, &pointer);
        } else if name == TENANT {
            self.write_tenant(value, &pointer);
        } else {
            self.writer.write_value(value.start, &pointer);
        }
        Ok(())
    }

    /// Adds a field whose value the server supplies.
    fn add_json(&mut self, name: &'static str, json: &str) {
        self.writer.out.push(b',');
        self.writer.write_field_name(Key::new(name), &mut self.names, None);
        self.writer.out.extend_from_slice(json.as_bytes());
    }

    fn add_tenant(&mut self, tenant: Option<&str>) {
        let Some(tenant) = tenant else { return };
        self.add_json(TENANT, &to_json_string(&tenant));
        self.tenant = Ok(Some(tenant.to_owned()));
    }

    /// Adds a field named `value` that contains the truncated `text`.
    fn add_truncated(&mut self, text: &str) {
        self.writer.out.push(b',');
        let name = self.writer.write_field_name(Key::new("value"), &mut self.names, None);
        let (short, original) = truncate(text);
        let pointer = Pointer::field(None, &name);
        self.writer.changes.add(&pointer, Alteration::Cut, Some(original));
        self.writer.out.extend_from_slice(to_json_string(&short).as_bytes());
    }

    /// Writes the value of a filterable field, and returns its stored text.
    fn write_indexed_field(
        &mut self,
        name: &'static str,
        range: Range<usize>,
        pointer: &Pointer<'_>,
    ) -> Result<Option<Cow<'a, str>>, EntryError> {
        let value = &self.source.text()[range.clone()];
        if OPTIONAL.contains(&name) {
            if value == "null" {
                self.writer.out.extend_from_slice(b"null");
                return Ok(None);
            }
        } else if !is_nonempty_string(value) {
            return Err(EntryError::Missing(name));
        }
        let text = Name::from_json(self.source, range);
        if text.is_unaltered() && value.starts_with('"') {
            self.writer.out.extend_from_slice(value.as_bytes());
        } else {
            self.writer.out.extend_from_slice(to_json_string(&text.text).as_bytes());
        }
        Ok(Some(text.record_changes(pointer, &mut self.writer.changes)))
    }

    /// Writes the tenant. An integer is stored as a string, like an integer `userId`.
    fn write_tenant(&mut self, range: Range<usize>, pointer: &Pointer<'_>) {
        let value = &self.source.text()[range.clone()];
        self.tenant = parse_tenant(self.source.original_bytes(value));
        if self.tenant.is_ok() && is_integer(value) {
            self.writer.out.extend_from_slice(to_json_string(&value).as_bytes());
        } else {
            self.writer.write_value(range.start, pointer);
        }
    }

    fn write_details(&mut self, range: Range<usize>, pointer: &Pointer<'_>) {
        let start = self.writer.out.len();
        let value = &self.source.text()[range.clone()];
        if value.starts_with('{') || value == "null" {
            self.writer.write_value(range.start, pointer);
        } else {
            self.writer.changes.add(pointer, Alteration::Wrapped, None);
            self.writer.out.extend_from_slice(br#"{"value":"#);
            self.writer.write_value(range.start, &Pointer::field(Some(pointer), "value"));
            self.writer.out.push(b'}');
        }
        let bytes_max = self.sizes.details_bytes_max;
        if self.writer.out.len() - start > bytes_max {
            let details = self.writer.out.split_off(start);
            let changes = &mut self.writer.changes;
            let details = truncate_fields(&details, bytes_max, &[], Some(pointer), changes);
            self.writer.out.extend_from_slice(&details);
        }
    }

    fn finish(self) -> Result<Entry<'a>, EntryError> {
        let Self {
            writer: Writer { out: mut members, mut changes, .. }, texts, tenant, sizes, ..
        } = self;
        for (name, text) in INDEXED_FIELDS.into_iter().zip(&texts) {
            if text.is_none() && !OPTIONAL.contains(&name) {
                return Err(EntryError::Missing(name));
            }
        }
        if members.len() > sizes.bytes_max {
            let entry = [b"{", &members[..], b"}"].concat();
            let bytes_max = sizes.bytes_max + 2;
            let kept = &SHORT[..SHORT.len() - usize::from(tenant.is_err())];
            let entry = truncate_fields(&entry, bytes_max, kept, None, &mut changes);
            members = entry[1..entry.len() - 1].to_vec();
        }
        if !changes.is_empty() {
            let list = format!(r#","{ALTERED}":{}"#, changes.into_json());
            members.extend_from_slice(list.as_bytes());
        }
        Ok(Entry { texts, tenant, members })
    }
}

/// Parses the JSON value of an entry's `tenant`, and returns `None` for `null`. A tenant is never escaped or truncated,
/// because that could make two different tenants equal.
///
/// # Errors
/// A message that describes the expected value, unless `json` is an integer or a string that is a valid [`bounded::Name`].
pub fn parse_tenant(json: &[u8]) -> Result<Option<String>, String> {
    let text: Option<String> = match str::from_utf8(json) {
        Ok(digits) if is_integer(digits) => Some(digits.to_owned()),
        _ => serde_json::from_slice(json)
            .map_err(|_| "expected an integer, or a string of valid Unicode")?,
    };
    text.as_deref().map_or(Ok(()), bounded::Name::check)?;
    Ok(text)
}

pub(super) fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the name under which a client sent the field that is stored as `name`. This undoes the renaming of a repeated
/// field, such as `type#2`, and at the top of an entry also that of a reserved field, such as `clientId`.
///
/// Value filters contain hashes of these names, so the result is part of the format.
#[inline]
pub fn original_name(name: &str, is_top_level: bool) -> &str {
    let stem = name.trim_end_matches(|it: char| it.is_ascii_digit());
    let name = stem.strip_suffix('#').filter(|_| stem.len() < name.len()).unwrap_or(name);
    if !is_top_level || !name.starts_with("client") {
        return name;
    }
    KNOWN_FIELDS.iter().find(|(_, stored)| *stored == name).map_or(name, |(sent, _)| sent)
}

/// Returns true if the JSON `value` is a non-empty string, as `type` and `action` require.
pub fn is_nonempty_string(value: &str) -> bool {
    value.starts_with('"') && value != r#""""#
}
