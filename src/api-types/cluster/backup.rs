//! The file format of a backup: a tar file with a manifest and checksums.
//!
//! ```text
//! backup.json      the manifest, which lists the files: see [`BackupManifest`]
//! state/<file>     each file of a checkpoint of the state, in that order
//! state/SIGNATURE  the signature of the checksums of the files above, if the node has TLS
//! SHA256SUMS       the SHA-256 of each file above, as `sha256sum` writes and checks it
//! ```
//!
//! So `tar tvf` lists a backup, and `tar xf` and `sha256sum -c` verify it without tallykeep. [`Reader`] is stricter:
//! `backup.json` determines every byte outside of the files, and any other byte is an error. A backup contains neither
//! the Raft log nor a vote.
//!
//! The tar file of a scheduled backup omits the state's files: its manifest refers to [shared copies](SharedCopy).

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tar::{EntryType, Header};

use tallykeep_primitives::bounds::SNAPSHOT_FILES_MAX;
use tallykeep_primitives::codec::{DATA_FORMAT, check_data_format};

use crate::bounds::{BACKUP_CHUNK_BYTES, BACKUP_MANIFEST_BYTES_MAX};

/// The format of the backups that this build writes and reads.
pub const FORMAT: u32 = DATA_FORMAT;

const MANIFEST: &str = "backup.json";
const STATE_DIR: &str = "state/";
const SUMS: &str = "SHA256SUMS";
/// The signature is listed like a database file, because release 0.3 accepts nothing else. RocksDB ignores this name,
/// and it sorts after RocksDB's own.
const SIGNATURE: &str = "SIGNATURE";
/// The length to which the signature is padded, because the manifest is sent before the signature exists.
const SIGNATURE_BYTES: u64 = 32 * 1024;
/// The block size of tar. A file's header has one block, and its content is padded to whole blocks.
const BLOCK: usize = 512;
const ZEROS: [u8; BLOCK] = [0; BLOCK];
/// The number of empty blocks that end a tar file.
const END_BLOCKS: u64 = 2;
/// Maximum length of a file name. A name of this length, prefixed with [`STATE_DIR`], fits into the header of any tar
/// format.
const NAME_BYTES_MAX: usize = 90;
/// Length of a SHA-256 hash in hexadecimal.
const SUM_CHARS: u64 = 64;

/// The settings of a node that protect its data, by name. An unset one is `null`. They are not part of the state, so a
/// backup records them for comparison with the restored node's.
pub type Safeguards = BTreeMap<String, serde_json::Value>;

/// The manifest of a backup, stored as `backup.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupManifest {
    /// The [`FORMAT`] of the build that created the backup.
    pub format: u32,
    /// The tallykeep version that created the backup.
    pub tallykeep: String,
    /// The cluster's name.
    pub cluster: String,
    /// The id of the node that created the backup.
    pub node: u64,
    /// The term of the last log entry that was applied.
    pub term: u64,
    /// The index of the last log entry that was applied.
    pub applied: u64,
    /// The cluster's clock at the last applied entry, in ms since the Unix epoch.
    pub clock_ms: u64,
    /// The hash of the replicated state, like `stateHash` in `GET /admin/cluster`.
    pub state_hash: String,
    /// The newest command version that the Raft log may use.
    pub version: u8,
    /// The protective settings of the node that created the backup, including the public recovery key.
    pub safeguards: Safeguards,
    /// The database files in the backup, and then its signature, if any.
    pub files: Vec<File>,
}

/// A database file in a backup, as listed in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// The file's name, without a directory.
    pub name: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// Where the file is stored, if it is not in the tar file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<SharedCopy>,
}

impl File {
    /// Returns the entry that ends the list of files in a signed backup.
    pub fn signature() -> Self {
        Self { name: SIGNATURE.to_owned(), bytes: SIGNATURE_BYTES, shared: None }
    }

    /// Returns true if this is the backup's signature, and not a database file.
    pub fn is_signature(&self) -> bool {
        *self == Self::signature()
    }
}

/// A copy of a database file that several scheduled backups can refer to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedCopy {
    /// The copy's name, in the directory `files` beside the tar file.
    pub name: String,
    /// The SHA-256 of the file, in hexadecimal.
    pub sha256: String,
    /// In a bucket, the ETag that the copy had when it was last read back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

