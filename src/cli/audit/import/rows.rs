//! Reads the rows of a file sequentially, in bounded memory.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Read};

use serde::de::IgnoredAny;

use tallykeep_primitives::codec::invalid_data;

use super::columns::{Mapping, Origin};
use super::{Args, csv, json, text};

/// Maximum number of bytes that are read for one row. It far exceeds the size of an entry, so that a row that is too
/// long can be reported and skipped like any other invalid row.
const ROW_BUDGET_BYTES: usize = 256 << 20;
/// Number of bytes from which the format and the CSV delimiter are detected.
const BEGINNING_BYTES: u64 = 64 << 10;

/// The file format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// `{"entries":[…],"count":n}`. An import also reads an array.
    Json,
    /// A header line, and a row for each entry.
    Csv,
    /// One entry per line.
    Ndjson,
}

/// One row of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The line number, starting at 1. In a JSON array, the number of the entry.
    pub(super) number: u64,
    /// The parsed entry, or the reason why the row is invalid. The nodes validate the entry further.
    pub(super) entry: Result<Entry, String>,
}

/// An entry to import: its JSON object, and the timestamp and id by which it is sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// The entry's timestamp, in ms since the Unix epoch.
    pub(super) at_ms: u64,
    pub(super) id: String,
    /// The JSON object.
    pub(super) text: String,
    /// The required fields that were empty, and became `unknown`.
    pub(super) invented: Vec<&'static str>,
}

/// The callback for each row.
pub(super) type RowCallback<'a> = &'a mut dyn FnMut(Row) -> io::Result<()>;

/// Calls the callback `on_row` for every row of a file. Returns the file's format.
///
/// # Errors
/// If the file cannot be read, is incomplete, is not text, or lacks a column that `args` names; or the error of `on_row`.
pub(super) fn read_rows(
    input: impl Read,
    args: &Args,
    on_row: RowCallback<'_>,
) -> io::Result<Format> {
    let mut text = text::decode(input, args.encoding)?;
    let mut beginning = Vec::new();
    text.by_ref().take(BEGINNING_BYTES).read_to_end(&mut beginning)?;
    let format = args.format.unwrap_or_else(|| detect_format(&beginning));
    let (budget, last_row) = (Cell::new(ROW_BUDGET_BYTES), Cell::new(0));
    let input = beginning.as_slice().chain(text);
    let input = BufReader::new(BoundedReader { input, budget: &budget, last_row: &last_row });
    let on_row: RowCallback<'_> = &mut |row| {
        budget.set(ROW_BUDGET_BYTES);
        last_row.set(row.number);
        on_row(row)
    };
    let mapping = &mut Mapping::new(&args.rules);
    match format {
        Format::Json => json::read_rows(input, mapping, on_row)?,
        Format::Csv => csv::read_rows(input, &beginning, args.csv_escape, mapping, on_row)?,
        Format::Ndjson => read_ndjson(input, mapping, on_row)?,
    }
    if last_row.get() > 0 {
        mapping.check_matched()?;
    }
    Ok(format)
}

/// Detects the format from the first bytes of a file.
fn detect_format(beginning: &[u8]) -> Format {
    match beginning.trim_ascii_start() {
        [b'{', rest @ ..] if rest.trim_ascii_start().starts_with(br#""entries""#) => Format::Json,
        [b'[', rest @ ..] if matches!(rest.trim_ascii_start(), [b'{' | b']', ..]) => Format::Json,
        [b'{', ..] | [] => Format::Ndjson,
        _ => Format::Csv,
    }
}

/// Reads one entry per line. Blank lines are skipped, but count towards the line numbers.
fn read_ndjson(
    input: impl BufRead,
    mapping: &mut Mapping<'_>,
    on_row: RowCallback<'_>,
) -> io::Result<()> {
    for (number, line) in (1..).zip(input.lines()) {
        let line = line?;
        if !line.trim().is_empty() {
            let entry = mapping.convert(line.trim(), Origin::Json);
            // Skipping such a line would not help, because the others have doubled backslashes too.
            if entry.is_err() && !is_json(&line) && is_json(&line.replace(r"\\", r"\")) {
                return Err(invalid_data(format!(
                    "row {number} has doubled backslashes, as \\copy writes JSON: export it with psql -At -c 'SELECT …'"
                )));
            }
            on_row(Row { number, entry })?;
        }
    }
    Ok(())
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// A reader that returns an error if a single row exceeds its byte budget.
struct BoundedReader<'a, R> {
    input: R,
    /// Number of bytes that may be read before the next row must be complete.
    budget: &'a Cell<usize>,
    /// The number of the last complete row, or 0.
    last_row: &'a Cell<u64>,
}

impl<R: Read> Read for BoundedReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.budget.get();
        if left == 0 {
            return Err(invalid_data(format!(
                "the row after row {} does not end within {} MiB: remove it, or close its quote or bracket",
                self.last_row.get(),
                ROW_BUDGET_BYTES >> 20
            )));
        }
        let most = left.min(bytes.len());
        let read = self.input.read(&mut bytes[..most])?;
        self.budget.set(left - read);
        Ok(read)
    }
}
