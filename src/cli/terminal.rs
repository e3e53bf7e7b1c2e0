//! Output for people: text that cannot control their terminal, in columns.
//!
//! An audit log contains text from strangers. Printed as it is, it could move the cursor, hide the text before it, or
//! reverse the order of letters, and so show something false.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};
use std::io::{self, ErrorKind, IsTerminal, Write as _};

use serde::Serialize;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use tallykeep_client::Answer;

use super::Error;

/// Between two columns.
const GAP: &str = "  ";

/// Escapes all characters that have no visible place of their own on a line: control characters, and those that are
/// invisible or change the direction of writing.
pub fn plain(text: &str) -> Cow<'_, str> {
    if !text.contains(is_hidden) {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match character {
            '\n' => plain.push_str("\\n"),
            '\r' => plain.push_str("\\r"),
            '\t' => plain.push_str("\\t"),
            hidden if is_hidden(hidden) => {
                write!(plain, "\\u{{{:x}}}", u32::from(hidden))
                    .expect("writing to a String cannot fail");
            }
            shown => plain.push(shown),
        }
    }
    Cow::Owned(plain)
}

/// Characters of Unicode's categories Cc, Zl and Zp, and those of Cf that are invisible or change the direction of
/// writing.
fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(character,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e0fff}')
}

/// The beginning of a text, as wide as `width` columns allow.
pub(super) fn cut(text: &str, width: usize) -> Cow<'_, str> {
    if text.width() <= width {
        return Cow::Borrowed(text);
    }
    let (mut shown, mut used) = (String::new(), 1);
    for character in text.chars() {
        used += character.width().unwrap_or(0);
        if used > width {
            break;
        }
        shown.push(character);
    }
    shown.push('…');
    Cow::Owned(shown)
}

/// A table that may be printed in parts. A column is as wide as its widest cell so far.
pub(super) struct Table<const N: usize> {
    widths: [usize; N],
}

impl<const N: usize> Table<N> {
    pub(super) fn new() -> Self {
        Self { widths: [0; N] }
    }

    /// Formats the next rows. Their cells must be [`plain`].
    pub(super) fn lines(&mut self, rows: &[[String; N]]) -> String {
        for row in rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        let mut text = String::new();
        for row in rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(self.widths) {
                let padding = width.saturating_sub(cell.width()) + GAP.len();
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', padding));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Formats rows as a table.
pub(super) fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    Table::new().lines(rows)
}

/// Writes to standard output. Returns false if nobody reads it any more, as with `| head`.
///
/// # Errors
/// Any other error of standard output.
pub(super) fn print(bytes: &[u8]) -> Result<bool, Error> {
    let mut output = io::stdout().lock();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(source) => Err(Error::Write { path: "standard output".into(), source }),
    }
}

/// Prints the summary of a command as text, or as one line of JSON.
///
/// # Errors
/// If standard output cannot be written, except if nobody reads it any more.
pub fn print_summary(summary: &(impl Serialize + Display), as_json: bool) -> Result<(), Error> {
    let text = match as_json {
        true => serde_json::to_string(summary).expect("a summary serializes to JSON") + "\n",
        false => summary.to_string(),
    };
    print(text.as_bytes()).map(drop)
}

/// Prints an answer unchanged, or as `text`. Returns false if nobody reads it any more.
///
/// # Errors
/// As [`print`].
pub(super) fn answer(
    answer: &Answer,
    as_json: bool,
    text: impl FnOnce() -> String,
) -> Result<bool, Error> {
    match as_json {
        true => print(&[answer.bytes(), &b"\n"[..]].concat()),
        false => print(text().as_bytes()),
    }
}

/// Asks whoever sits at the terminal, if there is one.
pub(super) fn agrees() -> bool {
    let mut line = String::new();
    io::stdin().is_terminal() && {
        eprint!("Type yes to continue: ");
        io::stdin().read_line(&mut line).is_ok() && line.trim() == "yes"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_is_shown_steers_a_terminal() {
        assert_eq!(plain("\u{1b}[2J\u{7f}\u{9b}31m"), r"\u{1b}[2J\u{7f}\u{9b}31m");
        assert_eq!(plain("a\nb\r\tc\0"), r"a\nb\r\tc\u{0}");
        assert_eq!(
            plain("a\u{202e}b\u{200b}\u{2066}\u{e0041}"),
            r"a\u{202e}b\u{200b}\u{2066}\u{e0041}"
        );
        for text in ["", r#"{"é":"日本","\n":"\u001b"}"#, "👍🏽 naïve"] {
            assert_eq!(plain(text), text);
        }
        for number in 0..=0x1_ffff {
            let Some(character) = char::from_u32(number) else { continue };
            let shown = plain(&character.to_string()).into_owned();
            assert!(!shown.contains(char::is_control), "{number:x}");
            assert!(shown.len() > 4 || !shown.contains(is_hidden), "{number:x}");
        }
    }

    #[test]
    fn a_text_is_cut_where_its_columns_end() {
        assert_eq!(cut("abcdef", 6), "abcdef");
        assert_eq!(cut("abcdefg", 6), "abcde…");
        assert_eq!(cut("日本語日本", 6), "日本…");
        assert_eq!(cut("e\u{301}e\u{301}e\u{301}", 2), "e\u{301}…");
    }

    #[test]
    fn columns_stand_under_each_other_in_every_script() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned);
        let mut table = Table::new();
        assert_eq!(
            table.lines(&[row(["A", "B", "C"]), row(["日本", "é", "x"])]),
            "A     B  C\n日本  é  x\n"
        );
        assert_eq!(table.lines(&[row(["a", "bcd", ""])]), "a     bcd\n");
        assert_eq!(table.lines(&[row(["a", "", "z"])]), "a          z\n");
    }
}