impl BackupManifest {
    /// Returns the size of the whole tar file, in bytes.
    pub fn tar_size(&self) -> u64 {
        let contents = self.to_json().len() as u64;
        let files = self.inline_files().map(|file| padded_len(file.bytes));
        let paths = self.checksummed_paths();
        let sums = paths.map(|name| SUM_CHARS + "  \n".len() as u64 + name.len() as u64);
        let headers = self.inline_files().count() as u64 + 2;
        let blocks = (headers + END_BLOCKS) * BLOCK as u64;
        blocks + padded_len(contents) + files.sum::<u64>() + padded_len(sums.sum())
    }

    /// Returns the total size of the state files, in bytes.
    pub fn state_size(&self) -> u64 {
        self.state_files().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the database files.
    pub fn state_files(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| !file.is_signature())
    }

    /// Returns the files that the tar file itself contains.
    fn inline_files(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.shared.is_none())
    }

    /// Returns the shared copies that the backup refers to, each with its file.
    pub fn shared_files(&self) -> impl Iterator<Item = (&File, &SharedCopy)> {
        self.files.iter().filter_map(|file| Some((file, file.shared.as_ref()?)))
    }

    /// Returns the paths of the files that `SHA256SUMS` lists.
    fn checksummed_paths(&self) -> impl Iterator<Item = String> {
        let files = self.inline_files().map(|file| format!("{STATE_DIR}{}", file.name));
        std::iter::once(MANIFEST.to_owned()).chain(files)
    }

    fn to_json(&self) -> Vec<u8> {
        let mut json = serde_json::to_vec_pretty(self).expect("contents serialize to JSON");
        json.push(b'\n');
        json
    }

    fn from_json(json: &[u8]) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let corrupt = |why: String| corruption_error(BLOCK as u64, MANIFEST, &why);
        let unparsable = |error: serde_json::Error| corrupt(error.to_string());
        // The format is read first, because the other fields of another format are unknown.
        let Format { format } = serde_json::from_slice(json).map_err(unparsable)?;
        check_data_format("the backup", format)?;
        let contents: Self = serde_json::from_slice(json).map_err(unparsable)?;
        if contents.files.len() > SNAPSHOT_FILES_MAX {
            return Err(corrupt(format!("too many files: {}", contents.files.len())));
        }
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_plain = |name: &str| {
            let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.starts_with('.');
            fits && name.bytes().all(plain)
        };
        if let Some(file) = contents.files.iter().find(|file| !is_plain(&file.name)) {
            return Err(corrupt(format!("invalid file name {:?}", file.name)));
        }
        Ok(contents)
    }

    /// Builds the tar header of a file. The header depends only on the arguments and this manifest.
    fn tar_header(&self, name: &str, size: u64) -> io::Result<Header> {
        let mut header = Header::new_ustar();
        header.set_path(name)?;
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.clock_ms / 1000);
        header.set_entry_type(EntryType::Regular);
        header.set_cksum();
        Ok(header)
    }
}

/// Rounds `bytes` up to a multiple of the tar block size.
fn padded_len(file_len: u64) -> u64 {
    file_len.next_multiple_of(BLOCK as u64)
}

/// Returns the zeros that pad a file of length `file_len` to a whole tar block.
fn tar_padding(file_len: u64) -> &'static [u8] {
    let missing = padded_len(file_len) - file_len;
    &ZEROS[..usize::try_from(missing).expect("less than a block")]
}

/// Writes a backup with the files in `manifest`. `open` returns a reader for each database file. If the manifest
/// lists a signature, `sign` returns it for [`Digests::signed_sums`].
///
/// # Errors
/// If a file cannot be read or is shorter than expected, or the output cannot be written.
pub fn write<R: Read>(
    manifest: &BackupManifest,
    mut open: impl FnMut(&File) -> io::Result<R>,
    sign: impl Fn(&str) -> io::Result<Vec<u8>>,
    mut writer: impl Write,
) -> io::Result<()> {
    let json = manifest.to_json();
    let sum = write_file(manifest, MANIFEST, json.len() as u64, &json[..], &mut writer)?;
    let mut sums = checksum_line(MANIFEST, sum);
    for file in manifest.inline_files() {
        let name = format!("{STATE_DIR}{}", file.name);
        let sum = if file.is_signature() {
            let signature = sign(&sums)?;
            if signature.len() as u64 > file.bytes {
                return Err(io::Error::other(
                    "the node's certificates are too long for a signature",
                ));
            }
            let padded = signature.as_slice().chain(io::repeat(b' '));
            write_file(manifest, &name, file.bytes, padded, &mut writer)?
        } else {
            write_file(manifest, &name, file.bytes, open(file)?, &mut writer)?
        };
        sums += &checksum_line(&name, sum);
    }
    write_file(manifest, SUMS, sums.len() as u64, sums.as_bytes(), &mut writer)?;
    for _ in 0..END_BLOCKS {
        writer.write_all(&ZEROS)?;
    }
    writer.flush()
}

