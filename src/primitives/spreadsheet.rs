//! Protection against formula injection: escapes cells in exports, and unescapes them in imports.
//!
//! A spreadsheet treats a cell that begins with one of the `TRIGGERS` as a formula. Such a cell gets a leading
//! apostrophe. So does one that has a trigger after leading apostrophes, which makes the rule reversible: a reader
//! removes one apostrophe wherever `^'+[trigger]` matches.

use std::borrow::Cow;

/// The characters that begin a formula: OWASP's list, NUL, and the full-width forms.
const TRIGGERS: [char; 12] = ['=', '+', '-', '@', '\t', '\r', '\n', '\0', '＝', '＋', '－', '＠'];

/// Escapes a CSV cell, so that a spreadsheet does not execute it as a formula.
pub fn escape(text: &str) -> Cow<'_, str> {
    if needs_no_escaping(text.trim_start_matches('\'')) {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(format!("'{text}"))
    }
}

/// Restores the text of a cell that [`escape`] returned.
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
    fn spreadsheet_formulas_are_escaped_reversibly_with_an_apostrophe() {
        for (text, cell) in
            [("=1+1", "'=1+1"), ("'@x", "''@x"), ("'fine", "'fine"), ("", ""), ("＝1", "'＝1")]
        {
            assert_eq!(escape(text), cell);
            assert_eq!(unescape(cell), text);
        }
    }
}
