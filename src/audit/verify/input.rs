//! Finds the files to verify, and reads the checkpoint of each. A file name proves nothing, but in an archive it must
//! be correct, because people use it to find entries.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use tempfile::NamedTempFile;

use tallykeep_primitives::codec::invalid_data;
use tallykeep_tlog::archive::{file_name, log_dir_name};
use tallykeep_tlog::bundle::{Header, LINE_BYTES_MAX, Reader};
use tallykeep_tlog::{Checkpoint, Origin, Proof, SignedCheckpoint};

use super::prefix_with_path;

/// Maximum nesting depth of directories.
const DEPTH_MAX: usize = 32;

/// All input files of one verification.
#[derive(Default)]
pub(super) struct Inputs {
    /// The files, sorted by log. Within a log, bundles come before receipts, sorted by the index of their first entry.
    pub files: Vec<Input>,
    /// Whether a directory was given, other than the ledger's own.
    pub has_archive: bool,
    /// Incomplete uploads, which are not part of the archive.
    pub unfinished: Vec<PathBuf>,
}

/// A receipt or a bundle.
pub(super) struct Input {
    pub path: PathBuf,
    /// A temporary copy of the input if it is a pipe, which can be read only once.
    copy: Option<NamedTempFile>,
    pub kind: Kind,
    /// Whether the file was found in a directory, instead of being named explicitly.
    pub is_in_dir: bool,
}

pub(super) enum Kind {
    Receipt(Proof),
    Bundle(Header),
}

impl Inputs {
    /// Reads the checkpoint of each file in `paths`, searching directories recursively.
    pub fn find(paths: &[PathBuf], findings: &mut Vec<String>) -> Self {
        let mut inputs = Self::default();
        for path in paths {
            let found = if path.is_dir() {
                let known = inputs.files.len();
                let added = inputs.add_dir(path, 0, findings);
                inputs.has_archive |= !is_ledger_dir(path, &inputs.files[known..]);
                added
            } else {
                Input::read(path).map(|input| inputs.files.push(input))
            };
            findings.extend(found.err().map(|error| prefix_with_path(path, error)));
        }
        inputs.files.sort_by_cached_key(|input| {
            let from = if let Kind::Bundle(header) = &input.kind { header.from } else { u64::MAX };
            (input.origin().shard, from, input.checkpoint().checkpoint.size)
        });
        inputs
    }

    fn add_dir(&mut self, dir: &Path, depth: usize, findings: &mut Vec<String>) -> io::Result<()> {
        if depth == DEPTH_MAX {
            return Err(invalid_data("too many nested directories"));
        }
        let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let path = entry.path();
            let kind = entry.file_type()?;
            let found = if kind.is_dir() {
                self.add_dir(&path, depth + 1, findings)
            } else if !kind.is_file() {
                Err(invalid_data("neither a file nor a directory"))
            } else if is_unfinished(&path) {
                self.unfinished.push(path);
                continue;
            } else {
                Input::read(&path).and_then(|input| {
                    let is_named = input.check_name();
                    self.files.push(Input { is_in_dir: true, ..input });
                    is_named
                })
            };
            findings.extend(found.err().map(|error| prefix_with_path(&path, error)));
        }
        Ok(())
    }
}

/// Returns true if a directory with these files is only the ledger's, and so not expected to contain the other logs.
/// The name must say so too, because an archive whose other logs were deleted must not pass.
fn is_ledger_dir(path: &Path, files: &[Input]) -> bool {
    let is_own = |origin: Origin<'_>| {
        origin.is_ledger() && path.ends_with(log_dir_name(origin.title, origin.shard))
    };
    !files.is_empty() && files.iter().all(|file| is_own(file.origin()))
}

/// Returns true for an incomplete upload: an archive file is named `NAME#1` while it is being written.
fn is_unfinished(path: &Path) -> bool {
    let suffix = path.extension().and_then(|extension| extension.to_str()?.strip_prefix("gz#"));
    suffix.is_some_and(|number| number.parse::<u32>().is_ok())
}

