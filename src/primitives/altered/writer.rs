//! Writes the values of an entry as they were sent, except those that two parsers could read differently. `type`,
//! `action`, `userId` and `ip` are [names](super::Name).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter;
use std::ops::Range;

use memchr::{memchr_iter, memchr2};

use super::name::{Escaped, escape_utf16, strip_quotes, utf16_units};
use super::{Alteration, Changes, Pointer, Source, Step, to_json_string};
use crate::bounds::JSON_DEPTH_MAX;

/// Writes JSON values without the white space outside of strings. Number literals, escapes and the order of fields are
/// preserved.
///
/// These values are altered: strings with an unpaired surrogate or invalid UTF-8, fields with duplicate names, and
/// values that are nested deeper than [`JSON_DEPTH_MAX`].
pub(super) struct Writer<'a> {
    source: &'a Source<'a>,
    /// The JSON that has been written.
    pub out: Vec<u8>,
    /// The alterations that have been made.
    pub changes: Changes,
}

/// The name of a field, as the client sent it.
pub(super) struct Key<'a> {
    /// The decoded name.
    pub text: Cow<'a, str>,
    /// The name's JSON string literal without its quotes, if it can be written unchanged.
    lexeme: Option<Cow<'a, str>>,
    is_latin1: bool,
    is_escaped: bool,
}

impl<'a> Key<'a> {
    /// Creates a key with a name that the server chooses, which needs no escapes.
    pub fn new(text: &'static str) -> Self {
        Self { text: text.into(), lexeme: Some(text.into()), is_latin1: false, is_escaped: false }
    }

    /// Parses the field name at `range`.
    pub fn read(source: &'a Source<'_>, range: Range<usize>) -> Self {
        let (lexeme, is_latin1) = source.decode(range);
        let (text, is_escaped) = if lexeme.contains('\\') {
            let Escaped { text, is_escaped } = escape_utf16(&utf16_units(&lexeme), true);
            (text.into(), is_escaped)
        } else {
            (strip_quotes(lexeme.clone()), false)
        };
        let lexeme = if is_latin1 || is_escaped { None } else { Some(strip_quotes(lexeme)) };
        Self { text, lexeme, is_latin1, is_escaped }
    }
}

/// The field names that an object already uses.
#[derive(Default)]
pub(super) struct Names<'a>(BTreeMap<Cow<'a, str>, u64>);

impl<'a> Names<'a> {
    /// Registers a unique field name, and returns it: `name` itself or, if that is taken, `name` with a number
    /// appended.
    fn insert_unique(&mut self, name: Cow<'a, str>) -> Cow<'a, str> {
        let mut count = match self.0.entry(name.clone()) {
            Entry::Occupied(taken) => *taken.get(),
            Entry::Vacant(free) => {
                free.insert(1);
                return name;
            }
        };
        loop {
            count += 1;
            let other = Cow::Owned(format!("{name}#{count}"));
            if !self.0.contains_key(&other) {
                // The next field with this name does not need to try the same numbers.
                self.0.insert(name, count);
                self.0.insert(other.clone(), 1);
                return other;
            }
        }
    }
}

impl<'a> Writer<'a> {
    /// Creates a writer for parts of `source`, which must be valid JSON.
    pub fn new(source: &'a Source<'a>) -> Self {
        let out = Vec::with_capacity(source.text().len() + 64);
        Self { source, out, changes: Changes::default() }
    }

    /// Writes a field's name and the colon. Returns the name, which is changed if `names` already contains it.
    pub fn write_field_name(
        &mut self,
        key: Key<'a>,
        names: &mut Names<'a>,
        parent: Option<&Pointer<'_>>,
    ) -> Cow<'a, str> {
        let name = names.insert_unique(key.text.clone());
        let is_renamed = name != key.text;
        match key.lexeme {
            Some(lexeme) if !is_renamed => {
                self.out.push(b'"');
                self.out.extend_from_slice(lexeme.as_bytes());
                self.out.push(b'"');
            }
            _ => serde_json::to_writer(&mut self.out, &name).expect("writing to a Vec cannot fail"),
        }
        self.out.push(b':');
        let pointer = Pointer::field(parent, &name);
        for (is_changed, how) in [
            (key.is_latin1, Alteration::Latin1),
            (key.is_escaped, Alteration::Escaped),
            (is_renamed, Alteration::Renamed),
        ] {
            if is_changed {
                self.changes.add(&pointer, how, None);
            }
        }
        name
    }

    /// Writes the value that starts at the offset `at`, and returns its end offset.
    pub fn write_value(&mut self, at: usize, pointer: &Pointer<'_>) -> usize {
        let text = self.source.text();
        match text.as_bytes()[at] {
            b'"' => {
                let end = find_string_end(text, at);
                self.write_string(at..end, pointer);
                end
            }
            b'{' | b'[' if pointer.depth == JSON_DEPTH_MAX => {
                let end = find_value_end(text, at);
                let (value, is_latin1) = self.source.decode(at..end);
                self.out.extend_from_slice(to_json_string(&compact(&value)).as_bytes());
                if is_latin1 {
                    self.changes.add(pointer, Alteration::Latin1, None);
                }
                self.changes.add(pointer, Alteration::Quoted, None);
                end
            }
            b'{' => self.write_object(at, pointer),
            b'[' => self.write_array(at, pointer),
            _ => {
                let end = find_literal_end(text, at);
                self.out.extend_from_slice(&text.as_bytes()[at..end]);
                end
            }
        }
    }

