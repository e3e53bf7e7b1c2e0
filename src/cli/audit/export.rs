//! `tallykeep export`: the audit log in a file, whole or not at all.
//!
//! A node that cannot complete an export closes the connection. The export then starts again at the next node. This
//! works only for files, which get their names at the end: standard output cannot be taken back.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use indicatif::{HumanBytes, ProgressBar};
use tokio::signal::ctrl_c;

use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounds::STREAM_STALL_TIMEOUT;
use tallykeep_runtime::partial::{Partial, check_free};

use super::filters::Filters;
use super::query::note_archived;
use crate::nodes::Nodes;
use crate::target::Target;
use crate::terminal::progress_bar;
use crate::{Error, exit};

/// Arguments of `tallykeep export`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The file to create, or - for standard output.
    ///
    /// It is called FILE.partial until the export is complete.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Format of the export; by default that of the file's extension, or else JSON.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Do not escape CSV cells that a spreadsheet could run.
    ///
    /// By default, such cells begin with an apostrophe.
    #[arg(long)]
    csv_unescaped: bool,
    /// Export a whole log, with what `tallykeep verify` needs to check it without a node; by default the ledger.
    #[arg(
        long,
        conflicts_with_all = ["format", "csv_unescaped", "kind", "action", "user", "ip", "tenant", "detail", "since", "until"]
    )]
    bundle: bool,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    /// One day's shard, if not all.
    #[command(flatten)]
    target: Target,
    /// The nodes, of which the first that can sends the export.
    #[command(flatten)]
    nodes: Nodes,
    /// Which entries.
    #[command(flatten)]
    filters: Filters,
}

/// How entries are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// `{"entries":[…],"count":n}`.
    Json,
    /// RFC 4180, with a header line.
    Csv,
    /// One entry per line.
    Ndjson,
}

impl Format {
    /// The format of a file, by its extension.
    fn of(file: &Path) -> Option<Self> {
        match file.extension()?.to_str()? {
            "json" => Some(Self::Json),
            "csv" => Some(Self::Csv),
            "ndjson" | "jsonl" => Some(Self::Ndjson),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Csv => "csv",
            Self::Ndjson => "ndjson",
        }
    }

    /// The format for the client library.
    fn of_cluster(self, escape: bool) -> tallykeep_client::Format {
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
        false => args.format.or_else(|| Format::of(&args.file)).unwrap_or(Format::Json),
    };
    let of_cluster = format.of_cluster(!args.csv_unescaped);
    let request = match (args.bundle, args.target.is_given()) {
        (true, false) => Request::get(["ledger", "tlog", "bundle"]),
        (true, true) => args.target.address(Request::get(["tlog", "bundle"])),
        (false, _) => args.target.address(Request::export(of_cluster, &args.filters.filter())?),
    };
    let bar = progress_bar("{spinner} {bytes}  {bytes_per_sec}  {elapsed}", None);
    let export = Export { client: args.nodes.client()?, request, format: of_cluster, bar };
    if args.file == Path::new("-") {
        return export.print().await;
    }
    let failed = |source| Error::Write { path: args.file.clone(), source };
    check_free(&args.file, args.force).map_err(failed)?;
    let mut partial = Partial::create(&args.file).map_err(failed)?;
    let bytes = tokio::select! {
        saved = export.save(&mut partial.file) => saved?.map_err(failed)?,
        _ = ctrl_c() => return Err(failed(io::Error::new(ErrorKind::Interrupted, "interrupted"))),
    };
    let synced = partial.file.sync_all().and_then(|()| check_free(&args.file, args.force));
    synced.and_then(|()| partial.finish()).map_err(failed)?;
    export.bar.finish_and_clear();
    eprintln!("{}: {} of {}", args.file.display(), HumanBytes(bytes), format.name());
    Ok(ExitCode::from(exit::DONE))
}

struct Export {
    client: Client,
    request: Request,
    format: tallykeep_client::Format,
    bar: ProgressBar,
}

/// Why an export is incomplete.
enum Cut {
    /// No node began to send it.
    Unbegun(Error),
    /// The node or the connection broke it off.
    Broken(tallykeep_client::Error),
    /// The output cannot be written.
    Unwritten(io::Error),
}

impl Export {
    /// Copies the export into the file, and returns its length in bytes. After a broken export it starts again, with as
    /// many attempts as there are nodes.
    async fn save(&self, file: &mut File) -> Result<io::Result<u64>, Error> {
        let mut left = self.client.nodes().count();
        loop {
            left -= 1;
            match self.copy(file).await {
                Ok(bytes) => return Ok(Ok(bytes)),
                Err(Cut::Unbegun(error)) => return Err(error),
                Err(Cut::Unwritten(error)) => return Ok(Err(error)),
                Err(Cut::Broken(error)) if left == 0 => {
                    let what = "no node sent the complete export; nothing was saved";
                    return Err(Error::of_call(&error, what));
                }
                Err(Cut::Broken(_)) => self.bar.reset(),
            }
            if let Err(error) = file.set_len(0).and_then(|()| file.seek(SeekFrom::Start(0))) {
                return Ok(Err(error));
            }
        }
    }

    /// Copies the export to standard output. It cannot start again, because the output cannot be taken back.
    async fn print(&self) -> Result<ExitCode, Error> {
        match self.copy(&mut io::stdout()).await {
            Ok(_) => {
                self.bar.finish_and_clear();
                Ok(ExitCode::from(exit::DONE))
            }
            Err(Cut::Unbegun(error)) => Err(error),
            Err(Cut::Unwritten(error)) if error.kind() == ErrorKind::BrokenPipe => {
                Ok(ExitCode::from(exit::DONE))
            }
            Err(Cut::Unwritten(source)) => {
                Err(Error::Write { path: "standard output".into(), source })
            }
            Err(Cut::Broken(error)) => {
                let what = "the export was interrupted; the output is incomplete";
                Err(Error::of_call(&error, what))
            }
        }
    }

    /// Copies the export of the first node that starts one. Returns its length in bytes.
    async fn copy(&self, to: &mut impl Write) -> Result<u64, Cut> {
        let begun = self.client.stream(&self.request).await;
        let stream = begun.map_err(|error| Cut::Unbegun(error.into()))?;
        let mut export =
            tallykeep_client::Export::new(stream.stall_timeout(STREAM_STALL_TIMEOUT), self.format);
        self.bar.suspend(|| note_archived(export.archived_until_ms()));
        let mut bytes = 0;
        while let Some(part) = export.next().await.map_err(Cut::Broken)? {
            to.write_all(&part).map_err(Cut::Unwritten)?;
            bytes += part.len() as u64;
            self.bar.set_position(bytes);
        }
        to.flush().map_err(Cut::Unwritten)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_say_the_format() {
        let of = |name| Format::of(Path::new(name));
        assert_eq!(of("a.csv"), Some(Format::Csv));
        assert_eq!(of("b/a.b.jsonl"), Some(Format::Ndjson));
        assert_eq!(of("a.json"), Some(Format::Json));
        assert_eq!((of("a"), of("-"), of(".csv"), of("a.gz")), (None, None, None, None));
    }
}
