//! `tallykeep mirror`: copies the Merkle tree of an audit log, as the files that programs for transparency logs read.
//!
//! The copy is evidence, so only a log that continues it may change it. Tiles are downloaded to [`INCOMING`] and checked
//! there. Any other version of the log is kept beside the copy, as a mirror of its own in `fork-SIZE-ROOT`.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytes::Bytes;

use tallykeep_client::{Client, Request};
use tallykeep_runtime::partial::Partial;
use tallykeep_tlog::{
    Checkpoint, MemoryTree, Origin, Policy, SignedCheckpoint, TILE_WIDTH, Tile, read_tiles,
};

use super::nodes::Nodes;
use super::target::Target;
use super::terminal::plain;
use super::{Error, exit};

/// The folder for the tiles of one run.
pub(super) const INCOMING: &str = "incoming.partial";
/// How the folders of other versions begin.
const FORK: &str = "fork-";
/// The most that are kept. A forked log goes on growing, and each run would add one.
const FORKS_MAX: usize = 16;

/// Arguments of `tallykeep mirror`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The folder, which is created. An earlier copy in it is only extended. A log that does not continue that copy is
    /// written to a folder `fork-…` in it, and the exit code is 1.
    folder: PathBuf,
    /// Whose signatures the log needs, from now on. By default the policy in the folder, and at first that of the node.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// The log; by default the ledger.
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    nodes: Nodes,
}

/// Extends the copy, or keeps the other version beside it.
///
/// # Errors
/// If there is no such log, no node answers, or a file cannot be read or written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let (client, folder) = (args.nodes.client()?, &args.folder);
    let incoming = folder.join(INCOMING);
    fs::create_dir_all(folder).map_err(not_written(folder))?;
    // Never finished: it only keeps out a second run.
    let _lock = Partial::create(&folder.join("lock")).map_err(not_written(folder))?;
    let copy = folder.join("checkpoint");
    let copy = copy.exists().then(|| read(&copy, parse_checkpoint)).transpose()?;
    let mirror = Mirror { args: &args, client, copy: copy.map(|copy| copy.checkpoint) };
    // What an interrupted run has left was never checked.
    remove(&incoming)?;
    let updated = mirror.update().await;
    remove(&incoming)?;
    updated.map(exit::of)
}

struct Mirror<'a> {
    args: &'a Args,
    client: Client,
    /// What the folder has a copy of.
    copy: Option<Checkpoint>,
}

