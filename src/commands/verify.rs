//! `tallykeep verify`: checks what proofs, bundles and mirrors of the audit log prove, without a node.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;
use serde_json::value::RawValue;

use cli::plain;
use machine::id_in;
use tlog::{
    Checkpoint, Cosigned, Frontier, NO_SALT, Policy, Proof, SALT_BYTES, Salt, SignedCheckpoint,
    from_base64, leaf, leaf_hash, payload,
};

/// Arguments of `tallykeep verify`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The proofs, as `GET /proof?id=…` has returned them, bundles, as `tallykeep export --bundle` has written them, and
    /// folders of `tallykeep mirror`; `-` for standard input.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// The keys of the log and of its nodes, as `GET /do/…/tlog/policy` has returned them for any log of the cluster.
    ///
    /// Get this file from somebody whom you trust, and keep it: whoever can replace it can forge a proof.
    #[arg(long, value_name = "FILE")]
    policy: PathBuf,
}

/// Verifies the files, and says what each of them proves. Returns whether all of them prove something.
///
/// # Errors
/// One sentence, if the policy cannot be used.
pub fn run(args: &Args) -> Result<bool, String> {
    let mut policy = String::new();
    open(&args.policy)
        .and_then(|mut file| file.read_to_string(&mut policy))
        .map_err(|error| format!("{}: {error}", args.policy.display()))?;
    let policy = Policy::parse(&policy);
    let policy = policy.map_err(|why| format!("{}: {why}", args.policy.display()))?;
    let mut is_proven = true;
    for path in &args.files {
        let verified = match path.is_dir() {
            true => verify_mirror(&policy, path),
            false => open(path).map_err(unreadable).and_then(|file| verify(&policy, file)),
        };
        match verified {
            // Whoever reads the output may have seen enough.
            Ok(text) => drop(writeln!(io::stdout(), "{text}")),
            Err(why) => {
                is_proven = false;
                eprintln!("tallykeep: {}: NOT PROVEN: {why}", path.display());
            }
        }
    }
    Ok(is_proven)
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    match path.to_str() {
        Some("-") => Ok(Box::new(io::stdin().lock())),
        _ => Ok(Box::new(BufReader::new(File::open(path)?))),
    }
}

fn unreadable(error: impl std::fmt::Display) -> String {
    format!("the file cannot be read: {error}")
}

/// Returns what a proof or a bundle proves, in sentences.
fn verify(policy: &Policy, mut file: impl BufRead) -> Result<String, String> {
    let mut text = String::new();
    file.read_line(&mut text).map_err(unreadable)?;
    if text.starts_with('{') {
        return verify_bundle(policy, &text, file);
    }
    file.read_to_string(&mut text).map_err(unreadable)?;
    verify_proof(policy, &text)
}

/// The first line of a bundle.
#[derive(Deserialize)]
struct Head {
    checkpoint: String,
}

/// Another line: an entry with its salt, or the leaf of one that has expired.
#[derive(Deserialize)]
struct Line<'a> {
    salt: Option<String>,
    #[serde(borrow)]
    entry: Option<&'a RawValue>,
    leaf: Option<String>,
}

fn verify_bundle(policy: &Policy, head: &str, lines: impl BufRead) -> Result<String, String> {
    let head: Result<Head, _> = serde_json::from_str(head);
    let signed = head.ok().and_then(|head| SignedCheckpoint::parse(&head.checkpoint));
    let signed = signed.ok_or("this is neither a proof nor a bundle")?;
    let (mut tree, mut size, mut expired, mut redacted) = (Frontier::default(), 0, 0, 0);
    for line in lines.lines() {
        let line = line.map_err(unreadable)?;
        let wrong = |why: String| format!("line {}: {why}", size + 2);
        let Line { salt, entry, leaf } =
            serde_json::from_str(&line).map_err(|error| wrong(error.to_string()))?;
        let leaf = match (salt, entry, leaf) {
            (None, None, Some(_)) if expired < size => {
                return Err(wrong("an entry is hidden, as if it had expired".to_owned()));
            }
            (None, None, Some(leaf)) => {
                expired += 1;
                leaf.into_bytes()
            }
            (Some(salt), Some(entry), None) => {
                let salt = from_base64(&salt).and_then(|salt| Salt::try_from(salt).ok());
                let salt = salt.ok_or_else(|| wrong("the salt is malformed".to_owned()))?;
                redacted += u64::from(salt == NO_SALT);
                leaf_of(&salt, entry.get().as_bytes()).map_err(wrong)?
            }
            _ => return Err(wrong("expected salt and entry, or leaf".to_owned())),
        };
        tree.push(size, leaf_hash(&leaf), |_, _, _| ());
        size += 1;
    }
    let Checkpoint { origin, size: wanted, root } = &signed.checkpoint;
    if size != *wanted {
        return Err(format!("the bundle has {size} entries, and the log had {wanted}"));
    }
    if tree.root() != *root {
        return Err("these are not the entries of the log, or one of them was changed".to_owned());
    }
    let signers = signers(policy, &signed)?;
    let expired = match expired {
        0 => String::new(),
        some => format!(" The first {some} have expired, so the bundle has only their hashes."),
    };
    let redacted = match redacted {
        0 => String::new(),
        some => format!(" The texts of {some} were redacted: compare that with the ledger."),
    };
    Ok(format!(
        "Proven: the log {origin} had {size} entries, and these are all of them, in their order, as they were logged.\
         {expired}{redacted} {signers}\n\
         Not proven: that what the entries say is true, that the nodes' clocks were right, and that no entry came later.\n",
    ))
}

