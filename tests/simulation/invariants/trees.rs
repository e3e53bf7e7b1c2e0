//! Invariant: an audit log is never rewritten. Its signed checkpoints are consistent with each other and with the
//! Merkle tree heads in the audit ledger (an internal log that records the tree heads of the other logs).
//!
//! The simulation records each entry when a node first writes it, and builds reference Merkle trees from these entries.
//! Every checkpoint and tree head must match a root of those trees.

use std::collections::BTreeMap;
use std::{io, iter};

use bytes::Bytes;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::ledger;
use tallykeep_memory::Memory;
use tallykeep_tlog::bundle::{Header, Item, Reader};
use tallykeep_tlog::{Checkpoint, Frontier, Hash, Proof, from_base64, leaf_hash};

use crate::environment::disk::Commit;

pub const INVARIANT: &str = "a log has one history";

/// The reference model of all logs: every entry that was ever logged.
#[derive(Default)]
pub struct Trees {
    /// The Merkle tree of each shard, by shard number.
    trees: BTreeMap<u64, Tree>,
    entries: Vec<LoggedEntry>,
}

/// An entry, as it was first written to a disk.
pub struct LoggedEntry {
    /// The number of the entry's shard, and the entry's index in that shard.
    pub position: (u64, u64),
    pub at_ms: u64,
    pub text: Bytes,
}

#[derive(Default)]
struct Tree {
    frontier: Frontier,
    /// `roots[i]` is the Merkle root of the first `i + 1` entries.
    roots: Vec<Hash>,
}

impl Trees {
    /// Records the entries of a commit.
    ///
    /// # Errors
    /// If the commit adds an incorrect Merkle tree head to the audit ledger.
    pub(crate) fn record(&mut self, commit: &Commit) -> Result<(), String> {
        let mut events = Vec::new();
        let mut written = Memory::default();
        written.apply(&commit.effects);
        let entries = written.entries();
        for (key, value) in &entries {
            let key = u128::from_be_bytes(key[..].try_into().expect("a shard and a position"));
            let (shard, index) = ((key >> 64) as u64, key as u64);
            let entry = EntryRecord::decode(value).map_err(|error| error.to_string())?;
            let tree = self.trees.entry(shard).or_default();
            if index == tree.roots.len() as u64 {
                tree.frontier.push(index, leaf_hash(&entry.leaf()), |_, _, _| ());
                tree.roots.push(tree.frontier.root());
                let text = Bytes::copy_from_slice(entry.body);
                self.entries.push(LoggedEntry {
                    position: (shard, index),
                    at_ms: entry.at_ms,
                    text,
                });
                events.extend((shard == ledger::NUMBER).then_some(entry.body));
            }
        }
        events.into_iter().try_for_each(|event| self.check_event(event))
    }

    /// Returns all entries in the order in which they were logged.
    pub fn entries(&self) -> &[LoggedEntry] {
        &self.entries
    }

    /// Returns the number of entries in a shard.
    pub fn size(&self, shard: u64) -> u64 {
        self.trees.get(&shard).map_or(0, |tree| tree.roots.len() as u64)
    }

    fn check_event(&self, event: &[u8]) -> Result<(), String> {
        let event: serde_json::Value = serde_json::from_slice(event).expect("an event is JSON");
        let head = &event["details"];
        let Some(root) = head["root"].as_str().and_then(from_base64) else { return Ok(()) };
        let number = |name: &str| head[name].as_u64().expect("a head has a shard and a size");
        match self.has_root(number("shard"), number("size"), &root) {
            true => Ok(()),
            false => Err(format!("the ledger has a head of another history: {event}")),
        }
    }

    /// # Errors
    /// If the checkpoint's Merkle root differs from the reference tree's root at the same size.
    pub fn check(&self, checkpoint: &Checkpoint) -> Result<(), String> {
        let Checkpoint { origin, size, root } = checkpoint;
        match self.has_root(shard_of(origin), *size, root) {
            true => Ok(()),
            false => Err(format!("a checkpoint of {origin} has {size} entries of another history")),
        }
    }

    fn has_root(&self, shard: u64, size: u64, root: &[u8]) -> bool {
        let roots = self.trees.get(&shard).map_or(&[][..], |tree| &tree.roots);
        (size as usize).checked_sub(1).and_then(|last| roots.get(last)).is_some_and(|it| it == root)
    }
}

/// Parses the shard number from the end of a checkpoint's `origin` field.
pub fn shard_of(origin: &str) -> u64 {
    origin
        .rsplit('/')
        .next()
        .and_then(|last| last.parse().ok())
        .expect("an origin ends with a shard number")
}

/// The parsed contents of a bundle, which is a file of audit entries with a signed checkpoint.
pub struct ParsedBundle {
    pub header: Header,
    pub items: Vec<Item>,
    pub receipts: Vec<Proof>,
}

/// # Errors
/// If the file is not a bundle, or its entries do not match its checkpoint.
pub fn read_bundle(file: &[u8]) -> io::Result<ParsedBundle> {
    let mut reader = Reader::new(file)?;
    let items = iter::from_fn(|| reader.next_entry().transpose()).collect::<io::Result<_>>()?;
    let receipts = iter::from_fn(|| reader.next_event().transpose()).collect::<io::Result<_>>()?;
    Ok(ParsedBundle { header: reader.header().clone(), items, receipts })
}
