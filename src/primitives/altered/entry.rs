//! The members of an entry, in the form in which they are stored.

use std::borrow::Cow;
use std::ops::Range;

use super::{Alteration, Changes, Key, Name, Names, Pointer, Source, Writer, cut, json, shorten};
use crate::bounded;
use crate::bounds::{BODY_BYTES_MAX, DETAILS_BYTES_MAX, ENTRY_BYTES_MAX};

/// About how many values a huge entry may have to be converted member by member.
const VALUES_MAX: usize = 100_000;

/// Members with a fixed position: the name that clients use, and the name in the stored entry.
const KNOWN_MEMBERS: [(&str, &str); 9] = [
    ("type", "type"),
    ("action", "action"),
    ("userId", "userId"),
    ("ip", "ip"),
    (DETAILS, DETAILS),
    (TENANT, TENANT),
    // The server sets these members itself. Values from a client are stored under the second name.
    ("timestamp", "clientTime"),
    ("id", "clientId"),
    (ALTERED, "clientAltered"),
];
/// The members that are stored as a [`Name`].
const TEXTS: [&str; 4] = ["type", "action", "userId", "ip"];
/// Members that may be `null`, which means the same as a missing member.
const OPTIONAL: [&str; 4] = ["userId", "ip", DETAILS, TENANT];
/// Members that are not cut if an entry is too long, because they are short enough. The last one only if it is valid.
const SHORT: [&str; 6] = ["type", "action", "userId", "ip", DETAILS, TENANT];
const DETAILS: &str = "details";
const TENANT: &str = "tenant";
/// The member that lists the changes.
const ALTERED: &str = "altered";

/// An entry in the form in which it is stored.
#[derive(Debug)]
pub struct Entry<'a> {
    /// `type`, `action`, `userId` and `ip`.
    pub texts: [Option<Cow<'a, str>>; 4],
    /// `tenant`, or what is expected of it: see [`tenant`]. An invalid one is stored like any further member.
    pub tenant: Result<Option<String>, String>,
    /// All members except `id` and `timestamp`, without braces. If there are changes, the last member is
    /// `"altered":[…]`.
    pub members: Vec<u8>,
}

/// Why an entry is refused. Attackers cannot cause this with the values that they choose.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// The entry is not a JSON object.
    #[error("it must be a JSON object: {0}")]
    Malformed(serde_json::Error),
    /// This member, `type` or `action`, is missing, not a string, or empty.
    #[error("{0} must be a non-empty string")]
    Missing(&'static str),
}

impl<'a> Entry<'a> {
    /// Converts an entry from a client. Members with a fixed position come first. The others follow in their own order. Of
    /// an entry that is longer than any body of `/log` and has very many values, only `type`, `action`, `userId`, `ip` and `tenant` are members, and all of it
    /// is one text, which is cut: to convert millions of members would take seconds. An entry without a tenant gets
    /// `default_tenant`, which must be valid.
    ///
    /// # Errors
    /// See [`EntryError`].
    pub fn logged(
        source: &'a Source<'a>,
        default_tenant: Option<&str>,
    ) -> Result<Self, EntryError> {
        let mut members = Members::new(source);
        let mut places: [Option<Range<usize>>; KNOWN_MEMBERS.len()] =
            [const { None }; KNOWN_MEMBERS.len()];
        let mut further = Vec::new();
        let text = source.text();
        let is_huge = text.len() > BODY_BYTES_MAX
            && text.bytes().filter(|byte| b",[{".contains(byte)).nth(VALUES_MAX).is_some();
        for (name, value) in source.members().map_err(EntryError::Malformed)? {
            let key = Key::read(source, name);
            if is_huge && !TEXTS.contains(&&*key.text) && key.text != TENANT {
                continue;
            }
            let place = KNOWN_MEMBERS.iter().position(|(theirs, _)| *theirs == key.text);
            let Some(place) = place else {
                further.push((key, value));
                continue;
            };
            let (theirs, ours) = KNOWN_MEMBERS[place];
            if OPTIONAL.contains(&theirs) && &source.text()[value.clone()] == "null" {
                continue;
            }
            // If a name occurs several times, the first value gets the position, because programs write their own
            // values before those that they were given. But a valid `type` or `action` replaces an invalid one.
            let is_usable = |value: &Range<usize>| {
                place > 1 || is_nonempty_string(&source.text()[value.clone()])
            };
            match &mut places[place] {
                Some(first) if is_usable(first) || !is_usable(&value) => {
                    further.push((Key::named(ours), value))
                }
                Some(first) => further.push((Key::named(ours), std::mem::replace(first, value))),
                free => *free = Some(value),
            }
        }
        for ((_, ours), value) in KNOWN_MEMBERS.into_iter().zip(places) {
            match value {
                Some(value) => members.add(Key::named(ours), value)?,
                None if ours == DETAILS => members.add_no_details(),
                None if ours == TENANT => members.add_tenant(default_tenant),
                None => {}
            }
        }
        if is_huge {
            members.add_cut(source.text());
        } else {
            for (key, value) in further {
                members.add(key, value)?;
            }
        }
        members.finish()
    }