/// Verifies a folder with the files of a tree: c2sp.org/tlog-tiles.
fn verify_mirror(policy: &Policy, folder: &Path) -> Result<String, String> {
    let read =
        |name: &str| std::fs::read(folder.join(name)).map_err(|error| format!("{name}: {error}"));
    let signed = String::from_utf8(read("checkpoint")?).ok();
    let signed = signed.and_then(|text| SignedCheckpoint::parse(&text));
    let signed = signed.ok_or("checkpoint: it is malformed")?;
    let Checkpoint { origin, size, .. } = &signed.checkpoint;
    tlog::read_tiles(&signed.checkpoint, |name| std::fs::read(folder.join(name)))?;
    let signers = signers(policy, &signed)?;
    Ok(format!(
        "Proven: the log {origin} had {size} entries, and this folder has the hashes of all of them, in their order. \
         {signers}\n\
         Not proven: what the entries say, and that no entry came later.\n",
    ))
}

/// The leaf for an entry, which has its time.
fn leaf_of(salt: &Salt, text: &[u8]) -> Result<Vec<u8>, String> {
    let Entry { timestamp } = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    Ok(leaf(&String::from_utf8_lossy(id_in(text)), timestamp, &payload(salt, text), None).into())
}

/// Who has signed, in a sentence.
fn signers(policy: &Policy, signed: &SignedCheckpoint) -> Result<String, String> {
    let cosigned = policy.clone().for_log(&signed.checkpoint.origin).check(signed)?;
    let signers = cosigned.iter().map(|Cosigned { name, at_s, .. }| {
        let at = DateTime::from_timestamp(at_s.cast_signed(), 0).unwrap_or_default();
        format!("\n  {name}, at {}", at.to_rfc3339_opts(SecondsFormat::Secs, true))
    });
    let signers: String = signers.collect();
    Ok(format!(
        "These nodes have computed the same log from their own disks, and signed it:{signers}"
    ))
}

/// The member of an entry that its leaf has too.
#[derive(Deserialize)]
struct Entry {
    timestamp: u64,
}

fn verify_proof(policy: &Policy, proof: &str) -> Result<String, String> {
    let proof = Proof::parse(proof).ok_or("this is neither a proof nor a bundle")?;
    let Some((salt, text)) = proof.extra.split_first_chunk::<SALT_BYTES>() else {
        return Err("the proof has no entry".to_owned());
    };
    if !proof.has(&leaf_of(salt, text)?) {
        return Err("the log does not have this entry, or its text was changed".to_owned());
    }
    let Checkpoint { origin, size, .. } = &proof.signed.checkpoint;
    let what = match *salt {
        NO_SALT => "Its text was redacted: compare that with the ledger. Its id and its time are",
        _ => "Its text, its id and its time are",
    };
    Ok(format!(
        "{}\n\
         Proven: the log {origin} has this entry, as number {} of {size}. {what} as they were logged. {}\n\
         Not proven: that what the entry says is true, and that the nodes' clocks were right.\n",
        // An entry must not be able to look like a sentence of ours.
        plain(&String::from_utf8_lossy(text)),
        proof.index + 1,
        signers(policy, &proof.signed)?,
    ))
}
