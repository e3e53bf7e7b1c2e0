//! The writer of all CSV files, and its protection against formula injection.
//!
//! A spreadsheet treats a cell that begins with one of the `TRIGGERS` as a formula. Such a cell gets a leading
//! apostrophe. So does one that has a trigger after leading apostrophes, which makes the rule reversible: a reader
//! removes one apostrophe wherever `^'+[trigger]` matches.

use std::borrow::Cow;

/// The characters that begin a formula: OWASP's list, NUL, and the full-width forms.
const TRIGGERS: [char; 12] = ['=', '+', '-', '@', '\t', '\r', '\n', '\0', '＝', '＋', '－', '＠'];

/// The characters that require quotes: those of RFC 4180, and the other separators of spreadsheets, after which a formula
/// could begin. The `csv` crate has no option to quote additional characters.
const QUOTED: [char; 6] = [',', '"', '\r', '\n', ';', '\t'];

/// A value in a row. It is displayed without quotes or escapes.
#[derive(Clone, Debug, derive_more::Display)]
pub enum Cell<'a> {
    /// A text, which may look like a formula.
    Text(Cow<'a, str>),
    /// A number, whose minus sign is never escaped.
    Number(i128),
    /// JSON, which is always quoted and never escaped.
    Json(&'a str),
}

impl<'a> Cell<'a> {
    /// Creates a cell with a text.
    pub fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Self::Text(text.into())
    }

    /// Creates a cell with a number.
    pub fn number(number: impl Into<i128>) -> Self {
        Self::Number(number.into())
    }
}

/// Formats rows as CSV (RFC 4180). Without `escapes_formulas`, a CSV parser reads every value unchanged.
pub fn format_csv<'a>(
    rows: impl IntoIterator<Item = impl IntoIterator<Item = Cell<'a>>>,
    escapes_formulas: bool,
) -> Vec<u8> {
    let mut csv = String::new();
    for row in rows {
        for (column, cell) in row.into_iter().enumerate() {
            if column > 0 {
                csv.push(',');
            }
            let text = match &cell {
                Cell::Text(text) if escapes_formulas => escape(text),
                Cell::Text(text) => Cow::Borrowed(&**text),
                Cell::Number(number) => Cow::Owned(number.to_string()),
                Cell::Json(json) => Cow::Borrowed(*json),
            };
            if matches!(cell, Cell::Json(_)) || text.contains(QUOTED) {
                csv.extend(["\"", &text.replace('"', "\"\""), "\""]);
            } else {
                csv.push_str(&text);
            }
        }
        csv.push_str("\r\n");
    }
    csv.into_bytes()
}

/// Escapes a CSV cell, so that a spreadsheet does not execute it as a formula.
fn escape(text: &str) -> Cow<'_, str> {
    if needs_no_escaping(text.trim_start_matches('\'')) {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(format!("'{text}"))
    }
}

/// Restores the text of a cell that [`format_csv`] has escaped.
pub fn unescape(cell: &str) -> &str {
    match cell.strip_prefix('\'') {
        Some(rest) if !needs_no_escaping(rest.trim_start_matches('\'')) => rest,
        _ => cell,
    }
}

/// Returns true if a spreadsheet does not treat the cell as a formula.
pub fn needs_no_escaping(cell: &str) -> bool {
    !cell.starts_with(TRIGGERS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_if_they_contain_a_separator_and_only_texts_are_escaped() {
        for (cell, escaped, unchanged) in [
            (Cell::number(-40), "-40", "-40"),
            (Cell::text("-40"), "'-40", "-40"),
            (Cell::text("x;=1+1;"), "\"x;=1+1;\"", "\"x;=1+1;\""),
            (Cell::text("x\t=1"), "\"x\t=1\"", "\"x\t=1\""),
            (Cell::text("=\"a\""), r#""'=""a""""#, r#""=""a""""#),
            (Cell::Json("{}"), "\"{}\"", "\"{}\""),
        ] {
            for (escapes_formulas, expected) in [(true, escaped), (false, unchanged)] {
                let csv = format_csv([[Cell::text("a"), cell.clone()]], escapes_formulas);
                assert_eq!(String::from_utf8(csv).unwrap(), format!("a,{expected}\r\n"));
            }
        }
    }

    #[test]
    fn spreadsheet_formulas_are_escaped_reversibly_with_an_apostrophe() {
        for (text, cell) in
            [("=1+1", "'=1+1"), ("'@x", "''@x"), ("'fine", "'fine"), ("", ""), ("＝1", "'＝1")]
        {
            assert_eq!(escape(text), cell);
            assert_eq!(unescape(cell), text);
        }
    }
}
