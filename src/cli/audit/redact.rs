//! `tallykeep redact`: removes the texts of audit entries.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use tallykeep_api_types::{
    Erasure, NewRedaction, RedactedEntry, Redaction, Redactions, RepeatedRedactions,
};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounded::{Integer, Name, TimeMs};
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;
use tallykeep_tlog::Event;
use tallykeep_tlog::bundle::{Header, Line};

use super::filters::Conditions;
use crate::bounds::COMMAND_TIMEOUT_MAX;
use crate::nodes::Nodes;
use crate::target::segment;
use crate::terminal::{agrees, columns, plain, to_json};
use crate::{Error, exit, time};

/// How often the nodes are asked whether they have erased the texts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATH: [&str; 2] = ["admin", "redactions"];
/// The arguments that are only for a redaction by filters.
const FILTERED: [&str; 10] =
    ["kind", "action", "user", "ip", "tenant", "detail", "since", "until", "dry_run", "yes"];

/// Arguments of `tallykeep redact`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The name of the log, such as `2024-01-15`. Without it, filters apply to all logs of the binding.
    #[arg(value_name = "LOG", value_parser = segment, group = "which log")]
    name: Option<String>,
    /// The id of the entry's log (64 hexadecimal digits), instead of its name.
    #[arg(long, value_name = "ID", value_parser = segment, group = "which log", requires = "entry", conflicts_with_all = FILTERED)]
    id: Option<String>,
    /// The binding of the logs. For filters, the default is the one that `/log` writes to.
    #[arg(long, value_name = "BINDING", value_parser = segment)]
    binding: Option<String>,
    /// Redact the one entry with this id.
    #[arg(long, value_name = "ID", requires_all = ["which log", "binding"], conflicts_with_all = FILTERED)]
    entry: Option<Name>,
    /// The entry's time, if its id is not one that tallykeep has made.
    #[arg(long, value_name = "TIME", value_parser = time::moment, requires = "entry", conflicts_with_all = FILTERED)]
    at: Option<u64>,
    /// After a restore: repeat the redactions in this copy of the earlier `/ledger`, or in its bundle.
    #[arg(long, value_name = "FILE", conflicts_with_all = FILTERED, conflicts_with_all = ["which log", "binding", "entry", "at"])]
    from_ledger: Option<PathBuf>,
    /// Why, for people. It stays in the admin audit log, so do not name the person.
    #[arg(long, value_name = "TEXT")]
    reason: Name,
    /// Only count the entries that match the filters.
    #[arg(long)]
    dry_run: bool,
    /// Redact the entries that match the filters without counting them and asking first.
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    conditions: Conditions,
}

/// Redacts entries, and waits until no node has their texts any more. Exit 1 if a legal hold keeps some.
///
/// # Errors
/// If it was refused, or no node answered in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.nodes.client()?;
    if let Some(entry) = &args.entry {
        wait(&client, redact_one(&client, &args, entry).await?).await?;
        println!("The entry is redacted, and no node has its text any more.");
        return Ok(ExitCode::SUCCESS);
    }
    let done = match &args.from_ledger {
        Some(file) => repeat(&client, file, &args.reason).await?,
        None => redact_matching(&args).await?,
    };
    print!("{}", summary(&done));
    if let Some(erasure) = done.erasure {
        wait(&client, erasure).await?;
        println!("No node has the text of a redacted entry any more.");
    }
    Ok(exit::of(done.held == 0))
}

/// Returns the number of the erasure.
async fn redact_one(client: &Client, args: &Args, entry: &Name) -> Result<u64, Error> {
    let new = NewRedaction {
        id: entry.clone(),
        timestamp: time_ms(args.at)?,
        reason: args.reason.clone(),
    };
    let (binding, by, log) = match (&args.binding, &args.name, &args.id) {
        (Some(binding), Some(name), _) => (binding, "name", name),
        (Some(binding), _, Some(id)) => (binding, "id", id),
        _ => unreachable!("clap asks for the entry's log"),
    };
    let redact = Request::post([PATH[0], PATH[1], binding, by, log], to_json(&new)).repeatable();
    Ok(client.call(&redact).await?.json::<Redaction>()?.erasure)
}

async fn redact_matching(args: &Args) -> Result<Redactions, Error> {
    let mut new = args.conditions.json();
    new["reason"] = json!(args.reason);
    for (name, value) in [("binding", &args.binding), ("log", &args.name)] {
        if let Some(value) = value {
            new[name] = json!(value);
        }
    }
    // One request does it all, which may take minutes. No second node may begin the same meanwhile.
    let client = args.nodes.endpoints.client(COMMAND_TIMEOUT_MAX)?;
    let send = async |dry_run: bool| -> Result<Redactions, Error> {
        let mut new = new.clone();
        new["dryRun"] = json!(dry_run);
        let request = Request::post(PATH, to_json(&new));
        Ok(client.call(&request.once()).await?.json()?)
    };
    // Without a node, this fails after the usual time.
    args.nodes.client()?.call(&Request::get(PATH)).await?;
    if !args.dry_run && !args.yes {
        eprint!("{}", summary(&send(true).await?));
        if !agrees() {
            return Err(Error::Rejected("nothing was changed: confirm with --yes".to_owned()));
        }
    }
    send(args.dry_run).await
}

