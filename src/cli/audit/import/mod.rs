//! `tallykeep import`: loads the entries of an export into the audit log, with their ids and times.
//!
//! The files are read once, in bounded memory, and sorted together by time and id, because a shard accepts imported entries only
//! in that order (`machine/audit/import.rs`). Meanwhile the cluster validates every row, so that an invalid row is found
//! before anything is loaded. Then the entries are sent, one request after the other. Each request can be retried at
//! any node, because existing entries are not added twice.

mod csv;
mod json;
mod rows;
mod send;
mod sort;
mod summary;

use std::io::{self, Read};
use std::path::PathBuf;
use std::process::ExitCode;

use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;

use crate::bounds::{IMPORT_BATCH_BYTES, IMPORT_SORT_BYTES, IMPORT_TIMEOUT};
use crate::terminal::{open_input, print_summary, progress_bar};
use crate::{Endpoints, Error, exit};

pub use rows::{CsvEscape, Format};
pub use summary::{Input, Summary};

use rows::Row;
use send::{Pass, Sender, Tally};
use sort::{Numbered, Sorter};

/// Arguments of `tallykeep import`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The exported files, in any order, or - for standard input.
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Format of the files; by default it is detected from the content.
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// How CSV cells are escaped, as in the X-Csv-Escape header of the export.
    #[arg(long, value_enum, default_value = "apostrophe-v1")]
    pub csv_escape: CsvEscape,
    /// Skip invalid rows; by default, one invalid row stops the whole import.
    #[arg(long)]
    pub skip_bad: bool,
    /// Accept that entries older than the retention are skipped.
    ///
    /// Without this option, the exit code is 1 if there are any.
    #[arg(long, conflicts_with = "keep_expired")]
    pub skip_expired: bool,
    /// Also import entries that are older than the retention.
    ///
    /// Days with such entries are kept for one more retention from now on.
    #[arg(long)]
    pub keep_expired: bool,
    /// Print what the import would print, and import nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Print the summary as JSON.
    #[arg(long)]
    pub json: bool,
    /// The nodes, of which one that answers takes the entries.
    #[command(flatten)]
    pub endpoints: Endpoints,
}

/// Imports the files and prints the summary. Exit 0 when every row is in the log, or was skipped because of `--skip-bad`
/// or `--skip-expired`.
///
/// # Errors
/// As [`import`].
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let json = args.json;
    let summary = import(args).await?;
    print_summary(&summary, json)?;
    Ok(exit::of(summary.is_whole))
}

/// Imports the files. Progress and complaints about single rows go to stderr.
///
/// # Errors
/// If a file cannot be read or is incomplete: then nothing was loaded. Or if no node answers in time: then the
/// entries up to some point in time are loaded.
pub async fn import(args: Args) -> Result<Summary, Error> {
    let began = Instant::now();
    let client = args.endpoints.client(IMPORT_TIMEOUT)?;

    let mut sender = Sender::new(&client, &args, Pass::Validate);
    let (mut inputs, mut sorter) = (Vec::new(), Sorter::new(IMPORT_SORT_BYTES));
    for (file, path) in args.files.iter().enumerate() {
        let failed = |source| Error::File { path: path.clone(), source };
        let (input, bytes) = open_input(path).map_err(failed)?;
        sender.bar =
            progress_bar("{bar:40} {bytes}/{total_bytes}  {bytes_per_sec}  {elapsed}", Some(bytes));
        let (batches, sorting) = read(sender.bar.wrap_read(input), file, sorter, &args);
        send_all(&mut sender, batches).await?;
        let format;
        (format, sorter) = sorting.await.map_err(io::Error::other).flatten().map_err(failed)?;
        inputs.push(Input { file: path.clone(), format });
    }
    let checked = sender.tally;
    if checked.bad > 0 && !args.skip_bad {
        return Ok(Summary::new(&args, inputs, checked, Tally::default(), began.elapsed()));
    }

    let mut sender = Sender::new(&client, &args, Pass::Load);
    sender.bar = progress_bar(
        "{bar:40} {pos}/{len} entries  {per_sec}  {elapsed}",
        Some(checked.readable()),
    );
    let (batches, merging) = merge(sorter);
    send_all(&mut sender, batches).await?;
    let loaded = sender.tally;
    let merged = merging.await.map_err(io::Error::other).flatten();
    // At a full quota, nobody takes the rest.
    if loaded.full == 0 {
        merged.map_err(|source| Error::File { path: std::env::temp_dir(), source })?;
    }
    Ok(Summary::new(&args, inputs, checked, loaded, began.elapsed()))
}

/// The rows of one request, each with the position of its file among the arguments.
type Batch = Vec<(usize, Row)>;
type Batches = mpsc::Receiver<Batch>;

async fn send_all(sender: &mut Sender<'_>, mut batches: Batches) -> Result<(), Error> {
    while let Some(batch) = batches.recv().await {
        sender.send(batch).await?;
        // Stops at a full quota. If smaller entries after this one were added, this one could never be imported.
        if sender.tally.full > 0 {
            break;
        }
    }
    sender.bar.finish_and_clear();
    Ok(())
}

/// Reads a file on a separate thread. Returns its rows in the order of the file and, at the end, its format and the
/// sorter with its entries.
fn read(
    input: impl Read + Send + 'static,
    file: usize,
    mut sorter: Sorter,
    args: &Args,
) -> (Batches, JoinHandle<io::Result<(Format, Sorter)>>) {
    let (format, escape) = (args.format, args.csv_escape);
    let (mut gather, batches) = Batcher::new();
    let reading = spawn_blocking(move || {
        let format = rows::read(input, format, escape, &mut |row| {
            if let Ok(entry) = &row.entry {
                sorter.push(Numbered::new(file, row.number, entry.clone()))?;
            }
            gather.push(file, row)
        })?;
        gather.flush()?;
        Ok((format, sorter))
    });
    (batches, reading)
}

/// Returns the entries in order, from a separate thread.
fn merge(sorter: Sorter) -> (Batches, JoinHandle<io::Result<()>>) {
    let (mut gather, batches) = Batcher::new();
    let merging = spawn_blocking(move || {
        for entry in sorter.finish()? {
            let Numbered { at_ms, id, file, number, text } = entry?;
            gather.push(file, Row { number, entry: Ok(rows::Entry { at_ms, id, text }) })?;
        }
        gather.flush()
    });
    (batches, merging)
}

/// Collects rows into batches.
struct Batcher {
    rows: Batch,
    bytes: usize,
    to: mpsc::Sender<Batch>,
}

impl Batcher {
    fn new() -> (Self, Batches) {
        let (to, batches) = mpsc::channel(2);
        (Self { rows: Vec::new(), bytes: 0, to }, batches)
    }

    fn push(&mut self, file: usize, row: Row) -> io::Result<()> {
        let bytes = row.entry.as_ref().map_or(0, |entry| entry.text.len() + 1);
        if self.rows.len() == BATCH_ITEMS_MAX || self.bytes + bytes > IMPORT_BATCH_BYTES {
            self.flush()?;
        }
        self.bytes += bytes;
        self.rows.push((file, row));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let rows = std::mem::take(&mut self.rows);
        if rows.is_empty() {
            return Ok(());
        }
        // The receiver is gone once a request has failed. That error is reported where it happened.
        self.to.blocking_send(rows).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
