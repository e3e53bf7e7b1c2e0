//! The directory of a CA: its file names, and how the files are written.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tallykeep_cli::{Error, outln, write_error};
use tallykeep_tls::{Authority, Certificate, Files, PemPair};

use crate::setup::setting_error;

/// File mode of a certificate. It is world-readable, because every client receives it anyway.
const CERTIFICATE_MODE: u32 = 0o644;
const KEY_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

/// The paths of a certificate and its key, and the contents to write to them.
pub(super) struct PairFiles {
    certificate: PathBuf,
    key: PathBuf,
    content: PemPair,
}

impl PairFiles {
    /// Names the files for `content` in `dir`: `STEM.crt` and `STEM.key`.
    pub(super) fn new(dir: &Path, stem: &str, content: PemPair) -> Self {
        let file = |extension: &str| dir.join(format!("{stem}.{extension}"));
        Self { certificate: file("crt"), key: file("key"), content }
    }
}

pub(super) fn load_ca(dir: &Path, now_ms: u64) -> Result<Authority, Error> {
    let certificate = dir.join("ca.crt");
    let key = dir.join("ca.key");
    let files = Files { ca: None, certificate, key, issuance: None };
    Authority::load(&files, now_ms).map_err(setting_error)
}

/// Returns the sorted ids of the nodes that have a certificate in `dir`.
pub(super) fn node_ids(dir: &Path) -> Result<Vec<u64>, Error> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(dir).map_err(write_error(dir))? {
        let name = entry.map_err(write_error(dir))?.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix("node")?.strip_suffix(".crt"));
        ids.extend(id.and_then(|id| id.parse::<u64>().ok()));
    }
    ids.sort_unstable();
    Ok(ids)
}

/// Returns the names in a node's certificate. Fails if the certificate is not issued to `own_name`.
pub(super) fn certificate_names(dir: &Path, id: u64, own_name: &str) -> Result<Vec<String>, Error> {
    let path = dir.join(format!("node{id}.crt"));
    let names = Certificate::load(&path).map_err(setting_error)?.remove(0).names;
    if names.iter().any(|name| name == own_name) {
        return Ok(names);
    }
    Err(Error::Setting(format!("{}: is not issued to {own_name}", path.display())))
}

/// Creates the files and prints their paths. Writes nothing if any of them already exists.
pub(super) fn create_files(dir: &Path, pairs: &[PairFiles]) -> Result<(), Error> {
    let mut files = pairs.iter().flat_map(|pair| [&pair.key, &pair.certificate]);
    if let Some(path) = files.find(|path| path.exists()) {
        let message = format!("{} already exists; nothing was changed", path.display());
        return Err(Error::Setting(message));
    }
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir).map_err(write_error(dir))?;
    for PairFiles { certificate, key, content } in pairs {
        write(key, KEY_MODE, &content.key, true)?;
        write(certificate, CERTIFICATE_MODE, &content.certificate, true)?;
    }
    print_paths(pairs);
    Ok(())
}

/// Replaces each file atomically, and prints the paths.
pub(super) fn replace_files(pairs: &[PairFiles]) -> Result<(), Error> {
    for PairFiles { certificate, key, content } in pairs {
        let new = |path: &Path| path.with_added_extension("new");
        write(&new(key), KEY_MODE, &content.key, false)?;
        write(&new(certificate), CERTIFICATE_MODE, &content.certificate, false)?;
        for path in [key, certificate] {
            fs::rename(new(path), path).map_err(write_error(path))?;
        }
    }
    print_paths(pairs);
    Ok(())
}

fn print_paths(pairs: &[PairFiles]) {
    for PairFiles { certificate, key, .. } in pairs {
        outln!("{}\n{}", certificate.display(), key.display());
    }
}

fn write(path: &Path, mode: u32, text: &str, is_new: bool) -> Result<(), Error> {
    let mut options = OpenOptions::new();
    options.write(true).mode(mode).create_new(is_new).create(!is_new).truncate(!is_new);
    let written = options.open(path).and_then(|mut file: File| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(write_error(path))
}
