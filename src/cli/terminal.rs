//! Terminal input and output: tables, progress bars, prompts, and escaping of control characters.
//!
//! Commands print through this module, because `println!` and its relatives panic if the reader has closed the pipe.
//! Clippy rejects them. A command that only reads can use [`print()`] to stop early. The macros never fail, so a command
//! that uses them finishes its work, and keeps its exit code.

use std::fmt::{Arguments, Display};
use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use tallykeep_client::Response;
pub(super) use tallykeep_primitives::shell::shell_quote;
use tallykeep_primitives::terminal::escape_hidden;
pub use tallykeep_primitives::terminal::sanitize;

use super::Error;

/// Like `println!`, but does not panic: see [`write_stdout`].
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => { $crate::write_stdout(format_args!("{}\n", format_args!($($text)*))) };
}

/// Like `print!`, but does not panic: see [`write_stdout`].
#[macro_export]
macro_rules! out {
    ($($text:tt)*) => { $crate::write_stdout(format_args!($($text)*)) };
}

/// Like `eprintln!`, but does not panic: see [`write_stderr`].
#[macro_export]
macro_rules! errln {
    ($($text:tt)*) => { $crate::write_stderr(format_args!("{}\n", format_args!($($text)*))) };
}

/// Like `eprint!`, but does not panic: see [`write_stderr`].
#[macro_export]
macro_rules! err {
    ($($text:tt)*) => { $crate::write_stderr(format_args!($($text)*)) };
}

/// The separator between two table columns.
const GAP: &str = "  ";

/// Escapes `text` with [`sanitize`], truncates it to `width` terminal columns, and marks the truncation with an ellipsis.
pub(super) fn truncate(text: &str, width: usize) -> String {
    let text = sanitize(text);
    if text.width() <= width {
        return text.into_owned();
    }
    let mut shown = String::new();
    let mut used = 1;
    for character in text.chars() {
        used += character.width().unwrap_or(0);
        if used > width {
            break;
        }
        shown.push(character);
    }
    shown + "…"
}

/// Formats a value as a table cell, or a dash if there is none.
pub(super) fn format_optional(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// A table that may be printed in parts. A column is as wide as its widest cell so far.
#[derive(Default)]
pub(super) struct Table {
    /// The heading, until it is formatted with the first rows, which determine its widths.
    heading: Option<Vec<String>>,
    widths: Vec<usize>,
}

impl Table {
    /// Creates a table with these column names.
    pub(super) fn new(heading: &[&str]) -> Self {
        let heading = heading.iter().map(|&name| name.to_owned()).collect();
        Self { heading: Some(heading), widths: Vec::new() }
    }

    /// Formats the next rows, and escapes their cells with [`sanitize`].
    pub(super) fn format_rows(&mut self, rows: impl IntoIterator<Item: AsRef<[String]>>) -> String {
        let escape = |row: &[String]| row.iter().map(|cell| sanitize(cell).into_owned()).collect();
        let rows = rows.into_iter().map(|row| escape(row.as_ref()));
        let rows: Vec<Vec<String>> = self.heading.take().into_iter().chain(rows).collect();
        for row in &rows {
            self.widths.resize(row.len(), 0);
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        let mut text = String::new();
        for row in rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&self.widths) {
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

/// Formats rows as a table with a heading.
pub(super) fn format_table<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    Table::new(&heading).format_rows(rows)
}

/// Formats names and values as a table of two columns.
pub(super) fn format_fields(
    fields: impl IntoIterator<Item = (impl Into<String>, String)>,
) -> String {
    Table::default().format_rows(fields.into_iter().map(|(name, value)| [name.into(), value]))
}

/// A terminal, on which hidden characters are escaped with [`escape_hidden`].
struct Terminal<W> {
    screen: W,
    /// The start of a character or of a line end that the next write completes.
    pending: Vec<u8>,
}

impl<W: Write> Write for Terminal<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend(bytes);
        let complete = match str::from_utf8(&self.pending) {
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => self.pending.len() - usize::from(self.pending.ends_with(b"\r")),
        };
        let text = escape_hidden(&String::from_utf8_lossy(&self.pending[..complete]));
        self.pending.drain(..complete);
        self.screen.write_all(text.as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.screen.flush()
    }
}

/// Returns standard output. A file or a pipe gets the exact bytes, but a terminal gets no hidden characters.
pub(super) fn open_stdout() -> Box<dyn Write + Send> {
    match io::stdout().is_terminal() {
        true => Box::new(Terminal { screen: io::stdout(), pending: Vec::new() }),
        false => Box::new(io::stdout()),
    }
}

/// Writes to standard output. Returns false if the reader has closed the pipe, as `| head` does.
///
/// # Errors
/// If the write fails for any other reason.
pub(super) fn print(bytes: &[u8]) -> Result<bool, Error> {
    let mut output = open_stdout();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(source) => Err(Error::Write { path: "standard output".into(), source }),
    }
}

/// The first error of [`write_stdout`].
static OUTPUT_ERROR: OnceLock<Error> = OnceLock::new();

/// Writes to standard output. Ignores a closed pipe, and leaves any other error to [`check_output`].
pub fn write_stdout(text: Arguments<'_>) {
    if let Err(error) = print(text.to_string().as_bytes()) {
        OUTPUT_ERROR.get_or_init(|| error);
    }
}

/// Writes to standard error. Escapes each line with [`sanitize`], because messages quote files and responses. Ignores
/// errors, because there is nowhere to report them.
pub fn write_stderr(text: Arguments<'_>) {
    let text = text.to_string();
    let lines: Vec<_> = text.split('\n').map(sanitize).collect();
    io::stderr().write_all(lines.join("\n").as_bytes()).ok();
}

/// Returns the exit code of a command that has ended with `code`. If its output was lost, for example on a full disk,
/// reports that, and never returns success.
pub fn check_output(code: ExitCode) -> ExitCode {
    let Some(error) = OUTPUT_ERROR.get() else { return code };
    errln!("tallykeep: {error}");
    if code == ExitCode::SUCCESS { error.exit_code() } else { code }
}

/// Serializes the body of a request, and omits its null fields at any depth, which stand for omitted options. Types
/// that nodes also encode in binary cannot omit them with `skip_serializing_if`.
pub(crate) fn to_body(value: &impl Serialize) -> String {
    fn omit_nulls(value: &mut serde_json::Value) {
        if let Some(fields) = value.as_object_mut() {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(omit_nulls);
        }
    }

    let mut body = serde_json::json!(value);
    omit_nulls(&mut body);
    body.to_string()
}

/// Serializes a body of the API, or the result of a command, as one line of JSON.
pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value)
        .expect("these types have only string keys, so they serialize to JSON")
}

