//! Bundles: the entries of a log in one file, with what is needed to verify them without a node.
//!
//! | line | what it is |
//! |---|---|
//! | `{"checkpoint":"…"}` | the first one: a [`Header`] |
//! | `{"leaf":"…"}` | an entry that has expired. These come before all others |
//! | `{"salt":"…","entry":{…}}` | an entry. An imported one has `"imported":ms` after its salt |
//! | `{"ledger":"…"}` | after the entries: the receipt of an event that says why a text is missing |
//!
//! Each line has exactly one valid encoding, so all JSON parsers agree on the meaning of a file that [`Reader`]
//! accepts.

use std::io::{self, BufRead, Read};

use serde::{Deserialize, Serialize};

use super::checkpoint::SignedCheckpoint;
use super::entry::{Entry, Leaf, Salt};
use super::proof::Proof;
use super::tree::{Frontier, Hash};
use super::{from_base64, hash_from_base64, parse_decimal, to_base64};

/// Maximum size of a bundle line or a receipt. An entry is at most 1 MiB.
pub const LINE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The first line of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The checkpoint of the tree that ends with the bundle's last entry.
    pub signed: SignedCheckpoint,
    /// The index of the bundle's first entry. If it is not 0, the bundle is a *segment* of its log.
    pub from: u64,
    /// The subtree hashes that summarize all entries before `from`, so that the root hash can be computed without those
    /// entries.
    pub before: Frontier,
    /// In a bundle of the ledger: earlier checkpoints, which witnesses have cosigned.
    pub witnessed: Vec<SignedCheckpoint>,
}

#[derive(Serialize, Deserialize)]
struct HeaderJson {
    checkpoint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    from: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hashes: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    witnessed: Vec<String>,
}

impl Header {
    /// Serializes the header as one line, without the newline.
    pub fn to_bytes(&self) -> Vec<u8> {
        let json = HeaderJson {
            checkpoint: self.signed.to_text(),
            from: Some(self.from).filter(|from| *from > 0),
            hashes: self.before.hashes().iter().map(|hash| to_base64(hash)).collect(),
            witnessed: self.witnessed.iter().map(SignedCheckpoint::to_text).collect(),
        };
        serde_json::to_vec(&json).expect("numbers and strings")
    }

    /// Parses exactly what [`Self::to_bytes`] writes.
    pub fn parse(line: &[u8]) -> Option<Self> {
        let HeaderJson { checkpoint, from, hashes, witnessed } =
            serde_json::from_slice(line).ok()?;
        let hashes =
            hashes.iter().map(|hash| hash_from_base64(hash)).collect::<Option<Vec<_>>>()?;
        let witnessed = witnessed.iter().map(|note| SignedCheckpoint::parse(note));
        let from = from.unwrap_or(0);
        let header = Self {
            signed: SignedCheckpoint::parse(&checkpoint)?,
            from,
            before: Frontier::new(from, &hashes)?,
            witnessed: witnessed.collect::<Option<_>>()?,
        };
        (from <= header.signed.checkpoint.size && header.to_bytes() == line).then_some(header)
    }
}

/// A line of a bundle after the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Line {
    /// An entry that has expired.
    Expired(Leaf),
    /// An entry, which may be a redacted one.
    Entry(Entry),
    /// The receipt of an event of the ledger.
    Event(Proof),
}

