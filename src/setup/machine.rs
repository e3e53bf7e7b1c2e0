//! The files that `init` and `join` write.

use std::collections::BTreeMap;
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

use super::service::has_systemd_unit;
use super::{ListenAddresses, Options, setting_error, write_error};
use crate::config::{CA_CERTIFICATE, CA_KEY, Node, Overrides, Settings};

/// File mode of world-readable files.
const PUBLIC_MODE: u32 = 0o644;
/// File mode of secrets that the node must read as another user.
const SHARED_SECRET_MODE: u32 = 0o640;
pub(super) const SECRET_MODE: u32 = 0o600;

/// The files of a node that `init` or `join` is setting up on this machine.
pub(super) struct Machine {
    pub config: PathBuf,
    pub data: PathBuf,
    /// The path of the marker file, which exists until `init` or `join` has finished. Its first line is a secret by
    /// which the cluster recognizes this machine. Its second line stores text that the command needs if it is run
    /// again.
    marker: PathBuf,
    /// Whether an interrupted run of `init` or `join` has left its marker file.
    pub is_resumed: bool,
    /// The directories that this run of `init` or `join` has created.
    created: Vec<PathBuf>,
}

impl Machine {
    /// Checks that this machine has no node yet, except from an interrupted run of `command`. Changes nothing.
    pub fn inspect(options: &Options, command: &str) -> Result<Self, Error> {
        let config = absolute(&options.config).map_err(write_error(&options.config))?;
        let data = absolute(&options.data).map_err(write_error(&options.data))?;
        let marker = marker_path(&config, command);
        let is_resumed = marker.exists();
        if config.exists() && !is_resumed {
            return Err(Error::Setting(format!(
                "this machine already has a node, in {}. To set it up again, stop the node, and move that directory and \
                 its data away",
                config.display()
            )));
        }
        if !is_resumed && !is_empty_dir(&data).map_err(write_error(&data))? {
            let message = format!("{} is not empty: move it away, or give --data", data.display());
            return Err(Error::Setting(message));
        }
        let machine = Self { config, data, marker, is_resumed, created: Vec::new() };
        if machine.owner_if_other_user().is_none() && has_systemd_unit(&machine.config) {
            let home = machine.home_dir().display();
            return Err(Error::Setting(format!(
                "run this command as root. The directory above the data, {home}, must belong to the node's user, as after \
                 `install -d -o tallykeep -g tallykeep -m 0700 /srv/tallykeep` and with `--data /srv/tallykeep/data`"
            )));
        }
        Ok(machine)
    }

    /// Checks that the configuration directory contains no CA key from an earlier setup.
    pub fn check_no_ca(&self) -> Result<(), Error> {
        let key = self.file_path(CA_KEY);
        if self.is_resumed || !key.exists() {
            return Ok(());
        }
        Err(Error::Setting(format!(
            "this machine has the CA of a cluster, in {}: move that directory away first. If that cluster still runs, join \
             it with the command that `tallykeep members join-token` prints there, because `init` starts another one",
            key.display()
        )))
    }

    /// Returns the path of the named file in the configuration directory.
    pub fn file_path(&self, name: &str) -> PathBuf {
        self.config.with_file_name(name)
    }

    /// Returns the parent of the data directory, which belongs to the node's user.
    pub fn home_dir(&self) -> &Path {
        self.data.parent().unwrap_or(&self.data)
    }

    /// Returns the user and group id of the node's user, or `None` if that user runs this process.
    pub fn owner_if_other_user(&self) -> Option<(u32, u32)> {
        let home = self.home_dir().metadata().ok()?;
        (home.uid() != rustix::process::geteuid().as_raw()).then_some((home.uid(), home.gid()))
    }

    /// Loads the node's settings, if this run of the setup or an interrupted one has written the configuration file.
    pub fn load_settings(&self) -> Result<Option<Settings>, Error> {
        let load = || Settings::load(&self.config, Overrides::default());
        let loaded = self.config.exists().then(load).transpose();
        loaded.map_err(setting_error)
    }

    /// Creates the file that marks the setup as in progress, unless it exists. Returns the secret in that file.
    pub fn create_marker(&mut self) -> Result<String, Error> {
        for (dir, mode) in [(self.file_path(""), 0o755), (self.home_dir().to_owned(), 0o700)] {
            if !dir.exists() {
                let mut builder = DirBuilder::new();
                builder.recursive(true).mode(mode).create(&dir).map_err(write_error(&dir))?;
                self.created.push(dir);
            }
        }
        if !self.is_resumed {
            let secret = Secret::generate("machine").map_err(write_error(&self.marker))?;
            self.write_atomic(&self.marker, SECRET_MODE, secret.text())?;
        }
        Ok(self.marker_line(0)?.unwrap_or_default())
    }

    /// Returns the line of text that an interrupted run of the setup saved with [`Self::set_resume_note`].
    pub fn read_resume_note(&self) -> Result<Option<String>, Error> {
        if self.is_resumed { self.marker_line(1) } else { Ok(None) }
    }

    /// Saves one line of text in the setup's marker file, for use if the setup is interrupted and run again. The file
    /// must exist.
    pub fn set_resume_note(&self, note: &str) -> Result<(), Error> {
        let secret = self.marker_line(0)?.unwrap_or_default();
        self.write_atomic(&self.marker, SECRET_MODE, &format!("{secret}\n{note}\n"))
    }