/// Writes one file to the tar stream, and returns its hash.
fn write_file(
    manifest: &BackupManifest,
    name: &str,
    bytes: u64,
    mut reader: impl Read,
    writer: &mut impl Write,
) -> io::Result<Sha256> {
    writer.write_all(manifest.tar_header(name, bytes)?.as_bytes())?;
    let mut hash = Sha256::new();
    let mut piece = vec![0; BACKUP_CHUNK_BYTES];
    let mut left = bytes;
    while left > 0 {
        let piece = &mut piece[..BACKUP_CHUNK_BYTES.min(saturating_usize(left))];
        reader.read_exact(piece).map_err(|error| {
            io::Error::new(error.kind(), format!("{name}, of {bytes} bytes: {error}"))
        })?;
        hash.update(&*piece);
        writer.write_all(piece)?;
        left -= piece.len() as u64;
    }
    writer.write_all(tar_padding(bytes))?;
    Ok(hash)
}

/// Formats the line of `SHA256SUMS` for the file `name`.
fn checksum_line(name: &str, hash: Sha256) -> String {
    format!("{}  {name}\n", hex::encode(hash.finalize()))
}

/// The checksum of a file that was read.
struct Sum {
    name: String,
    /// The offset of the file's content in the tar file.
    position: u64,
    /// The line that `SHA256SUMS` must contain.
    line: String,
}

/// What identifies the bytes of a backup that was read.
#[derive(Debug)]
pub struct Digests {
    /// The id of the backup: the SHA-256 of its `SHA256SUMS` file.
    pub id: String,
    /// The lines of `SHA256SUMS`, except for that of the signature. They cover the shared copies through the manifest.
    pub signed_sums: String,
    /// The signature, which is not verified yet. It is empty if the backup has none.
    pub signature: Vec<u8>,
}

/// Reads a whole backup file, and verifies its checksums. Does not read shared copies.
///
/// # Errors
/// As [`Reader::open`].
pub fn verify(input: impl Read) -> io::Result<(BackupManifest, Digests)> {
    let reader = Reader::open(input)?;
    let contents = reader.manifest().clone();
    Ok((contents, reader.read_all(|_, _, _| Ok(()))?))
}

/// Reads a backup file, and rejects it at the first byte that differs from what [`write()`] would write.
pub struct Reader<R> {
    blocks: OffsetReader<R>,
    contents: BackupManifest,
    manifest_hash: Sha256,
}

impl<R: Read> Reader<R> {
    /// Reads the manifest. Its checksum is verified only by [`Reader::read_all`].
    ///
    /// # Errors
    /// [`CorruptBackup`] if the input is not an intact backup. Other errors if it has another format, or cannot be
    /// read.
    pub fn open(from: R) -> io::Result<Self> {
        let mut blocks = OffsetReader { from, position: 0 };
        let mut block = [0; BLOCK];
        blocks.read(&mut block, MANIFEST)?;
        let header = Header::from_byte_slice(&block);
        let bytes = header.size().unwrap_or(u64::MAX);
        if *header.path_bytes() != *MANIFEST.as_bytes() || bytes > BACKUP_MANIFEST_BYTES_MAX {
            return Err(corruption_error(0, MANIFEST, "not a tallykeep backup"));
        }
        let mut json = Vec::new();
        // Reads in pieces, because the length may be wrong.
        while (json.len() as u64) < bytes {
            let read = json.len();
            json.resize(saturating_usize(bytes).min(read + BACKUP_CHUNK_BYTES), 0);
            blocks.read(&mut json[read..], MANIFEST)?;
        }
        let contents = BackupManifest::from_json(&json)?;
        if block != *contents.tar_header(MANIFEST, bytes)?.as_bytes() {
            return Err(corruption_error(0, MANIFEST, "invalid header"));
        }
        blocks.expect_bytes(tar_padding(bytes), MANIFEST)?;
        Ok(Self { blocks, contents, manifest_hash: Sha256::new_with_prefix(&json) })
    }

    /// Returns the backup's manifest.
    pub fn manifest(&self) -> &BackupManifest {
        &self.contents
    }

