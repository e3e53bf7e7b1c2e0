//! Converts untrusted text to names that the cluster accepts.
//!
//! The audit log and the other clients follow the same rule (`docs/reference/api.md`), so an identifier has one count,
//! whichever client sends it.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

/// Maximum size of an identifier or another name.
pub(crate) const NAME_BYTES_MAX: usize = 512;
/// Maximum size of the prefix that is kept of a truncated text.
const KEPT_BYTES: usize = 256;

/// The name under which an identifier is counted. An empty one becomes `-`.
pub(crate) fn identifier(text: &str) -> Cow<'_, str> {
    if text.is_empty() { Cow::Borrowed("-") } else { sanitize_name(text) }
}

/// Escapes control characters, and truncates a text over 512 bytes. Most names stay unchanged.
pub(crate) fn sanitize_name(text: &str) -> Cow<'_, str> {
    let name = if text.contains(char::is_control) {
        Cow::Owned(escape_controls(text))
    } else {
        Cow::Borrowed(text)
    };
    if name.len() > NAME_BYTES_MAX { Cow::Owned(truncate(&name)) } else { name }
}

/// Returns a prefix of `text`, followed by the SHA-256 of the full text.
pub(crate) fn truncate(text: &str) -> String {
    let kept = &text[..text.floor_char_boundary(KEPT_BYTES)];
    format!("{kept}...sha256:{}", sha256(text))
}

/// The SHA-256 digest in 64 hexadecimal digits.
pub(crate) fn sha256(text: &str) -> String {
    Sha256::digest(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 8);
    for char in text.chars() {
        match char {
            '\\' => escaped.push_str("\\\\"),
            _ if char.is_control() => escaped.push_str(&format!("\\u{:04x}", u32::from(char))),
            _ => escaped.push(char),
        }
    }
    escaped
}
