//! Reads the JSON of an entry, for [value filters](super::value_filter) and for queries, which must agree on every value.
//!
//! Entries were validated when they were logged, and contain no white space. So [`Tokens`] only has to find where each
//! value ends, and can stop at the first match. With `serde_json`, parsing took two thirds of the time of a count.

use std::borrow::Cow;

use super::fields::Field;

/// Splits compact JSON into brackets, names and scalars, and omits commas and colons. Contains the unread text.
#[derive(Clone)]
pub struct Tokens<'a>(pub &'a str);

/// A bracket, a name or a scalar.
#[derive(Clone, Copy)]
pub struct Token<'a> {
    /// The token's text, which is not empty.
    pub json: &'a str,
    /// Whether the token is the name of a field.
    pub is_name: bool,
    is_escaped: bool,
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Token<'a>> {
        let bytes = self.0.as_bytes();
        let mut end = 1;
        let mut is_escaped = false;
        match bytes.first()? {
            b'{' | b'}' | b'[' | b']' => {}
            b'"' => loop {
                end += find_quote_or_backslash(bytes.get(end..)?)? + 1;
                if bytes[end - 1] == b'"' {
                    break;
                }
                end += 1;
                is_escaped = true;
            },
            _ => {
                end += bytes[1..].iter().take_while(|it| !matches!(it, b',' | b']' | b'}')).count()
            }
        }
        let json = &self.0[..end];
        let separator = bytes.get(end);
        self.0 = &self.0[end + usize::from(matches!(separator, Some(b',' | b':')))..];
        Some(Token { json, is_name: separator == Some(&b':'), is_escaped })
    }
}

/// Compares eight bytes at a time. Most strings are so short that a call of `memchr2` takes longer than this search.
#[inline(always)]
fn find_quote_or_backslash(bytes: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let (words, rest) = bytes.as_chunks();
    for (index, word) in words.iter().enumerate() {
        let [quotes, backslashes] = br#""\"#.map(|byte| {
            // The high bit of the first byte that is zero in `difference` is set, and no bit before it.
            let difference = u64::from_le_bytes(*word) ^ (ONES * u64::from(byte));
            difference.wrapping_sub(ONES) & !difference & (ONES << 7)
        });
        if quotes | backslashes != 0 {
            return Some(index * 8 + (quotes | backslashes).trailing_zeros() as usize / 8);
        }
    }
    Some(words.len() * 8 + rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?)
}

impl<'a> Token<'a> {
    /// Decodes the token if it is a string.
    #[inline]
    pub fn decode_string(self) -> Option<Cow<'a, str>> {
        let text = self.json.strip_prefix('"')?.strip_suffix('"')?;
        // Half of a surrogate pair is not text, and stays escaped.
        let decoded = if self.is_escaped { serde_json::from_str(self.json).ok() } else { None };
        Some(decoded.map_or(Cow::Borrowed(text), Cow::Owned))
    }

    /// Returns the canonical JSON of a string, number or boolean, so that equal values have equal text. Returns `None` for
    /// null, an opening bracket, and a string with half a surrogate pair.
    ///
    /// Integers are exact at any length. Other numbers are rounded to 64 bits, so `10.50` is `10.5`, and `1e3` is `1000`.
    /// Value filters store hashes of this text, so it is part of the format.
    #[inline]
    pub fn canonicalize(self) -> Option<Cow<'a, str>> {
        let Self { json, is_escaped, .. } = self;
        let json: Cow<'_, str> = match json.as_bytes() {
            [b'n' | b'[' | b'{', ..] => return None,
            _ if is_escaped => {
                serde_json::to_string(&serde_json::from_str::<String>(json).ok()?).ok()?.into()
            }
            [b'-' | b'0'..=b'9', rest @ ..] if !rest.iter().all(u8::is_ascii_digit) => {
                let number = json.parse::<f64>().ok().filter(|number| number.is_finite());
                number.map_or(json.into(), |number| number.to_string().into())
            }
            _ => json.into(),
        };
        Some(if json == "-0" { "0".into() } else { json })
    }
}

/// Returns true for the id, the timestamp and the indexed fields. A search by path ignores them at the top of an entry,
/// because a search for `details.type` or `details.id` would otherwise match the entry's own. Value filters omit them, so
/// this list is part of the format.
#[inline]
pub fn is_standard_field(name: &str) -> bool {
    matches!(name, "id" | "timestamp") || Field::ALL.iter().any(|field| field.name() == name)
}
