//! `tallykeep salvage`: exports the audit entries that a copy of a node's data has, and the running cluster lacks.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use cli::{Endpoints, Error, Holdings, exit};
use machine::{ObjectRef, Shard, id_in};
use raft::Salvage;

/// Entries that are compared with the cluster's at once.
const ENTRIES: u64 = 4096;
/// The characters of a log's name that its file has. The log's number makes the file's name unique.
const NAME_CHARS_MAX: usize = 100;

/// Arguments of `tallykeep salvage`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// A copy that was set aside, such as DATA/set-aside/1, or the data folder of a node that is stopped.
    folder: PathBuf,
    /// The folder to create. It gets one file for each log that lacks entries.
    output: PathBuf,
    /// Also export entries that are older than the cluster's retention, such as those under a legal hold.
    #[arg(long)]
    keep_expired: bool,
    /// The nodes of the running cluster.
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Writes the files, and prints a line for each. The exit code is 1 if something could not be read.
///
/// # Errors
/// If the folder has no data or is in use, the cluster does not answer, or a file cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let mut is_whole = true;
    let mut lost = |what: String| {
        is_whole = false;
        eprintln!("tallykeep: unreadable: {what}");
    };
    let copy = Salvage::open(&args.folder, &mut lost);
    let copy = copy.map_err(|source| Error::File { path: args.folder.clone(), source })?;
    let cluster = Holdings::of(&args.endpoints).await?;
    let expired_until_ms = match args.keep_expired {
        true => None,
        false => Some(cluster.expired_until_ms().await?),
    };
    fs::create_dir(&args.output).map_err(unwritten(&args.output))?;
    let (mut exported, mut expired) = (0, 0);
    for (object, log) in copy.logs(&mut lost) {
        let path =
            args.output.join(format!("{:.NAME_CHARS_MAX$}.{}.ndjson", log.title, log.number));
        let mut file = Output { path, file: None, entries: 0 };
        for first in (log.first_sequence..log.next_sequence).step_by(ENTRIES as usize) {
            let wanted = first..log.next_sequence.min(first + ENTRIES);
            let entries = copy.entries(&log, wanted, &mut lost);
            for (at_ms, entry) in lacking(&cluster, &object, entries).await? {
                match Some(at_ms) <= expired_until_ms {
                    true => expired += 1,
                    false => file.add(&entry).map_err(unwritten(&file.path))?,
                }
            }
        }
        exported += file.entries;
        file.finish(&log).map_err(unwritten(&args.output))?;
    }
    println!("{exported} entries that the cluster lacks were exported.");
    if expired > 0 {
        println!("{expired} more are older than its retention; --keep-expired exports them too.");
    }
    Ok(exit::of(is_whole))
}

/// Those of the `entries` of a log, each with its time, that the cluster does not have.
async fn lacking(
    cluster: &Holdings,
    object: &ObjectRef,
    mut entries: Vec<(u64, Vec<u8>)>,
) -> Result<Vec<(u64, Vec<u8>)>, Error> {
    let times_ms = || entries.iter().map(|(at_ms, _)| *at_ms);
    if let Some((first_ms, last_ms)) = times_ms().min().zip(times_ms().max()) {
        let known = cluster.ids(&hex::encode(object.id.0), first_ms..=last_ms).await?;
        entries.retain(|(_, entry)| !known.contains(&*String::from_utf8_lossy(id_in(entry))));
    }
    Ok(entries)
}

fn unwritten(path: &Path) -> impl FnOnce(io::Error) -> Error {
    |source| Error::Write { path: path.to_owned(), source }
}

/// The file of one log, which is created with its first entry.
struct Output {
    path: PathBuf,
    file: Option<BufWriter<File>>,
    entries: u64,
}

impl Output {
    fn add(&mut self, entry: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(BufWriter::new(File::create_new(&self.path)?)),
        };
        self.entries += 1;
        file.write_all(entry).and_then(|()| file.write_all(b"\n"))
    }

    fn finish(self, log: &Shard) -> io::Result<()> {
        let Some(file) = self.file else { return Ok(()) };
        file.into_inner()?.sync_all()?;
        println!("{}: {} entries of the log {}", self.path.display(), self.entries, log.title);
        Ok(())
    }
}