impl Mirror<'_> {
    /// Returns whether the node's version of the log was accepted. If not, prints the reason.
    async fn update(&self) -> Result<bool, Error> {
        let folder = &self.args.folder;
        let kept = self.args.policy.clone().or(self.copy.as_ref().map(|_| folder.join("policy")));
        let policy = match kept {
            Some(path) => read(&path, Policy::parse)?,
            None => self.fetch_as("policy", Policy::parse).await?,
        };
        let mut signed = self.fetch_as("checkpoint", parse_checkpoint).await?;
        let Checkpoint { origin, size: newest, .. } = signed.checkpoint.clone();
        let log = Origin::parse(&origin);
        let log = log.ok_or_else(|| Error::Rejected("the log's name is malformed".to_owned()))?;
        let policy = policy.for_log(&origin);
        let of_nodes = policy.of_nodes(&log);
        if !self.accept(&signed, &of_nodes).await? {
            return Ok(false);
        }
        let policy = if log.is_ledger() { policy } else { of_nodes };
        // The newest checkpoint is often ahead of the witnesses.
        if policy.check(&signed).is_err() {
            signed = self.fetch_as("witnessed", parse_checkpoint).await?;
            if let Err(why) = policy.check(&signed) {
                self.say(&format!("not changed, because the ledger is not witnessed: {why}"));
                return Ok(false);
            }
            if self.copy.as_ref().is_some_and(|copy| copy.size > signed.checkpoint.size) {
                self.say("not changed, because no newer checkpoint is witnessed");
                return Ok(true);
            }
            if !self.accept(&signed, &policy).await? {
                return Ok(false);
            }
        }
        self.write(folder, &signed, policy.to_text().as_bytes())?;
        let size = signed.checkpoint.size;
        self.say(&match newest.saturating_sub(size) {
            0 => format!("{size} entries of {origin}"),
            more => format!("{size} entries of {origin}; {more} more are not witnessed yet"),
        });
        Ok(true)
    }

    /// Downloads the tiles of a checkpoint. Returns whether it is signed and continues the copy. If not, keeps it.
    async fn accept(&self, signed: &SignedCheckpoint, policy: &Policy) -> Result<bool, Error> {
        let new = &signed.checkpoint;
        let mut tree = self.download(new, |tile| !self.has(tile)).await?;
        if tree.is_err() {
            // The log's first tiles are not those of the copy: it has forked, or the copy is damaged.
            tree = self.download(new, |_| true).await?;
        }
        let checked = policy.check(signed).and_then(|_| continues(self.copy.as_ref(), new, tree));
        let Err(why) = checked else { return Ok(true) };
        self.say(&format!("REFUSED, and not changed: {why}"));
        self.keep(signed).await?;
        Ok(false)
    }

    /// Downloads the wanted tiles of a checkpoint. Returns its tree, or why the tiles are not those of the checkpoint.
    async fn download(
        &self,
        checkpoint: &Checkpoint,
        is_wanted: impl Fn(&Tile) -> bool,
    ) -> Result<Result<MemoryTree, String>, Error> {
        for tile in Tile::all(checkpoint.size).filter(is_wanted) {
            let name = name_of(&tile);
            let bytes = match self.fetch(&name).await {
                // The checkpoint may be evidence by itself.
                Err(Error::Rejected(why)) => return Ok(Err(format!("{name}: {why}"))),
                fetched => fetched?,
            };
            let path = self.args.folder.join(INCOMING).join(name);
            let created = fs::create_dir_all(path.parent().expect("it is in the folder"));
            created.and_then(|()| fs::write(&path, bytes)).map_err(not_written(&path))?;
        }
        Ok(read_tiles(checkpoint, |name| {
            fs::read(self.downloaded(name).unwrap_or_else(|| self.args.folder.join(name)))
        }))
    }

    /// Whether the copy's checkpoint covers this tile. Other files in the folder may be from any version of the log.
    fn has(&self, tile: &Tile) -> bool {
        let size = self.copy.as_ref().map_or(0, |copy| copy.size);
        let size = (0..tile.level.unwrap_or(0)).fold(size, |size, _| size / TILE_WIDTH);
        size.saturating_sub(tile.index * TILE_WIDTH).min(TILE_WIDTH) == tile.width
    }

    /// The path of a file that this run has downloaded.
    fn downloaded(&self, name: &str) -> Option<PathBuf> {
        Some(self.args.folder.join(INCOMING).join(name)).filter(|path| path.exists())
    }

    /// Keeps a version that was refused, with the policy that the node serves.
    async fn keep(&self, signed: &SignedCheckpoint) -> Result<(), Error> {
        let (folder, Checkpoint { size, root, .. }) = (&self.args.folder, &signed.checkpoint);
        let fork = folder.join(format!("{FORK}{size}-{}", hex::encode(&root[..8])));
        let names = fs::read_dir(folder).map_err(not_written(folder))?.flatten();
        let forks = names.filter(|one| one.file_name().to_string_lossy().starts_with(FORK));
        if !fork.exists() && forks.count() >= FORKS_MAX {
            self.say(&format!(
                "the node's version was not saved, because {FORKS_MAX} others are saved already"
            ));
            return Ok(());
        }
        if !fork.join("checkpoint").exists() {
            self.write(&fork, signed, &self.fetch("policy").await.unwrap_or_default())?;
        }
        self.say(&format!("the node's version is in {}", fork.display()));
        Ok(())
    }

    /// Writes a mirror to `to`. The checkpoint comes last, when everything that it covers is there.
    fn write(&self, to: &Path, signed: &SignedCheckpoint, policy: &[u8]) -> Result<(), Error> {
        let folder = &self.args.folder;
        for tile in Tile::all(signed.checkpoint.size) {
            let name = name_of(&tile);
            let path = match self.downloaded(&name) {
                Some(path) => path,
                None if !self.has(&tile) => break,
                None if to == folder => continue,
                None => folder.join(&name),
            };
            let bytes = fs::read(&path).map_err(|source| Error::File { path, source })?;
            save(&to.join(name), &bytes)?;
        }
        save(&to.join("policy"), policy)?;
        save(&to.join("checkpoint"), signed.to_text().as_bytes())
    }

    async fn fetch(&self, name: &str) -> Result<Bytes, Error> {
        let segments = ["tlog"].into_iter().chain(name.split('/'));
        let request = match self.args.target.is_given() {
            true => self.args.target.address(Request::get(segments)),
            false => Request::get(["ledger"].into_iter().chain(segments)),
        };
        Ok(self.client.call(&request).await?.bytes().clone())
    }

    async fn fetch_as<T>(&self, name: &str, parse: Parse<T>) -> Result<T, Error> {
        let parsed = parse(&String::from_utf8_lossy(&self.fetch(name).await?));
        parsed.map_err(|why| Error::Rejected(format!("the node's {name}: {why}")))
    }

    fn say(&self, sentence: &str) {
        eprintln!("{}: {}", self.args.folder.display(), plain(sentence));
    }
}

/// Checks that the log with the checkpoint `new` and this tree begins with the copy.
fn continues(
    copy: Option<&Checkpoint>,
    new: &Checkpoint,
    tree: Result<MemoryTree, String>,
) -> Result<(), String> {
    let Some(Checkpoint { origin, size, root }) = copy else { return tree.map(drop) };
    if new.origin != *origin {
        Err(format!("the copy is of the log {origin}, and this is {}", new.origin))
    } else if new.size < *size {
        Err(format!("the log has shrunk from {size} entries to {}", new.size))
    } else if tree?.root_at(*size) != Some(*root) {
        Err(format!("the log has forked: its first {size} entries are not those of the copy"))
    } else {
        Ok(())
    }
}

/// Parses a file, or says in one sentence why not.
type Parse<T> = fn(&str) -> Result<T, String>;

fn parse_checkpoint(text: &str) -> Result<SignedCheckpoint, String> {
    SignedCheckpoint::parse(text).ok_or_else(|| "malformed checkpoint".to_owned())
}

fn name_of(tile: &Tile) -> String {
    format!("tile/{}", tile.path())
}

fn read<T>(path: &Path, parse: Parse<T>) -> Result<T, Error> {
    let text = fs::read_to_string(path);
    let parsed = text.and_then(|text| parse(&text).map_err(io::Error::other));
    parsed.map_err(|source| Error::File { path: path.to_owned(), source })
}

fn save(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let write = || {
        fs::create_dir_all(path.parent().expect("it is in the folder"))?;
        let mut partial = Partial::create(path)?;
        partial.file.write_all(bytes)?;
        partial.file.sync_all()?;
        partial.finish()
    };
    write().map_err(not_written(path))
}

fn remove(folder: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(not_written(folder)),
    }
}

fn not_written(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Write { path: path.to_owned(), source }
}