    /// Converts an entry that already has an `id` and a `timestamp`, and returns the JSON of these two. Members keep
    /// their order. The entry's own `altered` lists the changes that were made when it was logged.
    ///
    /// # Errors
    /// See [`EntryError`].
    pub fn imported(source: &'a Source<'a>) -> Result<(Self, [Option<&'a str>; 2]), EntryError> {
        // The members that the log sets itself, and the names for values from clients.
        let given = &KNOWN_MEMBERS[SHORT.len()..];
        let mut own = [None; 3];
        let (mut others, mut is_tenant_altered) = (Vec::new(), false);
        for (name, value) in source.members().map_err(EntryError::Malformed)? {
            let key = Key::read(source, name);
            let Some(place) = given.iter().position(|(name, _)| *name == key.text) else {
                others.push((key, value));
                continue;
            };
            let text = &source.text()[value.clone()];
            is_tenant_altered |= given[place].0 == ALTERED && Changes::has(text, "/tenant");
            let is_own = given[place].0 != ALTERED || Changes::read(text).is_some();
            if is_own && own[place].is_none() {
                own[place] = Some(text);
            } else {
                others.push((Key::named(given[place].1), value));
            }
        }
        let [timestamp, id, altered] = own;
        let mut members = Members::new(source);
        members.writer.changes = altered.and_then(Changes::read).unwrap_or_default();
        for (key, value) in others {
            members.add(key, value)?;
        }
        // Altering may have made a valid name of an invalid one.
        if is_tenant_altered {
            members.tenant = Err("expected a value that was not altered".to_owned());
        }
        Ok((members.finish()?, [id, timestamp]))
    }
}

/// Writes the members of an entry.
struct Members<'a> {
    source: &'a Source<'a>,
    writer: Writer<'a>,
    names: Names<'a>,
    texts: [Option<Cow<'a, str>>; 4],
    tenant: Result<Option<String>, String>,
}

impl<'a> Members<'a> {
    fn new(source: &'a Source<'a>) -> Self {
        let (writer, names) = (Writer::new(source), Names::default());
        Self { source, writer, names, texts: [const { None }; 4], tenant: Ok(None) }
    }

    /// Adds a member. If its name is already taken, the member gets another name.
    fn add(&mut self, key: Key<'a>, value: Range<usize>) -> Result<(), EntryError> {
        if !self.writer.out.is_empty() {
            self.writer.out.push(b',');
        }
        let name = self.writer.name(key, &mut self.names, None);
        let place = Pointer::member(None, &name);
        if let Some(field) = TEXTS.iter().position(|text| *text == name) {
            self.texts[field] = self.text(TEXTS[field], value, &place)?;
        } else if name == DETAILS {
            self.details(value, &place);
        } else {
            if name == TENANT {
                self.tenant = tenant(self.source.bytes_of(&self.source.text()[value.clone()]));
            }
            self.writer.value(value.start, &place);
        }
        Ok(())
    }

    fn add_no_details(&mut self) {
        self.writer.out.push(b',');
        self.writer.name(Key::named(DETAILS), &mut self.names, None);
        self.writer.out.extend_from_slice(b"{}");
    }

