//! Reads CSV with a header, and converts each row to a JSON object.

use std::io::{self, BufRead, Read};

use csv::{ReaderBuilder, StringRecord};
use serde_json::Value;

use tallykeep_primitives::altered::Source;
use tallykeep_primitives::codec::invalid_data;
use tallykeep_primitives::spreadsheet;
use tallykeep_primitives::time::format_millis;

use super::columns::{Mapping, Origin, find_column};
use super::rows::{Entry, Row, RowCallback};
use super::values::parse_time_ms;
use crate::csv_options::CsvEscape;

/// The first line of our own export, with its line end.
const EXPORT_HEADER: &[u8] = b"id,timestamp,type,action,userId,ip,details,other\r\n";
/// What to do with a file in the text format of a database, which does not quote.
const EXPORT_ADVICE: &str =
    "export the table as JSON, or as CSV with commas and quotes (in PostgreSQL, with CSV HEADER)";

/// Calls `on_row` for every row that is not empty. A row's number is the line on which the row starts. `beginning` is a
/// copy of the first bytes of `input`.
///
/// # Errors
/// If the first row is not a header, or the file does not quote its cells as CSV does.
pub(super) fn read_rows(
    input: impl BufRead,
    beginning: &[u8],
    escape: CsvEscape,
    mapping: &mut Mapping<'_>,
    on_row: RowCallback<'_>,
) -> io::Result<()> {
    let delimiter = detect_delimiter(beginning);
    // With a final line end, only a row with an unclosed quote reaches the end of the input.
    let input = LineReader {
        input: input.chain(&b"\n"[..]),
        line: 0,
        is_at_start: true,
        is_finished: false,
        delimiter,
        quoting: Quoting::Start,
    };
    let mut reader = build_reader(delimiter).from_reader(input);
    let mut header = None::<Header>;
    let mut cells = StringRecord::new();
    while reader.read_record(&mut cells)? {
        let line = reader.get_ref().line.saturating_sub(cells.as_slice().matches('\n').count());
        // If lines end with CR alone, count the rows instead.
        let number = reader.position().record().max(line as u64);
        if reader.get_ref().is_finished {
            return Err(invalid_data(format!("row {number} has a quote that is never closed")));
        }
        if reader.get_ref().quoting == Quoting::Invalid {
            return Err(invalid_data(format!(
                "row {number} has text after a closing quote: {EXPORT_ADVICE}"
            )));
        }
        if delimiter == b'\t'
            && let Some(header) = &header
        {
            check_tab_row(&cells, header.names.len())
                .map_err(|why| invalid_data(format!("row {number} has {why}: {EXPORT_ADVICE}")))?;
        }
        match &mut header {
            _ if cells.as_slice().trim().is_empty() => {}
            Some(header) => on_row(Row { number, entry: header.convert(&cells, mapping) })?,
            None => {
                let names: Vec<_> = cells.iter().map(|name| name.trim().to_owned()).collect();
                mapping.check_header(&names)?;
                let is_spaced = cells.iter().skip(1).all(|name| name.starts_with(' '));
                let is_export = beginning.starts_with(EXPORT_HEADER);
                header = Some(Header::new(names, escape, is_export, is_spaced));
            }
        }
    }
    Ok(())
}

/// Checks a row for signs that a database's client wrote it, as `mysql --batch` and `psql -A` do with tabs.
fn check_tab_row(cells: &StringRecord, width: usize) -> Result<(), String> {
    // These formats also double backslashes.
    if let Some(null) = cells.iter().find(|cell| matches!(*cell, r"\N" | "NULL")) {
        return Err(format!("the cell {null}, as a database's text format writes a missing value"));
    }
    // A text that happens to begin with a quote extends to the next quote. Without quoting, its first line would complete
    // the row, and its second line would be another.
    let has_row = |(index, cell): (usize, &str)| {
        let mut widths = cell.split(['\n', '\r']).map(|line| line.split('\t').count());
        let first = index + widths.next().unwrap_or(0);
        let mut later = widths.filter(|count| *count > 1);
        let Some(second) = later.next() else { return false };
        let rest = if later.next().is_none() { cells.len() - index - 1 } else { 0 };
        first >= width && second + rest >= width
    };
    match cells.iter().enumerate().any(has_row) {
        true => Err("a quote that is closed only in a later row".to_owned()),
        false => Ok(()),
    }
}

fn build_reader(delimiter: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true);
    builder
}

/// Returns the delimiter that splits the first line into the most cells.
fn detect_delimiter(beginning: &[u8]) -> u8 {
    let count_cells = |delimiter: &u8| {
        let mut rows = build_reader(*delimiter).from_reader(beginning).into_records().flatten();
        rows.find(|row| row.as_slice().contains(char::is_alphanumeric)).map(|row| row.len())
    };
    (*b"\t;,").into_iter().max_by_key(count_cells).unwrap_or(b',')
}

