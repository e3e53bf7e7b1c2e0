//! The files that `init` and `join` write.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf, absolute};

use rustix::fs::{CWD, Dir, Mode, OFlags, openat};
use serde::Serialize;

use tallykeep_api_types::cluster::secret::Secret;
use tallykeep_cli::Error;

use super::service::has_unit;
use super::{Options, failed};
use crate::config::{CA_CERTIFICATE, CA_KEY, Node, Overrides, Settings};

/// Readable by everybody.
const PUBLIC: u32 = 0o644;
/// Readable by the node too, if that runs as another user.
const SHARED_SECRET: u32 = 0o640;
const SECRET: u32 = 0o600;

/// This machine, on its way to be a node.
pub(super) struct Machine {
    pub config: PathBuf,
    pub data: PathBuf,
    /// Exists until the command has finished, and holds a secret by which the cluster recognizes this machine. Its
    /// second line is a note for a later attempt.
    marker: PathBuf,
    /// Whether an earlier attempt has left the marker.
    pub is_resumed: bool,
    /// The folders that this attempt has created.
    created: Vec<PathBuf>,
}

impl Machine {
    /// Checks that this machine is no node yet, unless an interrupted `command` has made it one. Changes nothing.
    pub fn inspect(options: &Options, command: &str) -> Result<Self, Error> {
        let config = absolute(&options.config).map_err(failed(&options.config))?;
        let data = absolute(&options.data).map_err(failed(&options.data))?;
        let marker = marker(&config, command);
        let is_resumed = marker.exists();
        if config.exists() && !is_resumed {
            return Err(Error::Setting(format!(
                "this machine already has a node, in {}. To set it up again, stop the node, and move that folder and \
                 its data away",
                config.display()
            )));
        }
        if !is_resumed && !is_empty(&data).map_err(failed(&data))? {
            let message = format!("{} is not empty: move it away, or give --data", data.display());
            return Err(Error::Setting(message));
        }
        let machine = Self { config, data, marker, is_resumed, created: Vec::new() };
        if machine.other_owner().is_none() && has_unit(&machine.config) {
            let home = machine.home().display();
            return Err(Error::Setting(format!(
                "run this command as root. The folder above the data, {home}, must belong to the node's user, as after \
                 `install -d -o tallykeep -g tallykeep -m 0700 /srv/tallykeep` and with `--data /srv/tallykeep/data`"
            )));
        }
        Ok(machine)
    }

    /// Checks that no other command has left a CA's key here.
    pub fn check_no_ca(&self) -> Result<(), Error> {
        let key = self.file(CA_KEY);
        if self.is_resumed || !key.exists() {
            return Ok(());
        }
        Err(Error::Setting(format!(
            "this machine has the CA of a cluster, in {}: move that folder away first. If that cluster still runs, use \
             `tallykeep join`, because `init` starts another one",
            key.display()
        )))
    }

    /// The path of a file beside the configuration.
    pub fn file(&self, name: &str) -> PathBuf {
        self.config.with_file_name(name)
    }

    /// The folder above the data, which belongs to the node's user.
    pub fn home(&self) -> &Path {
        self.data.parent().unwrap_or(&self.data)
    }

    /// The ids of the node's user and group, unless that is the user of this process.
    pub fn other_owner(&self) -> Option<(u32, u32)> {
        let home = self.home().metadata().ok()?;
        (home.uid() != rustix::process::geteuid().as_raw()).then_some((home.uid(), home.gid()))
    }

    /// The settings, if an earlier attempt or this one has written them.
    pub fn settings(&self) -> Result<Option<Settings>, Error> {
        let load = || Settings::load(&self.config, Overrides::default());
        let loaded = self.config.exists().then(load).transpose();
        loaded.map_err(|error| Error::Setting(error.to_string()))
    }

    /// Marks the machine, unless it is marked, and returns its secret.
    pub fn mark(&mut self) -> Result<String, Error> {
        for (folder, mode) in [(self.file(""), 0o755), (self.home().to_owned(), 0o700)] {
            if !folder.exists() {
                let mut builder = DirBuilder::new();
                builder.recursive(true).mode(mode).create(&folder).map_err(failed(&folder))?;
                self.created.push(folder);
            }
        }
        if !self.is_resumed {
            let secret = Secret::generate("machine").map_err(failed(&self.marker))?;
            self.write(&self.marker, SECRET, secret.text())?;
        }
        Ok(self.marker_line(0)?.unwrap_or_default())
    }

    /// What an earlier attempt has noted.
    pub fn note(&self) -> Result<Option<String>, Error> {
        if self.is_resumed { self.marker_line(1) } else { Ok(None) }
    }

    /// Leaves one line for a later attempt. The machine must be marked.
    pub fn set_note(&self, note: &str) -> Result<(), Error> {
        let secret = self.marker_line(0)?.unwrap_or_default();
        self.write(&self.marker, SECRET, &format!("{secret}\n{note}\n"))
    }

