//! The environment variables and the output files of `steps.c`.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use super::point::{Loss, Point};
use super::power;
use crate::support::Shim;

/// The files in which `steps.c` records a node's disk operations. They are stored outside the
/// node's data directory.
pub struct Traces {
    data: PathBuf,
    steps: PathBuf,
    undo: PathBuf,
}

impl Traces {
    /// Chooses paths for the trace files, next to the data directory `data`.
    pub fn new(data: &Path) -> Self {
        let parent = data.parent().expect("a data directory is in a directory");
        // The shim compares `data` with paths from the kernel. Those paths are canonical, so `data`
        // must be too.
        let real = parent.canonicalize().expect("the directory exists");
        assert_eq!(real, parent, "TMPDIR must not contain symbolic links");
        Self { data: data.to_owned(), steps: parent.join("steps"), undo: parent.join("undo") }
    }

    /// Deletes the traces of an earlier run.
    pub fn clear(&self) {
        if self.undo.exists() {
            fs::remove_dir_all(&self.undo).expect("the test directory is writable");
        }
        fs::create_dir(&self.undo).expect("a new directory");
        fs::write(&self.steps, "").expect("the steps file is accessible");
    }

    /// Returns the environment that makes a node record its steps and, if `point` is given, crash there.
    pub fn environment(&self, shim: &Shim, point: Option<&Point>) -> Vec<(&'static str, OsString)> {
        let path = |path: &Path| path.as_os_str().to_owned();
        let mut environment = vec![
            ("LD_PRELOAD", path(shim.path())),
            ("CRASH_DIR", path(&self.data)),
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

    /// Returns the labels of the steps that have been recorded so far.
    pub fn steps(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.steps).expect("the steps file is accessible");
        text.lines().map(str::to_owned).collect()
    }

    /// Simulates the data loss of a crash. A power failure undoes unsynced changes to the node's
    /// files, while a plain kill loses nothing.
    pub fn apply_loss(&self, loss: Loss) {
        match loss {
            Loss::Killed => {}
            Loss::PowerFailure(seed) => power::simulate_failure(&self.data, &self.undo, seed),
        }
    }
}

/// Converts an owned environment to the borrowed form that the test fixtures accept.
pub fn borrow_environment<'a>(
    environment: &'a [(&'static str, OsString)],
) -> Vec<(&'a str, &'a OsStr)> {
    environment.iter().map(|(name, value)| (*name, value.as_os_str())).collect()
}