/// Repeats the redactions in a copy of the ledger.
async fn repeat(client: &Client, file: &Path, reason: &Name) -> Result<Redactions, Error> {
    let entries = redacted_in(file).map_err(|source| Error::File { path: file.into(), source })?;
    let mut total = Redactions { erasure: Some(0), ..Redactions::default() };
    for entries in entries.chunks(BATCH_ITEMS_MAX) {
        let new = RepeatedRedactions { entries: entries.to_vec(), reason: reason.clone() };
        let request = Request::post([PATH[0], PATH[1], "repeat"], to_json(&new)).repeatable();
        let Redactions { redacted, held, erasure, .. } = client.call(&request).await?.json()?;
        let (redacted, held) = (total.redacted + redacted, total.held + held);
        total = Redactions { redacted, held, erasure, ..total };
    }
    Ok(total)
}

/// The entries that the events of a ledger name as redacted. The file is a copy of `/ledger`, or its bundle.
fn redacted_in(file: &Path) -> io::Result<Vec<RedactedEntry>> {
    let (mut objects, mut redacted) = (BTreeMap::new(), Vec::new());
    let mut number = 0;
    for line in BufReader::new(File::open(file)?).split(b'\n') {
        number += 1;
        let wrong =
            |why: &str| io::Error::new(ErrorKind::InvalidData, format!("line {number}: {why}"));
        let line = line?;
        if number == 1 && Header::parse(&line).is_some() {
            continue;
        }
        let event = match Line::parse(&line) {
            Some(Line::Entry(entry)) => Event::parse(&entry.text),
            _ => Event::parse(line.trim_ascii_end()),
        };
        match event.ok_or_else(|| wrong("not an event of /ledger"))?.1 {
            Event::Opened { shard, object, .. } => drop(objects.insert(shard, object)),
            Event::Redacted { shard, entries } => {
                let object =
                    objects.get(&shard).ok_or_else(|| wrong("no earlier line opens this log"))?;
                for tallykeep_tlog::RedactedEntry { index, id } in entries {
                    let id = id.parse().map_err(|why: String| wrong(&why))?;
                    let index = Integer::new(index).map_err(|why| wrong(&why))?;
                    redacted.push(RedactedEntry { object: object.clone(), index, id });
                }
            }
            _ => {}
        }
    }
    // No ledger is empty, but the file of a failed download is.
    if number == 0 {
        return Err(io::Error::new(ErrorKind::InvalidData, "the file is empty"));
    }
    Ok(redacted)
}

/// Waits until all nodes have done an erasure.
async fn wait(client: &Client, erasure: u64) -> Result<(), Error> {
    let mut shown = String::new();
    loop {
        let request = Request::get(PATH).parameter("erasure", erasure);
        let Erasure { pending_nodes, pending_archive, .. } = client.call(&request).await?.json()?;
        let pending = match (pending_nodes.is_empty(), pending_archive) {
            (true, false) => return Ok(()),
            (true, true) => "The archive still has the text.".to_owned(),
            (false, _) => format!("These nodes still have to erase the text: {pending_nodes:?}"),
        };
        if pending != shown {
            eprintln!("Redacted. {pending}");
            shown = pending;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn summary(done: &Redactions) -> String {
    let Redactions { redacted, held, log_count, logs, erasure, archived_until } = done;
    let mut rows: Vec<_> = logs
        .iter()
        .map(|log| [plain(&log.log).into_owned(), log.redacted.to_string(), log.held.to_string()])
        .collect();
    rows.sort();
    let mut text = String::new();
    if !rows.is_empty() {
        rows.insert(0, ["LOG", "REDACTED", "HELD"].map(String::from));
        text = columns(&rows);
    }
    if let more @ 1.. = log_count.saturating_sub(logs.len() as u64) {
        text += &format!("and {more} more logs\n");
    }
    let verb = if erasure.is_some() { "were" } else { "would be" };
    text += &format!("{redacted} entries {verb} redacted. Legal holds keep {held} more.\n");
    if let Some(until) = archived_until.map(time::show) {
        text +=
            &format!("Entries up to {until} may be only in the archive. These are NOT redacted.\n");
    }
    text
}

fn time_ms(ms: Option<u64>) -> Result<Option<TimeMs>, Error> {
    ms.map(TimeMs::new).transpose().map_err(Error::Rejected)
}