    fn add_tenant(&mut self, tenant: Option<&str>) {
        let Some(tenant) = tenant else { return };
        self.writer.out.push(b',');
        self.writer.name(Key::named(TENANT), &mut self.names, None);
        self.writer.out.extend_from_slice(json(&tenant).as_bytes());
        self.tenant = Ok(Some(tenant.to_owned()));
    }

    /// Adds the member `value` with the beginning of a text.
    fn add_cut(&mut self, text: &str) {
        self.writer.out.push(b',');
        let name = self.writer.name(Key::named("value"), &mut self.names, None);
        let (short, original) = cut(text);
        let place = Pointer::member(None, &name);
        self.writer.changes.add(&place, Alteration::Cut, Some(original));
        self.writer.out.extend_from_slice(json(&short).as_bytes());
    }

    /// Writes a text that filters can match, and returns it.
    fn text(
        &mut self,
        name: &'static str,
        at: Range<usize>,
        place: &Pointer<'_>,
    ) -> Result<Option<Cow<'a, str>>, EntryError> {
        let value = &self.source.text()[at.clone()];
        if OPTIONAL.contains(&name) {
            if value == "null" {
                self.writer.out.extend_from_slice(b"null");
                return Ok(None);
            }
        } else if !is_nonempty_string(value) {
            return Err(EntryError::Missing(name));
        }
        let text = Name::of_value(self.source, at);
        if text.is_original() {
            self.writer.out.extend_from_slice(value.as_bytes());
        } else {
            self.writer.out.extend_from_slice(json(&text.text).as_bytes());
        }
        Ok(Some(text.record(place, &mut self.writer.changes)))
    }

    fn details(&mut self, at: Range<usize>, place: &Pointer<'_>) {
        let start = self.writer.out.len();
        let value = &self.source.text()[at.clone()];
        if value.starts_with('{') || value == "null" {
            self.writer.value(at.start, place);
        } else {
            self.writer.changes.add(place, Alteration::Wrapped, None);
            self.writer.out.extend_from_slice(br#"{"value":"#);
            self.writer.value(at.start, &Pointer::member(Some(place), "value"));
            self.writer.out.push(b'}');
        }
        if self.writer.out.len() - start > DETAILS_BYTES_MAX {
            let details = self.writer.out.split_off(start);
            let changes = &mut self.writer.changes;
            let details = shorten(&details, DETAILS_BYTES_MAX, &[], Some(place), changes);
            self.writer.out.extend_from_slice(&details);
        }
    }

    fn finish(self) -> Result<Entry<'a>, EntryError> {
        let Self { writer: Writer { out: mut members, mut changes, .. }, texts, tenant, .. } = self;
        for (name, text) in TEXTS.into_iter().zip(&texts) {
            if text.is_none() && !OPTIONAL.contains(&name) {
                return Err(EntryError::Missing(name));
            }
        }
        if members.len() > ENTRY_BYTES_MAX {
            let entry = [b"{", &members[..], b"}"].concat();
            let bytes_max = ENTRY_BYTES_MAX + 2;
            let kept = &SHORT[..SHORT.len() - usize::from(tenant.is_err())];
            let entry = shorten(&entry, bytes_max, kept, None, &mut changes);
            members = entry[1..entry.len() - 1].to_vec();
        }
        if !changes.is_empty() {
            let list = format!(r#","{ALTERED}":{}"#, changes.into_json());
            members.extend_from_slice(list.as_bytes());
        }
        Ok(Entry { texts, tenant, members })
    }
}

/// Parses the JSON of a tenant; `None` for `null`. A tenant is never altered, because that could make two of them equal.
///
/// # Errors
/// A message that says what is expected, unless it is a string that is a valid [`bounded::Name`].
pub fn tenant(json: &[u8]) -> Result<Option<String>, String> {
    let text: Option<String> =
        serde_json::from_slice(json).map_err(|_| "expected a string of valid Unicode")?;
    text.as_deref().map_or(Ok(()), bounded::Name::check)?;
    Ok(text)
}

/// Whether a value can be a `type` or `action`.
pub fn is_nonempty_string(value: &str) -> bool {
    value.starts_with('"') && value != r#""""#
}
