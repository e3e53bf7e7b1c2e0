//! The directory of a CA: its file names, and how the files are written.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tallykeep_cli::outln;
use tallykeep_tls::{Authority, Certificate, Files};

use super::Error;

/// File mode of a certificate. It is world-readable, because every client receives it anyway.
const CERTIFICATE_MODE: u32 = 0o644;
const KEY_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

pub(super) struct CaDirectory {
    path: PathBuf,
}

/// The paths of a certificate and its key, and the contents to write to them.
pub(super) struct PairFiles {
    certificate: PathBuf,
    key: PathBuf,
    content: tallykeep_tls::PemPair,
}

impl CaDirectory {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Names the files for `content`: `STEM.crt` and `STEM.key`.
    pub(super) fn pair_files(&self, stem: &str, content: tallykeep_tls::PemPair) -> PairFiles {
        let file = |extension: &str| self.path.join(format!("{stem}.{extension}"));
        PairFiles { certificate: file("crt"), key: file("key"), content }
    }

    pub(super) fn node_files(&self, id: u64, content: tallykeep_tls::PemPair) -> PairFiles {
        self.pair_files(&format!("node{id}"), content)
    }

    pub(super) fn load_ca(&self, now_ms: u64) -> Result<Authority, Error> {
        let (certificate, key) = (self.path.join("ca.crt"), self.path.join("ca.key"));
        Ok(Authority::load(&Files { ca: None, certificate, key, issuance: None }, now_ms)?)
    }

    /// Returns the sorted ids of the nodes that have a certificate in this directory.
    pub(super) fn node_ids(&self) -> Result<Vec<u64>, Error> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(file_error(&self.path))? {
            let name = entry.map_err(file_error(&self.path))?.file_name();
            let id = name.to_str().and_then(|name| name.strip_prefix("node")?.strip_suffix(".crt"));
            ids.extend(id.and_then(|id| id.parse::<u64>().ok()));
        }
        ids.sort_unstable();
        Ok(ids)
    }

    /// Returns the names in a node's certificate. Fails if the certificate is not issued to `own_name`.
    pub(super) fn certificate_names(&self, id: u64, own_name: &str) -> Result<Vec<String>, Error> {
        let path = self.path.join(format!("node{id}.crt"));
        let names = Certificate::load(&path)?.remove(0).names;
        if names.iter().any(|name| name == own_name) {
            return Ok(names);
        }
        Err(Error::Authority { path, why: format!("is not issued to {own_name}") })
    }

    /// Creates the files and prints their paths. Writes nothing if any of them already exists.
    pub(super) fn create_files(&self, pairs: &[PairFiles]) -> Result<(), Error> {
        let mut files = pairs.iter().flat_map(|pair| [&pair.key, &pair.certificate]);
        if let Some(path) = files.find(|path| path.exists()) {
            return Err(Error::Exists(path.clone()));
        }
        let created = DirBuilder::new().recursive(true).mode(DIR_MODE).create(&self.path);
        created.map_err(file_error(&self.path))?;
        for PairFiles { certificate, key, content } in pairs {
            write(key, KEY_MODE, &content.key, true)?;
            write(certificate, CERTIFICATE_MODE, &content.certificate, true)?;
        }
        print_paths(pairs);
        Ok(())
    }

    /// Replaces each file atomically, and prints the paths.
    pub(super) fn replace_files(&self, pairs: &[PairFiles]) -> Result<(), Error> {
        for PairFiles { certificate, key, content } in pairs {
            let new = |path: &Path| path.with_added_extension("new");
            write(&new(key), KEY_MODE, &content.key, false)?;
            write(&new(certificate), CERTIFICATE_MODE, &content.certificate, false)?;
            for path in [key, certificate] {
                fs::rename(new(path), path).map_err(file_error(path))?;
            }
        }
        print_paths(pairs);
        Ok(())
    }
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
    written.map_err(file_error(path))
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    |source| Error::File { path: path.to_owned(), source }
}
