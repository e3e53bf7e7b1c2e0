//! Compares this build with the samples of earlier releases, so that old and new builds can run in one cluster. See
//! `tests/data/formats/README.md` at the repository's root.

#![allow(clippy::disallowed_types, reason = "the tests read files, but the machine does not")]

mod definitions;
mod generator;
mod logs;
mod values;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The directory of the samples, relative to this crate.
const RELEASES: &str = "../../tests/data/formats";
const ADVICE: &str = "See \"Change a format\" in CONTRIBUTING.md, and never change a sample.";

/// Returns the sorted paths of all files in a directory and its subdirectories.
fn list_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let paths = BTreeSet::from_iter(paths).into_iter();
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

/// Reads the samples of all releases whose file names start with `prefix`.
fn read_samples<T: DeserializeOwned>(prefix: &str) -> impl Iterator<Item = (PathBuf, T)> {
    let mut paths = list_files(Path::new(RELEASES));
    paths.retain(|path| path.file_name().unwrap().to_str().unwrap().starts_with(prefix));
    assert!(!paths.is_empty(), "no release has a sample of {prefix}");
    paths.into_iter().map(|path| {
        let text = io::read_to_string(GzDecoder::new(File::open(&path).unwrap())).unwrap();
        (path, serde_json::from_str(&text).unwrap())
    })
}

fn write_sample(name: &str, sample: &impl Serialize) {
    let path = format!("{RELEASES}/{}/{name}.json.gz", env!("CARGO_PKG_VERSION"));
    let mut file = GzEncoder::new(File::create_new(path).unwrap(), Compression::best());
    serde_json::to_writer(&mut file, sample).unwrap();
    file.finish().unwrap();
}
