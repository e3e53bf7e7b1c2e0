//! `tallykeep export`: writes the audit log to a file, either completely or not at all.
//!
//! A node that cannot complete an export closes the connection, and the export restarts at the next node. Restarting
//! works only for files, which get their final name at the end. Data written to standard output cannot be retracted.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget};
use tokio::signal::ctrl_c;

use tallykeep_client::{Client, Request, Stream};
use tallykeep_primitives::bounds::STREAM_STALL_TIMEOUT;
use tallykeep_runtime::partial::{PartialFile, check_overwrite};

use super::filters::Filters;
use super::import::Format;
use super::query::{warn_if_left_out, warn_if_partial};
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::{open_stdout, progress_bar, sanitize};
use crate::{CsvOptions, Error, errln, time, write_error};

/// Arguments of `tallykeep export`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The file to create, or - for standard output.
    ///
    /// It is called FILE.partial until the export is complete.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Format of the export. By default, it is inferred from the file extension, with JSON as the fallback.
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    csv: CsvOptions,
    /// Begin CSV with a byte order mark, which Excel needs to detect UTF-8.
    #[arg(long)]
    csv_bom: bool,
    /// Include the entries that are only in the archive, and export oldest first. Requires --since and --until.
    #[arg(long, requires_all = ["since", "until"], conflicts_with_all = ["bundle", "order"])]
    with_archive: bool,
    /// Export a whole log (by default the ledger) with everything that `tallykeep verify` needs to check it offline.
    #[arg(
        long,
        conflicts_with_all = ["format", "csv_escape", "csv_bom", "Conditions", "Refinements", "order"]
    )]
    bundle: bool,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    /// Restricts the command to one shard. By default, all shards are read.
    #[command(flatten)]
    target: Target,
    /// The nodes to query. The first available node sends the export.
    #[command(flatten)]
    nodes: Nodes,
    /// The filters that entries must match.
    #[command(flatten)]
    filters: Filters,
}

impl Format {
    /// Infers the format from a file's extension.
    fn from_extension(file: &Path) -> Option<Self> {
        match file.extension()?.to_str()? {
            "json" => Some(Self::Json),
            "csv" => Some(Self::Csv),
            "ndjson" | "jsonl" => Some(Self::Ndjson),
            _ => None,
        }
    }

    /// Converts the format to the client library's type.
    fn to_client_format(self, escape: bool) -> tallykeep_client::Format {
        match self {
            Self::Json => tallykeep_client::Format::Json,
            Self::Csv => tallykeep_client::Format::Csv { escape },
            Self::Ndjson => tallykeep_client::Format::Ndjson,
        }
    }
}

/// Exports the log. Progress and the result go to stderr.
///
/// # Errors
/// If the cluster rejects the filters, no node sends a complete export, or it cannot be written. A partial file is then
/// removed.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let format = match args.bundle {
        true => Format::Ndjson,
        false => args.format.or_else(|| Format::from_extension(&args.file)).unwrap_or(Format::Json),
    };
    let client_format = format.to_client_format(args.csv.escapes_formulas());
    let request = match (args.bundle, &args.target.binding) {
        (true, None) => Request::get(["ledger", "tlog", "bundle"]),
        (true, Some(_)) if args.target.has_object() => {
            args.target.route(Request::get(["tlog", "bundle"]))
        }
        (true, Some(_)) => {
            return Err(Error::Rejected(
                "a bundle contains one log: add --object or --object-id".to_owned(),
            ));
        }
        (false, _) => {
            let build =
                if args.with_archive { Request::export_with_archive } else { Request::export };
            let export = build(client_format, &args.filters.to_filter())?;
            args.target
                .route(export.parameters([("csvBom", args.csv_bom.then(|| "true".to_owned()))]))
        }
    };
    let bar = progress_bar("{spinner} {bytes}  {bytes_per_sec}  {elapsed}", None);
    let stall_timeout = match args.with_archive {
        true => tallykeep_client::Export::ARCHIVE_STALL_TIMEOUT,
        false => STREAM_STALL_TIMEOUT,
    };
    let client = args.nodes.client()?;
    let export = Export { client, request, format: client_format, stall_timeout, bar };
    if args.file == Path::new("-") {
        return export.print().await;
    }
    let failed = |source| Error::Write { path: args.file.clone(), source };
    check_overwrite(&args.file, args.force).map_err(failed)?;
    let mut partial = PartialFile::create(&args.file).map_err(failed)?;
    tokio::select! {
        saved = export.save_to_file(&mut partial.file, &args.file) => saved?,
        _ = ctrl_c() => return Err(failed(io::Error::new(ErrorKind::Interrupted, "interrupted"))),
    }
    let synced = partial.file.sync_all().and_then(|()| check_overwrite(&args.file, args.force));
    synced.and_then(|()| partial.finish()).map_err(failed)?;
    export.bar.finish_and_clear();
    let name = format!("{format:?}").to_lowercase();
    errln!("{}: {} of {name}", args.file.display(), HumanBytes(export.bar.position()));
    Ok(ExitCode::SUCCESS)
}

