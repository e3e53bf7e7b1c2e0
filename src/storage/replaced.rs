//! The marker file of a data directory whose cluster was replaced by `recover` on another node.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::files;

const FILE: &str = "REPLACED";

/// The file `REPLACED` in one data directory. While it exists, the node does not serve. Only an operator removes it.
#[derive(Clone, Debug)]
pub struct ReplacedMarker {
    data: PathBuf,
}

impl ReplacedMarker {
    /// Creates the handle for a data directory, which need not exist.
    pub fn new(data: &Path) -> Self {
        Self { data: data.to_owned() }
    }

    /// Durably creates the file, with the `reason` for an operator as its text.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, reason: &str) -> io::Result<()> {
        files::replace_file(&self.data, FILE, format!("{reason}\n").as_bytes())
    }

    /// Returns the reason in the file, or `None` if there is no file.
    pub fn read(&self) -> Option<String> {
        let path = self.data.join(FILE);
        path.exists().then(|| fs::read_to_string(&path).unwrap_or_default().trim().to_owned())
    }
}