    fn write_object(&mut self, at: usize, pointer: &Pointer<'_>) -> usize {
        let text = self.source.text();
        let mut names = Names::default();
        self.out.push(b'{');
        let mut at = skip_space(text, at + 1);
        while text.as_bytes()[at] != b'}' {
            if text.as_bytes()[at] == b',' {
                self.out.push(b',');
                at = skip_space(text, at + 1);
            }
            let end = find_string_end(text, at);
            let name =
                self.write_field_name(Key::read(self.source, at..end), &mut names, Some(pointer));
            let value = skip_space(text, skip_space(text, end) + 1);
            at = skip_space(text, self.write_value(value, &Pointer::field(Some(pointer), &name)));
        }
        self.out.push(b'}');
        at + 1
    }

    fn write_array(&mut self, at: usize, pointer: &Pointer<'_>) -> usize {
        let text = self.source.text();
        self.out.push(b'[');
        let mut at = skip_space(text, at + 1);
        let mut index = 0;
        while text.as_bytes()[at] != b']' {
            if text.as_bytes()[at] == b',' {
                self.out.push(b',');
                at = skip_space(text, at + 1);
            }
            let end = self.write_value(at, &Pointer::new(Some(pointer), Step::Item(index)));
            at = skip_space(text, end);
            index += 1;
        }
        self.out.push(b']');
        at + 1
    }

    fn write_string(&mut self, at: Range<usize>, pointer: &Pointer<'_>) {
        let (lexeme, is_latin1) = self.source.decode(at);
        // This also finds complete surrogate pairs.
        let bytes = lexeme.as_bytes();
        let has_surrogates =
            memchr_iter(b'\\', bytes).any(|at| matches!(bytes[at + 1..], [b'u', b'd' | b'D', ..]));
        if is_latin1 || has_surrogates {
            let Escaped { text, is_escaped } = escape_utf16(&utf16_units(&lexeme), true);
            if is_latin1 || is_escaped {
                self.out.extend_from_slice(to_json_string(&text).as_bytes());
                for (is_changed, how) in
                    [(is_latin1, Alteration::Latin1), (is_escaped, Alteration::Escaped)]
                {
                    if is_changed {
                        self.changes.add(pointer, how, None);
                    }
                }
                return;
            }
        }
        self.out.extend_from_slice(lexeme.as_bytes());
    }
}

/// Removes the white space outside of strings from `json`.
pub(super) fn compact(json: &str) -> String {
    let mut compact = String::with_capacity(json.len());
    let mut at = skip_space(json, 0);
    while at < json.len() {
        let end = if json.as_bytes()[at] == b'"' { find_string_end(json, at) } else { at + 1 };
        compact.push_str(&json[at..end]);
        at = skip_space(json, end);
    }
    compact
}

/// Returns the ranges of the items in the array that starts at `at` in valid JSON or, for an object, of its names and values.
pub(super) fn list_children(json: &str, mut at: usize) -> impl Iterator<Item = Range<usize>> {
    iter::from_fn(move || {
        let is_end = |at: usize| matches!(json.as_bytes()[at], b']' | b'}');
        let start = if is_end(at) { at } else { skip_space(json, at + 1) };
        let end = match json.as_bytes()[start] {
            b']' | b'}' => return None,
            b'"' => find_string_end(json, start),
            b'{' | b'[' => find_value_end(json, start),
            _ => find_literal_end(json, start),
        };
        at = skip_space(json, end);
        Some(start..end)
    })
}

/// Returns the offset after the number, boolean or null that starts at `at`.
fn find_literal_end(json: &str, at: usize) -> usize {
    let is_end = |byte: &u8| matches!(byte, b',' | b']' | b'}' | b' ' | b'\t' | b'\n' | b'\r');
    at + json.as_bytes()[at..].iter().take_while(|byte| !is_end(byte)).count()
}

/// Returns the offset after the white space that starts at `at`.
fn skip_space(json: &str, at: usize) -> usize {
    let is_space = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
    at + json.as_bytes()[at..].iter().take_while(|byte| is_space(byte)).count()
}

/// Returns the offset after the string that starts at `at`.
fn find_string_end(json: &str, at: usize) -> usize {
    let bytes = json.as_bytes();
    let mut at = at + 1;
    loop {
        at += memchr2(b'"', b'\\', &bytes[at..]).expect("the JSON is valid");
        if bytes[at] == b'"' {
            return at + 1;
        }
        at += 2;
    }
}

/// Returns the offset after the array or object that starts at `at`.
fn find_value_end(json: &str, mut at: usize) -> usize {
    let mut open = 0_usize;
    loop {
        match json.as_bytes()[at] {
            b'"' => {
                at = find_string_end(json, at);
                continue;
            }
            b'{' | b'[' => open += 1,
            b'}' | b']' => open -= 1,
            _ => {}
        }
        at += 1;
        if open == 0 {
            return at;
        }
    }
}
