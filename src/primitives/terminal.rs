//! Escapes text so that it cannot control a terminal.
//!
//! An audit log contains untrusted text. Printed unescaped, it could move the cursor, hide earlier text, or reverse the
//! order of letters, and so mislead the reader.

use std::borrow::Cow;
use std::fmt::Write;

/// Escapes control characters, invisible characters, and characters that change the text direction.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match character {
            '\n' => plain.push_str("\\n"),
            '\r' => plain.push_str("\\r"),
            '\t' => plain.push_str("\\t"),
            hidden if is_unprintable(hidden) => {
                write!(plain, "\\u{{{:x}}}", u32::from(hidden))
                    .expect("writing to a String cannot fail");
            }
            shown => plain.push(shown),
        }
    }
    Cow::Owned(plain)
}

/// Like [`sanitize`], for whole lines of JSON, CSV or a log. Keeps line ends and tabs, and uses JSON's escapes, so
/// that JSON keeps its meaning.
pub fn escape_hidden(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for character in text.replace("\r\n", "\n").chars() {
        if is_unprintable(character) && !matches!(character, '\n' | '\t') {
            for unit in character.encode_utf16(&mut [0; 2]) {
                write!(plain, "\\u{unit:04x}").expect("writing to a String cannot fail");
            }
        } else {
            plain.push(character);
        }
    }
    plain
}

/// Returns true for characters in the Unicode categories Cc, Zl and Zp, and for those in Cf that are invisible or
/// change the text direction.
fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e0fff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let text = "é\u{7f}\u{9b}\u{202e}\u{e0041}\\\n";
        let escaped = escape_hidden(&serde_json::to_string(text).unwrap());
        assert_eq!(escaped, r#""é\u007f\u009b\u202e\udb40\udc41\\\n""#);
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), text);
        assert_eq!(escape_hidden("a\rb\tc\r\n"), "a\\u000db\tc\n");
    }

    #[test]
    fn sanitize_escapes_terminal_control_characters() {
        assert_eq!(sanitize("\u{1b}[2J\u{7f}\u{9b}31m"), r"\u{1b}[2J\u{7f}\u{9b}31m");
        assert_eq!(sanitize("a\nb\r\tc\0"), r"a\nb\r\tc\u{0}");
        assert_eq!(
            sanitize("a\u{202e}b\u{200b}\u{2066}\u{e0041}"),
            r"a\u{202e}b\u{200b}\u{2066}\u{e0041}"
        );
        for text in ["", r#"{"é":"日本","\n":"\u001b"}"#, "👍🏽 naïve"] {
            assert_eq!(sanitize(text), text);
        }
        for number in 0..=0x1_ffff {
            let Some(character) = char::from_u32(number) else { continue };
            let sanitized = sanitize(&character.to_string()).into_owned();
            assert!(!sanitized.contains(char::is_control), "{number:x}");
            assert!(sanitized.len() > 4 || !sanitized.contains(is_unprintable), "{number:x}");
        }
    }
}
