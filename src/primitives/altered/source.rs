//! JSON as a client sent it.

use std::borrow::Cow;
use std::ops::Range;
use std::{fmt, iter};

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::Key;
use super::writer::list_children;

/// JSON whose strings may contain bytes that are not UTF-8.
pub struct Source<'a> {
    bytes: &'a [u8],
    /// A copy of `bytes` with `?` in place of each invalid byte, so that offsets are identical in both.
    text: Cow<'a, str>,
    /// Whether `text` is known to be one JSON value.
    is_validated: bool,
}

/// The byte ranges of a field's name and value.
pub(super) type FieldRanges = (Range<usize>, Range<usize>);

impl<'a> Source<'a> {
    /// Wraps bytes that should be JSON. They are validated when the fields are read.
    pub fn new(bytes: &'a [u8]) -> Self {
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text),
            Err(_) => Cow::Owned(replace_invalid_utf8(bytes)),
        };
        Self { bytes, text, is_validated: false }
    }

    /// Returns `value` as a source that is not validated again. It must be a slice of [`Source::text`] that a parser has
    /// accepted as one JSON value.
    pub fn slice_value(&self, value: &str) -> Self {
        let range = self.range_of(value);
        let bytes = &self.bytes[range.clone()];
        match self.text {
            Cow::Borrowed(text) => Self { bytes, text: text[range].into(), is_validated: true },
            Cow::Owned(_) => Self { is_validated: true, ..Self::new(bytes) },
        }
    }

    /// Returns the items of the first array in this JSON, which a parser must have accepted.
    pub fn split_first_array(&self) -> Vec<Self> {
        let items = self.text.find('[').into_iter().flat_map(|at| list_children(&self.text, at));
        items.map(|item| self.slice_value(&self.text[item])).collect()
    }

    /// Returns the original bytes.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the JSON as valid UTF-8, for parsers.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the original bytes of `part`, which must be a slice of [`Source::text`].
    pub fn original_bytes(&self, part: &str) -> &'a [u8] {
        &self.bytes[self.range_of(part)]
    }

    /// Returns the byte ranges of the fields of this JSON object.
    ///
    /// # Errors
    /// If this is not a JSON object.
    pub(super) fn field_ranges(&self) -> serde_json::Result<Vec<FieldRanges>> {
        let object = self.text.trim_start_matches([' ', '\t', '\n', '\r']);
        let is_valid = || self.is_validated || serde_json::from_str::<IgnoredAny>(object).is_ok();
        if !(object.starts_with('{') && is_valid()) {
            serde_json::from_str::<Object>(&self.text)?;
        }
        let mut children = list_children(&self.text, self.range_of(object).start);
        let mut fields = Vec::with_capacity(8);
        fields.extend(iter::from_fn(|| children.next().zip(children.next())));
        Ok(fields)
    }

    /// Returns the raw JSON of each field's name and value, in order.
    ///
    /// # Errors
    /// If this is not a JSON object.
    pub fn fields(&self) -> serde_json::Result<impl Iterator<Item = (&str, &str)>> {
        let ranges = self.field_ranges()?;
        Ok(ranges.into_iter().map(|(name, value)| (&self.text[name], &self.text[value])))
    }

    /// Returns the raw JSON value of the first field with each of these names.
    ///
    /// # Errors
    /// If this is not a JSON object.
    pub fn field_values<const N: usize>(
        &self,
        names: [&str; N],
    ) -> serde_json::Result<[Option<&str>; N]> {
        let mut values = [None; N];
        for (name, value) in self.field_ranges()? {
            let name = Key::read(self, name).text;
            if let Some(index) = names.iter().position(|candidate| *candidate == name) {
                values[index].get_or_insert(&self.text[value]);
            }
        }
        Ok(values)
    }

    /// Returns the byte range of `part`, which must be a slice of [`Source::text`].
    pub fn range_of(&self, part: &str) -> Range<usize> {
        let start = part.as_ptr() as usize - self.text.as_ptr() as usize;
        start..start + part.len()
    }

    /// Decodes a byte range. The flag is true if it was not UTF-8, and was decoded as Latin-1.
    pub(super) fn decode(&self, range: Range<usize>) -> (Cow<'_, str>, bool) {
        if matches!(self.text, Cow::Borrowed(_)) {
            return (Cow::Borrowed(&self.text[range]), false);
        }
        let bytes = &self.bytes[range];
        match std::str::from_utf8(bytes) {
            Ok(text) => (Cow::Borrowed(text), false),
            Err(_) => (Cow::Owned(decode_latin1(bytes)), true),
        }
    }
}

/// Decodes bytes as Latin-1.
pub fn decode_latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

fn replace_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| '?'));
    }
    text
}

/// Any JSON object. Its errors are more precise than those of [`IgnoredAny`].
struct Object;

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self)
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while map.next_entry::<&RawValue, IgnoredAny>()?.is_some() {}
        Ok(self)
    }
}
