//! `tallykeep query --follow`: prints the feed of new entries, and saves the feed position in a file.
//!
//! The position is saved after the entries before it are written. A crash between the two steps therefore repeats one
//! page, but never skips one.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::select;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use tallykeep_api_types::FeedPage;
use tallykeep_client::{Client, Filter, Request};
use tallykeep_runtime::partial::PartialFile;

use super::query::Printer;
use crate::bounds::{COMMAND_PAGE_ENTRIES, FOLLOW_RETRY_INTERVAL, FOLLOW_WAIT_MAX};
use crate::nodes::Nodes;
use crate::terminal::{self, sanitize, to_body};
use crate::{Error, errln, write_error};

/// Arguments of `tallykeep query --follow`.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Following")]
pub(crate) struct FollowArgs {
    /// Print the entries of all logs of the binding in commit order, and wait for new ones.
    ///
    /// With `--json`, each line is `{"log":NAME,"entry":ENTRY}`. While no node responds, the command keeps retrying.
    #[arg(long, group = "which object", conflicts_with_all = ["max", "all", "cursor", "order"])]
    pub(crate) follow: bool,
    /// Resume at the position in this file, and keep the file up to date.
    #[arg(long, value_name = "FILE", requires = "follow")]
    position: Option<PathBuf>,
    /// Where to start if there is no position yet. The default is the oldest entry.
    #[arg(long, value_enum, requires = "follow")]
    start: Option<Start>,
}

/// Where `tallykeep query --follow` starts reading the feed if no cursor has been saved.
#[derive(Clone, Copy, Debug, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Start {
    /// At the oldest entry.
    Oldest,
    /// After the newest entry.
    Now,
}

/// The body of `POST /feed`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FeedRequest {
    #[serde(flatten)]
    filter: Value,
    limit: u64,
    start: Option<Start>,
    cursor: Option<String>,
    wait_ms: u64,
}

/// Prints entries until SIGINT or SIGTERM arrives, or standard output is closed.
///
/// # Errors
/// If the cluster rejects the request or the position, or a file or the output cannot be used.
pub(crate) async fn run(
    FollowArgs { position, start, .. }: FollowArgs,
    nodes: &Nodes,
    binding: Option<&str>,
    filter: Filter,
    mut printer: Printer,
) -> Result<ExitCode, Error> {
    let client = nodes.client()?;
    let listen = |kind| {
        signal(kind).map_err(|error| Error::Setting(format!("cannot handle signals: {error}")))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let cursor = position.as_deref().map(load_cursor).transpose()?.flatten();
    // Check this even without a cursor: the last run may have crashed while printing its first page.
    if position.is_some() && output_needs_newline() {
        terminal::print(b"\n")?;
    }
    if cursor.is_some() && filter.start_time_ms.is_some() {
        errln!(
            "warning: --since also skips unread entries after the saved position, such as imports with older times"
        );
    }
    let mut filter = json!(filter);
    // A feed has only one order.
    filter.as_object_mut().expect("a filter is an object").remove("order");
    // The first request does not wait for entries, so that a position can be saved immediately.
    let mut body = FeedRequest { filter, limit: COMMAND_PAGE_ENTRIES, start, cursor, wait_ms: 0 };
    loop {
        // Create the file before printing, so that nothing is printed if the position cannot be saved.
        let create = |path| PartialFile::create(path).map_err(write_error(path));
        let file = position.as_deref().map(create).transpose()?;
        let page = select! {
            biased;
            _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
            _ = terminate.recv() => return Ok(ExitCode::SUCCESS),
            page = fetch_page(&client, binding, &body) => page?,
        };
        if !terminal::print(printer.format_feed(&page.entries).as_bytes())? {
            return Ok(ExitCode::SUCCESS);
        }
        let is_new = body.cursor.as_ref() != Some(&page.cursor);
        if is_new && let Some((file, path)) = file.zip(position.as_deref()) {
            sync_output()?;
            save_cursor(file, &page.cursor).map_err(write_error(path))?;
        }
        body.cursor = Some(page.cursor);
        body.wait_ms = (nodes.timeout / 4).min(FOLLOW_WAIT_MAX).as_millis() as u64;
    }
}

/// Fetches the next page of the feed. Retries indefinitely unless the cluster rejects the request.
async fn fetch_page(
    client: &Client,
    binding: Option<&str>,
    body: &FeedRequest,
) -> Result<FeedPage, Error> {
    let json = to_body(body);
    let binding = [("binding", binding.map(str::to_owned))];
    let request = Request::post(["feed"], json).repeatable().parameters(binding);
    loop {
        let error = match client.call(&request).await.and_then(|response| response.json()) {
            Ok(page) => return Ok(page),
            Err(error) => error,
        };
        let said = sanitize(&error.to_string()).into_owned();
        match Error::from(error) {
            Error::Cluster(_) => errln!("cannot read the feed, trying again: {said}"),
            other => return Err(other),
        }
        sleep(FOLLOW_RETRY_INTERVAL).await;
    }
}

/// Reads the saved feed cursor from the `--position` file. Returns `None` if the file does not exist.
fn load_cursor(path: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::File { path: path.to_owned(), source }),
    }
}

/// Writes `cursor`, and atomically replaces the `--position` file.
fn save_cursor(mut partial: PartialFile, cursor: &str) -> io::Result<()> {
    writeln!(partial.file, "{cursor}")?;
    partial.file.sync_all()?;
    partial.finish()
}

/// Returns a handle to standard output if it is a regular file.
fn stdout_as_file() -> io::Result<Option<File>> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    Ok(output.metadata()?.is_file().then_some(output))
}

/// Returns true if standard output is a file whose last line is unterminated or unreadable. The next entry must then
/// start on a new line.
fn output_needs_newline() -> bool {
    let Ok(Some(output)) = stdout_as_file() else { return false };
    let is_cut = || -> io::Result<bool> {
        let Some(last) = output.metadata()?.len().checked_sub(1) else { return Ok(false) };
        let mut byte = [0];
        // Reopen the file, because a shell opens it only for writing.
        File::open("/dev/stdout")?.read_exact_at(&mut byte, last)?;
        Ok(byte != *b"\n")
    };
    is_cut().unwrap_or(true)
}

/// Syncs standard output to disk if it is a file. Otherwise a power failure could lose printed entries that the saved
/// cursor has already passed.
fn sync_output() -> Result<(), Error> {
    let synced = stdout_as_file().and_then(|file| file.map_or(Ok(()), |file| file.sync_data()));
    synced.map_err(|source| Error::Write { path: "standard output".into(), source })
}
