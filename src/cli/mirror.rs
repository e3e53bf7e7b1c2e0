//! `tallykeep mirror`: copies the Merkle tree of an audit log, as the files that programs for transparency logs read.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use bytes::Bytes;
use client::{Client, Request};

use tlog::{Checkpoint, SignedCheckpoint, Tile};

use super::nodes::Nodes;
use super::partial::Partial;
use super::target::Target;
use super::{Error, exit};

/// Arguments of `tallykeep mirror`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The folder, which is created. In a folder with an earlier copy, only new files are written.
    folder: PathBuf,
    /// The log; by default the ledger.
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    nodes: Nodes,
}

/// Copies the files. The new checkpoint comes last, when everything that it covers is there.
///
/// # Errors
/// If there is no such log, no node answers, or a file cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.nodes.client()?;
    let policy = args.fetch(&client, "policy").await?;
    let text = args.fetch(&client, "checkpoint").await?;
    let signed = std::str::from_utf8(&text).ok().and_then(SignedCheckpoint::parse);
    let signed = signed.ok_or_else(|| Error::Rejected("the checkpoint is malformed".to_owned()))?;
    let Checkpoint { origin, size, .. } = signed.checkpoint;
    args.check_log(&origin)?;
    for tile in Tile::all(size) {
        let name = format!("tile/{}", tile.path());
        if !args.folder.join(&name).exists() {
            args.save(&name, &args.fetch(&client, &name).await?)?;
        }
    }
    args.save("policy", &policy)?;
    args.save("checkpoint", &text)?;
    eprintln!("{}: {size} entries of {origin}", args.folder.display());
    Ok(ExitCode::from(exit::DONE))
}

impl Args {
    async fn fetch(&self, client: &Client, name: &str) -> Result<Bytes, Error> {
        let segments = ["tlog"].into_iter().chain(name.split('/'));
        let request = match self.target.is_given() {
            true => self.target.address(Request::get(segments)),
            false => Request::get(["ledger"].into_iter().chain(segments)),
        };
        Ok(client.call(&request).await?.bytes().clone())
    }

    /// Checks that the folder is empty, or has an earlier copy of the log `origin`.
    fn check_log(&self, origin: &str) -> Result<(), Error> {
        let known = fs::read_to_string(self.folder.join("checkpoint")).unwrap_or_default();
        match known.lines().next() {
            Some(known) if known != origin => Err(Error::Rejected(format!(
                "{} has a copy of the log {known}, and this one is {origin}: copy it to another folder",
                self.folder.display()
            ))),
            _ => Ok(()),
        }
    }

    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let path = self.folder.join(name);
        let write = || {
            fs::create_dir_all(path.parent().expect("it is in the folder"))?;
            let mut partial = Partial::create(&path)?;
            partial.file.write_all(bytes)?;
            partial.file.sync_all()?;
            partial.finish()
        };
        write().map_err(|source| Error::Write { path: path.clone(), source })
    }
}
