//! Reads the rows of an export sequentially, in bounded memory.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Read};

use chrono::DateTime;

use tallykeep_primitives::altered::Source;
use tallykeep_primitives::codec::invalid_data;

use super::{csv, json};
use crate::bounds::IMPORT_ROW_BYTES_MAX;
use crate::csv_options::CsvEscape;

/// Maximum number of bytes that are read for one row of an export. It exceeds the maximum size of an entry, because the
/// row's text may be escaped twice and the parsers read ahead.
const ROW_BUDGET_BYTES: usize = 4 * IMPORT_ROW_BYTES_MAX;

/// The file format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// `{"entries":[…],"count":n}`
    Json,
    /// A header line, and a row for each entry.
    Csv,
    /// One entry per line.
    Ndjson,
}

/// One row of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The line number, starting at 1. In a JSON export, the number of the entry.
    pub(super) number: u64,
    /// The parsed entry, or the reason why the row is invalid. The nodes validate the entry further.
    pub(super) entry: Result<Entry, String>,
}

/// An entry to import: its JSON object, and the timestamp and id by which it is sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The entry's timestamp, in ms since the Unix epoch.
    pub(super) at_ms: u64,
    pub(super) id: String,
    /// The JSON object. Its strings may contain invalid UTF-8.
    pub(super) text: Vec<u8>,
}

impl Entry {
    /// Parses the id and the timestamp of an entry. The nodes validate the other fields.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        if text.len() > IMPORT_ROW_BYTES_MAX {
            return Err(format!("it is longer than {IMPORT_ROW_BYTES_MAX} bytes"));
        }
        let source = Source::new(text);
        let wrong = |error| format!("expected an entry with an id and a timestamp: {error}");
        let values = source.field_values(["id", "timestamp"]).map_err(wrong)?;
        let [id, timestamp] = values.map(|value| value.unwrap_or("null"));
        let integer_id = serde_json::from_str::<u64>(id).map(|number| number.to_string());
        let id = serde_json::from_str(id)
            .or(integer_id)
            .map_err(|_| "id: expected a string or an integer")?;
        if let Ok(time) = serde_json::from_str::<String>(timestamp) {
            // Other logging systems write RFC 3339 timestamps, as the CSV export does. The nodes expect a number.
            let at_ms = parse_timestamp_ms(&time)?;
            let span = source.range_of(timestamp);
            let before = &text[..span.start];
            let after = &text[span.end..];
            let text = [before, at_ms.to_string().as_bytes(), after].concat();
            return Ok(Self { at_ms, id, text });
        }
        let at_ms = serde_json::from_str(timestamp).map_err(|_| "timestamp: expected whole ms since the Unix epoch, or a string such as 2021-10-18T12:00:00.000Z")?;
        Ok(Self { at_ms, id, text: text.to_owned() })
    }
}

/// Parses `2021-10-18T12:00:00.000Z` into ms since the Unix epoch.
pub(super) fn parse_timestamp_ms(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("invalid timestamp {text:?}: expected one like 2021-10-18T12:00:00.000Z");
    let time = DateTime::parse_from_rfc3339(text).map_err(|_| wrong())?;
    let ns = time.timestamp_subsec_nanos();
    if ns >= 1_000_000_000 || !ns.is_multiple_of(1_000_000) {
        return Err(wrong());
    }
    u64::try_from(time.timestamp_millis()).map_err(|_| wrong())
}

/// The callback for each row.
pub(super) type RowCallback<'a> = &'a mut dyn FnMut(Row) -> io::Result<()>;

/// Calls the callback `on_row` for every row of an export. Returns the export's format, which is detected if `format` is
/// `None`.
///
/// # Errors
/// If the file cannot be read, is incomplete, or has a row that is too long; or the error of
/// `on_row`.
pub(super) fn read_rows(
    input: impl Read,
    format: Option<Format>,
    escape: CsvEscape,
    on_row: RowCallback<'_>,
) -> io::Result<Format> {
    let budget = Cell::new(ROW_BUDGET_BYTES);
    let mut input = BufReader::new(BoundedReader { input, budget: &budget });
    if input.fill_buf()?.starts_with("\u{feff}".as_bytes()) {
        input.consume("\u{feff}".len());
    }
    let format = match format {
        Some(format) => format,
        None => detect_format(input.fill_buf()?),
    };
    let on_row: RowCallback<'_> = &mut |row| {
        budget.set(ROW_BUDGET_BYTES);
        on_row(row)
    };
    match format {
        Format::Json => json::read_rows(input, on_row)?,
        Format::Csv => csv::read_rows(input, escape, on_row)?,
        Format::Ndjson => read_ndjson(input, on_row)?,
    }
    Ok(format)
}