    /// Reads and verifies the whole tar file. Calls `on_chunk` with each chunk of each database file in it, and its
    /// offset in the file. The chunks are unverified until this function returns `Ok`.
    ///
    /// # Errors
    /// As [`Reader::open`], and any error of `on_chunk`.
    pub fn read_all(
        self,
        mut on_chunk: impl FnMut(&File, u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<Digests> {
        let Self { mut blocks, contents, manifest_hash } = self;
        let line = checksum_line(MANIFEST, manifest_hash);
        let mut signed_sums = line.clone();
        let mut signature = Vec::new();
        let mut sums = vec![Sum { name: MANIFEST.to_owned(), position: BLOCK as u64, line }];
        let mut piece = vec![0; BACKUP_CHUNK_BYTES];
        for file in contents.inline_files() {
            let name = format!("{STATE_DIR}{}", file.name);
            blocks.expect_bytes(contents.tar_header(&name, file.bytes)?.as_bytes(), &name)?;
            let position = blocks.position;
            let mut hash = Sha256::new();
            let mut offset = 0;
            while offset < file.bytes {
                let left = saturating_usize(file.bytes - offset);
                let piece = &mut piece[..BACKUP_CHUNK_BYTES.min(left)];
                blocks.read(piece, &name)?;
                hash.update(&*piece);
                if file.is_signature() {
                    // A manifest that repeats this file must not exhaust the memory.
                    signature.truncate(saturating_usize(offset));
                    signature.extend_from_slice(piece);
                } else {
                    on_chunk(file, offset, piece)?;
                }
                offset += piece.len() as u64;
            }
            blocks.expect_bytes(tar_padding(file.bytes), &name)?;
            let line = checksum_line(&name, hash);
            if !file.is_signature() {
                signed_sums += &line;
            }
            sums.push(Sum { name, position, line });
        }
        let text: String = sums.iter().map(|sum| sum.line.as_str()).collect();
        let mut found = vec![0; text.len()];
        blocks.expect_bytes(contents.tar_header(SUMS, text.len() as u64)?.as_bytes(), SUMS)?;
        blocks.read(&mut found, SUMS)?;
        let mut found = found.split_inclusive(|byte| *byte == b'\n');
        for Sum { name, position, line } in &sums {
            if found.next() != Some(line.as_bytes()) {
                return Err(corruption_error(*position, name, "checksum mismatch"));
            }
        }
        blocks.expect_bytes(tar_padding(text.len() as u64), SUMS)?;
        for _ in 0..END_BLOCKS {
            blocks.expect_bytes(&ZEROS, "the trailer")?;
        }
        blocks.expect_eof()?;
        Ok(Digests { id: hex::encode(Sha256::digest(text)), signed_sums, signature })
    }
}

/// A reader that tracks its offset, for error messages.
struct OffsetReader<R> {
    from: R,
    position: u64,
}

impl<R: Read> OffsetReader<R> {
    /// Fills `bytes` from the input. `file_name` is used in error messages.
    fn read(&mut self, mut bytes: &mut [u8], file_name: &str) -> io::Result<()> {
        while !bytes.is_empty() {
            let read = match self.from.read(bytes) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read?,
            };
            if read == 0 {
                return Err(corruption_error(self.position, file_name, "unexpected end of file"));
            }
            self.position += read as u64;
            bytes = &mut bytes[read..];
        }
        Ok(())
    }

    /// Reads the next bytes, and fails unless they equal `expected`.
    fn expect_bytes(&mut self, expected: &[u8], file_name: &str) -> io::Result<()> {
        let position = self.position;
        let mut found = [0; BLOCK];
        let found = &mut found[..expected.len()];
        self.read(found, file_name)?;
        match found.iter().zip(expected).position(|(found, byte)| found != byte) {
            None => Ok(()),
            Some(at) => Err(corruption_error(position + at as u64, file_name, "unexpected byte")),
        }
    }

    /// Checks that the input has no trailing data.
    fn expect_eof(&mut self) -> io::Result<()> {
        match io::copy(&mut self.from.by_ref().take(1), &mut io::sink())? {
            0 => Ok(()),
            _ => Err(corruption_error(self.position, "the trailer", "unexpected trailing data")),
        }
    }
}

/// The input is not an intact backup. This error is wrapped in an [`io::Error`], and its message includes the offset.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CorruptBackup(pub String);

impl CorruptBackup {
    /// Returns true if `error` wraps a [`CorruptBackup`], and false for other I/O errors.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

fn corruption_error(offset: u64, file_name: &str, reason: &str) -> io::Error {
    let message = format!("at byte {offset}, in {file_name}: {reason}");
    io::Error::new(ErrorKind::InvalidData, CorruptBackup(message))
}

/// Converts a length to `usize`, saturating on overflow.
fn saturating_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODIES: [&[u8]; 4] = [b"CURRENT", b"", &[7; 1024], &[9; 1025]];

