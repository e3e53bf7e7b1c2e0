//! `tallykeep export`: writes the audit log to a file, either completely or not at all.
//!
//! A node that cannot complete an export closes the connection, and the export restarts at the next node. Restarting
//! works only for files, which get their final name at the end. Data written to standard output cannot be retracted.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use indicatif::{HumanBytes, ProgressBar};
use tokio::signal::ctrl_c;

use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounds::STREAM_STALL_TIMEOUT;
use tallykeep_runtime::partial::{PartialFile, check_overwrite};

use super::filters::Filters;
use super::import::{CsvEscape, Format};
use super::query::warn_if_archived;
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::progress_bar;
use crate::{Error, errln};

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
    /// How to escape CSV cells that a spreadsheet could execute as formulas.
    #[arg(long, value_enum, default_value = "apostrophe-v1")]
    csv_escape: CsvEscape,
    /// Export a whole log (by default the ledger) with everything that `tallykeep verify` needs to check it offline.
    #[arg(
        long,
        conflicts_with_all = ["format", "csv_escape", "kind", "action", "user", "ip", "tenant", "detail", "since", "until"]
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
    let client_format = format.to_client_format(args.csv_escape != CsvEscape::None);
    let request = match (args.bundle, args.target.binding.is_some()) {
        (true, false) => Request::get(["ledger", "tlog", "bundle"]),
        (true, true) => args.target.route(Request::get(["tlog", "bundle"])),
        (false, _) => args.target.route(Request::export(client_format, &args.filters.to_filter())?),
    };
    let bar = progress_bar("{spinner} {bytes}  {bytes_per_sec}  {elapsed}", None);
    let export = Export { client: args.nodes.client()?, request, format: client_format, bar };
    if args.file == Path::new("-") {
        return export.print().await;
    }
    let failed = |source| Error::Write { path: args.file.clone(), source };
    check_overwrite(&args.file, args.force).map_err(failed)?;
    let mut partial = PartialFile::create(&args.file).map_err(failed)?;
    let bytes = tokio::select! {
        saved = export.save_to_file(&mut partial.file) => saved?.map_err(failed)?,
        _ = ctrl_c() => return Err(failed(io::Error::new(ErrorKind::Interrupted, "interrupted"))),
    };
    let synced = partial.file.sync_all().and_then(|()| check_overwrite(&args.file, args.force));
    synced.and_then(|()| partial.finish()).map_err(failed)?;
    export.bar.finish_and_clear();
    let name = format!("{format:?}").to_lowercase();
    errln!("{}: {} of {name}", args.file.display(), HumanBytes(bytes));
    Ok(ExitCode::SUCCESS)
}

struct Export {
    client: Client,
    request: Request,
    format: tallykeep_client::Format,
    bar: ProgressBar,
}

/// The reason why an export is incomplete.
enum ExportError {
    /// No node started to send the export.
    NotStarted(Error),
    /// The node or the connection failed during the export.
    Interrupted(tallykeep_client::Error),
    /// The output cannot be written.
    Write(io::Error),
}

impl Export {
    /// Writes the export to `file` and returns its length in bytes. An interrupted export is restarted, with at most
    /// one attempt per node.
    async fn save_to_file(&self, file: &mut File) -> Result<io::Result<u64>, Error> {
        let mut left = self.client.nodes().count();
        loop {
            left -= 1;
            match self.stream_to(file).await {
                Ok(bytes) => return Ok(Ok(bytes)),
                Err(ExportError::NotStarted(error)) => return Err(error),
                Err(ExportError::Write(error)) => return Ok(Err(error)),
                Err(ExportError::Interrupted(error)) if left == 0 => {
                    let what = "no node sent the complete export; nothing was saved";
                    return Err(Error::from_client_error(&error, what));
                }
                Err(ExportError::Interrupted(_)) => self.bar.reset(),
            }
            if let Err(error) = file.set_len(0).and_then(|()| file.seek(SeekFrom::Start(0))) {
                return Ok(Err(error));
            }
        }
    }

    /// Writes the export to standard output. An interrupted export is not restarted, because the output cannot be
    /// retracted.
    async fn print(&self) -> Result<ExitCode, Error> {
        match self.stream_to(&mut io::stdout()).await {
            Ok(_) => self.bar.finish_and_clear(),
            Err(ExportError::NotStarted(error)) => return Err(error),
            Err(ExportError::Write(error)) if error.kind() == ErrorKind::BrokenPipe => {}
            Err(ExportError::Write(source)) => {
                return Err(Error::Write { path: "standard output".into(), source });
            }
            Err(ExportError::Interrupted(error)) => {
                let what = "the export was interrupted; the output is incomplete";
                return Err(Error::from_client_error(&error, what));
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Streams the export from the first available node to `writer`. Returns the length in bytes.
    async fn stream_to(&self, writer: &mut impl Write) -> Result<u64, ExportError> {
        let begun = self.client.stream(&self.request).await;
        let stream = begun.map_err(|error| ExportError::NotStarted(error.into()))?;
        let mut export =
            tallykeep_client::Export::new(stream.stall_timeout(STREAM_STALL_TIMEOUT), self.format);
        self.bar.suspend(|| warn_if_archived(export.archived_until_ms()));
        let mut bytes = 0;
        while let Some(part) = export.next().await.map_err(ExportError::Interrupted)? {
            writer.write_all(&part).map_err(ExportError::Write)?;
            bytes += part.len() as u64;
            self.bar.set_position(bytes);
        }
        writer.flush().map_err(ExportError::Write)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_inferred_from_the_extension() {
        let of = |name| Format::from_extension(Path::new(name));
        assert_eq!(of("a.csv"), Some(Format::Csv));
        assert_eq!(of("b/a.b.jsonl"), Some(Format::Ndjson));
        assert_eq!(of("a.json"), Some(Format::Json));
        assert_eq!((of("a"), of("-"), of(".csv"), of("a.gz")), (None, None, None, None));
    }
}