impl Line {
    /// Serializes the line, without the newline.
    pub fn to_bytes(&self) -> Vec<u8> {
        let field = |name: &str, text: String| serde_json::json!({name: text}).to_string().into();
        match self {
            Self::Expired(leaf) => field("leaf", leaf.to_text()),
            Self::Event(proof) => field("ledger", proof.to_text()),
            Self::Entry(Entry { salt, text, imported_ms }) => {
                let imported = imported_ms.map(|at_ms| format!(r#","imported":{at_ms}"#));
                let salt = to_base64(salt);
                let imported = imported.unwrap_or_default();
                [format!(r#"{{"salt":"{salt}"{imported},"entry":"#).as_bytes(), text, b"}"].concat()
            }
        }
    }

    /// Parses exactly what [`Self::to_bytes`] writes. [`Entry::leaf`] checks an entry's text.
    pub fn parse(line: &[u8]) -> Option<Self> {
        let fields = std::str::from_utf8(line).ok()?.strip_suffix('}')?;
        if let Some(fields) = fields.strip_prefix(r#"{"salt":""#) {
            let (before, text) = fields.split_once(r#","entry":"#)?;
            let (salt, imported) = before.split_once('"')?;
            let imported_ms = match imported {
                "" => None,
                imported => Some(parse_decimal(imported.strip_prefix(r#","imported":"#)?)?),
            };
            let salt = Salt::try_from(from_base64(salt)?).ok()?;
            return Some(Self::Entry(Entry { salt, text: text.into(), imported_ms }));
        }
        let (name, text) = fields.split_once(':')?;
        let text: String = serde_json::from_str(text).ok()?;
        let parsed = match name {
            r#"{"leaf""# => Self::Expired(Leaf::parse(&text)?),
            _ => Self::Event(Proof::parse(&text)?),
        };
        (parsed.to_bytes() == line).then_some(parsed)
    }
}

/// An entry of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The entry's index in the log.
    pub index: u64,
    /// The entry's Merkle tree leaf.
    pub leaf: Leaf,
    /// The entry's contents, or `None` if it has expired.
    pub entry: Option<Entry>,
}

/// Reads a bundle, and checks its entries against its checkpoint. Signatures and receipts are not verified.
///
/// All errors about the file's contents are `InvalidData`, and name the line.
pub struct Reader<R> {
    file: R,
    /// The number of the last line that was read, from 1.
    line: u64,
    header: Header,
    /// The index of the next entry to read. `tree` summarizes all entries before it.
    index: u64,
    tree: Frontier,
    /// Whether an unexpired entry has been read.
    has_text: bool,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader, and reads the bundle's header.
    ///
    /// # Errors
    /// If the first line is not a valid header.
    pub fn new(mut file: R) -> io::Result<Self> {
        let header = read_line(&mut file, 1)?.and_then(|line| Header::parse(&line));
        let header =
            header.ok_or_else(|| invalid_line_error(1, "this is not the beginning of a bundle"))?;
        let index = header.from;
        let tree = header.before.clone();
        Ok(Self { file, line: 1, header, index, tree, has_text: false })
    }

    /// Returns the bundle's header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the underlying reader.
    pub fn get_mut(&mut self) -> &mut R {
        &mut self.file
    }

    /// Returns the root hash of the tree that ends with the last entry read.
    pub fn root(&self) -> Hash {
        self.tree.root()
    }

    /// Reads the next entry. The entries are known to match the checkpoint only once this has returned `None`.
    ///
    /// # Errors
    /// If a line is malformed or missing, or the root hash differs from the checkpoint's.
    pub fn next_entry(&mut self) -> io::Result<Option<Item>> {
        let index = self.index;
        let size = self.header.signed.checkpoint.size;
        if index == size {
            if self.root() != self.header.signed.checkpoint.root {
                let why = "these are not the entries of the log, or one of them was changed";
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            return Ok(None);
        }
        let (leaf, entry) = match self.next_line()? {
            Some(Line::Expired(_)) if self.has_text => {
                return Err(invalid_line_error(
                    self.line,
                    "an entry is hidden, as if it had expired",
                ));
            }
            Some(Line::Expired(leaf)) => (leaf, None),
            Some(Line::Entry(entry)) => {
                self.has_text = true;
                (entry.leaf().map_err(|why| invalid_line_error(self.line, why))?, Some(entry))
            }
            Some(Line::Event(_)) | None => {
                let why = format!("the bundle ends after entry {index}, and the log had {size}");
                return Err(invalid_line_error(self.line, &why));
            }
        };
        self.tree.push(index, leaf.hash(), |_, _, _| ());
        self.index += 1;
        Ok(Some(Item { index, leaf, entry }))
    }

    /// Reads the next receipt of a ledger event. These receipts follow the entries.
    ///
    /// # Errors
    /// If the line is not a receipt.
    pub fn next_event(&mut self) -> io::Result<Option<Proof>> {
        match self.next_line()? {
            Some(Line::Event(proof)) => Ok(Some(proof)),
            Some(_) => {
                Err(invalid_line_error(self.line, "the bundle has more entries than the log had"))
            }
            None => Ok(None),
        }
    }

    fn next_line(&mut self) -> io::Result<Option<Line>> {
        self.line += 1;
        let Some(line) = read_line(&mut self.file, self.line)? else { return Ok(None) };
        Line::parse(&line).map(Some).ok_or_else(|| invalid_line_error(self.line, "malformed line"))
    }
}

/// Reads a line and strips its newline. Returns `None` at the end of the file.
fn read_line(file: &mut impl BufRead, line_number: u64) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    file.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    match line.pop() {
        None => Ok(None),
        Some(b'\n') if line.last().is_none_or(u8::is_ascii_whitespace) => Err(invalid_line_error(
            line_number,
            "a bundle allows no empty line, and no CRLF or other blank space at the end of a line",
        )),
        Some(b'\n') => Ok(Some(line)),
        Some(_) if line.len() as u64 + 1 == LINE_BYTES_MAX => {
            Err(invalid_line_error(line_number, "too long"))
        }
        Some(_) => Err(invalid_line_error(line_number, "unexpected end of file: no final newline")),
    }
}

fn invalid_line_error(line: u64, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {reason}"))
}