/// Detects the format from the first bytes of a file.
fn detect_format(beginning: &[u8]) -> Format {
    let text = beginning.trim_ascii_start();
    match text.strip_prefix(b"{") {
        Some(rest) if rest.trim_ascii_start().starts_with(br#""entries""#) => Format::Json,
        Some(_) => Format::Ndjson,
        None if text.is_empty() => Format::Ndjson,
        None => Format::Csv,
    }
}

/// Reads one entry per line. Blank lines are skipped, but count towards the line numbers.
fn read_ndjson(mut input: impl BufRead, on_row: RowCallback<'_>) -> io::Result<()> {
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        if input.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        let text = line.trim_ascii();
        if !text.is_empty() {
            on_row(Row { number, entry: Entry::parse(text) })?;
        }
    }
    Ok(())
}

/// A reader that returns an error if a single row exceeds its byte budget.
struct BoundedReader<'a, R> {
    input: R,
    /// Number of bytes that may be read before the next row must be complete.
    budget: &'a Cell<usize>,
}

impl<R: Read> Read for BoundedReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.budget.get();
        if left == 0 {
            return Err(invalid_data("unterminated row: check for an unclosed quote or bracket"));
        }
        let most = left.min(bytes.len());
        let read = self.input.read(&mut bytes[..most])?;
        self.budget.set(left - read);
        Ok(read)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Parses all rows of a text, or returns the error message.
    pub(in crate::audit::import) fn rows(text: &str) -> Result<(Format, Vec<Row>), String> {
        let mut rows = Vec::new();
        let mut on_row = |row| {
            rows.push(row);
            Ok(())
        };
        let format = read_rows(text.as_bytes(), None, CsvEscape::ApostropheV1, &mut on_row);
        format.map(|format| (format, rows)).map_err(|error| error.to_string())
    }

    #[test]
    fn ndjson_import_returns_valid_and_invalid_rows_with_line_numbers() {
        let text = "{\"id\":\"a\",\"timestamp\":1}\r\n\n[]\n{\"id\":\"b\",\"timestamp\":2} ";
        let (format, rows) = rows(text).unwrap();
        assert_eq!(format, Format::Ndjson);
        let numbers: Vec<_> = rows.iter().map(|row| (row.number, row.entry.is_ok())).collect();
        assert_eq!(numbers, [(1, true), (3, false), (4, true)]);
        let entry = rows[0].entry.clone().unwrap();
        assert_eq!((entry.at_ms, &*entry.id), (1, "a"));
        assert_eq!(entry.text, br#"{"id":"a","timestamp":1}"#);
    }

    #[test]
    fn import_converts_an_rfc_3339_timestamp_to_milliseconds() {
        let text = r#"{"id":"a", "timestamp": "1970-01-01T00:00:01.5Z" ,"x":1.0}"#;
        let entry = rows(text).unwrap().1.remove(0).entry.unwrap();
        assert_eq!(entry.at_ms, 1500);
        assert_eq!(entry.text, br#"{"id":"a", "timestamp": 1500 ,"x":1.0}"#);
        let vague = rows(r#"{"id":"a","timestamp":"yesterday"}"#).unwrap().1.remove(0);
        assert!(vague.entry.unwrap_err().contains("2021-10-18T12:00:00.000Z"));
    }

    #[test]
    fn the_import_format_is_detected_from_the_content() {
        assert_eq!(detect_format(b"{ \"entries\":["), Format::Json);
        assert_eq!(detect_format(b"\n{\n\t\"entries\":["), Format::Json);
        assert_eq!(detect_format(b"{\"id\":\"entries\"}"), Format::Ndjson);
        assert_eq!(detect_format(b"id,timestamp"), Format::Csv);
        assert_eq!(detect_format(b""), Format::Ndjson);
    }

    #[test]
    fn import_rejects_an_oversized_unterminated_row() {
        let endless = format!("{{\"id\":\"{}", "x".repeat(5 * IMPORT_ROW_BYTES_MAX));
        assert!(rows(&endless).unwrap_err().contains("unterminated row"));
        let many = "{\"id\":\"a\",\"timestamp\":1}\n".repeat(1_000_000);
        assert!(many.len() > 4 * IMPORT_ROW_BYTES_MAX);
        assert_eq!(rows(&many).unwrap().1.len(), 1_000_000);
    }
}
