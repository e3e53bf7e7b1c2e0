//! `tallykeep salvage`: exports the audit entries that exist in a copy of a node's data, but are missing from the
//! running cluster, and lists the usage that the running cluster has lost.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tallykeep_cli::{
    ClusterLogs, CsvOptions, Endpoints, Error, errln, exit, out, outln, write_error,
};
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{BindingKeys, Namespace, ObjectRef, entry_id, parse_day, utc_day};
use tallykeep_primitives::shell::format_command;
use tallykeep_primitives::time::format_millis;
use tallykeep_raft::Salvage;
use tallykeep_storage::{Quarantine, SalvageReader, SalvagedState};
use tallykeep_tlog::RetentionScope;

use super::lost_usage::LostUsage;
use super::restore;

/// Number of entries that are compared with the cluster in one batch.
const BATCH_ENTRIES: u64 = 4096;
/// Maximum number of characters of a log's name in the name of its output file. A numeric suffix makes the file name
/// unique.
const NAME_CHARS_MAX: usize = 100;

/// Arguments of `tallykeep salvage`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// A quarantined copy, such as DATA/quarantine/1, or the data directory of a stopped node.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The directory to create. It receives one file for each log with missing entries.
    output: PathBuf,
    /// What the running cluster started from: the backup that was restored, or DATA/starting-point on the node that
    /// took over.
    ///
    /// The usage that DIR has beyond it is written to `usage.csv`, by customer, limit and period.
    #[arg(long, value_name = "PATH")]
    starting_point: Option<PathBuf>,
    #[command(flatten)]
    csv: CsvOptions,
    /// Also export entries that are older than the cluster's retention.
    #[arg(long)]
    keep_expired: bool,
    /// Accept that entries older than the cluster's retention are left out. Entries under a legal hold are still
    /// exported.
    ///
    /// Without this option, the exit code is 1 if there are any.
    #[arg(long, conflicts_with = "keep_expired")]
    skip_expired: bool,
    /// The nodes of the running cluster.
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Exports the missing entries, and prints the command that loads each file. The exit code is 1 if some data was
/// unreadable, or was omitted without the operator's consent.
///
/// # Errors
/// If the directory contains no usable data or is in use, the cluster does not respond, or a file cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let mut is_whole = true;
    let mut lost = |what: String| {
        is_whole = false;
        errln!("tallykeep: unreadable: {what}");
    };
    let unreadable = |source| Error::File { path: args.dir.clone(), source };
    let remains = SalvageReader::open(&args.dir, &mut lost).map_err(unreadable)?;
    let copy = Salvage::new(&remains, &mut lost).map_err(unreadable)?;
    let bindings = copy.bindings();
    if let Ok(written_ms) = copy.last_write_ms() {
        outln!("{} has the data up to {}.", args.dir.display(), format_millis(written_ms));
    }
    let cluster = ClusterLogs::fetch(&args.endpoints).await?;
    let is_expired = cluster.fetch_expiry_predicate().await?;
    let usage = match &args.starting_point {
        Some(path) => {
            let compared = compare_usage(&copy, path, &args.output, &mut lost).await;
            Some(compared.map_err(|source| Error::File { path: path.clone(), source })?)
        }
        None => None,
    };
    fs::create_dir(&args.output).map_err(write_error(&args.output))?;
    if let Some(usage) = usage {
        let path = args.output.join("usage.csv");
        usage.write_csv(&copy, &path, args.csv.escapes_formulas()).map_err(write_error(&path))?;
        outln!(
            "{}: {} periods with lost usage or a lost statement\n  \
             retried requests may be billed already: see docs/operations/disasters.md#recover-lost-changes",
            path.display(),
            usage.count()
        );
    } else {
        outln!("Usage was not compared. After a restore or `recover`, add --starting-point.");
    }
    let mut exported = 0;
    let mut expired = 0;
    for (log, number) in copy.audit_logs(&mut lost).iter().zip(1..) {
        let title = log.object.title();
        let path = args.output.join(format!("{title:.NAME_CHARS_MAX$}.{number}.ndjson"));
        let mut file = OutputFile { path, ..OutputFile::default() };
        let day = log.object.name.as_deref().and_then(parse_day);
        // `import` chooses the log by an entry's timestamp, but a client may write to the log of any day.
        let mut is_of_day = true;
        // Usage statements have their own retention.
        let scope = RetentionScope::Namespace(hex::encode(log.object.namespace.0));
        let is_expired =
            |at_ms| log.object.namespace != usage_log::NAMESPACE && is_expired(&scope, at_ms);
        for first in log.sequences.clone().step_by(BATCH_ENTRIES as usize) {
            let range = first..log.sequences.end.min(first + BATCH_ENTRIES);
            let entries = copy.read_entries(log, range, &mut lost);
            for (at_ms, entry) in find_missing_entries(&cluster, &log.object, entries).await? {
                if !args.keep_expired && is_expired(at_ms) {
                    expired += 1;
                } else {
                    file.has_expired |= is_expired(at_ms);
                    is_of_day &= day == Some(utc_day(at_ms));
                    file.add(&entry).map_err(write_error(&file.path))?;
                }
            }
        }
        if file.finish().map_err(write_error(&file.path))? {
            exported += file.entries;
            print_load_command(&file, &log.object, &bindings, is_of_day);
        }
    }
    outln!("{exported} entries that the cluster lacks were exported.");
    if expired > 0 {
        outln!("{expired} more are older than its retention, and were left out.");
    }
    if expired > 0 && !args.skip_expired {
        is_whole = false;
        errln!("tallykeep: add --keep-expired to export them, or --skip-expired to accept that");
    }
    if Quarantine::new(&args.dir).list_faults().map_or(true, |copies| !copies.is_empty()) {
        is_whole = false;
        errln!("tallykeep: this directory has copies in quarantine/: salvage each of them too");
    }
    if !is_whole {
        errln!("tallykeep: keep {}: it may have more entries", args.dir.display());
    }
    Ok(exit::from_success(is_whole))
}

