//! `tallykeep import`: loads the rows of a table or an export into the audit log, with their ids and times.
//!
//! The files are read once, in bounded memory, and sorted together by time and id, because each entry that is out of order
//! begins a new sorted run, and a day may have only 256 (`machine/audit/import.rs`). Meanwhile the cluster validates every
//! row, so that an invalid row is found before anything is loaded. Then the entries are sent, one request after the other.
//! Each request can be retried at any node, because existing entries are not added twice.

mod columns;
mod csv;
mod json;
mod preview;
mod rows;
mod send;
mod sort;
mod summary;
#[cfg(test)]
mod tests;
mod text;
mod values;

use std::io::{self, Read};
use std::path::PathBuf;
use std::process::ExitCode;

use encoding_rs::Encoding;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;

use crate::bounds::{IMPORT_BATCH_BYTES, IMPORT_SORT_BYTES, IMPORT_TIMEOUT};
use crate::terminal::{Output, open_input, print_summary, progress_bar};
use crate::{CsvEscape, Endpoints, Error, exit};

pub use rows::Format;
pub use summary::{Input, Summary};

use rows::Row;
use send::{Pass, Sender};
use sort::{SortEntry, Sorter};

/// Arguments of `tallykeep import`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The files, in any order, or - for standard input.
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The binding to import into. The default is the one that `/log` writes to.
    #[arg(long, value_name = "BINDING")]
    pub binding: Option<String>,
    /// Format of the files. By default, it is detected from the content.
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// Encoding of the files that have no byte order mark, such as windows-1252.
    #[arg(long, default_value = "utf-8", value_parser = text::parse_encoding)]
    pub encoding: &'static Encoding,
    /// The columns that become the fields of an entry.
    #[command(flatten)]
    pub rules: columns::Rules,
    /// How the cells of CSV with tallykeep's column names are escaped, as in the X-Csv-Escape header of the export.
    #[arg(long, value_enum, default_value = "apostrophe-v1")]
    pub csv_escape: CsvEscape,
    /// Skip invalid rows. By default, one invalid row stops the whole import.
    #[arg(long)]
    pub skip_invalid: bool,
    /// Skip entries that are older than the retention period without failing.
    ///
    /// Without this option, the exit code is 1 if there are any.
    #[arg(long, conflicts_with = "keep_expired")]
    pub skip_expired: bool,
    /// Also import entries that are older than the retention.
    ///
    /// Days with such entries are kept for one full retention period from now.
    #[arg(long)]
    pub keep_expired: bool,
    /// Show the result, the first entry and the range of dates, without importing anything.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    output: Output,
    /// The nodes to send the entries to. Any available node accepts them.
    #[command(flatten)]
    pub endpoints: Endpoints,
}

/// Imports the files and prints the summary. The exit code is 0 if every row is in the log, or was skipped because of
/// `--skip-invalid` or `--skip-expired`. Progress and errors of individual rows go to stderr.
///
/// # Errors
/// If a file cannot be read or is incomplete; nothing has been imported then. If no node responds in time; only the
/// oldest entries may have been imported then.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let start = Instant::now();
    let client = args.endpoints.client(IMPORT_TIMEOUT)?;
    let mut sender = Sender::new(&client, &args);
    let mut sorter = Sorter::new(IMPORT_SORT_BYTES);
    for (file, path) in args.files.iter().enumerate() {
        let failed = |source| Error::File { path: path.clone(), source };
        let (input, bytes) = open_input(path).map_err(failed)?;
        sender.bar =
            progress_bar("{bar:40} {bytes}/{total_bytes}  {bytes_per_sec}  {elapsed}", Some(bytes));
        let (batches, sorting) = spawn_reader(sender.bar.wrap_read(input), file, sorter, &args);
        send_all(&mut sender, batches).await?;
        let format;
        (format, sorter) = sorting.await.map_err(io::Error::other).flatten().map_err(failed)?;
        sender.summary.files.push(Input { file: path.clone(), format });
    }
    if sender.summary.invalid == 0 || args.skip_invalid {
        sender.pass = Pass::Load;
        let template = "{bar:40} {pos}/{len} entries  {per_sec}  {elapsed}";
        sender.bar = progress_bar(template, Some(sender.validated));
        let (batches, merging) = spawn_merger(sorter);
        send_all(&mut sender, batches).await?;
        let merged = merging.await.map_err(io::Error::other).flatten();
        // If a quota stopped the import, the merge fails only because its receiver was dropped.
        if sender.summary.over_quota == 0 {
            merged.map_err(|source| Error::File { path: std::env::temp_dir(), source })?;
        }
    }
    let summary = sender.summary.finish(&args, start.elapsed());
    print_summary(&summary, args.output.json)?;
    Ok(exit::from_success(summary.is_complete))
}