    fn marker_line(&self, index: usize) -> Result<Option<String>, Error> {
        let text = fs::read_to_string(&self.marker).map_err(write_error(&self.marker))?;
        Ok(text.lines().nth(index).map(str::to_owned))
    }

    /// Undoes [`Self::create_marker`], unless an earlier attempt created the marker.
    pub fn remove_marker(self) {
        if !self.is_resumed {
            // Ignore errors, because leftovers do not block another attempt.
            let _ = fs::remove_file(&self.marker);
            self.created.iter().for_each(|dir| drop(fs::remove_dir(dir)));
        }
    }

    /// Completes the setup by removing the marker files. Afterwards, `init` and `join` fail on this machine.
    pub fn finish(self) -> Result<(), Error> {
        let markers = ["init", "join"].map(|command| marker_path(&self.config, command));
        let mut left = markers.iter().filter(|path| path.exists());
        left.try_for_each(|path| fs::remove_file(path).map_err(write_error(path)))
    }

    /// Reads a file in the configuration directory.
    pub fn read_file(&self, name: &str) -> Result<String, Error> {
        tallykeep_cli::read_file(&self.file_path(name))
    }

    /// Writes files, given by name, in the configuration directory. Every file except the CA's certificate gets the
    /// permissions of a secret.
    pub fn write_files(&self, files: &BTreeMap<String, String>) -> Result<(), Error> {
        let secret =
            if self.owner_if_other_user().is_some() { SHARED_SECRET_MODE } else { SECRET_MODE };
        for (name, text) in files {
            if name.contains('/') || name.starts_with('.') {
                return Err(Error::Setting(format!("refusing to write a file named {name:?}")));
            }
            let mode = if name == CA_CERTIFICATE { PUBLIC_MODE } else { secret };
            self.write_atomic(&self.file_path(name), mode, text)?;
        }
        Ok(())
    }

    /// Builds and validates the configuration of node `id`. `shared` is the TOML of the settings that all nodes share.
    /// Returns the file's text and the parsed settings.
    pub fn build_config(
        &self,
        id: u64,
        listen: ListenAddresses,
        nodes: &[Node],
        shared: &str,
    ) -> Result<(String, Settings), Error> {
        #[derive(Serialize)]
        struct Own<'a> {
            id: u64,
            data: &'a Path,
            #[serde(flatten)]
            listen: ListenAddresses,
        }
        #[derive(Serialize)]
        struct Nodes<'a> {
            nodes: &'a [Node],
        }
        let own = toml::to_string(&Own { id, data: &self.data, listen }).map_err(setting_error)?;
        let nodes = toml::to_string(&Nodes { nodes }).map_err(setting_error)?;
        let text = format!(
            "# This node's settings: `tallykeep config settings` describes all. Restart the node after a change.\n\
             # The retention and the archive belong to the cluster: see `tallykeep settings set --help`.\n\n\
             {own}{shared}\n\
             # This node's addresses, and where it first looks for others. The list needs no change when members do.\n\
             {nodes}"
        );
        let settings = Settings::from_text(&self.config, &text).map_err(setting_error)?;
        crate::server::validate_settings(&settings).map_err(setting_error)?;
        Ok((text, settings))
    }

    /// Writes the configuration file. This must be the last step of the setup, because a repeated run that finds this
    /// file skips to starting the node.
    pub fn write_config(&self, text: &str) -> Result<(), Error> {
        self.write_atomic(&self.config, PUBLIC_MODE, text)
    }

    /// Replaces a file with one that belongs to the group of the node's user.
    fn write_atomic(&self, path: &Path, mode: u32, text: &str) -> Result<(), Error> {
        write_atomic(path, mode, self.owner_if_other_user().map(|(_, group)| group), text)
    }

    /// Recursively changes the owner of the data directory to the node's user.
    pub fn chown_data(&self) -> io::Result<()> {
        self.owner_if_other_user().map_or(Ok(()), |owner| change_owner(CWD, &self.data, owner))
    }
}

/// Replaces a file atomically and durably.
pub(super) fn write_atomic(
    path: &Path,
    mode: u32,
    group: Option<u32>,
    text: &str,
) -> Result<(), Error> {
    let write = || {
        let dir = absolute(path)?.with_file_name("");
        let mut file = tempfile::NamedTempFile::new_in(&dir)?;
        fchown(file.as_file(), None, group)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(write_error(path))
}

fn marker_path(config: &Path, command: &str) -> PathBuf {
    config.with_file_name(format!("{command}.unfinished"))
}

/// Recursively changes the owner of a file or directory. Does not follow symbolic links, which the new owner could
/// create in the meantime.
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

/// Returns true if a directory does not exist, or contains at most `lost+found`.
fn is_empty_dir(dir: &Path) -> io::Result<bool> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        read => Ok(read?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))),
    }
}

/// Checks that the node's client and peer addresses can be bound.
pub(super) fn check_ports_free(http: &str, peer: &str) -> Result<(), Error> {
    let bind = |address: &str| {
        TcpListener::bind(address).map_err(|error| {
            Error::Setting(format!(
                "cannot listen on {address}: {error}. Check --address, --http-port and --peer-port"
            ))
        })
    };
    let _both = (bind(http)?, bind(peer)?);
    Ok(())
}
