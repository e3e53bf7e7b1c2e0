//! C libraries that intercept a node's system calls.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A compiled library, for `LD_PRELOAD` in a node's environment.
pub struct Shim {
    library: PathBuf,
    _dir: tempfile::TempDir,
}

impl Shim {
    /// Compiles `source`, a path relative to `tests/cluster`. Assumes that `cc` is installed,
    /// because building the project already requires a C compiler.
    pub fn compile(source: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory for temporary files");
        let library = dir.path().join("shim.so");
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster").join(source);
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror", "-o"])
            .args([&library, &path])
            .status();
        assert!(compiled.expect("a C compiler").success(), "{source} does not compile");
        Self { library, _dir: dir }
    }

    pub fn path(&self) -> &Path {
        &self.library
    }
}