/// The columns of a file.
struct Header {
    names: Vec<String>,
    /// The number of cells in each row. It exceeds that of the names if only the rows end with a separator.
    width: Option<usize>,
    /// The index of the column `other`, in which our export has the remaining fields as a JSON object.
    other: Option<usize>,
    is_escaped: bool,
    is_export: bool,
    /// Whether a space follows each separator, as in a file that was typed.
    is_spaced: bool,
}

impl Header {
    fn new(names: Vec<String>, escape: CsvEscape, is_export: bool, is_spaced: bool) -> Self {
        // In another program's table, neither an apostrophe nor a column `other` has a special meaning.
        let is_ours = ["id", "timestamp", "type", "action"]
            .iter()
            .all(|it| find_column(&names, it).is_some());
        let other = find_column(&names, "other").filter(|_| is_ours);
        let is_escaped = is_ours && escape == CsvEscape::ApostropheV1;
        Self { names, width: None, other, is_escaped, is_export, is_spaced }
    }

    /// Converts the cells of a row to an entry. An empty cell is a missing value.
    fn convert(
        &mut self,
        cells: &StringRecord,
        mapping: &mut Mapping<'_>,
    ) -> Result<Entry, String> {
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let fits = cells.len() >= named && cells.iter().skip(self.names.len()).all(str::is_empty);
        let width = *self.width.get_or_insert(if fits { cells.len() } else { self.names.len() });
        if !fits || cells.len() != width {
            return Err(format!(
                "it has {} columns instead of {width}: a cell with the separator must be in quotes",
                cells.len()
            ));
        }
        let mut members = Vec::new();
        for (column, (name, cell)) in self.names.iter().zip(cells).enumerate() {
            let cell = if self.is_spaced { cell.trim() } else { cell };
            // pandas numbers the rows of each file in a first column without a name.
            let is_index = column == 0 && name.is_empty();
            if !cell.is_empty() && !is_index && Some(column) != self.other {
                let text = if self.is_escaped { spreadsheet::unescape(cell) } else { cell };
                members.push(format!("{}:{}", Value::from(&**name), Value::from(text)));
            }
        }
        // Other programs can write our header too, but they rarely also write times as we do.
        let is_export = self.is_export
            && parse_time_ms(&cells[1]).is_ok_and(|ms| format_millis(ms) == cells[1]);
        let origin = Origin::Csv { cells: members.len(), is_export };
        if let Some(other) = self.other.map(|column| &cells[column]).filter(|cell| !cell.is_empty())
        {
            let other = Source::new(other.as_bytes());
            let wrong = |error| format!("its column other is not a JSON object: {error}");
            members.extend(
                other.fields().map_err(wrong)?.map(|(name, value)| format!("{name}:{value}")),
            );
        }
        mapping.convert(&format!("{{{}}}", members.join(",")), origin)
    }
}

/// The position in a cell, relative to its quotes. The CSV reader itself accepts text after a closing quote, and drops
/// the quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Start,
    Unquoted,
    Open,
    /// After a closing quote, or the first of two quotes.
    Closed,
    /// After a closing quote and spaces.
    Padded,
    /// Some cell so far had text after its closing quote.
    Invalid,
}

impl Quoting {
    fn advance(self, byte: u8, delimiter: u8) -> Self {
        match (self, byte) {
            (Self::Invalid, _) => Self::Invalid,
            (Self::Open, b'"') => Self::Closed,
            (Self::Open, _) | (Self::Start | Self::Closed, b'"') => Self::Open,
            _ if [delimiter, b'\r', b'\n'].contains(&byte) => Self::Start,
            (Self::Closed | Self::Padded, b' ') => Self::Padded,
            (Self::Closed | Self::Padded, _) => Self::Invalid,
            (Self::Start | Self::Unquoted, _) => Self::Unquoted,
        }
    }
}

/// Returns at most one line in each read, so that `line` is the last line of the row that was just parsed. The CSV
/// reader's own position precedes empty lines and the LF of a CRLF.
struct LineReader<R> {
    input: R,
    line: usize,
    is_at_start: bool,
    is_finished: bool,
    delimiter: u8,
    quoting: Quoting,
}

impl<R: BufRead> Read for LineReader<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut lines = self.input.fill_buf()?.split_inclusive(|byte| b"\r\n".contains(byte));
        let read = lines.next().unwrap_or_default().read(bytes)?;
        self.input.consume(read);
        self.line += usize::from(self.is_at_start);
        self.is_at_start = bytes[..read].ends_with(b"\n");
        self.is_finished = read == 0;
        let advance = |quoting: Quoting, byte: &u8| quoting.advance(*byte, self.delimiter);
        self.quoting = bytes[..read].iter().fold(self.quoting, advance);
        Ok(read)
    }
}