/// The rows of one request, each with the index of its file among the arguments.
type Batch = Vec<(usize, Row)>;
type Batches = mpsc::Receiver<Batch>;

async fn send_all(sender: &mut Sender<'_>, mut batches: Batches) -> Result<(), Error> {
    while let Some(batch) = batches.recv().await {
        sender.send(batch).await?;
        sender.report_progress();
        // Stop when a quota is exceeded, so that a repeated import continues in sorted order.
        if sender.summary.over_quota > 0 {
            break;
        }
    }
    sender.bar.finish_and_clear();
    Ok(())
}

/// Reads a file on a separate thread, and adds its entries to `sorter`. Returns a channel of the rows in file
/// order, and a task that yields the file's format and the sorter.
fn spawn_reader(
    input: impl Read + Send + 'static,
    file_index: usize,
    mut sorter: Sorter,
    args: &Args,
) -> (Batches, JoinHandle<io::Result<(Format, Sorter)>>) {
    let args = args.clone();
    let (mut batcher, batches) = Batcher::new();
    let reading = spawn_blocking(move || {
        let format = rows::read_rows(input, &args, &mut |row| {
            if let Ok(entry) = &row.entry {
                sorter.push(SortEntry::new(file_index, row.number, entry.clone()))?;
            }
            batcher.push(file_index, row)
        })?;
        batcher.flush()?;
        Ok((format, sorter))
    });
    (batches, reading)
}

/// Merges the sorter's entries on a separate thread, and returns a channel that yields them in order.
fn spawn_merger(sorter: Sorter) -> (Batches, JoinHandle<io::Result<()>>) {
    let (mut batcher, batches) = Batcher::new();
    let merging = spawn_blocking(move || {
        for entry in sorter.finish()? {
            let SortEntry { at_ms, id, file, number, text } = entry?;
            let entry = rows::Entry { at_ms, id, text, ..rows::Entry::default() };
            batcher.push(file, Row { number, entry: Ok(entry) })?;
        }
        batcher.flush()
    });
    (batches, merging)
}

/// Collects rows into batches.
struct Batcher {
    rows: Batch,
    bytes: usize,
    sender: mpsc::Sender<Batch>,
}

impl Batcher {
    fn new() -> (Self, Batches) {
        let (to, batches) = mpsc::channel(2);
        (Self { rows: Vec::new(), bytes: 0, sender: to }, batches)
    }

    fn push(&mut self, file_index: usize, row: Row) -> io::Result<()> {
        let bytes = row.entry.as_ref().map_or(0, |entry| entry.text.len() + 1);
        if self.rows.len() == BATCH_ITEMS_MAX || self.bytes + bytes > IMPORT_BATCH_BYTES {
            self.flush()?;
        }
        self.bytes += bytes;
        self.rows.push((file_index, row));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let rows = std::mem::take(&mut self.rows);
        if rows.is_empty() {
            return Ok(());
        }
        // The receiver is dropped after a request fails. The sending side reports that failure.
        self.sender.blocking_send(rows).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