    fn marker_line(&self, index: usize) -> Result<Option<String>, Error> {
        let text = fs::read_to_string(&self.marker).map_err(failed(&self.marker))?;
        Ok(text.lines().nth(index).map(str::to_owned))
    }

    /// Undoes [`Self::mark`], if this attempt is the first.
    pub fn unmark(self) {
        if !self.is_resumed {
            // What is left does not hinder another attempt.
            let _ = fs::remove_file(&self.marker);
            self.created.iter().for_each(|folder| drop(fs::remove_dir(folder)));
        }
    }

    /// From now on both commands refuse to run.
    pub fn finish(self) -> Result<(), Error> {
        let markers = ["init", "join"].map(|command| marker(&self.config, command));
        let mut left = markers.iter().filter(|path| path.exists());
        left.try_for_each(|path| fs::remove_file(path).map_err(failed(path)))
    }

    /// Reads a file beside the configuration.
    pub fn read_file(&self, name: &str) -> Result<String, Error> {
        let path = self.file(name);
        fs::read_to_string(&path).map_err(|source| Error::File { path, source })
    }

    /// Writes a file beside the configuration. All but the CA's certificate are secrets.
    pub fn write_file(&self, name: &str, text: &str) -> Result<(), Error> {
        let secret = if self.other_owner().is_some() { SHARED_SECRET } else { SECRET };
        self.write(&self.file(name), if name == CA_CERTIFICATE { PUBLIC } else { secret }, text)
    }

    /// The configuration of node `id`, with the settings in TOML that all nodes share, if that is valid: its text, and
    /// what that means.
    pub fn compose(
        &self,
        id: u64,
        nodes: &[Node],
        shared: &str,
    ) -> Result<(String, Settings), Error> {
        #[derive(Serialize)]
        struct Own<'a> {
            id: u64,
            data: &'a Path,
        }
        #[derive(Serialize)]
        struct Nodes<'a> {
            nodes: &'a [Node],
        }
        let invalid = |error: toml::ser::Error| Error::Setting(error.to_string());
        let own = toml::to_string(&Own { id, data: &self.data }).map_err(invalid)?;
        let nodes = toml::to_string(&Nodes { nodes }).map_err(invalid)?;
        let text = format!(
            "# This node's settings: `tallykeep config settings` describes all. Restart the node after a change.\n\n\
             {own}{shared}\n\
             # This node's addresses, and where it first looks for others. `tallykeep members list` shows who is a member.\n\
             {nodes}"
        );
        let settings = Settings::from_text(&self.config, &text)
            .map_err(|error| Error::Setting(error.to_string()))?;
        crate::server::check(&settings).map_err(|error| Error::Setting(error.to_string()))?;
        Ok((text, settings))
    }

    /// Writes the configuration. It comes last: a later attempt that finds it only starts the node.
    pub fn write_config(&self, text: &str) -> Result<(), Error> {
        self.write(&self.config, PUBLIC, text)
    }

    /// Replaces a file, so that it is complete even after a power cut.
    fn write(&self, path: &Path, mode: u32, text: &str) -> Result<(), Error> {
        let write = || {
            let folder = self.file("");
            let mut file = tempfile::NamedTempFile::new_in(&folder)?;
            fchown(file.as_file(), None, self.other_owner().map(|(_, group)| group))?;
            file.as_file().set_permissions(Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(path)?;
            File::open(folder)?.sync_all()
        };
        write().map_err(failed(path))
    }

    /// Gives the data folder, and all that is in it, to the node's user.
    pub fn hand_over(&self) -> io::Result<()> {
        self.other_owner().map_or(Ok(()), |owner| change_owner(CWD, &self.data, owner))
    }
}

fn marker(config: &Path, command: &str) -> PathBuf {
    config.with_file_name(format!("{command}.unfinished"))
}

/// Follows no link: the new owner could put one there meanwhile.
fn change_owner(parent: BorrowedFd<'_>, name: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(openat(parent, name, flags, Mode::empty())?);
    if file.metadata()?.is_dir() {
        for entry in Dir::read_from(&file)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                change_owner(file.as_fd(), Path::new(name), (user, group))?;
            }
        }
    }
    fchown(&file, Some(user), Some(group))
}

/// Whether a folder does not exist, or is as empty as a new file system.
fn is_empty(folder: &Path) -> io::Result<bool> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        read => Ok(read?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))),
    }
}

/// Checks that a node could listen on its addresses now.
pub(super) fn check_free(node: &Node) -> Result<(), Error> {
    let bind = |address: &String| {
        TcpListener::bind(address).map_err(|error| {
            Error::Setting(format!(
                "cannot listen on {address}: {error}. Check --address, --http-port and --peer-port"
            ))
        })
    };
    let _both = (bind(&node.http)?, bind(&node.peer)?);
    Ok(())
}