struct Export {
    client: Client,
    request: Request,
    format: tallykeep_client::Format,
    stall_timeout: Duration,
    /// Counts the bytes that the current attempt has written.
    bar: ProgressBar,
}

impl Export {
    /// Writes the export to `file`, whose name is `path`. An interrupted export is restarted, with at most one attempt
    /// per node.
    async fn save_to_file(&self, file: &mut File, path: &Path) -> Result<(), Error> {
        let mut left = self.client.nodes().count();
        while let Some(interruption) = self.stream_to(file, path).await? {
            left -= 1;
            if left == 0 {
                let what = "no node sent the complete export; nothing was saved";
                return Err(Error::from_client_error(&interruption, what));
            }
            self.bar.reset();
            file.set_len(0).and_then(|()| file.rewind()).map_err(write_error(path))?;
        }
        Ok(())
    }

    /// Writes the export to standard output. An interrupted export is not restarted, because the output cannot be
    /// retracted.
    async fn print(&self) -> Result<ExitCode, Error> {
        // The bar erases its line, which it would share with any output that reaches the terminal, also through a pipe.
        if !Path::new("/dev/stdout").is_file() {
            self.bar.set_draw_target(ProgressDrawTarget::hidden());
        }
        match self.stream_to(&mut open_stdout(), Path::new("standard output")).await {
            Ok(None) => self.bar.finish_and_clear(),
            Ok(Some(interruption)) => {
                let what = "the export was interrupted; the output is incomplete";
                return Err(Error::from_client_error(&interruption, what));
            }
            Err(Error::Write { source, .. }) if source.kind() == ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Streams the export from the first available node to `writer`, whose name is `path`. If the node or the
    /// connection fails after the export has begun, returns that failure.
    async fn stream_to(
        &self,
        writer: &mut impl Write,
        path: &Path,
    ) -> Result<Option<tallykeep_client::Error>, Error> {
        let stream = self.client.stream(&self.request).await?.stall_timeout(self.stall_timeout);
        self.bar.suspend(|| warn_of_omissions(&stream));
        let mut export = tallykeep_client::Export::new(stream, self.format);
        self.bar.suspend(|| warn_if_partial(export.expired_until_ms(), export.archived_until_ms()));
        while let Some(part) = export.next().await.transpose() {
            let part = match part {
                Ok(part) => part,
                // The other nodes would read the same archive.
                Err(error) if error.kind() == tallykeep_client::ErrorKind::Server => {
                    return Err(Error::Rejected(sanitize(&error.to_string()).into()));
                }
                Err(error) => return Ok(Some(error)),
            };
            writer.write_all(&part).map_err(write_error(path))?;
            self.bar.inc(part.len() as u64);
        }
        writer.flush().map_err(write_error(path))?;
        Ok(None)
    }
}

/// Warns of the entries that an export leaves out.
fn warn_of_omissions(stream: &Stream) {
    let parse_header = |name| stream.header(name)?.parse::<u64>().ok();
    warn_if_left_out(parse_header("x-denials-left-out"));
    if let Some(at) = parse_header("x-restore-time").map(time::format_millis) {
        errln!(
            "warning: the cluster was restored at {at}, and this export lacks any entries that were lost then, even if \
             the archive has them. See docs/guide/search-archive.md#export-archived-entries"
        );
    }
    if let Some(count) = parse_header("x-redacted-omitted") {
        errln!(
            "warning: up to {count} entries of this period are redacted, so the filter cannot match them"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_export_format_is_inferred_from_the_file_extension() {
        let infer = |name| Format::from_extension(Path::new(name));
        assert_eq!(infer("a.csv"), Some(Format::Csv));
        assert_eq!(infer("b/a.b.jsonl"), Some(Format::Ndjson));
        assert_eq!(infer("a.json"), Some(Format::Json));
        assert_eq!(
            (infer("a"), infer("-"), infer(".csv"), infer("a.gz")),
            (None, None, None, None)
        );
    }
}