    fn contents() -> BackupManifest {
        let files = BODIES.iter().enumerate().map(|(number, body)| File {
            name: format!("{number:06}.sst"),
            bytes: body.len() as u64,
            shared: None,
        });
        BackupManifest {
            format: FORMAT,
            tallykeep: "0.1.0".to_owned(),
            cluster: "test".to_owned(),
            node: 2,
            term: 3,
            applied: 4711,
            clock_ms: 1_700_000_000_123,
            state_hash: "00".repeat(32),
            version: 3,
            safeguards: Safeguards::new(),
            files: files.collect(),
        }
    }

    fn tar_file(contents: &BackupManifest) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut bodies = BODIES.iter();
        write(contents, |_| Ok(*bodies.next().unwrap()), |_| Ok(Vec::new()), &mut bytes).unwrap();
        bytes
    }

    fn read(bytes: &[u8]) -> io::Result<(Vec<Vec<u8>>, String)> {
        let mut bodies = vec![Vec::new(); BODIES.len()];
        let reader = Reader::open(bytes)?;
        let files = reader.manifest().files.clone();
        let Digests { id, .. } = reader.read_all(|file, offset, piece| {
            let body = files.iter().position(|one| one == file).unwrap();
            assert_eq!(bodies[body].len() as u64, offset);
            bodies[body].extend_from_slice(piece);
            Ok(())
        })?;
        Ok((bodies, id))
    }

    fn error_message(bytes: &[u8]) -> String {
        let error = read(bytes).unwrap_err();
        assert!(CorruptBackup::is_cause_of(&error), "{error}");
        error.to_string()
    }

    #[test]
    fn a_backup_file_round_trips_and_has_the_size_computed_from_its_manifest() {
        let bytes = tar_file(&contents());
        assert_eq!(bytes.len() as u64, contents().tar_size());
        assert_eq!(Reader::open(&bytes[..]).unwrap().manifest(), &contents());
        let (bodies, id) = read(&bytes).unwrap();
        assert_eq!(bodies, BODIES);
        assert_eq!(id, read(&tar_file(&contents())).unwrap().1, "the id is deterministic");
        let later = BackupManifest { applied: 4712, ..contents() };
        assert_ne!(id, read(&tar_file(&later)).unwrap().1);
    }

    #[test]
    fn a_flipped_bit_in_a_backup_is_detected_with_its_position() {
        let good = tar_file(&contents());
        for position in 0..good.len() {
            let mut bytes = good.clone();
            bytes[position] ^= 1 << (position % 8);
            assert!(read(&bytes).is_err(), "corruption at byte {position} was not detected");
        }
        let mut bytes = good.clone();
        let body = good.windows(1025).position(|window| window == [9; 1025]).unwrap();
        bytes[body + 1000] ^= 1;
        let message = format!("at byte {body}, in state/000003.sst: checksum mismatch");
        assert_eq!(error_message(&bytes), message);
        bytes[body + 1000] ^= 1;
        bytes[body + 1025] ^= 1;
        let message = format!("at byte {}, in state/000003.sst: unexpected byte", body + 1025);
        assert_eq!(error_message(&bytes), message);
    }

    #[test]
    fn a_truncated_or_extended_backup_is_rejected() {
        let good = tar_file(&contents());
        for bytes in 0..good.len() {
            let message = error_message(&good[..bytes]);
            assert!(message.starts_with(&format!("at byte {bytes}, in ")), "{bytes}: {message}");
            assert!(message.ends_with("unexpected end of file"), "{bytes}: {message}");
        }
        let message = error_message(&[&good[..], &[0]].concat());
        assert!(message.ends_with("in the trailer: unexpected trailing data"), "{message}");
    }

    #[test]
    fn a_non_backup_file_is_rejected_as_not_a_backup_and_a_newer_format_as_unsupported() {
        let message = error_message(&[b'x'; 4096]);
        assert!(message.contains("not a tallykeep backup"), "{message}");
        let error =
            read(&tar_file(&BackupManifest { format: FORMAT + 1, ..contents() })).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    }

    #[test]
    fn writing_a_backup_fails_if_a_source_file_has_shrunk() {
        let error =
            write(&contents(), |_| Ok(&b"CURR"[..]), |_| Ok(Vec::new()), io::sink()).unwrap_err();
        assert!(error.to_string().contains("state/000000.sst, of 7 bytes"), "{error}");
    }
}