impl Input {
    fn read(path: &Path) -> io::Result<Self> {
        let copy = match path.to_str() {
            Some("-") => Some(copy_to_temp(io::stdin().lock())?),
            _ if path.is_file() => None,
            _ => Some(copy_to_temp(File::open(path)?)?),
        };
        let mut file = open(copy.as_ref().map_or(path, NamedTempFile::path))?;
        let kind = match file.fill_buf()? {
            [b'{', ..] => Kind::Bundle(Reader::new(file)?.header().clone()),
            [0xef, 0xbb, 0xbf, b'{', ..] => {
                return Err(invalid_data("a bundle allows no byte order mark"));
            }
            _ => {
                const OTHER: &str = "neither a receipt nor a bundle";
                let text =
                    read_text(file).map_err(|why| invalid_data(format!("{OTHER}: {why}")))?;
                Kind::Receipt(parse_receipt(&text).ok_or_else(|| invalid_data(OTHER))?)
            }
        };
        let input = Self { path: path.to_owned(), copy, kind, is_in_dir: false };
        super::parse_origin(input.checkpoint()).map_err(invalid_data)?;
        Ok(input)
    }

    /// Checks that the names of this file and its directory follow the archive's layout.
    fn check_name(&self) -> io::Result<()> {
        let Kind::Bundle(Header { from, signed, .. }) = &self.kind else {
            return Err(invalid_data(
                "an archive has only bundles. Give a receipt by its own path",
            ));
        };
        let origin = self.origin();
        let Checkpoint { size, root, .. } = &signed.checkpoint;
        let name = Path::new(&log_dir_name(origin.title, origin.shard))
            .join(file_name(&(*from..*size), root));
        match self.path.canonicalize()?.ends_with(&name) {
            true => Ok(()),
            false => Err(invalid_data(format!(
                "the file was moved or renamed: in an archive it is {}. Give other files by their own paths",
                name.display()
            ))),
        }
    }

    /// Returns the file's signed checkpoint.
    pub fn checkpoint(&self) -> &SignedCheckpoint {
        match &self.kind {
            Kind::Receipt(Proof { signed, .. }) | Kind::Bundle(Header { signed, .. }) => signed,
        }
    }

    pub fn origin(&self) -> Origin<'_> {
        super::parse_origin(self.checkpoint()).expect("checked when the file was found")
    }

    /// Reopens the bundle to read its entries, and checks that its header still equals `header`.
    pub fn open_bundle(&self, header: &Header) -> Result<Reader<Box<dyn BufRead>>, String> {
        let path = self.copy.as_ref().map_or(&*self.path, NamedTempFile::path);
        let reader = open(path).and_then(Reader::new).map_err(|error| error.to_string())?;
        match reader.header() == header {
            true => Ok(reader),
            false => Err("the file has changed while it was read".to_owned()),
        }
    }
}

/// Parses a receipt without the blank space that mail and editors add. No signed line ends with blank space, and the
/// signatures are checked against the restored text.
fn parse_receipt(text: &str) -> Option<Proof> {
    let lines = text.trim().lines().flat_map(|line| [line.trim_end(), "\n"]);
    Proof::parse(&lines.collect::<String>())
}

/// Opens a file, which may be compressed with gzip.
fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(match file.fill_buf()?.starts_with(b"\x1f\x8b") {
        true => Box::new(BufReader::new(MultiGzDecoder::new(file))),
        false => Box::new(file),
    })
}

fn copy_to_temp(mut pipe: impl Read) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    io::copy(&mut pipe, &mut file)?;
    Ok(file)
}

/// Reads a short file, such as a receipt or a trust policy, without its byte order mark.
pub(super) fn read_text(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(LINE_BYTES_MAX).read_to_end(&mut bytes)? as u64 == LINE_BYTES_MAX {
        return Err(invalid_data("the file is too long"));
    }
    let text = str::from_utf8(&bytes).map_err(|_| invalid_data("the file is not UTF-8"))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}