/// The option `--json`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Output {
    /// Print the result as JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

/// Prints `value` as one line of JSON if `as_json` is set, and otherwise prints `text`.
pub(super) fn print_value(value: &impl Serialize, as_json: bool, text: &str) {
    if as_json { outln!("{}", to_json(value)) } else { out!("{text}") }
}

/// Prints the summary of a command as text, or as one line of JSON.
///
/// # Errors
/// If standard output cannot be written. A closed pipe is not an error.
pub fn print_summary(summary: &(impl Serialize + Display), as_json: bool) -> Result<(), Error> {
    let text = if as_json { to_json(summary) + "\n" } else { summary.to_string() };
    print(text.as_bytes()).map(drop)
}

/// Prints the raw JSON response if `as_json` is set, and otherwise the result of `text`. Returns false if standard
/// output is closed.
///
/// # Errors
/// See [`print()`].
pub(super) fn print_response(
    response: &Response,
    as_json: bool,
    text: impl FnOnce() -> String,
) -> Result<bool, Error> {
    match as_json {
        true => print(&[response.bytes(), &b"\n"[..]].concat()),
        false => print(text().as_bytes()),
    }
}

/// Creates a progress bar on stderr, from a template of [`indicatif`]. `length` is the total, if it is known.
///
/// # Panics
/// If the template is malformed.
pub fn progress_bar(template: &str, length: Option<u64>) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is well-formed");
    length.map_or_else(ProgressBar::no_length, ProgressBar::new).with_style(style)
}

/// Opens a file, or standard input for `-`. Returns the reader and the input's length in bytes, which is 0 if unknown.
pub(super) fn open_input(path: &Path) -> io::Result<(Box<dyn Read + Send>, u64)> {
    if path == Path::new("-") {
        return Ok((Box::new(io::stdin()), 0));
    }
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    Ok((Box::new(file), bytes))
}

/// Prompts the user to type `yes`, and returns true if they do. Returns false if standard input is not a terminal.
pub(super) fn ask_confirmation() -> bool {
    let mut line = String::new();
    io::stdin().is_terminal() && {
        err!("Type yes to continue: ");
        io::stdin().read_line(&mut line).is_ok() && line.trim() == "yes"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_the_same_text_wherever_it_is_split() {
        let mut terminal = Terminal { screen: Vec::new(), pending: Vec::new() };
        "日\u{202e}\r\n".bytes().for_each(|byte| terminal.write_all(&[byte]).unwrap());
        assert_eq!(String::from_utf8(terminal.screen).unwrap(), "日\\u202e\n");
    }

    #[test]
    fn text_is_truncated_by_display_width() {
        assert_eq!(truncate("abcdef", 6), "abcdef");
        assert_eq!(truncate("abcdefg", 6), "abcde…");
        assert_eq!(truncate("日本語日本", 6), "日本…");
        assert_eq!(truncate("e\u{301}e\u{301}e\u{301}", 2), "e\u{301}…");
    }

    #[test]
    fn table_columns_stay_aligned_with_wide_characters() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned);
        let mut table = Table::default();
        assert_eq!(
            table.format_rows([row(["A", "B", "C"]), row(["日本", "é", "x"])]),
            "A     B  C\n日本  é  x\n"
        );
        assert_eq!(table.format_rows([row(["a", "bcd", ""])]), "a     bcd\n");
        assert_eq!(table.format_rows([row(["a", "", "z"])]), "a          z\n");
    }
}
