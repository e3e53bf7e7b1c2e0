//! What the library that counts a node's steps needs, and leaves behind.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use super::point::{Loss, Point};
use super::power;
use crate::support::Shim;

/// The files of one node's shim: beside the node's data, and never in it.
pub struct Traces {
    data: PathBuf,
    steps: PathBuf,
    undo: PathBuf,
}

impl Traces {
    /// The traces of the node whose data directory is `data`.
    pub fn of(data: &Path) -> Self {
        let parent = data.parent().expect("a data directory is in a directory");
        // The kernel names files by their true paths, the node by the configured ones.
        let real = parent.canonicalize().expect("a directory that is there");
        assert_eq!(real, parent, "TMPDIR must be without symbolic links");
        Self { data: data.to_owned(), steps: parent.join("steps"), undo: parent.join("undo") }
    }

    /// Deletes the traces of an earlier run.
    pub fn clear(&self) {
        if self.undo.exists() {
            fs::remove_dir_all(&self.undo).expect("a directory of ours");
        }
        fs::create_dir(&self.undo).expect("a new directory");
        fs::write(&self.steps, "").expect("a file of ours");
    }

    /// The environment of a node that counts its steps, and ends at `point` if there is one.
    pub fn environment(&self, shim: &Shim, point: Option<&Point>) -> Vec<(&'static str, OsString)> {
        let path = |path: &Path| path.as_os_str().to_owned();
        let mut environment = vec![
            ("LD_PRELOAD", path(shim.path())),
            ("CRASH_FOLDER", path(&self.data)),
            ("CRASH_STEPS", path(&self.steps)),
        ];
        if let Some(point) = point {
            environment.push(("CRASH_AT", point.step().into()));
            if point.loss != Loss::Killed {
                environment.push(("CRASH_UNDO", path(&self.undo)));
            }
        }
        environment
    }

    /// The steps that were made so far.
    pub fn steps(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.steps).expect("a file of ours");
        text.lines().map(str::to_owned).collect()
    }

    /// Applies the loss to the node's files: a power cut undoes what was not synced.
    pub fn lose(&self, loss: Loss) {
        match loss {
            Loss::Killed => {}
            Loss::Unplugged(seed) => power::cut(&self.data, &self.undo, seed),
        }
    }
}

/// An environment in the form that [`std::process::Command`] accepts.
pub fn borrowed<'a>(environment: &'a [(&'static str, OsString)]) -> Vec<(&'a str, &'a OsStr)> {
    environment.iter().map(|(name, value)| (*name, value.as_os_str())).collect()
}