/// Compares the usage in `old` with that at `starting_point`, which is a data directory or a backup.
async fn compare_usage(
    old: &Salvage<'_>,
    starting_point: &Path,
    output: &Path,
    on_loss: &mut dyn FnMut(String),
) -> io::Result<LostUsage> {
    let compare = |start: &Salvage<'_>, on_loss: &mut dyn FnMut(String)| {
        outln!("The starting point has the data up to {}.", format_millis(start.last_write_ms()?));
        LostUsage::compare(old, start, on_loss)
    };
    if starting_point.join("state").is_dir() {
        let remains = SalvageReader::open(starting_point, on_loss)?;
        return compare(&Salvage::new(&remains, on_loss)?, on_loss);
    }
    let backups = tallykeep_backup_scheduler::find(starting_point).await?.concat();
    // The old cluster may have written later backups than the one that was restored.
    let [(backup, _)] = &backups[..] else {
        return Err(io::Error::other(
            "it contains several backups: give the one that was restored",
        ));
    };
    // The temporary directory of the system may be in memory, and too small for the state.
    let files = tempfile::tempdir_in(std::path::absolute(output)?.with_file_name(""))?;
    restore::extract(backup, files.path()).await?;
    compare(&Salvage::without_log(&SalvagedState::open(files.path())?), on_loss)
}

/// Prints a summary of `file`, and the command that loads the file into the log `object`. `fits_day` is true if every
/// entry's timestamp falls on that log's day.
fn print_load_command(
    file: &OutputFile,
    object: &ObjectRef,
    bindings: &BindingKeys,
    fits_day: bool,
) {
    let all = bindings.iter().map(|(name, key)| (name, Namespace::new(key)));
    let (routes, own): (Vec<_>, Vec<_>) = all
        .filter(|(_, namespace)| namespace.id() == object.namespace)
        .partition(|(name, _)| *name == "/log");
    let path = file.path.display().to_string();
    let title = object.title();
    out!("{path}: {} entries of the log {title} ", file.entries);
    if object.namespace == usage_log::NAMESPACE {
        outln!(
            "with statements, grants or other changes of accounts\n  keep this file: only the nodes write to this log"
        );
        return;
    }
    let Some((binding, namespace)) = own.first() else {
        outln!("of an unknown binding, in the namespace {}", hex::encode(object.namespace.0));
        return;
    };
    outln!("of {binding}");
    if object.name.as_deref() == Some(tallykeep_http::bindings::ADMIN_LOG) {
        outln!("  keep this file: only the nodes write to this log");
        return;
    }
    // `import` supports only the binding of `/log`.
    if fits_day && !routes.is_empty() {
        let command = if file.has_expired { "import --keep-expired" } else { "import" };
        outln!("  {}", format_command(command, &[], &[&path]));
        return;
    }
    let id = namespace.format_id(object.id);
    let name = object.name.as_deref().filter(|name| !name.contains(char::is_control));
    let object = name.map_or(("object-id", &*id), |name| ("object", name));
    let key = format!("{}.{}", file.first_id, file.entries);
    let options = [("batch", &*path), ("binding", binding), object, ("idempotency-key", &key)];
    outln!("  {}", format_command("log", &options, &[]));
}

/// Returns the `entries` (timestamp and JSON) that are missing from the cluster's copy of the log `object`.
async fn find_missing_entries(
    cluster: &ClusterLogs,
    object: &ObjectRef,
    mut entries: Vec<(u64, Vec<u8>)>,
) -> Result<Vec<(u64, Vec<u8>)>, Error> {
    let times_ms = || entries.iter().map(|(at_ms, _)| *at_ms);
    if let Some((first_ms, last_ms)) = times_ms().min().zip(times_ms().max()) {
        let known = cluster.fetch_entry_ids(&hex::encode(object.id.0), first_ms..=last_ms).await?;
        entries.retain(|(_, entry)| !known.contains(&*String::from_utf8_lossy(entry_id(entry))));
    }
    Ok(entries)
}

/// The output file for one log. The file is created when the first entry is added.
#[derive(Default)]
struct OutputFile {
    path: PathBuf,
    file: Option<BufWriter<File>>,
    entries: u64,
    first_id: String,
    /// Whether the file contains an entry that is older than the cluster's retention period.
    has_expired: bool,
}

impl OutputFile {
    fn add(&mut self, entry: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                self.first_id = String::from_utf8_lossy(entry_id(entry)).into_owned();
                none.insert(BufWriter::new(File::create_new(&self.path)?))
            }
        };
        self.entries += 1;
        file.write_all(entry).and_then(|()| file.write_all(b"\n"))
    }

    /// Syncs the file to disk. Returns false if no file was created.
    fn finish(&mut self) -> io::Result<bool> {
        let Some(file) = self.file.take() else { return Ok(false) };
        file.into_inner()?.sync_all().map(|()| true)
    }
}
