//! Texts that filters can match: `type`, `action`, `userId` and `ip`.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::ops::Range;

use super::entry::is_integer;
use super::source::decode_latin1;
use super::writer::compact;
use super::{Alteration, Changes, Original, Pointer, Source, truncate};
use crate::bounds::NAME_BYTES_MAX;

/// The stored form of a string that queries can filter by, such as an entry's `userId`.
///
/// It contains no control characters, and at most [`NAME_BYTES_MAX`] bytes. Filters are converted in the same way, so
/// that a filter with the original text matches the entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    /// The stored text.
    pub text: Cow<'a, str>,
    changes: Vec<(Alteration, Option<Original>)>,
}

impl<'a> Name<'a> {
    /// Converts a string into its stored form.
    pub fn new(text: &'a str) -> Self {
        Self { text: Cow::Borrowed(text), changes: Vec::new() }.sanitize()
    }

    /// Converts bytes into their stored form. Invalid UTF-8 is decoded as Latin-1.
    pub fn from_bytes(bytes: &'a [u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::new(text),
            Err(_) => {
                let changes = vec![(Alteration::Latin1, None)];
                Self { text: decode_latin1(bytes).into(), changes }.sanitize()
            }
        }
    }

    /// Converts a JSON value: a string to its content, any other value to its JSON.
    pub fn from_json(source: &'a Source<'_>, value: Range<usize>) -> Self {
        let (value, is_latin1) = source.decode(value);
        let mut changes = Vec::new();
        if is_latin1 {
            changes.push((Alteration::Latin1, None));
        }
        let text = if !value.starts_with('"') {
            // An integer id loses nothing as text, and filters match both forms.
            if !is_integer(&value) {
                changes.push((Alteration::Quoted, None));
            }
            compact(&value).into()
        } else if value.contains('\\') {
            let Escaped { text, is_escaped } = escape_utf16(&utf16_units(&value), false);
            if is_escaped {
                changes.push((Alteration::Escaped, None));
            }
            text.into()
        } else {
            strip_quotes(value)
        };
        Self { text, changes }.sanitize()
    }

    /// Whether the text is unchanged.
    pub(super) fn is_unaltered(&self) -> bool {
        self.changes.is_empty()
    }

    /// Appends this name's alterations to `changes`, and returns the text.
    pub(super) fn record_changes(
        self,
        pointer: &Pointer<'_>,
        changes: &mut Changes,
    ) -> Cow<'a, str> {
        for (how, original) in self.changes {
            changes.add(pointer, how, original);
        }
        self.text
    }

    fn sanitize(mut self) -> Self {
        if self.text.chars().any(char::is_control) {
            let units: Vec<u16> = self.text.encode_utf16().collect();
            self.text = escape_utf16(&units, false).text.into();
            self.changes.push((Alteration::Escaped, None));
        }
        if self.text.len() > NAME_BYTES_MAX {
            let (text, original) = truncate(&self.text);
            self.text = text.into();
            self.changes.push((Alteration::Cut, Some(original)));
        }
        self
    }
}

/// Removes the quotes from a JSON string literal.
pub(super) fn strip_quotes(lexeme: Cow<'_, str>) -> Cow<'_, str> {
    match lexeme {
        Cow::Borrowed(lexeme) => Cow::Borrowed(&lexeme[1..lexeme.len() - 1]),
        Cow::Owned(lexeme) => Cow::Owned(lexeme[1..lexeme.len() - 1].to_owned()),
    }
}

/// Decodes a valid JSON string literal into UTF-16 code units. JSON may contain unpaired surrogates, which a Rust
/// string cannot.
pub(super) fn utf16_units(lexeme: &str) -> Vec<u16> {
    let mut units = Vec::with_capacity(lexeme.len());
    let mut rest = lexeme[1..lexeme.len() - 1].chars();
    while let Some(character) = rest.next() {
        let character = match character {
            '\\' => match rest.next().expect("an escape has a letter") {
                'u' => {
                    let (digits, behind) = rest.as_str().split_at(4);
                    units.push(u16::from_str_radix(digits, 16).expect("hexadecimal digits"));
                    rest = behind.chars();
                    continue;
                }
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                itself => itself,
            },
            other => other,
        };
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    units
}

/// The result of [`escape_utf16`].
pub(super) struct Escaped {
    pub(super) text: String,
    /// Whether any character had to be escaped.
    pub(super) is_escaped: bool,
}

/// Converts UTF-16 code units to a string, escaping unpaired surrogates and, unless `keeps_controls` is set, control
/// characters. If anything is escaped, each `\` is doubled too, so that the original can be restored.
pub(super) fn escape_utf16(units: &[u16], keeps_controls: bool) -> Escaped {
    let is_kept = |character: char| keeps_controls || !character.is_control();
    let characters = || char::decode_utf16(units.iter().copied());
    let is_whole = characters().all(|character| character.is_ok_and(is_kept));
    let mut text = String::with_capacity(units.len());
    for character in characters() {
        let unit = match character {
            Ok('\\') if !is_whole => {
                text.push_str("\\\\");
                continue;
            }
            Ok(character) if is_kept(character) => {
                text.push(character);
                continue;
            }
            // A control character has one code unit.
            Ok(control) => u32::from(control),
            Err(half) => u32::from(half.unpaired_surrogate()),
        };
        write!(text, "\\u{unit:04x}").expect("writing to a String cannot fail");
    }
    Escaped { text, is_escaped: !is_whole }
}
